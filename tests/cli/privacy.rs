//! Runs with differential privacy.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::chat_data::{messages, write_records};
use crate::golden_runs::copy_golden;
use crate::lora::run;
use crate::process::{Ran, state_hash};
use crate::starts::{run_in, train_args};
use crate::transcript::Transcript;

/// Starts run `r`, stops it early, and resumes it on one rank and, as `other`, on `ranks`.
fn assert_same_end_on_ranks(dir: &Path, sets: &[&str], ranks: &[&str]) {
    run_in(dir, &train_args(&["r"], sets)).ok();
    let copy =
        std::process::Command::new("cp").args(["-a", "r", "other"]).current_dir(dir).status();
    assert!(copy.unwrap().success());
    let resume = ["--resume", "--set", "train.stop_after=0"];
    run_in(dir, &[&["train", "--out", "r"], &resume[..]].concat()).ok();
    run_in(dir, &[&["train", "--out", "other"], &resume[..], ranks].concat()).ok();
    let end = |run: &str| state_hash(&dir.join(run).join("checkpoints/00000006"));
    assert_eq!(end("r"), end("other"));
}

#[test]
fn a_private_run_is_rank_independent_and_keeps_its_secret() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let sets = ["privacy.epsilon=8", "privacy.clip=0.5", "train.stop_after=2"];
    assert_same_end_on_ranks(dir, &sets, &["--ranks", "2", "--set", "parallel.zero=2"]);
    let metrics = fs::read_to_string(dir.join("r/metrics.jsonl")).unwrap();
    let spent: Vec<f64> = metrics
        .lines()
        .filter_map(|line| {
            serde_json::from_str::<serde_json::Value>(line).ok()?["epsilon"].as_f64()
        })
        .collect();
    assert!(spent.is_sorted() && spent.len() >= 2 && *spent.last().unwrap() <= 8.0, "{spent:?}");
    // It feeds the page, TensorBoard and W&B.
    assert!(metrics.lines().all(|line| line.contains("\"loss\":null")), "{metrics}");
    let says = |args: &[&str]| run_in(dir, args).ok().stdout;
    let shown = says(&["status", "r"]);
    assert!(
        shown.contains(&format!("privacy         epsilon {:.3}", spent.last().unwrap())),
        "{shown}"
    );

    fs::write(dir.join("other/privacy-secret"), [7; 32]).unwrap();
    let other = run_in(dir, &["train", "--resume", "other", "--set", "train.steps=6"]);
    other.refused(1);
    fs::remove_file(dir.join("other/privacy-secret")).unwrap();
    let lost = run_in(dir, &["train", "--resume", "other", "--set", "train.steps=6"]);
    lost.refused(1);
    let from = run_in(dir, &["train", "--out", "next", "--from", "r", "--set", "train.steps=12"]);
    from.refused(1);
    // Exporting the model does not bypass that.
    run_in(dir, &["export", "r", "hf"]).ok();
    let from = run_in(dir, &["train", "--out", "next", "--from", "hf", "--set", "train.steps=12"]);
    from.refused(1);
    for set in ["privacy.epsilon=20", "train.steps=12"] {
        let other = run_in(dir, &["train", "--resume", "r", "--set", set]);
        other.refused(1);
    }
}

#[test]
fn a_private_run_can_use_muon() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let sets = ["privacy.noise=1", "optim.kind=muon", "train.stop_after=2"];
    assert_same_end_on_ranks(dir, &sets, &["--ranks", "2"]);
}

#[test]
fn settings_that_would_leak_more_are_refused() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    run_in(temp.path(), &train_args(&["public"], &[])).ok();
    let private = ["--set", "train.steps=12", "--set", "privacy.epsilon=1"];
    let same_text = [&["train", "--out", "r", "--from", "public"], &private[..]].concat();
    run_in(temp.path(), &same_text).refused(1);
    for sets in [&["train.guard_deviations=6"][..], &["privacy.delta=2"]] {
        let sets = [&["privacy.noise=1"], sets].concat();
        run_in(temp.path(), &train_args(&["r"], &sets)).refused(1);
        assert!(!temp.path().join("r").exists());
    }
}

#[test]
fn the_page_of_a_stored_private_run_has_nothing_about_its_text() {
    let temp = copy_golden("private-run");
    let dir = temp.path();
    let metrics = fs::read_to_string(dir.join("metrics.jsonl")).unwrap();
    let marked = metrics.replace("\"loss\":", "\"loss\":7.7177,\"old\":");
    fs::write(dir.join("metrics.jsonl"), marked).unwrap();
    run_in(dir, &["status", ".", "--out", "page.html"]).ok();
    let page = fs::read_to_string(dir.join("page.html")).unwrap();
    assert!(page.contains("Its losses are private"), "{page}");
    assert!(["7.718", "7.7177", "7.72 ", "delta"].iter().all(|it| !page.contains(it)), "{page}");
}

