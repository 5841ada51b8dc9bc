//! A federation that starts from a trained model, and whose members bring their own text.

use std::fs;
use std::path::Path;

use neuroshard_base::crypto::{Domain, Hasher};
use neuroshard_data::{Manifest, Options, TOKENIZER_CONFIG, prepare};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{Bundle, BundleState};
use neuroshard_node::{NodeStatus, read_ledger};
use serde_json::Value;

use super::{Federation, Process, SHORT, ok, program, refused};
use crate::chat_data::in_letters;

const MODEL: &str = "model.width=24 model.layers=1 model.heads=3 model.kv_heads=1 model.ffn=32 \
    train.steps=20 train.seq_len=16 train.batch_sequences=2 train.eval_sequences=2 \
    device.threads=1";
const RULES: &str = "train.steps=1000000 train.batch_sequences=2 optim.schedule=constant \
    optim.warmup_steps=0 optim.lr=0.01 outer.inner_steps=2 outer.overlap_steps=0 \
    codec.kind=sign federation.audit_percent=100";

/// `args`, and `--set` for each of the `settings`.
fn with_sets<'a>(args: &[&'a str], settings: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    args.iter().copied().chain(settings.flat_map(|set| ["--set", set])).collect()
}

impl Federation {
    pub(super) fn file(&self, name: &str) -> String {
        self.temp.path().join(name).display().to_string()
    }

    /// Writes a text that is long enough to have a held-out piece.
    pub(super) fn write_text(&self, name: &str, words: [&str; 3]) -> String {
        // A text that repeats itself would have no held-out loss.
        let word = |i: usize| words[blake3::hash(&i.to_le_bytes()).as_bytes()[0] as usize % 3];
        let text = String::from_iter((0..70_000).map(word));
        fs::write(self.file(name), text).unwrap();
        self.file(name)
    }

    /// Trains the run `base`, and exports it with a license to `hf`.
    pub(super) fn train_base(&self) {
        let [small, data, run, hf] = ["small.txt", "data", "base", "hf"].map(|it| self.file(it));
        fs::write(&small, "a b c d ".repeat(3000)).unwrap();
        ok(&["prepare", &small, "--out", &data, "--vocab-size=260"]);
        let dir = format!("data.dir={data}");
        ok(&with_sets(&["train", "--out", &run], MODEL.split(' ').chain([&*dir])));
        ok(&["export", &run, &hf]);
        fs::write(self.file("hf/LICENSE"), "terms").unwrap();
    }

    fn logits(&self, run: &str) -> String {
        ok(&["eval", &self.file(run), "--logits=1,2,3"])
    }
}

