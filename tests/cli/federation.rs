//! Setup mistakes in a federation: the error names the remedy, and nothing is left on disk.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::process::{PROGRAM, Ran, neuroshard};
use crate::starts::run_in;
use crate::transcript::Transcript;

/// Writes a genesis file for one member.
fn new_genesis(dir: &Path, file: &str, member: &str) -> Ran {
    run_in(dir, &["federation", "create", "--out", file, "--member", member])
}

#[test]
fn an_invalid_member_is_rejected_with_a_remedy() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let key = run_in(dir, &["key", "bern"]).ok().stdout;
    let new = |member: &str| new_genesis(dir, "f.toml", &member.replace("KEY", key.trim()));
    new("bern=@10.0.0.1:1").refused(1);
    new("bern=KEY@node.unibe.ch").refused(1);
    new("bern=KEY@0.0.0.0:4919").refused(1);
    assert!(!dir.join("f.toml").exists());
    new("bern=KEY@node.invalid:4919,tcp://[2001:db8::1]:443").shown();
    // Names are not resolved here, and stay names.
    assert!(fs::read_to_string(dir.join("f.toml")).unwrap().contains("\"node.invalid:4919\""));
    new("bern=KEY@10.0.0.1:4919").refused(1);
    run_in(dir, &["join", "f.toml", "--dir=bern", "--no-start"]).ok();
    run_in(dir, &["federation", "start", "bern", "--vote-at-once"]).refused(1);
}

#[test]
fn a_founder_that_joins_keeps_an_archive_that_may_not_fit() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let key = run_in(dir, &["key", "bern"]).ok().stdout;
    let member = format!("--member=bern={}@10.0.0.1:4919", key.trim());
    let endless = "--set=train.steps=4000000000";
    run_in(dir, &["federation", "create", "--out=f.toml", &member, endless]).ok();
    let joined = run_in(dir, &["join", "f.toml", "--dir=bern", "--no-start"]).ok();
    assert!(joined.stderr.contains("--no-archive"), "{}", joined.stderr);
    assert!(dir.join("bern/archive").exists());
}

#[test]
fn a_manifest_that_is_too_large_for_a_fraud_proof_is_refused() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    fs::write(dir.join("text.txt"), "a b c d ".repeat(3000)).unwrap();
    run_in(dir, &["prepare", "text.txt", "--out=data", "--vocab-size=260"]).ok();
    let new = pair_in(dir);
    new(&["data"]).0.ok();
    let path = dir.join("data/manifest.json");
    fs::write(&path, fs::read_to_string(&path).unwrap() + &" ".repeat(32 << 20)).unwrap();
    // A member cannot rely on the check of whoever wrote the genesis file.
    run_in(dir, &["join", "f.toml", "--dir=bern", "--set=data.dir=data"]).refused(1);
    new(&["data"]).0.refused(1);
}

/// A function that runs `federation create` for two members, and returns the text of its file.
fn pair_in(dir: &Path) -> impl Fn(&[&str]) -> (Ran, String) {
    let member = |name: &str, port: u16| {
        let key = run_in(dir, &["key", name]).ok().stdout;
        format!("--member={name}={}@10.0.0.1:{port}", key.trim())
    };
    let members = [member("bern", 1), member("jena", 2)];
    move |args: &[&str]| {
        let file = dir.join("f.toml");
        let _ = fs::remove_file(&file);
        let new = ["federation", "create", "--out", "f.toml", &members[0], &members[1]];
        let ran = run_in(dir, &[&new[..], args].concat());
        (ran, fs::read_to_string(file).unwrap_or_default())
    }
}

/// The expected transfer times are for one bit per parameter.
const SIGN: &str = "--set=codec.kind=sign";