/// A directory with 40 letters, of which one repeats a name, and 40 public records.
pub fn with_letters() -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    let record = |text: String| format!("{{\"text\": \"{text}\"}}\n");
    let public = (0..40).map(|i| record(format!("notice {i} ").repeat(9)));
    fs::write(temp.path().join("public.jsonl"), String::from_iter(public)).unwrap();
    let letters = (1..40).map(|i| format!("letter {i} ").repeat(9)).chain([NAME.repeat(30)]);
    fs::write(temp.path().join("letters.jsonl"), String::from_iter(letters.map(record))).unwrap();
    temp
}

/// Prepares the chats of `prepare_chats` as the private dataset `secret`, with validation chats.
pub fn prepare_private_chats(dir: &Path) {
    write_records(&dir.join("validation.jsonl"), 12, |question, answer| {
        messages(&format!("do {question}"), answer)
    });
    let flags = "--private --tokenizer model/tokenizer.json --seq-len 64";
    run(dir, &format!("prepare chats.jsonl validation.jsonl --out secret {flags}")).ok();
}

const NAME: &str = " Wojciechowska";
const SMALL: &str = "--steps 1 --batch 2 --seq-len 16 --set model.layers=1 --set model.width=16 \
                     --set model.heads=2 --set model.kv_heads=1 --set model.ffn=16";

/// A private run `out` on these `inputs`.
fn private(dir: &Path, inputs: &str, out: &str) -> Ran {
    run(dir, &format!("train {inputs} --out {out} {SMALL} --set privacy.noise=1"))
}

fn assert_refused(ran: Ran, words: &str) {
    let said = ran.exited(1).stderr;
    assert!(said.contains(words), "{said}");
}

#[test]
fn no_file_of_a_private_export_depends_on_the_text_but_the_weights() {
    let temp = with_letters();
    let dir = temp.path();
    let letters = fs::read_to_string(dir.join("letters.jsonl")).unwrap();
    let (without_name, _) = letters.trim_end().rsplit_once('\n').unwrap();
    fs::write(dir.join("fewer.jsonl"), without_name).unwrap();
    let [with, without] = ["letters", "fewer"].map(|name| {
        private(dir, &format!("{name}.jsonl"), name).ok();
        run(dir, &format!("export {name} {name}-hf")).ok();
        let mut files = BTreeMap::new();
        for entry in fs::read_dir(dir.join(format!("{name}-hf"))).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_str().unwrap().to_owned();
            let mut text = fs::read_to_string(&path).unwrap_or_default();
            if name == "provenance.json" {
                let mut manifest: serde_json::Value = serde_json::from_str(&text).unwrap();
                // The hashes of the files that are compared here, and of the weights.
                manifest["files"].take();
                text = manifest.to_string();
            }
            files.insert(name, text);
        }
        files
    });
    assert!(with["provenance.json"].contains("\"unit\":\"document\""), "{with:?}");
    assert_eq!(with, without);
}

#[test]
fn a_dataset_that_would_leak_is_refused_with_the_command_that_mends_it() {
    let temp = with_letters();
    let dir = temp.path();
    run(dir, "prepare letters.jsonl --out learned").ok();
    assert_refused(private(dir, "learned", "r"), "prepare FILES --private --out learned-2");
    // The tokenizer takes a detour through another text.
    run(dir, "prepare public.jsonl --out detour --tokenizer learned").ok();
    run(dir, "prepare letters.jsonl --private --out again --tokenizer detour/tokenizer.json").ok();
    assert_refused(private(dir, "again", "r"), "learned from the same files");
    run(dir, "prepare letters.jsonl --out split --vocab-size 257").ok();
    assert_refused(private(dir, "split", "r"), "held out depends on the others");
    fs::write(dir.join("all.txt"), NAME.repeat(300)).unwrap();
    assert_refused(private(dir, "all.txt", "r"), "split the text into one file");
    assert!(!dir.join("r").exists());
}