#[test]
fn an_invitee_without_files_trains_a_given_model_and_contributes_its_text() {
    let (nodes, trainers, keys) = Default::default();
    let temp = tempfile::tempdir().unwrap();
    let mut federation = Federation { nodes, trainers, keys, temp, number: 17 };
    federation.train_base();
    let first = federation.write_text("first.txt", ["a ", "b ", "c "]);
    federation.add_dir();
    let founder = federation.dir(0);
    let address = federation.address(0);
    let file = federation.genesis();
    let hf = federation.file("hf");
    let new = [
        "federation",
        "create",
        "--archive",
        "--out",
        &file,
        "--dir",
        &founder,
        "--advertise",
        &address,
        "--from",
        &hf,
    ];
    refused(&new, "name the text to train on");
    let new = [&new[..], &[&first]].concat();
    refused(&[&new[..], &["--set=model.layers=2"]].concat(), "--from determines the model");
    let rules = RULES.split(' ');
    let shown = ok(&with_sets(&new, rules.chain(SHORT.iter().copied())));
    assert!(shown.contains("of a trained model") && shown.contains("nodes fetch it"), "{shown}");
    ok(&["export", &founder, &federation.file("start")]);
    assert_eq!(federation.logits("start"), federation.logits("base"));
    // From here on, only the founder's node has the weights and the text.
    fs::remove_dir_all(&hf).and_then(|()| fs::remove_file(&first)).unwrap();

    let node = program(&[
        "federation",
        "start",
        &founder,
        "--only=node",
        "--listen",
        &address,
        "--archive",
    ]);
    federation.nodes[0] = Some(Process::start(&federation.path(0).join("node.log"), node));
    let invitation = federation.invite(0);
    let invitee = federation.add_dir();
    federation.start_invitee(invitee, &invitation);
    for index in 0..2 {
        federation.start_trainer(index);
    }
    federation.wait_until_counted(invitee);

    contribute_text(&federation);
    federation.trainers.fill_with(|| None);
    federation.check_agreement();
    let status = NodeStatus::read(&federation.path(0)).unwrap();
    assert!(status.convictions.is_empty(), "{}", federation.logs());
    assert!(!federation.logs().contains("cannot audit"), "{}", federation.logs());
    // An outsider replays the first span, and one on the mixture.
    let history = federation.history(0);
    let is_mixed = |n: &u64| history.require_closed(*n).unwrap().plan.sources.len() == 2;
    // The round in which an amendment is accepted has no updates.
    let mut rounds = history.rounds().unwrap();
    rounds.retain(|n| !history.require_closed(*n).unwrap().updates.is_empty());
    for round in [rounds[0], rounds.iter().copied().find(is_mixed).unwrap()] {
        let round = format!("--at={round}");
        ok(&["audit", &founder, &round, "--set=device.threads=1"]);
    }
    export_and_continue(&federation);
    continue_with_the_mixture(&federation);
}

#[test]
fn a_later_member_fetches_the_given_model_when_a_rollback_restores_it() {
    let (nodes, trainers, keys) = Default::default();
    let temp = tempfile::tempdir().unwrap();
    let mut federation = Federation { nodes, trainers, keys, temp, number: 117 };
    federation.train_base();
    let text = federation.write_text("first.txt", ["a ", "b ", "c "]);
    federation.add_dir();
    let founder = federation.dir(0);
    let [file, address, hf] = [federation.genesis(), federation.address(0), federation.file("hf")];
    let new = ["federation", "create", &text, "--out", &file, "--dir", &founder, "--from", &hf];
    let new = [&new[..], &["--advertise", &address, "--archive"]].concat();
    ok(&with_sets(&new, RULES.split(' ').chain(SHORT.iter().copied())));
    federation.start_node_with(0, &["--archive"]);
    federation.start_trainer(0);
    let history_start = |this: &Federation| read_ledger(&this.path(0)).map(|it| it.history_start());
    federation.wait("round 0 is old", |this| history_start(this).is_ok_and(|round| round > 0));

    let invitation = federation.invite(0);
    let invitee = federation.add_dir();
    federation.start_invitee(invitee, &invitation);
    federation.start_trainer(invitee);
    federation.wait_until_counted(invitee);
    federation.pass_amendment(&[0], &["--rollback=0"]);
    federation.wait_until_counted(invitee);
    federation.wait_for_rounds(0, 6);
    federation.trainers.fill_with(|| None);
    federation.check_agreement();
    let genesis = Genesis::parse(&fs::read_to_string(&file).unwrap()).unwrap();
    assert!(federation.history(invitee).has_bundle(genesis.federation.initial_weights.unwrap()));
    let export = federation.file("export");
    ok(&["export", &founder, &export]);
    let inputs = ["--data", &founder, &text, "--from", &hf, "--trust", &file];
    ok(&[&["audit", &export, "--set=device.threads=1"], &inputs[..]].concat());
}

