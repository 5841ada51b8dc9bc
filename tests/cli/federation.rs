//! Setup mistakes in a federation: the error names the remedy, and nothing is left on disk.

use std::fs;
use std::path::Path;

use crate::process::{Ran, neuroshard};
use crate::starts::run_in;

/// Writes a genesis file for one member.
fn new_genesis(dir: &Path, file: &str, member: &str) -> Ran {
    let sets =
        ["--set=aggregate.rule=mean", "--set=aggregate.mix=none", "--set=aggregate.clip=none"];
    run_in(dir, &[&["genesis", "new", file, "--member", member][..], &sets].concat())
}

#[test]
fn a_wrong_member_is_told_with_its_remedy() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let key = run_in(dir, &["node", "key", "--dir", "bern"]).ok().stdout;
    let new = |member: &str| new_genesis(dir, "f.toml", &member.replace("KEY", key.trim()));
    new("bern=@10.0.0.1:1").refused(1, &["--member bern", "64 hexadecimal", "neuroshard node key"]);
    new("bern=KEY@node.unibe.ch:4919")
        .refused(1, &["--member bern", "not an IP address", "getent hosts"]);
    new("bern=KEY@0.0.0.0:4919").refused(1, &["the command line: members.addresses"]);
    assert!(!dir.join("f.toml").exists());
    new("bern=KEY@10.0.0.1:4919").ok();
    new("bern=KEY@10.0.0.1:4919").refused(1, &["f.toml already exists", "name another file"]);
}

#[test]
fn rounds_are_as_long_as_the_slowest_member_needs() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let member = |name: &str, port: u16| {
        let key = run_in(dir, &["node", "key", "--dir", name]).ok().stdout;
        format!("--member={name}={}@10.0.0.1:{port}", key.trim())
    };
    let members = [member("bern", 1), member("jena", 2)];
    let new = |args: &[&str]| {
        let file = dir.join("f.toml");
        let _ = fs::remove_file(&file);
        let new =
            ["genesis", "new", "f.toml", "--set=aggregate.faulty=0", &members[0], &members[1]];
        let ran = run_in(dir, &[&new[..], args].concat());
        (ran, fs::read_to_string(file).unwrap_or_default())
    };
    fs::write(dir.join("sign.toml"), "[codec]\nkind = \"sign\"").unwrap();
    fs::write(dir.join("nine.toml"), "outer.inner_steps = 9\ncodec.kind = \"sign\"").unwrap();
    for (args, steps) in [
        (&[][..], 50),
        (&["--mbit=1000", "--tokens-per-s=1000"], 10),
        (&["--mbit=1", "--tokens-per-s=10000", "--set=codec.kind=sign"], 40),
        (&["--mbit=1", "--tokens-per-s=1e6", "--set=codec.kind=int8"], 500),
        (&["--set=outer.inner_steps=7"], 7),
        (&["--config=nine.toml"], 9),
        (&["--mbit=1", "--tokens-per-s=10000", "--config=sign.toml"], 40),
        (&["--mbit=1", "--tokens-per-s=10000", "--config=nine.toml"], 40),
    ] {
        let (ran, genesis) = new(args);
        ran.ok();
        assert!(genesis.contains(&format!("inner_steps = {steps}\n")), "{args:?}: {genesis}");
    }
    // Defaults adapt to explicit settings.
    for (set, kept) in [
        ("optim.min_lr=1e-3", "min_lr = 0.001\n"),
        ("optim.lr=1e-5", "min_lr = 0.000001"),
        ("train.steps=500", "kind = \"sign\"\n"),
        ("train.steps=500", "momentum = 0.5\n"),
        // Each of the two reads 128 x 256 tokens in a step.
        ("train.tokens=1e9", "steps = 15300\n"),
    ] {
        let (ran, genesis) = new(&["--set", set]);
        ran.ok();
        assert!(genesis.contains(kept) && genesis.contains("kind = \"muon\""), "{set}: {genesis}");
    }
    let (long, short) =
        (new(&[]).1, new(&["--set=outer.inner_steps=10", "--set=codec.kind=sign"]).1);
    assert!(long.contains("weight_decay = 0.1\n") && long.contains("\nlr = 0.0048\n"), "{long}");
    assert!(
        short.contains("weight_decay = 0.05\n") && short.contains("\nlr = 0.0059\n"),
        "{short}"
    );
    assert!(short.contains("\nlr = 1.2\n") && !long.contains("\nlr = 1.2\n"), "{short}");
    // The batch of one member decides, not that of both.
    let large =
        ["--set=outer.inner_steps=10", "--set=codec.kind=sign", "--set=train.batch_sequences=256"];
    assert!(short.contains("0.999") && new(&large).1.contains("0.9938"), "{short}");
    new(&["--mbit=0", "--tokens-per-s=1"]).0.refused(1, &["--mbit 0: use a number above 0"]);
    new(&["--set=train.tokens=0"]).0.refused(1, &["train.tokens"]);
    let private =
        ["--set=members.0.private=true", "--set=privacy.epsilon=8", "--set=privacy.update_noise=1"];
    assert!(new(&private).0.ok().stderr.contains("cancels out among 3934656 private members"));
    new(&["--mbit=1"]).0.refused(2, &["--tokens-per-s"]);
}