#[test]
fn rounds_are_as_long_as_the_slowest_member_needs() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let new = pair_in(temp.path());
    fs::write(dir.join("nine.toml"), "outer.inner_steps = 9").unwrap();
    for (args, steps) in [
        (&[][..], 50),
        (&["--mbit=1000", "--tokens-per-s=1000"], 10),
        (&["--mbit=3", "--tokens-per-s=10000", SIGN], 40),
        (&["--mbit=1", "--tokens-per-s=1e6", "--set=codec.kind=f32"], 500),
        (&["--set=outer.inner_steps=7"], 7),
        (&["--config=nine.toml"], 9),
        (&["--mbit=1", "--tokens-per-s=10000", SIGN, "--config=nine.toml"], 9),
    ] {
        let (ran, genesis) = new(args);
        ran.ok();
        assert!(genesis.contains(&format!("inner_steps = {steps}\n")), "{args:?}: {genesis}");
    }
}

#[test]
fn rounds_and_spans_suit_the_budget_of_at_least_four_members() {
    let temp = tempfile::tempdir().unwrap();
    let new = pair_in(temp.path());
    let mut speedups = Vec::new();
    for (flags, steps, span) in [
        ("--size=1m --tokens=1M", 10, 50),
        // Each of four members would take 794 steps. The link would need rounds of 30.
        ("--size=1m --tokens=6.5M", 24, 66),
        ("--size=1m --tokens=100M", 30, 254),
        ("--size=1m --tokens=1B", 50, 400),
        ("--size=1m --tokens=6.5M --set=members.0.shares=5", 12, 50),
        ("--size=1m --tokens=6.5M --set=outer.overlap_steps=20", 40, 66),
        ("--size=1m --set=train.steps=7", 7, 50),
        // A larger model needs longer rounds on an ordinary link, but not on a fast one.
        ("--size=1b", 120, 2400),
        ("--size=1b --mbit=100", 120, 2400),
        ("--size=1b --mbit=10000", 50, 563),
    ] {
        let (ran, genesis) = new(&Vec::from_iter(flags.split(' ')));
        for line in [format!("\ninner_steps = {steps}\n"), format!("\nspan_steps = {span}\n")] {
            assert!(genesis.contains(&line), "{flags}: no {line} in {genesis}");
        }
        let printed = ran.ok().stdout;
        let speedup = printed.split_once("speedup     about ").unwrap().1;
        speedups.push(speedup[..3].parse::<f64>().unwrap());
    }
    assert!(speedups[0] < speedups[1], "a short run gains less: {speedups:?}");
}

#[test]
fn a_slow_link_gets_one_bit_updates_and_a_run_keeps_enough_rounds() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let new = pair_in(temp.path());
    let fast = new(&["--mbit=1000", "--tokens-per-s=1e4"]).1;
    assert!(fast.contains("kind = \"int2\""), "{fast}");
    // Even on a fast link, one bit shortens rounds by a third. That pays only if they are long.
    for (sequences, codec) in [(128, "int2"), (16, "sign")] {
        let batch = &format!("--set=train.batch_sequences={sequences}");
        let large = new(&["--mbit=1e4", "--tokens-per-s=84000", "--set=model.preset=7b", batch]).1;
        assert!(large.contains(&format!("kind = \"{codec}\"")), "{large}");
    }
    for (set, codec, rounds) in [
        ("federation.span_steps=5000", "sign", "1000 with the founders alone, each of 500 inner"),
        ("federation.seed=1", "sign", "1000 with the founders alone, each of 500 inner"),
        ("codec.kind=int2", "int2", "1000 with the founders alone, each of 500 inner"),
        // Four members would take 1,600 steps each, in 32 rounds.
        ("train.steps=3200", "sign", "64 with the founders alone, each of 50 inner"),
        // Rounds of 46 down to 26 steps would not divide the run.
        ("train.steps=2950", "sign", "118 with the founders alone, each of 25 inner"),
        ("train.tokens=2e8", "sign", "65 with the founders alone, each of 95 inner"),
        // Rounds are never shorter than ten steps.
        ("train.steps=500", "sign", "50 with the founders alone, each of 10 inner"),
    ] {
        let (ran, genesis) = new(&["--mbit=0.01", "--tokens-per-s=1e5", "--set", set]);
        let ran = ran.warned();
        assert!(genesis.contains(&format!("kind = \"{codec}\"")), "{set}: {genesis}");
        assert!(ran.stdout.contains(&format!("rounds      {rounds}")), "{set}: {}", ran.stdout);
    }
}