/// A successor has the old corpora and the model's files.
fn continue_with_the_mixture(federation: &Federation) {
    let [file, dir, hf] = ["successor.toml", "successor", "its-hf"].map(|it| federation.file(it));
    let shown = ok(&[
        "federation",
        "create",
        "--archive",
        "--out",
        &file,
        "--continue",
        &federation.dir(1),
        "--dir",
        &dir,
    ]);
    // The old founder is no member of it.
    for corpus in ["text of a former member: weight 1,", "text-2 of m1: weight 3,"] {
        assert!(shown.contains(corpus), "{shown}");
    }
    let bundle = |path: &str| {
        let genesis = Genesis::parse(&fs::read_to_string(path).unwrap()).unwrap();
        genesis.federation.data_bundle.unwrap()
    };
    assert_eq!(bundle(&file), bundle(&federation.genesis()));
    ok(&["export", &dir, &hf]);
    assert_eq!(fs::read(format!("{hf}/LICENSE")).unwrap(), b"terms");
}

/// The invitee offers its text without a vote, the founder accepts, and both train and audit on it.
fn contribute_text(federation: &Federation) {
    let [founder, invitee] = [0, 1].map(|index| federation.dir(index));
    let text = federation.write_text("second.txt", ["x ", "y ", "z "]);
    let propose = ["federation", "propose", &invitee, "--data"];
    refused(&[&propose[..], &[&format!("{text}=0")]].concat(), "is not in the mixture");
    let third = federation.write_text("third.txt", ["u ", "v ", "w "]);
    let older = ok(&[&propose[..], &[&third]].concat());
    let bundles = |index| federation.history(index).bundles().unwrap().len();
    let before = bundles(0);
    let proposed = ok(&[&propose[..], &[&format!("{text}=3")]].concat());
    assert!(proposed.contains("75% of the public text"), "{proposed}");
    federation.wait_for_rounds(0, 4);
    assert_eq!(bundles(0), before, "it was fetched without a vote");
    let id = proposed.split_whitespace().last().unwrap();
    federation
        .wait("the offer has arrived", |_| ok(&["federation", "vote", &founder]).contains(id));
    assert!(ok(&["federation", "vote", &founder, id]).contains("accepted"));
    assert_eq!(bundles(0), before + 1);
    refused(&["federation", "propose", &founder, "--data", &text], "as the corpus text-2");

    // The older proposal is still open, and would keep the text that has just been accepted.
    let listed = ok(&["federation", "vote", &founder]);
    assert!(listed.contains(older.split_whitespace().last().unwrap()), "{listed}");
    assert!(listed.contains("20% of the public text") && !listed.contains("remove"), "{listed}");

    let history = federation.history(0);
    let first_mixed = || {
        let is_mixed = |n: &u64| history.require_closed(*n).unwrap().plan.sources.len() == 2;
        history.rounds().unwrap().into_iter().find(is_mixed)
    };
    federation.wait("a round on the mixture", |_| first_mixed().is_some());
    let first = first_mixed().unwrap();
    for index in 0..2 {
        federation.wait("an audit of the mixture", |this| {
            let log = fs::read_to_string(this.path(index).join("trainer.log")).unwrap();
            assert!(!log.contains("DIFFERS"), "{log}");
            log.lines().filter_map(correct_audit_start).any(|start| start >= first)
        });
    }
    federation.wait("a held-out loss for each text", |this| {
        this.shows(0, |status| status.heldout.is_some_and(|loss| loss.sources.len() == 2))
    });
    assert_eq!(federation.get("/").matches("<span>held-out loss on ").count(), 2);
}

/// The first round of the span, if a line of a trainer reports a correct one.
fn correct_audit_start(line: &str) -> Option<u64> {
    let (_, rounds) = line.split_once("audit")?.1.split_once("rounds ")?;
    rounds.split(' ').next()?.parse().ok().filter(|_| line.contains("correct"))
}

