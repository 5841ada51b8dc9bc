//! Runs with differential privacy.

use std::fs;
use std::path::Path;

use crate::golden_runs::copy_golden;
use crate::process::state_hash;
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