#[test]
fn snapshots_and_shares_follow_from_links_and_compute() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let new = pair_in(temp.path());
    // Synchronization takes 2.7 s, or 8 steps. A snapshot of 31 MB takes 42 s, or 4.3 rounds.
    let slow =
        new(&["--mbit=6", "--tokens-per-s=100000", "--set=train.batch_sequences=128", SIGN]).1;
    let planned =
        "span_steps = 600\nsnapshot_rounds = 7\nrestore_points = 4\nslowest_round_s = 13\n";
    for words in [planned, "inner_steps = 30\n", "overlap_steps = 13\n", "kind = \"sign\""] {
        assert!(slow.contains(words), "no {words} in {slow}");
    }
    // At 7B on eight GPUs, encoding and merging decide the length of a round, and not the links.
    let large = ["--mbit=3e4", "--tokens-per-s=64000", "--set=train.batch_sequences=104"];
    let (ran, file) = new(&[&large[..], &["--set=model.preset=7b", SIGN]].concat());
    assert!(ran.stdout.contains("member computes 97.") && file.contains("inner_steps = 40\n"));
    let (ran, file) =
        new(&[&large[..], &["--set=model.preset=7b", "--set=train.steps=1920"]].concat());
    assert!(file.contains("inner_steps = 30\n") && file.contains("kind = \"int2\""), "{file}");
    assert!(ran.stdout.contains("member computes 92."), "{}", ran.stdout);
    assert!(new(&[]).1.contains("overlap_steps = 5\n"));
    let granted = new(&["--member=bern,speed=1e6", "--member=jena,speed=3.2e5"]).1;
    assert!(granted.contains("shares = 3\n") && granted.contains("shares = 1\n"), "{granted}");
    new(&["--member=bern,speed=1"]).0.refused(1);
}

#[test]
fn a_genesis_file_shows_the_faults_that_its_grants_survive() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let new = pair_in(temp.path());
    new(&[]).0.shown();
    new(&["--set=members.1.votes=0", "--set=members.1.shares=4"]).0.ok();
    run_in(temp.path(), &["status", "f.toml"]).shown();
    new(&["--set=members.0.votes=0", "--set=members.1.votes=0"]).0.refused(1);
}

#[test]
fn a_rejected_founding_leaves_no_files() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let names = |path: &str| neuroshard_base::files::list_names(&dir.join(path)).unwrap();
    for (file, flag) in [
        ("f.toml", "--set=train.stebs=1"),
        ("f.toml", "missing.txt"),
        ("f.toml", "--continue=missing"),
        ("missing/f.toml", "--name=bern"),
    ] {
        run_in(dir, &["federation", "create", "--out", file, "--dir=a/b", flag]).refused(1);
        assert_eq!(names(""), [""; 0], "{flag}");
    }
    // What was there before stays.
    let key = run_in(dir, &["key", "a"]).ok().stdout;
    let before = names("a").len();
    run_in(dir, &["federation", "create", "--out", "f.toml", "--dir=a", "--set=train.stebs=1"])
        .refused(1);
    assert_eq!(names("a").len(), before);
    assert_eq!(run_in(dir, &["key", "a"]).ok().stdout, key);
}

