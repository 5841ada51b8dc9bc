//! `neuroshard status`.

use std::fs;

use neuroshard_base::files::DirLock;
use serde_json::Value;

use crate::process::{neuroshard, state_hash};
use crate::starts::{run_in, train_args};
use crate::transcript::Transcript;

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden");

#[test]
fn a_run_is_stopped_running_or_finished() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run_in(dir, &["status"]).shown();

    let sets = ["train.steps=6", "train.stop_after=3"];
    run_in(dir, &train_args(&["runs/a"], &sets)).ok();
    let status = || -> Value {
        serde_json::from_str(&run_in(dir, &["status", "runs/a", "--json"]).ok().stdout).unwrap()
    };
    let stopped = status();
    assert_eq!([&stopped["kind"], &stopped["state"]], ["run", "stopped"]);
    assert_eq!([&stopped["step"], &stopped["steps"]], [3, 6]);
    assert_eq!(stopped["state_hash"], state_hash(&dir.join("runs/a")));

    let lock = DirLock::take(&dir.join("runs/a")).unwrap().unwrap();
    assert_eq!(status()["state"], "running");
    drop(lock);

    // The suggested command finishes the run.
    let text = run_in(dir, &["status", "runs/a"]).shown().stdout;
    let resume = text.lines().find(|line| line.contains("keep training")).expect(&text);
    run_in(dir, &Vec::from_iter(resume.split_whitespace().skip(3))).ok();
    assert_eq!(status()["state"], "finished");

    fs::create_dir(dir.join("runs/broken")).unwrap();
    fs::write(dir.join("runs/broken/metrics.jsonl"), "").unwrap();
    run_in(dir, &["status"]).shown();
}

#[test]
fn every_kind_has_a_text_and_json() {
    for (name, kind) in [
        ("lora-run", "run"),
        ("muon-run/checkpoints/00000004", "checkpoint"),
        ("dataset", "dataset"),
        ("hf-folder", "hugging_face_model"),
        ("archive", "archive"),
        ("archive/genesis.toml", "genesis"),
        ("archive/chain", "chain"),
        ("fraud.proof", "fraud_proof"),
        ("formats/node/invitation", "invitation"),
        ("formats/pool/invitation", "invitation"),
        ("formats/volunteer/address", "invitation"),
        ("chats.parquet", "text"),
        (".", "runs"),
    ] {
        let path = format!("{GOLDEN}/{name}");
        assert!(!neuroshard(&["status", &path]).ok().stdout.is_empty(), "{name}");
        let json = neuroshard(&["status", &path, "--json"]).ok().stdout;
        assert_eq!(serde_json::from_str::<Value>(&json).unwrap()["kind"], kind, "{name}");
    }
}

#[test]
fn the_extension_chooses_the_kind_of_plot() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let run = format!("{GOLDEN}/muon-run");
    run_in(temp.path(), &["status", &run, "--out", "loss.svg"]).ok();
    assert!(fs::read_to_string(temp.path().join("loss.svg")).unwrap().starts_with("<svg"));
    run_in(temp.path(), &["status", &run, "--out", "loss.png"]).refused(1);
}
