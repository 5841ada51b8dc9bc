//! The audit of a federation's export: it passes only with the auditor's own text, parent and
//! genesis file, notices any changed file, and prints every amendment.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use neuroshard_base::crypto::Hash;
use neuroshard_diloco::history::History;
use neuroshard_node::NodePhase;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use walkdir::WalkDir;

use super::Federation;
use crate::program::{ok, program};

/// A round has 64 tokens, and the run ends after two.
const SETTINGS: &str = "train.steps=4 train.batch_sequences=2 outer.inner_steps=2 \
    outer.overlap_steps=0 optim.schedule=constant optim.warmup_steps=0 optim.lr=0.01 \
    federation.tokens=128 federation.snapshot_rounds=2 federation.span_steps=2 \
    federation.draw_window_s=1 federation.audit_percent=0 federation.max_growths=1 \
    federation.seed=77 members.1.votes=0";
const INPUTS: &str = "--data archive first.txt --from hf --trust federation.toml";

impl Federation {
    /// Runs a command line in the test's directory. Returns its exit code and all that it prints.
    fn run(&self, line: &str) -> (i32, String) {
        let words = Vec::from_iter(line.split_whitespace());
        let output = program(&words).current_dir(self.temp.path()).output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!printed.contains("panicked"), "{line}: {printed}");
        (output.status.code().unwrap(), printed)
    }

    #[track_caller]
    fn expect(&self, code: i32, line: &str) -> String {
        let (found, printed) = self.run(line);
        assert_eq!(found, code, "{line}: {printed}");
        printed
    }

    /// The report of an audit, which must exit with `code`.
    #[track_caller]
    fn audit(&self, code: i32, arguments: &str) -> Value {
        let printed = self.expect(code, &format!("audit {arguments} --json"));
        serde_json::Deserializer::from_str(&printed).into_iter().next().unwrap().unwrap()
    }

    fn wait_until_finished(&self, tokens: u64) {
        self.wait("the run ends", |this| {
            this.shows(0, |it| it.total_tokens == tokens && it.phase == NodePhase::Finished)
        });
    }

    /// Passes an amendment that also extends the finished run to `tokens`, and trains to its end.
    fn amend_and_train(&mut self, changes: &str, tokens: u64, trainer_flags: &[&str]) {
        self.trainers[0] = None;
        let budget = format!("--set federation.tokens={tokens}");
        self.expect(0, &format!("federation propose m0 --yes {changes} {budget}"));
        // A trainer ends at once if it finds the run finished.
        self.wait("the run goes on", |this| {
            this.shows(0, |it| it.total_tokens == tokens && it.phase == NodePhase::Training)
        });
        self.start_cheater(0, trainer_flags);
        self.wait_until_finished(tokens);
    }

    /// Writes `archive` and `export`, as docs/train/audit-a-run.md describes.
    fn publish(&self) {
        self.copy("m0/spool/history", "archive");
        fs::copy(self.genesis(), self.file("archive/genesis.toml")).unwrap();
        self.expect(0, "ledger export m0 archive/chain");
        _ = fs::remove_dir_all(self.file("export"));
        self.expect(0, "export m0 export");
    }

    fn copy(&self, from: &str, to: &str) -> PathBuf {
        let [from, to] = [from, to].map(|name| self.file(name));
        _ = fs::remove_dir_all(&to);
        assert!(Command::new("cp").args(["-r", &from, &to]).status().unwrap().success());
        to.into()
    }

    /// The files below `dir` that have any contents, relative to it.
    fn list(&self, dir: &str) -> Vec<PathBuf> {
        let dir = self.file(dir);
        let entries = WalkDir::new(&dir).sort_by_file_name().into_iter().map(Result::unwrap);
        let files = entries.filter(|entry| entry.file_type().is_file());
        let files = files.filter(|entry| entry.metadata().unwrap().len() > 0);
        files.map(|entry| entry.path().strip_prefix(&dir).unwrap().to_owned()).collect()
    }
}