#[test]
fn a_parent_that_has_read_the_text_is_refused_in_every_form() {
    let temp = with_letters();
    let dir = temp.path();
    run(dir, &format!("train public.jsonl --out clean {SMALL}")).ok();
    let tune = |text: &str, from: &str, out: &str, more: &str| {
        let small = "--steps 1 --batch 2 --seq-len 16";
        run(dir, &format!("train {text} --from {from} --out {out} {small}{more}"))
    };
    tune("letters.jsonl", "clean", "trial", " --lora 2").ok();
    run(dir, "export clean base --dtype master").ok();
    run(dir, "export trial adapter --format adapter").ok();
    run(dir, "export trial merged").ok();
    tune("public.jsonl", "merged", "child", "").ok();
    run(dir, "export child grandchild").ok();
    let private = " --set privacy.noise=1";
    for parent in ["trial", "base+adapter", "merged", "child", "grandchild"] {
        assert_refused(tune("letters.jsonl", parent, "r", private), "same text without noise");
    }
    // So is a copy of the text that was saved in another way.
    let letters = fs::read_to_string(dir.join("letters.jsonl")).unwrap().replace('\n', "\r\n");
    let file = fs::File::create(dir.join("saved.jsonl.gz")).unwrap();
    let mut packed = flate2::write::GzEncoder::new(file, flate2::Compression::fast());
    std::io::Write::write_all(&mut packed, letters.as_bytes()).unwrap();
    packed.finish().unwrap();
    assert_refused(tune("saved.jsonl.gz", "merged", "r", private), "same text without noise");
    tune("saved.jsonl.gz", "clean", "other", "").ok();
    assert_refused(tune("letters.jsonl", "other", "r", private), "same text without noise");
    // A parent that cannot show what it has read is refused, whatever the reason.
    fs::remove_file(dir.join("merged/inputs.jsonl")).unwrap();
    let lost = "has lost the list";
    assert_refused(tune("saved.jsonl.gz", "merged", "r", private), lost);
    run(dir, "prepare letters.jsonl --private --out borrowed --tokenizer merged").ok();
    assert_refused(self::private(dir, "borrowed", "r"), lost);
    fs::remove_dir_all(dir.join(".datasets")).unwrap();
    for file in ["inputs.jsonl", "recipe.json"] {
        fs::remove_file(dir.join("other").join(file)).unwrap();
        assert_refused(tune("letters.jsonl", "other", "r", private), lost);
    }
    tune("letters.jsonl", "base", "r", private).ok();
}

#[test]
fn a_parent_that_has_read_another_copy_in_version_3_is_refused() {
    let temp = with_letters();
    let dir = temp.path();
    let letters = fs::read_to_string(dir.join("letters.jsonl")).unwrap();
    let copy = [dir.join("copy.jsonl")];
    fs::write(&copy[0], letters.replace('\n', "\r\n")).unwrap();
    let earlier = neuroshard_data::Preparation::new(&copy, &Default::default(), &|_| {}).unwrap();
    earlier.into_version_3().write(&dir.join("old"), &|_| {}).unwrap();
    run(dir, &format!("train old --out parent {SMALL}")).ok();
    let child = "train letters.jsonl --from parent --out r --steps 1 --batch 2";
    assert_refused(run(dir, &format!("{child} --set privacy.noise=1")), "same text without noise");
}

#[test]
fn a_private_dataset_is_neither_trained_on_without_noise_nor_shared() {
    let temp = with_letters();
    let dir = temp.path();
    run(dir, "prepare letters.jsonl --private --out secret").ok();
    assert_refused(run(dir, &format!("train secret --out r {SMALL}")), "adds no noise");
    run(dir, "prepare public.jsonl --out public --vocab-size 257").ok();
    let scored = format!("train public --out r {SMALL} --set data.validation=['secret']");
    assert_refused(run(dir, &scored), "recorded without noise");
    assert_refused(private(dir, "letters.jsonl --eval letters.jsonl", "r"), "may be private too");
    run(dir, "prepare letters.jsonl --out copy --vocab-size 257").ok();
    let copy = private(dir, "letters.jsonl --eval copy", "r");
    assert_refused(copy, "trains on files of the evaluation text");
    let create =
        "federation create secret --out g.toml --dir f --no-archive --set train.seq_len=16";
    assert_refused(run(dir, create), "to every member");
}

#[test]
fn a_tokenizer_that_was_learned_from_a_private_text_is_exported_only_on_request() {
    let temp = with_letters();
    let dir = temp.path();
    run(dir, "prepare letters.jsonl --private --out secret").ok();
    private(dir, "secret", "r").ok();
    // A new run cannot begin on such a dataset, so this one gets it afterwards.
    fs::remove_dir_all(dir.join("secret")).unwrap();
    _ = fs::remove_file(dir.join("r/recipe.json"));
    run(dir, "prepare letters.jsonl --out secret").ok();
    assert_refused(run(dir, "export r hf"), "would spell out words");
    assert!(!dir.join("hf").exists());
    run(dir, "export r hf --reveal-tokenizer").ok();
}

#[test]
fn a_text_that_a_private_member_may_have_read_gets_no_second_budget() {
    let archive = copy_golden("archive");
    let temp = with_letters();
    let dir = temp.path();
    run(dir, &format!("export {} shared --unchecked", archive.path().display())).ok();
    let path = dir.join("shared/provenance.json");
    let mut manifest: serde_json::Value =
        serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    manifest["origin"]["federation"]["chain"]["tokens"]["private"] = 1.into();
    fs::write(&path, manifest.to_string()).unwrap();
    let small = "--steps 1 --batch 2 --seq-len 16";
    run(dir, &format!("train public.jsonl --from shared --out child {small}")).ok();
    run(dir, "export child grandchild").ok();
    for parent in ["shared", "child", "grandchild"] {
        let train = format!("train letters.jsonl --from {parent} --out r {small}");
        assert_refused(run(dir, &format!("{train} --set privacy.noise=1")), "your limit");
        assert_refused(run(dir, &format!("{train} --set privacy.epsilon=1")), "no guarantee");
    }
}