#[test]
fn founding_needs_a_directory_for_a_model_and_warns_of_many_epochs() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let new = ["federation", "create", "--out", "f.toml"];
    run_in(dir, &[&new[..], &["--member=a", "--from=b"]].concat()).refused(1);
    let words = Vec::from_iter((1..=3000).map(|number| format!("word{number} ")));
    fs::write(dir.join("text.txt"), words.concat()).unwrap();
    let flags = ["--dir=a", "text.txt", "--set=train.seq_len=16", "--tokens=10M"];
    run_in(dir, &[&new[..], &flags].concat()).warned();
    run_in(dir, &["federation", "create", "text.txt", "--dir=b", "--epochs=0.1", "--no-start"])
        .warned();
}

#[test]
fn a_new_model_and_its_budget_suit_the_text() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let words = Vec::from_iter((1..=30_000).map(|number| format!("word{number} ")));
    fs::write(dir.join("text.txt"), words.concat()).unwrap();
    let create = |name: &str, flags: &[&str]| {
        let create = ["federation", "create", "text.txt", "--no-start", "--dir", name];
        run_in(dir, &[&create, flags].concat()).warned();
        fs::read_to_string(dir.join(name).join("genesis.toml")).unwrap()
    };
    let fitted = create("a", &[]);
    assert!(!fitted.contains("\nwidth = 192\n") && fitted.contains("sequences = 2\n"), "{fitted}");
    let given = create("b", &["--size=nano", "--set=train.batch_sequences=4"]);
    assert!(given.contains("\nwidth = 192\n") && given.contains("sequences = 4\n"), "{given}");
}

#[test]
fn a_budget_that_is_fitted_to_the_text_has_the_recipe_of_one_that_is_given() {
    let temp = tempfile::tempdir().unwrap();
    let words = Vec::from_iter((1..=250_000).map(|number| format!("word{number} ")));
    fs::write(temp.path().join("text.txt"), words.concat()).unwrap();
    let create = |name: &str, flags: &[&str]| {
        let create = ["federation", "create", "text.txt", "--size=4m", "--no-start", "--dir", name];
        run_in(temp.path(), &[&create, flags].concat()).ok();
        let genesis = fs::read_to_string(temp.path().join(name).join("genesis.toml")).unwrap();
        genesis.parse::<toml::Table>().unwrap()
    };
    let fitted = create("a", &[]);
    assert_eq!(fitted["optim"]["kind"].as_str(), Some("muon"), "{fitted}");
    let factors = ["steps", "batch_sequences", "seq_len"].map(|key| &fitted["train"][key]);
    let tokens: i64 = factors.iter().map(|factor| factor.as_integer().unwrap()).product();
    let given = create("b", &[&format!("--tokens={tokens}")]);
    for section in ["train", "optim", "outer"] {
        assert_eq!(fitted[section], given[section]);
    }
}

#[test]
fn defaults_adapt_to_explicit_settings() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let new = pair_in(temp.path());
    for (set, kept) in [
        ("optim.min_lr=1e-3", "min_lr = 0.001\n"),
        ("optim.lr=1e-2", "min_lr = 0.0032\n"),
        ("outer.momentum=0.9", "min_lr = 0.0\n"),
        ("optim.muon_momentum=0.8", "muon_momentum = 0.8\n"),
        ("optim.lr=1e-5", "\nlr = 0.00001\n"),
        ("codec.kind=sign", "kind = \"sign\"\n"),
        ("outer.momentum=0.5", "momentum = 0.5\n"),
        // Each of the two reads 128 x 256 tokens in a step.
        ("train.tokens=1e9", "steps = 15300\n"),
    ] {
        let (ran, genesis) = new(&["--set", set]);
        ran.ok();
        assert!(genesis.contains(kept) && genesis.contains("kind = \"muon\""), "{set}: {genesis}");
    }
    // The outer momentum lengthens the steps, more so in a longer run. The inner rates offset it.
    for (set, momentum, lr, weight_decay) in [
        ("outer.momentum=0", "0.00,", 0.0048, 0.1),
        ("train.steps=500", "0.74 at its peak", 0.0036, 0.026),
        ("train.steps=50000", "0.91 at its peak", 0.0013, 0.0094),
        ("train.steps=200000", "0.94 at its peak", 0.00081, 0.0059),
        ("outer.inner_steps=200", "0.91 at its peak", 0.00064, 0.0094),
    ] {
        let (ran, genesis) = new(&["--set", set]);
        assert!(ran.stdout.contains(&format!("momentum {momentum}")), "{set}: {}", ran.stdout);
        for line in [format!("\nlr = {lr}\n"), format!("\nweight_decay = {weight_decay}\n")] {
            assert!(genesis.contains(&line), "{set}: no {line} in {genesis}");
        }
    }
    let short = new(&["--set=outer.inner_steps=10"]).1;
    // The batch of one member decides, not that of both.
    let large = ["--set=outer.inner_steps=10", "--set=train.batch_sequences=256"];
    assert!(short.contains("0.999") && new(&large).1.contains("0.9938"), "{short}");
    new(&["--mbit=0", "--tokens-per-s=1"]).0.refused(2);
    new(&["--set=train.tokens=0"]).0.refused(1);
    new(&["--mbit=1", "--continue=old", "--dir=new"]).0.refused(2);
}

