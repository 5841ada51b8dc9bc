//! What a founding and a member's commands keep: its files, its model, and its privacy.

use std::fs;
use std::net::UdpSocket;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard::job::Model;
use neuroshard_base::files::DirLock;

use crate::process::Ran;
use crate::program::{Process, TIMEOUT, program};
use crate::starts::run_in;

const SMALL: &str = "--set=model.width=8 --set=model.layers=1 --set=model.heads=2 \
    --set=model.kv_heads=1 --set=model.ffn=8 --seq-len=16 --batch=2 --steps=20";

fn run(dir: &Path, command: &str) -> Ran {
    run_in(dir, &Vec::from_iter(command.split(' ')))
}

/// A directory with the texts `book.txt` and `more.txt`.
fn with_texts() -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    for (name, word) in [("book.txt", "word"), ("more.txt", "row")] {
        let words = (1..=6000).map(|number| format!("{word}{number} "));
        fs::write(temp.path().join(name), String::from_iter(words)).unwrap();
    }
    temp
}

/// The command that founds the small federation `lab`, on a free port.
fn create(flags: &str) -> String {
    let address = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    format!("federation create book.txt --dir=lab --advertise={address} {SMALL} {flags}")
}

fn spawn(dir: &Path, log: &str, command: &str) -> Process {
    let mut command = program(&Vec::from_iter(command.split(' ')));
    command.current_dir(dir);
    Process::start(&dir.join(log), command)
}

#[track_caller]
pub fn wait_until(mut is_done: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !is_done() {
        assert!(begun.elapsed() < TIMEOUT);
        sleep(Duration::from_millis(50));
    }
}

fn start_node(dir: &Path) -> Process {
    let node = spawn(dir, "node.log", "federation start lab --only=node --dashboard=off");
    wait_until(|| dir.join("lab/members.json").exists() && dir.join("lab/status.json").exists());
    node
}

#[test]
fn commands_do_not_write_to_a_members_directory_at_once() {
    let temp = with_texts();
    let dir = temp.path();
    let lock = |path: &str| {
        fs::create_dir_all(dir.join(path)).unwrap();
        DirLock::take(&dir.join(path)).unwrap().unwrap()
    };
    let other_founding = lock("lab");
    let refusal = run(dir, &create("--no-start")).exited(1).stderr;
    assert!(refusal.contains("lab is in use by process"), "{refusal}");
    assert!(other_founding.path().exists() && !dir.join("lab/key").exists());
    drop(other_founding);
    run(dir, &create("--no-start")).ok();

    let _node = start_node(dir);
    let other_offer = lock("lab/.lock-text");
    let its_text = dir.join("lab/preparing/manifest.json");
    fs::create_dir(dir.join("lab/preparing")).unwrap();
    fs::write(&its_text, "").unwrap();
    let mut offer = spawn(dir, "offer.log", "federation propose lab --data=more.txt --yes");
    wait_until(|| fs::read_to_string(dir.join("offer.log")).unwrap().contains("waiting while"));
    assert!(its_text.exists());
    // A long preparation holds up no other kind of command.
    run(dir, "federation invite lab --volunteer=ada --places=0").ok();
    drop(other_offer);
    assert!(offer.0.wait().unwrap().success());
}

/// Each state is what a kill leaves: in the creation of the database, and after the genesis file.
#[test]
fn a_killed_founding_can_be_repeated() {
    let temp = with_texts();
    let dir = temp.path();
    let create = create("--out=f.toml");
    fs::create_dir(dir.join("lab")).unwrap();
    fs::write(dir.join("lab/.chain.redb.unfinished"), [0; 4096]).unwrap();
    run(dir, &create).ok();
    assert!(!dir.join("lab/.chain.redb.unfinished").exists());
    let genesis = fs::read(dir.join("f.toml")).unwrap();
    fs::remove_file(dir.join("lab/genesis.toml")).unwrap();
    run(dir, &format!("{create} --set=federation.seed=7")).exited(1);
    run(dir, &create).ok();
    assert_eq!(fs::read(dir.join("f.toml")).unwrap(), genesis);
    // Only a node that votes can close a block alone.
    let _node = start_node(dir);
    run(dir, "federation propose lab --set=optim.lr=0.001 --yes").ok();
}

/// Trains the run `gentle`, whose adapter changes most weights by less than their last bit in bf16.
fn train_gentle_adapter(dir: &Path) {
    run(dir, &format!("train book.txt --out=base {SMALL}")).ok();
    run(dir, "export base hf --dtype=bf16").ok();
    let tuning = "--lora=4 --lr=2e-7 --steps=20 --batch=2";
    run(dir, &format!("train more.txt --out=gentle --from=./hf {tuning}")).ok();
}