#[test]
fn a_node_that_has_not_run_is_told_how_to_start() {
    let temp = tempfile::tempdir().unwrap();
    let words = ["nope has no node", "neuroshard node --dir nope --genesis FILE"];
    run_in(temp.path(), &["node", "status", "--dir", "nope"]).refused(1, &words);
}

#[test]
fn a_refused_localnet_writes_nothing() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    for (flags, word) in [
        (["--set", "train.stebs=1"], "train.stebs"),
        (["--set", "data.dir=nope"], "nope"),
        (["--config", "nope.toml"], "nope.toml"),
        (["--liars", "4"], "use at most 3"),
    ] {
        run_in(dir, &[&["localnet"][..], &flags].concat()).refused(1, &[word]);
        run_in(dir, &[&["localnet", "--dir", "new"][..], &flags].concat()).refused(1, &[word]);
    }
    assert_eq!(fs::read_dir(dir).unwrap().count(), 0);
    neuroshard(&["localnet", "--members", "100000"]).refused(2, &["--members", "1..=64"]);

    fs::create_dir(dir.join("letters")).unwrap();
    fs::write(dir.join("letters/anna.txt"), "Dear Ben").unwrap();
    let words = ["letters has files, but no federation", "new or an empty --dir"];
    run_in(dir, &["localnet", "--dir", "letters"]).refused(1, &words);
    // The directory of a node of another federation.
    let key = run_in(dir, &["node", "key", "--dir", "node"]).ok().stdout;
    new_genesis(dir, "node/genesis.toml", &format!("a={}@10.0.0.1:1", key.trim())).ok();
    run_in(dir, &["localnet", "--dir", "node"]).refused(1, &["node has files, but no federation"]);
    assert_eq!(fs::read_dir(dir.join("letters")).unwrap().count(), 1);
}

#[test]
fn a_localnet_ends_with_its_run_and_restarts_without_its_attacker() {
    let temp = tempfile::tempdir().unwrap();
    let again = ["localnet", "--dir", "f", "--minutes", "5", "--lie", "false_step"];
    let sets = "model.width=16 model.layers=1 model.ffn=32 train.seq_len=16 \
                train.batch_sequences=2 outer.inner_steps=2 \
                train.steps=60 federation.audit_percent=50";
    let sets: Vec<_> = sets.split_whitespace().flat_map(|set| ["--set", set]).collect();
    for args in [[&again[..], &sets].concat(), again.to_vec()] {
        let printed = run_in(temp.path(), &args).ok().stdout;
        assert!(
            printed.contains("david, ejected") && printed.contains("all 3 members"),
            "{printed}"
        );
    }
}

/// The chain of a run of `scripts/two-universities.sh short`. Every block names the root of the
/// ledger before it, so no rule that this run has used can change unnoticed.
#[test]
fn a_chain_of_version_1_is_still_right() {
    let chain = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/chain-version-1");
    let printed = neuroshard(&["ledger", "verify", chain]).ok().stdout;
    assert!(
        printed.contains("39cccef902e3944bac8914ceee89e613d46fa6c827bc29bcf6223337392dbf12"),
        "{printed}"
    );
}