#[test]
fn a_node_that_never_ran_explains_how_to_start_it() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    fs::create_dir(temp.path().join("nope")).unwrap();
    fs::write(temp.path().join("nope/key"), "neuroshard key 1 ").unwrap();
    run_in(temp.path(), &["status", "nope"]).refused(1);
}

#[test]
fn a_lone_argument_is_a_directory_or_else_an_id_or_a_key() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let refused = |args: &[&str]| run_in(temp.path(), &[&["federation"], args].concat()).refused(1);
    let id = "5f".repeat(16);
    let key = run_in(temp.path(), &["key", "other"]).ok().stdout;
    for args in [&["vote"][..], &["vote", &id], &["invite", key.trim()], &["leave"]] {
        refused(args);
    }
    refused(&["vote", "membr"]);
    refused(&["invite", "membr"]);
    refused(&["vote", "membr", &id]);
    refused(&["vote", "other"]);
    refused(&["vote", "other", "--withdraw"]);

    run_in(temp.path(), &["key"]).ok();
    refused(&["vote", &id]);
    refused(&["invite", key.trim(), "--places=1"]);
}

#[test]
fn a_refused_demo_writes_nothing() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    for flags in [
        ["--set", "train.stebs=1"],
        ["--set", "data.dir=nope"],
        ["--config", "nope.toml"],
        ["--members=1", "--cheat=zero"],
    ] {
        run_in(dir, &[&["demo"][..], &flags].concat()).refused(1);
        run_in(dir, &[&["demo", "--dir", "new"][..], &flags].concat()).refused(1);
    }
    assert_eq!(fs::read_dir(dir).unwrap().count(), 0);
    neuroshard(&["demo", "--members", "100000"]).refused(2);

    fs::create_dir(dir.join("letters")).unwrap();
    fs::write(dir.join("letters/anna.txt"), "Dear Ben").unwrap();
    run_in(dir, &["demo", "--dir", "letters"]).refused(1);
    // The directory of a node of another federation.
    let key = run_in(dir, &["key", "node"]).ok().stdout;
    new_genesis(dir, "node/genesis.toml", &format!("a={}@10.0.0.1:1", key.trim())).ok();
    run_in(dir, &["demo", "--dir", "node"]).refused(1);
    assert_eq!(fs::read_dir(dir.join("letters")).unwrap().count(), 1);
}

/// A demo whose rounds take milliseconds. `more` has further settings.
fn small_settings(more: &str) -> Vec<String> {
    let sets = "model.width=16 model.layers=1 model.ffn=32 train.seq_len=16 \
                train.batch_sequences=2 outer.inner_steps=2 federation.span_steps=6 \
                federation.draw_window_s=1";
    let sets = sets.split_whitespace().chain(more.split_whitespace());
    sets.map(|set| format!("--set={set}")).collect()
}

