//! A run continues as a larger model.

use std::path::Path;

use crate::process::{Ran, losses, state_hash};
use crate::starts::{run_in, train_args};
use crate::transcript::Transcript;

/// Runs `command` with `sets`.
fn with_sets(dir: &Path, command: &[&str], sets: &[&str]) -> Ran {
    let sets = sets.iter().flat_map(|&set| ["--set", set]);
    run_in(dir, &command.iter().copied().chain(sets).collect::<Vec<_>>())
}

#[test]
fn a_grown_run_keeps_its_outputs_and_continues_learning() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let constant = ["optim.schedule=constant", "optim.warmup_steps=2"];
    run_in(dir, &train_args(&["r"], &constant)).ok();
    let larger = ["model.layers=3", "model.ffn=48", "model.kv_heads=3", "train.steps=12"];
    with_sets(dir, &["train", "--out", "larger", "--from", "r"], &larger).shown();
    // The first loss is computed before any step of the larger model.
    with_sets(dir, &["train", "--out", "longer", "--from", "r"], &["train.steps=12"]).ok();
    let deeper = ["model.layers=3", "model.kv_heads=3", "train.steps=7"];
    with_sets(dir, &["train", "--out", "deeper", "--from", "r"], &deeper).ok();
    let first_loss = |run: &str| losses(&dir.join(run))[0];
    assert_eq!(first_loss("deeper"), first_loss("longer"));
    // In `grid`, new feed-forward units can change the step to which their group is rounded.
    assert!((first_loss("larger").1 - first_loss("longer").1).abs() < 2e-5);

    with_sets(dir, &["train", "--out", "two-ranks", "--from", "r", "--ranks", "2"], &larger).ok();
    let end = |run: &str| state_hash(&dir.join(run).join("checkpoints/00000012"));
    assert_eq!(end("larger"), end("two-ranks"));
    assert!(losses(&dir.join("larger")).last().unwrap().1 < losses(&dir.join("r"))[0].1);
    let shown = run_in(dir, &["status", "larger"]).ok().stdout;
    let state = state_hash(&dir.join("r/checkpoints/00000006"));
    assert!(shown.contains(&format!("step 6, state {state}")), "{shown}");
}

#[test]
fn growth_with_muon_is_bitwise_deterministic() {
    for profile in ["numerics.profile=f32", "numerics.profile=grid"] {
        assert_deterministic_growth(profile);
    }
}

fn assert_deterministic_growth(profile: &str) {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let small = [profile, "optim.kind=muon", "optim.lr=4e-3", "optim.schedule=constant"];
    run_in(dir, &train_args(&["r"], &[&small[..], &["train.stop_after=3"]].concat())).ok();
    let larger = ["model.layers=2", "model.ffn=64"];
    with_sets(dir, &["train", "--out", "whole", "--from", "r"], &larger).ok();
    // A job script has the same command each time.
    for stop in ["train.stop_after=4", "train.stop_after=0"] {
        let command = ["train", "--out", "cut", "--from", "r", "--resume-or-start", "--ranks", "2"];
        with_sets(dir, &command, &[&larger[..], &[stop]].concat()).ok();
    }
    let end = |run: &str| state_hash(&dir.join(run).join("checkpoints/00000006"));
    assert_eq!(end("cut"), end("whole"));
    let losses = [losses(&dir.join("r")), losses(&dir.join("whole"))].concat();
    assert!(losses.last().unwrap().1 < losses[0].1, "{losses:?}");
}

#[test]
fn a_model_that_grows_leaves_the_linear_schedule() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run_in(dir, &train_args(&["r"], &["optim.kind=muon"])).ok();
    for (run, sets, schedule) in [
        ("longer", &[][..], "linear"),
        ("short-decay", &["optim.decay_steps=2"], "wsd"),
        ("at-once", &["model.layers=2"], "wsd"),
    ] {
        with_sets(
            dir,
            &["train", "--out", run, "--from", "r"],
            &[sets, &["train.steps=12"]].concat(),
        )
        .ok();
        let config = std::fs::read_to_string(dir.join(run).join("config.toml")).unwrap();
        assert!(config.contains(&format!("schedule = \"{schedule}\"")), "{run}: {config}");
        assert!(config.contains("embedding_scale = 2.0"), "{run}: {config}");
    }
}

#[test]
fn invalid_growth_is_refused_before_anything_is_written() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run_in(dir, &train_args(&["r"], &["model.layers=2"])).ok();
    let grow = ["train", "--out", "larger", "--from", "r"];
    let refused = |sets: &[&str]| {
        with_sets(dir, &grow, sets).refused(1);
        assert!(!dir.join("larger").exists());
    };
    let more = "train.steps=12";
    refused(&[more, "model.layers=1"]);
    let cosine = "optim.schedule=cosine";
    refused(&[more, cosine, "model.layers=4"]);
    let constant = "optim.schedule=constant";
    refused(&[more, constant, "model.head_dim=4"]);
    refused(&["train.steps=6", constant, "model.layers=4"]);
}