/// The invitee's model has learnt both texts, keeps its files, and can seed another federation.
fn export_and_continue(federation: &Federation) {
    let [hf, next, dir] = ["end-hf", "next.toml", "next"].map(|it| federation.file(it));
    let run = federation.dir(1);
    let eval = |args: &[&str]| -> Value {
        serde_json::from_str(&ok(&[&["eval", "--sequences=4", "--json"], args].concat())).unwrap()
    };
    let end = eval(&[&run]);
    let history = federation.history(0);
    let last = history.require_closed(history.rounds().unwrap().pop().unwrap()).unwrap();
    let second = history.bundle_dir(last.plan.sources[1].bundle).display().to_string();
    let start = eval(&[&federation.file("start"), &second, "--split=validation"]);
    assert!(end["sources"][1]["loss"].as_f64().unwrap() < start["loss"].as_f64().unwrap(), "{end}");
    assert!(ok(&["export", &federation.dir(1), &hf]).starts_with("member "));
    ok(&["verify", &hf]);
    let read = |name: &str| fs::read(federation.file(name)).unwrap();
    assert_eq!(read("end-hf/LICENSE"), b"terms");
    assert_eq!(read("end-hf/tokenizer.json"), read("data/tokenizer.json"));
    let create = ["federation", "create", "--archive", "--out", &next, "--dir", &dir];
    let shown = ok(&[&create[..], &["--from", &run, &second]].concat());
    assert!(shown.contains("peak learning rate 0.01,"), "{shown}");
    assert_eq!(federation.logits("next"), federation.logits("end-hf"));
}

/// Restarts the first node with `--data copy`, damaged before and after the node has verified it.
fn start_with_a_damaged_copy(federation: &mut Federation, copy: &Path) {
    let shard = copy.join("shard-000001.tokens");
    let original = fs::read(&shard).unwrap();
    let mut flipped = original.clone();
    flipped[original.len() / 2] ^= 1;
    for (bytes, message) in [
        (flipped, "is not an exact copy of the dataset"),
        (original, "this node has verified the dataset"),
        (Vec::new(), "using the node's own copy"),
    ] {
        federation.nodes[0] = None;
        // A new file, which is not linked to the node's.
        fs::remove_file(&shard).and_then(|()| fs::write(&shard, bytes)).unwrap();
        federation.start_node_with(0, &[&format!("--set=data.dir={}", copy.display())]);
        federation.wait_for_log("node.log", 0, message);
    }
    // A scratch filesystem purges old files.
    for (file, message) in [
        (shard, "using the node's own copy of the dataset: cannot read"),
        (copy.join(Manifest::FILE), "no prepared data here"),
    ] {
        federation.nodes[0] = None;
        fs::remove_file(file).unwrap();
        federation.start_node_with(0, &[&format!("--set=data.dir={}", copy.display())]);
        federation.wait_for_log("node.log", 0, message);
    }
}

#[test]
fn nodes_use_a_local_copy_repair_damage_and_refuse_a_hostile_dataset() {
    let temp = tempfile::tempdir().unwrap();
    let path = |name| temp.path().join(name).display().to_string();
    let [text, data, hostile] = ["text.txt", "data", "hostile"].map(path);
    fs::write(&text, "a b c d ".repeat(3000)).unwrap();
    let options = Options { vocab_size: 257, shard_tokens: 9000, ..Options::default() };
    prepare(&[text.clone().into()], data.as_ref(), &options, &|_| {}).unwrap();
    // Its hashes are right, but it is shorter than a sequence.
    fs::write(&text, "a b c d a b").unwrap();
    let short = Options { seq_len: 8, ..options };
    prepare(&[text.into()], hostile.as_ref(), &short, &|_| {}).unwrap();
    let dir = format!("data.dir={data}");
    let mut federation = Federation::with(18, 2, &[&dir, "model.vocab=257"]);
    let copy = temp.path().join("copy");
    fs::rename(&data, &copy).unwrap();

    federation.start_node(1);
    federation.start_trainer(1);
    federation.wait("the trainer says why it waits", |this| {
        this.logs().contains("waiting for the node to fetch the dataset")
    });
    let original = fs::read(copy.join("shard-000001.tokens")).unwrap();
    start_with_a_damaged_copy(&mut federation, &copy);
    federation.wait_until_counted(1);

    let history = federation.history(1);
    let shard = history.bundle_dir(history.bundles().unwrap()[0]).join("shard-000001.tokens");
    federation.trainers[1] = None;
    federation.nodes[1] = None;
    // Through its hard link, this damages the blob too.
    fs::write(&shard, "damaged").unwrap();
    federation.start_node(1);
    federation.wait("the repair", |_| fs::read(&shard).is_ok_and(|bytes| bytes == original));

    // A cheater skips the checks of `federation propose`.
    let hostile = Path::new(&hostile);
    let bundle = Bundle::from_dataset(hostile, &Manifest::load(hostile).unwrap()).unwrap();
    let accept = |_: &Path| Ok::<_, neuroshard_diloco::history::Error>(());
    let id =
        federation.history(0).add_bundle(&bundle, |it| hostile.join(&it.name), accept).unwrap();
    history.request_bundle(id).unwrap();
    federation.wait("the refusal", |_| {
        let state = history.bundle_state(id);
        matches!(state, BundleState::Failed(why) if why.contains("sequences of 16"))
    });
    assert!(!history.has_bundle(id));
}