#[test]
fn a_demo_ends_with_its_run_and_restarts_without_its_cheater() {
    let temp = tempfile::tempdir().unwrap();
    let again = ["demo", "--dir", "f", "--minutes", "5", "--cheat", "false_step"];
    // One span is a tenth of this run, so the nodes leave the rollback to their operators.
    let sets = small_settings("train.steps=60 federation.audit_percent=100");
    let first: Vec<_> = again.into_iter().chain(sets.iter().map(String::as_str)).collect();
    let ran = run_in(temp.path(), &[&first[..], &["--json"]].concat()).ok();
    let printed = ran.stderr + &ran.stdout;
    for words in [
        "will replay david's",
        "reports a different result",
        "move 1: david answers",
        "david was caught cheating",
        "david is removed",
        "The model is not clean: david",
        "identical on 3 members",
    ] {
        assert!(printed.contains(words), "no `{words}` in {printed}");
    }
    let json: serde_json::Value = serde_json::from_str(printed.lines().last().unwrap()).unwrap();
    let proof = json["caught"][0]["fraud_proof"].as_str().expect(&printed);
    let finding = check_fraud_proof(temp.path(), proof);
    assert!(finding.contains("david") && printed.contains(&finding), "{finding}\n{printed}");
    check_exported_proof(temp.path(), proof, &finding);
    // Every span was paid before the end.
    let ledger = run_in(temp.path(), &["ledger", "show", "f/anna"]).ok().stdout;
    assert!(!ledger.contains("span of"), "{ledger}");
    let (_, slashed) = ledger.split_once("\nslashed ").expect(&ledger);
    assert!(slashed.contains("\ndavid "), "{ledger}");
    let printed = run_in(temp.path(), &again).ok().stdout;
    assert!(printed.contains("It was removed\n"), "{printed}");
    assert!(printed.contains("identical on 3 members"), "{printed}");
    assert!(Path::new(proof).exists(), "the node restores the file");
    let offered = printed.split_once("\nnext:\n").expect(&printed).1.lines();
    let offered = Vec::from_iter(offered.map(|line| line.rsplit("  ").next().unwrap()));
    for (line, command) in offered.iter().zip(["verify", "status"]) {
        assert_eq!(line.split(' ').nth(1), Some(command), "{printed}");
    }
    assert_eq!(offered.len(), 2, "a finished run cannot be resumed: {printed}");
}

#[test]
fn a_demo_that_is_stopped_during_a_dispute_says_so() {
    let temp = tempfile::tempdir().unwrap();
    let mut demo = Command::new(PROGRAM);
    demo.args(["demo", "--cheat=staller", "--dir"]).arg(temp.path().join("f"));
    // A staller never answers, and with this window it does not time out either.
    demo.args(small_settings("federation.audit_window_s=600"));
    let mut demo = demo.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut printed = String::new();
    for line in BufReader::new(demo.stdout.take().unwrap()).lines().map(Result::unwrap) {
        if line.contains("reports a different result") && !printed.contains("a different result") {
            kill_process(Pid::from_child(&demo), Signal::TERM).unwrap();
        }
        printed += &(line + "\n");
    }
    assert!(demo.wait().unwrap().success(), "{printed}");
    assert!(!printed.contains("will replay"), "a pipe gets the short story: {printed}");
    for words in ["Still open: david's work in round", "david cheats, and has not been removed"] {
        assert!(printed.contains(words), "no `{words}` in {printed}");
    }
}