fn logits(model: &Path) -> Vec<f32> {
    Model::open(model).unwrap().logits(&Vec::from_iter(1..16)).unwrap()
}

#[test]
fn a_federation_and_its_successor_keep_the_whole_adapter() {
    let temp = with_texts();
    let dir = temp.path();
    train_gentle_adapter(dir);
    let adapted = logits(&dir.join("gentle"));
    assert_ne!(adapted, logits(&dir.join("hf")));
    let address = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let create =
        format!("federation create more.txt --from=gentle --no-start --advertise={address}");
    for other in ["--lora=0", "--lora=2"] {
        let refusal = run(dir, &format!("{create} --dir=lab {other}")).exited(1).stderr;
        assert!(refusal.contains("rounding loses"), "{refusal}");
    }
    run(dir, &format!("{create} --dir=lab")).ok();
    assert_eq!(logits(&dir.join("lab")), adapted);
    drop(start_node(dir));
    run(dir, "federation create --continue=lab --dir=next --no-start").ok();
    assert_eq!(logits(&dir.join("next")), adapted);
    run(dir, "export next adapter --format=adapter").ok();
    assert_eq!(logits(format!("{0}/hf+{0}/adapter", dir.display()).as_ref()), adapted);
}

#[test]
fn a_successor_does_not_take_random_weights_for_a_trained_model() {
    let temp = with_texts();
    let dir = temp.path();
    run(dir, &create("--no-start")).ok();
    drop(start_node(dir));
    let said = run(dir, "federation create --continue=lab --dir=next --no-start").ok().stdout;
    assert!(said.contains("new random weights") && !said.contains("a trained model"), "{said}");
    let refusal = run(dir, "export next hf").exited(1).stderr;
    assert!(refusal.contains("initial weights"), "{refusal}");
}

#[test]
fn a_privacy_budget_is_shown_and_does_not_change_the_length() {
    let temp = with_texts();
    let dir = temp.path();
    for (number, flags) in ["", " --tokens=200k", " --epochs=3"].into_iter().enumerate() {
        let lengths = |name: &str, more: &str| {
            let create = format!("federation create book.txt --no-start --dir={name}{number}");
            let shown = run(dir, &format!("{create}{flags}{more}")).ok().stdout;
            let labels = ["model", "rounds", "budget", "privacy"];
            let lines = shown.lines().filter(|line| labels.iter().any(|it| line.starts_with(it)));
            Vec::from_iter(lines.map(str::to_owned))
        };
        let mut expected = lengths("public", "");
        expected.push("privacy     a private member spends an epsilon of 8 on its text".into());
        assert_eq!(lengths("private", " --set=privacy.epsilon=8"), expected);
    }
}

#[test]
fn an_invitation_that_cannot_work_is_refused() {
    let temp = with_texts();
    let dir = temp.path();
    run(dir, &create("--no-start")).ok();
    let _node = start_node(dir);
    for (flags, words) in [("--private", "no privacy budget"), ("--hours=0", "expire at once")] {
        let refused = run(dir, &format!("federation invite lab --yes {flags}")).exited(1);
        assert!(refused.stdout.is_empty() && refused.stderr.contains(words), "{}", refused.stderr);
    }
    run(dir, "federation invite lab --yes --private --without-noise").ok();
}

#[test]
fn a_private_text_and_its_limit_are_checked_before_the_invitation_is_used() {
    // With a fixed noise, the epsilon depends on the number of records.
    for privacy in ["epsilon=8", "noise=0.6"] {
        let temp = with_texts();
        let dir = temp.path();
        let records = (0..100).map(|number| format!("{{\"text\": \"patient {number}\"}}\n"));
        fs::write(dir.join("records.jsonl"), String::from_iter(records)).unwrap();
        run(dir, &create(&format!("--no-start --set=privacy.{privacy}"))).ok();
        let _node = start_node(dir);
        let invitation = run(dir, "federation invite lab --yes --private").ok().stdout;
        fs::write(dir.join("invitation"), invitation).unwrap();
        let join = "join invitation --dir=hospital --listen=127.0.0.1:0";
        for (flags, words) in [
            ("--private-text=records.jsonl --max-epsilon=0.5", "but your limit is 0.5"),
            ("--private-text=more.txt", "the text has only 1"),
        ] {
            let refusal = run(dir, &format!("{join} {flags}")).exited(1).stderr;
            assert!(refusal.contains(words), "{refusal}");
        }
        // The refusals have left a key, which does not own the funds of an earlier federation.
        let refusal = run(dir, &format!("{join} --no-start --continue=lab")).exited(1).stderr;
        assert!(refusal.contains("hospital has another key already"), "{refusal}");
        // Another key can still use it.
        run(dir, "join invitation --dir=clinic --listen=127.0.0.1:0 --no-start").ok();
    }
}