#[test]
fn a_contribution_cannot_bring_its_own_chat_settings() {
    let temp = tempfile::tempdir().unwrap();
    let path = |name: &str| temp.path().join(name);
    let numbers = String::from_iter((0..3000).map(|n| format!("{n} ")));
    fs::write(path("a.txt"), in_letters(&numbers)).unwrap();
    let chat = |n| format!("{{\"instruction\": \"{n}\", \"output\": \"b\"}}\n");
    fs::write(path("a.jsonl"), (0..300).map(chat).collect::<String>()).unwrap();
    let make = |input, out, tokenizer_of: Option<&str>, template: Option<&str>| {
        let tokenizer = tokenizer_of.map(|dir| path(dir).join("tokenizer.json"));
        let chat_template = template.map(Into::into);
        let options = Options {
            vocab_size: 300,
            seq_len: 64,
            tokenizer,
            chat_template,
            ..Options::default()
        };
        prepare(&[path(input)], &path(out), &options, &|_| {}).unwrap();
    };
    make("a.txt", "text", None, None);
    make("a.txt", "more text", Some("text"), None);
    make("a.txt", "templated", Some("text"), Some("chatml"));
    make("a.jsonl", "chats", Some("templated"), None);
    let mut genesis = Genesis::default();
    genesis.train.seq_len = 64;
    let check = |contribution, original| {
        genesis.check_dataset(&path(contribution), Some(&path(original))).map_err(|e| e.to_string())
    };
    let refusal = |dir, original, expected| {
        let error = check(dir, original).unwrap_err();
        assert!(error.contains(expected), "{dir}: {error}");
    };
    for (contribution, original) in [("more text", "text"), ("chats", "templated")] {
        check(contribution, original).unwrap();
        let file = path(contribution).join(TOKENIZER_CONFIG);
        let settings = fs::read_to_string(&file).unwrap_or(r#"{"chat_template": "x"}"#.into());
        let hostile = settings.replacen('{', r#"{"auto_map": {},"#, 1);
        fs::write(&file, &hostile).unwrap();
        refusal(contribution, original, "since the data was prepared");
        forge_manifest(&path(contribution), &hostile);
        refusal(contribution, original, "a contribution cannot change");
        // This is malformed, so its error shows that nothing has parsed it.
        fs::write(&file, "[".repeat(5000)).unwrap();
        refusal(contribution, original, "a contribution cannot change");
    }
}

/// Makes the manifest in `dir` agree with the tokenizer's `settings`, as an attacker would.
fn forge_manifest(dir: &Path, settings: &str) {
    let mut hasher = Hasher::new(Domain::Tokenizer);
    for part in [TOKENIZER_CONFIG, settings] {
        hasher.update(&(part.len() as u64).to_le_bytes()).update(part.as_bytes());
    }
    let mut manifest = Manifest::load(dir).unwrap();
    manifest.tokenizer_settings = Some(hasher.finish());
    manifest.seal();
    fs::write(dir.join(Manifest::FILE), serde_json::to_vec(&manifest).unwrap()).unwrap();
}