/// Checks `verify` on a proof of the demo in `dir/f`. Returns what the proof shows.
fn check_fraud_proof(dir: &Path, proof: &str) -> String {
    let verify = |args: &[&str]| run_in(dir, &[&["verify"], args].concat());
    let json = verify(&[proof, "--json", "--trust", "f/genesis.toml"]).ok().stdout;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    let finding = json["fraud"].as_str().unwrap().to_owned();
    assert!(verify(&[proof]).ok().stdout.contains(&finding));

    let genesis = fs::read_to_string(dir.join("f/genesis.toml")).unwrap();
    fs::write(dir.join("other.toml"), genesis.replace("seed = 1", "seed = 2")).unwrap();
    let is_invalid = |args: &[&str], words: &str| {
        let ran = verify(args);
        let is_told = ran.stdout.starts_with("INVALID") && ran.stdout.contains(words);
        assert!(ran.code == Some(1) && is_told, "{args:?}: {}{}", ran.stdout, ran.stderr);
    };
    is_invalid(&[proof, "--trust", "other.toml"], "is about federation");
    let bytes = fs::read(proof).unwrap();
    for at in [0, bytes.len() / 2, bytes.len() - 1] {
        let mut tampered = bytes.clone();
        tampered[at] ^= 1;
        fs::write(dir.join("tampered.proof"), tampered).unwrap();
        is_invalid(&["tampered.proof"], "");
    }
    fs::File::create(dir.join("sparse.proof")).unwrap().set_len(1 << 40).unwrap();
    is_invalid(&["sparse.proof"], "larger than any fraud proof");
    verify(&["missing"]).exited(2);
    finding
}

/// Checks that `verify` confirms the slashing with an intact proof only.
fn check_exported_proof(dir: &Path, proof: &str, finding: &str) {
    let export = |to| run_in(dir, &["ledger", "export", "f/anna", to]).ok();
    let verify = |chain| run_in(dir, &["verify", chain]);
    export("whole");
    let (_, what) = finding.split_once(") ").unwrap();
    assert!(verify("whole").ok().stdout.contains(what));
    let mut chain = fs::read(dir.join("whole")).unwrap();
    *chain.last_mut().unwrap() ^= 1;
    fs::write(dir.join("tampered"), chain).unwrap();
    assert!(verify("tampered").exited(1).stderr.contains("does not match its hash"));
    fs::remove_file(proof).unwrap();
    export("bare");
    assert!(verify("bare").exited(2).stderr.contains("the slashing of david"));
}

#[test]
fn plan_bounds_the_storage_of_a_node() {
    let args = ["plan", "--memory=80GB", "--size=7b", "--members=4", "--mbit=100"];
    let rounds = [
        "--set=federation.snapshot_rounds=6",
        "--set=federation.span_steps=400",
        "--set=outer.inner_steps=50",
    ];
    let args = [&args[..], &rounds].concat();
    let printed = neuroshard(&args).ok().stdout;
    // Two snapshot intervals and two open rounds; two snapshots, the next and four older ones.
    assert!(printed.contains("14 n updates + 7 snapshots"), "{printed}");
    let json = neuroshard(&[&args[..], &["--json"]].concat()).ok().stdout;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    let number = |pointer: &str| json["federation"].pointer(pointer).unwrap().as_u64().unwrap();
    let files = 14 * 4 * number("/update_bytes") + 7 * number("/snapshot_bytes");
    let disk = number("/sizes/0/usual/disk_bytes");
    assert_eq!(disk, files + number("/sizes/0/usual/ledger_bytes"));
    assert!(number("/sizes/0/worst/disk_bytes") > disk);
}

#[test]
fn plan_counts_the_higher_audit_rate_of_new_members() {
    let share = |sets: &[&str]| {
        let plan = ["plan", "--members=4", "--memory=80GB", "--json"];
        let plan = [&plan[..], &["--set=federation.span_steps=400"]].concat();
        let json = neuroshard(&[&plan, sets].concat()).ok().stdout;
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        json["federation"]["audited_share"].as_f64().unwrap()
    };
    // A span has 400 steps. Seventeen are audited at 1/8, the next 83 at 2/n, and the rest at 2%.
    assert_eq!(share(&["--set=train.steps=2000"]), 0.125);
    assert!((share(&["--set=train.steps=100000"]) - 0.0349).abs() < 1e-4);
    assert_eq!(share(&["--set=federation.audit_percent=0"]), 0.0);
}
