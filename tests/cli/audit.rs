//! `neuroshard train`, `verify` and `audit`, as a third party uses them.

use std::fs;

use crate::process::{neuroshard, small_run};
use crate::transcript::Transcript;

#[test]
fn a_third_party_audits_a_run() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    let sets = ["train.steps=25", "train.checkpoint_every=10", "train.eval_every=0"];
    let args = small_run(&dir, &sets);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    neuroshard(&args).ok();
    let run = dir.to_str().unwrap();
    let verified = neuroshard(&["verify", run]).shown().stdout;
    // A random segment proves nothing about the others.
    assert!(neuroshard(&["audit", run, "--sample=1"]).ok().stdout.contains("that is no pass"));
    neuroshard(&["audit", run, "--sample=2"]).refused(2);
    neuroshard(&["audit", run, "--at", "15"]).shown();
    let audited = neuroshard(&["audit", run, "--ranks", "2", "--json"]).ok().stdout;
    let audited: serde_json::Value = serde_json::from_str(&audited).unwrap();
    assert_eq!((&audited["equal"], &audited["to"]), (&true.into(), &25.into()), "{audited}");

    let chain = receipts_chain(&verified);
    neuroshard(&["verify", run, "--trust", chain]).ok();
    neuroshard(&["audit", run, "--trust", chain]).ok();
    neuroshard(&["audit", run, "--trust", &"0".repeat(64)]).refused(2);

    // Another job, another step and missing receipts are each reported.
    for args in [
        &["audit", run, "--set", "optim.lr=0.5"][..],
        &["audit", run, "--at", "26"],
        &["audit", temp.path().to_str().unwrap()],
    ] {
        neuroshard(args).refused(2);
    }

    // The weights of a checkpoint were changed, or one has no receipt.
    let checkpoints = dir.join("checkpoints");
    let verify = ["verify", run];
    let weights = checkpoints.join("00000025/weights.safetensors");
    let whole = fs::read(&weights).unwrap();
    let mut changed = whole.clone();
    *changed.last_mut().unwrap() ^= 1;
    fs::write(&weights, changed).unwrap();
    neuroshard(&verify).refused(1);
    fs::write(&weights, whole).unwrap();
    let file = dir.join("receipts.jsonl");
    let text = fs::read_to_string(dir.join("receipts.jsonl")).unwrap();
    let shorter = text.lines().take(3).map(|line| format!("{line}\n")).collect::<String>();
    fs::write(&file, shorter).unwrap();
    neuroshard(&verify).refused(1);
    fs::write(&file, text).unwrap();

    // A model from another run is placed inside a segment, or at the end.
    let foreign = temp.path().join("foreign");
    let args = small_run(
        &foreign,
        &[&sets[..], &["run.seed=9", "train.checkpoint_every=1", "train.keep_checkpoints=0"]]
            .concat(),
    );
    neuroshard(&args.iter().map(String::as_str).collect::<Vec<_>>()).ok();
    for (step, at) in [("00000015", "15"), ("00000025", "25")] {
        let place = checkpoints.join(step);
        let kept = temp.path().join("kept");
        if place.exists() {
            fs::rename(&place, &kept).unwrap();
        }
        fs::rename(foreign.join("checkpoints").join(step), &place).unwrap();
        neuroshard(&["audit", run, "--at", at]).refused(1);
        fs::remove_dir_all(&place).unwrap();
        if kept.exists() {
            fs::rename(&kept, &place).unwrap();
        }
    }

    // Without the first states, not all segments can be checked. Another run's receipts are not
    // continued.
    let other = temp.path().join("other");
    let begin = ["train.stop_after=12", "run.seed=3"];
    let go_on = ["train.stop_after=0"];
    let args = small_run(&other, &[&sets[..], &begin].concat());
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    neuroshard(&args).ok();
    let resume = ["train", "--resume", other.to_str().unwrap(), "--set", go_on[0]];
    let own = fs::read(other.join("receipts.jsonl")).unwrap();
    fs::copy(&file, other.join("receipts.jsonl")).unwrap();
    neuroshard(&resume).refused(1);
    fs::write(other.join("receipts.jsonl"), own).unwrap();
    neuroshard(&resume).ok();
    neuroshard(&["verify", other.to_str().unwrap()]).ok();
    let longer = temp.path().join("longer");
    let from = ["--from", run, "--set", "train.steps=40"];
    neuroshard(&[&["train", "--out", longer.to_str().unwrap()], &from[..]].concat()).ok();
    neuroshard(&["audit", longer.to_str().unwrap()]).shown();
    fs::remove_dir_all(longer.join("checkpoints/00000025")).unwrap();
    neuroshard(&["audit", longer.to_str().unwrap()]).refused(2);

    // Another run's checkpoint under the name of this one.
    fs::remove_dir_all(checkpoints.join("00000020")).unwrap();
    fs::rename(checkpoints.join("00000010"), checkpoints.join("00000020")).unwrap();
    neuroshard(&["verify", run]).refused(1);
    neuroshard(&["audit", run, "--at", "21"]).refused(1);
}

/// The chain that `verify` prints.
fn receipts_chain(verified: &str) -> &str {
    verified.lines().find_map(|line| line.strip_prefix("chain       ")).unwrap()
}