fn flip_middle_bit(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// The texts of a report's facts with this label.
fn facts<'a>(report: &'a Value, label: &str) -> Vec<&'a str> {
    let facts = report["facts"].as_array().unwrap().iter().filter(|fact| fact["label"] == label);
    facts.map(|fact| fact["text"].as_str().unwrap()).collect()
}

#[test]
fn an_export_passes_only_with_the_auditors_inputs_and_with_every_choice_printed() {
    let (nodes, trainers, keys) = Default::default();
    let temp = tempfile::tempdir().unwrap();
    let mut federation = Federation { nodes, trainers, keys, temp, number: 118 };
    federation.train_base();
    federation.write_text("first.txt", ["a ", "b ", "c "]);
    federation.add_dir();
    let absent = ok(&["key", &federation.file("absent")]);
    let sets = String::from_iter(SETTINGS.split_whitespace().map(|set| format!(" --set {set}")));
    let members = format!("--advertise {} --member m1={absent}", federation.address(0));
    let create = "federation create first.txt --out federation.toml --dir m0 --from hf";
    federation.expect(0, &format!("{create} {members} {sets}"));
    federation.start_node_with(0, &["--archive"]);
    federation.start_trainer(0);
    federation.wait_until_finished(128);
    federation.publish();

    federation.expect(0, "train first.txt --from m0 --out adapted --steps 2");
    federation.expect(0, "export adapted adapted-hf");

    only_the_auditor_names_inputs(&federation);
    every_file_of_the_export_is_computed_again(&federation);
    every_file_of_the_archive_is_checked(&federation);
    no_replay_reads_a_cancelled_round(&mut federation);
    every_amendment_is_printed(&mut federation);
    an_adapted_model_is_audited_from_the_round_that_it_began_with(&federation);
    no_sample_skips_private_spans(&mut federation);
}

fn an_adapted_model_is_audited_from_the_round_that_it_began_with(federation: &Federation) {
    for parent in ["./m0", "./archive"] {
        let report = federation.audit(0, &format!("./adapted-hf --data first.txt --from {parent}"));
        assert_eq!(facts(&report, "start"), ["the parent, after 2 rounds"]);
    }
    for parent in ["", "--from ./export", "--from ./adapted"] {
        let printed =
            federation.expect(2, &format!("audit ./adapted-hf --data first.txt {parent}"));
        assert!(printed.contains("that federation's archive"), "{printed}");
    }

    // Nor does a member's saved page say where its directory is.
    federation.expect(0, &format!("status {} --out m0.html", federation.dir(0)));
    let page = fs::read_to_string(federation.file("m0.html")).unwrap();
    assert!(page.contains("train --from m0 ") && !page.contains(&federation.dir(0)));
}

fn only_the_auditor_names_inputs(federation: &Federation) {
    let report = federation.audit(0, &format!("export {INPUTS}"));
    assert!(facts(&report, "settings")[0].contains("federation.seed=77"), "{report:#}");
    let manifest = report["manifest"].as_str().unwrap();
    for (inputs, missing) in [
        (format!("--data archive first.txt --from hf --trust {manifest}"), "--trust GENESIS_FILE"),
        ("--data archive first.txt --trust federation.toml".into(), "--from MODEL"),
        ("--data archive --from hf --trust federation.toml".into(), "--data TEXT"),
    ] {
        let report = federation.audit(2, &format!("export {inputs}"));
        assert!(report["settled_by"].as_array().unwrap().contains(&json!(missing)), "{report:#}");
    }
    let sampled = federation.audit(0, &format!("export {INPUTS} --sample 1"));
    assert_eq!((&sampled["verdict"], &sampled["equal"]), (&json!("spot_check"), &json!(false)));

    federation.write_text("other.txt", ["a ", "b ", "d "]);
    federation.audit(1, &format!("export {}", INPUTS.replace("first.txt", "other.txt")));
    // The founder's parent differs from the auditor's by a weight, or by a loader's setting.
    let with_other_parent = format!("export {}", INPUTS.replace("hf", "other"));
    let parent = federation.copy("hf", "other");
    fs::remove_file(parent.join("provenance.json")).unwrap();
    fs::write(parent.join("NOTES.md"), "Only this copy has notes.").unwrap();
    federation.audit(0, &with_other_parent);
    let settings = fs::read(parent.join("generation_config.json")).unwrap();
    fs::write(parent.join("generation_config.json"), r#"{"temperature": 0.1}"#).unwrap();
    federation.audit(1, &with_other_parent);
    fs::write(parent.join("generation_config.json"), settings).unwrap();
    flip_middle_bit(&parent.join("model.safetensors"));
    federation.audit(1, &with_other_parent);
}

fn every_file_of_the_export_is_computed_again(federation: &Federation) {
    let forge = |edit: &dyn Fn(&Path, &mut Value)| {
        let dir = federation.copy("export", "forged");
        let path = dir.join("provenance.json");
        let mut manifest: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        edit(&dir, &mut manifest);
        for (name, file) in manifest["files"].as_object_mut().unwrap() {
            file["sha256"] = json!(Hash(Sha256::digest(fs::read(dir.join(name)).unwrap()).into()));
        }
        fs::write(path, manifest.to_string()).unwrap();
        federation.run(&format!("audit forged {INPUTS}")).0
    };
    for file in federation.list("export").iter().filter(|file| *file != "provenance.json") {
        let expected = if file == "README.md" { 0 } else { 1 };
        assert_eq!(forge(&|dir, _| flip_middle_bit(&dir.join(file))), expected, "{file:?}");
    }
    for (field, value) in [
        ("initial_weights", Value::Null),
        ("rounds", json!(1)),
        ("chain/datasets/0/hash", json!(Hash([1; 32]))),
    ] {
        let pointer = format!("/origin/federation/{field}");
        let edit = |_: &Path, it: &mut Value| *it.pointer_mut(&pointer).unwrap() = value.clone();
        assert_eq!(forge(&edit), 1, "{field}");
    }
}

/// The forger exports again from the changed archive, if that works, so that all hashes fit.
fn every_file_of_the_archive_is_checked(federation: &Federation) {
    let audit_forged = || {
        _ = fs::remove_dir_all(federation.file("forged"));
        let export =
            if federation.run("export mirror forged").0 == 0 { "forged" } else { "export" };
        federation.run(&format!("audit {export} {}", INPUTS.replace("archive", "mirror"))).0
    };
    federation.copy("archive", "mirror");
    assert_eq!(audit_forged(), 0);
    let mut unnoticed = federation.list("archive");
    unnoticed.retain(|file| {
        flip_middle_bit(&federation.copy("archive", "mirror").join(file));
        audit_forged() == 0
    });
    assert_eq!(unnoticed, Vec::<PathBuf>::new());

    // This file would exist only while the audit has that descriptor open.
    let marker = federation.copy("archive", "mirror").join("follows-steps");
    std::os::unix::fs::symlink("/proc/self/fd/99", marker).unwrap();
    assert_eq!(audit_forged(), 2);

    // A reader that leaves early, as `head` does, ends the audit before it has a verdict.
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut audit = program(&["audit", "export", "--data", "archive"]);
    let status = audit.current_dir(federation.temp.path()).stdout(writer).status().unwrap();
    assert_eq!(status.code(), Some(2));

    // The federation's hash does not cover data.dir, so a mirror could bring its own chat template.
    let mirror = federation.copy("archive", "mirror");
    let manifest = federation.list("archive").into_iter().find(|it| it.ends_with("manifest.json"));
    let dataset = mirror.join(manifest.unwrap().parent().unwrap());
    fs::rename(dataset, mirror.join("text")).unwrap();
    let genesis = fs::read_to_string(mirror.join("genesis.toml")).unwrap();
    let genesis = genesis.replace("[data]\n", "[data]\ndir = 'mirror/text'\n");
    fs::write(mirror.join("genesis.toml"), genesis).unwrap();
    assert_ne!(federation.run("export mirror swapped").0, 0);
    let inputs = "--data mirror first.txt --from hf --trust mirror/genesis.toml";
    federation.audit(2, &format!("export {inputs}"));
}

/// Nobody signs such a record, so an author could choose the state that the next span starts from.
fn no_replay_reads_a_cancelled_round(federation: &mut Federation) {
    federation.amend_and_train("--rollback 2", 192, &[]);
    federation.publish();
    let history = History::new(federation.file("archive").as_ref());
    let mut forged = history.require_closed(1).unwrap();
    forged.plan.round = 2;
    let record = borsh::to_vec(&forged).unwrap();
    let format = &fs::read(history.round_path(1)).unwrap()[..4];
    assert!(!history.round_path(2).exists());
    let file = [format, &record, blake3::hash(&record).as_bytes()].concat();
    fs::write(history.round_path(2), file).unwrap();
    federation.audit(0, &format!("export {INPUTS}"));
}

fn every_amendment_is_printed(federation: &mut Federation) {
    federation.write_text("second.txt", ["c ", "a ", "d "]);
    let key = ok(&["key", &federation.file("replaced")]);
    let settings = "optim.lr=0.002 outer.inner_steps=1 federation.audit_percent=1 \
        volunteers.percent=20 federation.byzantine_fraction=0.1 economy.dataset_percent=5";
    let settings = String::from_iter(settings.split_whitespace().map(|it| format!(" --set {it}")));
    federation.expect(0, &format!("federation propose m0 --yes --key m1={key}"));
    federation.amend_and_train("--remove seat:1", 256, &[]);
    federation.amend_and_train("--data second.txt=3", 320, &[]);
    federation.amend_and_train(&format!("--grow --grant m0.shares=2 {settings}"), 448, &[]);
    federation.publish();

    // The genesis file that the auditor trusts does not name the second text.
    let report = federation.audit(2, &format!("export {INPUTS}"));
    assert_eq!(report["settled_by"], json!(["--data TEXT"]), "{report:#}");
    let inputs = INPUTS.replace("first.txt", "second.txt first.txt");
    let report = federation.audit(0, &format!("export {inputs}"));
    assert_eq!(facts(&report, "dataset"), ["1: first.txt (txt)", "2: second.txt (txt)"]);
    assert!(facts(&report, "read").iter().all(|it| it.contains("of the training")), "{report:#}");
    let amendments = facts(&report, "amendment").join("\n");
    let card = fs::read_to_string(federation.file("export/README.md")).unwrap();
    let bundles = facts(&report, "bundle");
    assert!(bundles.iter().all(|fact| card.contains(&fact[3..])), "{card}");
    for change in [
        &format!("key = {}", key.trim()),
        "roll back to round 2",
        "remove ",
        &format!("add the corpus text-2 of m0: weight 3, dataset {:.32}", &bundles[1][3..]),
        "grow the model to size 1",
        "change m0: shares = 2",
        "optim.lr = 0.002",
        "federation.tokens = 448",
        "outer.inner_steps = 1",
        "federation.audit_percent = 1",
        "volunteers.percent = 20",
        "federation.byzantine_fraction = 0.1",
        "economy.dataset_percent = 5",
    ] {
        assert!(amendments.contains(change), "no `{change}` in {amendments}");
    }
}

fn no_sample_skips_private_spans(federation: &mut Federation) {
    federation.expect(0, "prepare other.txt --out secret --tokenizer hf/tokenizer.json");
    let secret = federation.file("secret");
    let flags = ["--private-text", &secret, "--max-epsilon=unlimited"];
    federation.amend_and_train("--grant m0.private=true", 512, &flags);
    federation.publish();
    let inputs = INPUTS.replace("first.txt", "second.txt first.txt");
    let report = federation.audit(2, &format!("export {inputs} --sample 1000000"));
    let mut spans = report["spans"].as_array().unwrap().iter();
    let private = spans.find(|span| span["is_private"] == true).expect("no sample leaves it out");
    assert!(private["replay"]["not_checked"].is_string(), "{private}");
    federation.audit(2, &format!("export {inputs}"));
    // The adapted model is older than the private work, which its parent's totals cannot show.
    let report = federation.audit(2, "./adapted-hf --data first.txt --from ./m0");
    assert_eq!(report["settled_by"], json!(["--from EARLIER_ARCHIVE"]), "{report:#}");
}
