//! A run continues as a larger model.

use std::path::Path;

use crate::process::{Ran, losses, state_hash};
use crate::starts::{run_in, train_args};

/// Runs `command` with `sets`.
fn with_sets(dir: &Path, command: &[&str], sets: &[&str]) -> Ran {
    let sets = sets.iter().flat_map(|&set| ["--set", set]);
    run_in(dir, &command.iter().copied().chain(sets).collect::<Vec<_>>())
}

#[test]
fn a_grown_run_keeps_its_outputs_and_continues_learning() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let constant = ["optim.schedule=constant", "optim.warmup_steps=2"];
    run_in(dir, &train_args(&["r"], &constant)).ok();
    let same = ["growth.at_step=3", "growth.to_layers=1"];
    run_in(dir, &train_args(&["same"], &[&constant[..], &same].concat()))
        .refused(1, &["has these sizes already"]);
    let larger = ["model.layers=3", "model.ffn=48", "model.kv_heads=3", "train.steps=12"];
    with_sets(dir, &["train", "larger", "--from", "r"], &larger).ok();
    // The first loss is computed before any step of the larger model.
    with_sets(dir, &["train", "longer", "--from", "r"], &["train.steps=12"]).ok();
    let deeper = ["model.layers=3", "model.kv_heads=3", "train.steps=7"];
    with_sets(dir, &["train", "deeper", "--from", "r"], &deeper).ok();
    let first_loss = |run: &str| losses(&dir.join(run))[0];
    assert_eq!(first_loss("deeper"), first_loss("longer"));
    // In `grid`, new feed-forward units can change the step to which their group is rounded.
    assert!((first_loss("larger").1 - first_loss("longer").1).abs() < 2e-5);

    with_sets(dir, &["train", "two-ranks", "--from", "r", "--ranks", "2"], &larger).ok();
    let end = |run: &str| state_hash(&dir.join(run).join("checkpoints/00000012"));
    assert_eq!(end("larger"), end("two-ranks"));
    assert!(losses(&dir.join("larger")).last().unwrap().1 < losses(&dir.join("r"))[0].1);
    let shown = run_in(dir, &["checkpoint", "show", "larger"]).ok().stdout;
    let state = state_hash(&dir.join("r/checkpoints/00000006"));
    assert!(shown.contains(&format!("step 6, state {state}")), "{shown}");
}

#[test]
fn a_run_grows_mid_training_and_can_be_interrupted() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let all = ["optim.schedule=constant", "growth.at_step=3", "growth.to_layers=2"];
    let out = run_in(dir, &train_args(&["whole"], &all)).ok().stdout;
    assert!(out.contains("grows after step 3") && out.contains("layers      1 -> 2"), "{out}");
    // A job script has the same command each time.
    for stop in
        ["train.stop_after=2", "train.stop_after=3", "train.stop_after=4", "train.stop_after=0"]
    {
        let sets = [&all[..], &[stop]].concat();
        run_in(dir, &train_args(&["cut", "--resume-or-start", "--ranks", "2"], &sets)).ok();
    }
    let end = |run: &str| state_hash(&dir.join(run).join("checkpoints/00000006"));
    assert_eq!(end("cut"), end("whole"));
    // Growth cannot be scheduled at a past step.
    run_in(dir, &train_args(&["passed"], &[all[0], "train.stop_after=4"])).ok();
    let passed = with_sets(dir, &["train", "passed", "--resume"], &all[1..]);
    passed.refused(1, &["growth.at_step: 3, but 4 steps are done"]);
    // The same growth, split over two runs.
    run_in(dir, &train_args(&["small"], &[all[0], "train.stop_after=3"])).ok();
    with_sets(dir, &["train", "larger", "--from", "small"], &["model.layers=2"]).ok();
    assert_eq!(end("larger"), end("whole"));
    let late = ["growth.at_step=5", "growth.to_layers=2", "optim.schedule=cosine"];
    run_in(dir, &train_args(&["late"], &late)).refused(1, &["growth.at_step: after step 5"]);
    let receipts = [&all[..], &["train.receipt_every=1"]].concat();
    run_in(dir, &train_args(&["proved"], &receipts)).refused(1, &["growth.at_step: receipts"]);
    run_in(dir, &train_args(&["none"], &["growth.to_layers=2"])).refused(1, &["growth.at_step"]);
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
    let all = [
        profile,
        "optim.kind=muon",
        "optim.lr=4e-3",
        "optim.schedule=constant",
        "growth.at_step=3",
        "growth.to_layers=2",
        "growth.to_ffn=64",
    ];
    run_in(dir, &train_args(&["whole"], &all)).ok();
    for stop in ["train.stop_after=4", "train.stop_after=0"] {
        let sets = [&all[..], &[stop]].concat();
        run_in(dir, &train_args(&["cut", "--resume-or-start", "--ranks", "2"], &sets)).ok();
    }
    let end = |run: &str| state_hash(&dir.join(run).join("checkpoints/00000006"));
    assert_eq!(end("cut"), end("whole"));
    let losses = losses(&dir.join("whole"));
    assert!(losses.last().unwrap().1 < losses[0].1, "{losses:?}");
}

#[test]
fn a_run_grows_when_its_loss_plateaus() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let constant = ["train.steps=12", "optim.schedule=constant", "optim.warmup_steps=1"];
    let to = "growth.to_layers=2";
    let flat = [&constant[..], &[to, "growth.flat_steps=2", "growth.when_flat=0.9"]].concat();
    let out = run_in(dir, &train_args(&["whole"], &flat)).ok().stdout;
    assert!(out.contains("loss is flat") && out.contains("grows after step 5"), "{out}");
    // The losses before an interruption count too.
    for stop in [2, 4, 5, 6, 0] {
        let stop = format!("train.stop_after={stop}");
        let sets = [&flat[..], &[&stop]].concat();
        run_in(dir, &train_args(&["cut", "--resume-or-start", "--ranks", "2"], &sets)).ok();
    }
    run_in(dir, &train_args(&["known"], &[&constant[..], &[to, "growth.at_step=5"]].concat())).ok();
    let end = |run: &str| state_hash(&dir.join(run).join("checkpoints/00000012"));
    assert_eq!((end("cut"), end("known")), (end("whole"), end("whole")));
    // The loss never plateaus, or does so too late.
    let sets = [&flat[..], &["growth.when_flat=1e-9", "optim.lr=0.01"]].concat();
    let out = run_in(dir, &train_args(&["falling"], &sets)).ok().stdout;
    assert!(out.contains("has not grown") && !out.contains("grows after"), "{out}");
    let sets = [&sets[..], &["growth.at_step=6"]].concat();
    let out = run_in(dir, &train_args(&["latest"], &sets)).ok().stdout;
    assert!(out.contains("grows after step 6") && !out.contains("has not grown"), "{out}");
    for (set, words) in [
        ("growth.when_flat=1", "growth.when_flat: 1 is not a fraction"),
        ("growth.flat_steps=0", "growth.flat_steps: 0 steps"),
        ("growth.flat_steps=6", "growth.when_flat: it needs more than 12 steps"),
        ("optim.schedule=cosine", "growth.when_flat: it needs more than 4 steps"),
        ("train.receipt_every=1", "receipts are about one model"),
    ] {
        let sets = [&flat[..], &[set]].concat();
        run_in(dir, &train_args(&["none"], &sets)).refused(1, &[words]);
    }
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
        ("later", &["growth.at_step=8", "growth.to_layers=2"], "wsd"),
    ] {
        with_sets(dir, &["train", run, "--from", "r"], &[sets, &["train.steps=12"]].concat()).ok();
        let config = std::fs::read_to_string(dir.join(run).join("config.toml")).unwrap();
        assert!(config.contains(&format!("schedule = \"{schedule}\"")), "{run}: {config}");
        assert!(config.contains("embedding_scale = 2.0"), "{run}: {config}");
    }
}

#[test]
fn invalid_growth_is_refused_before_anything_is_written() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run_in(dir, &train_args(&["r"], &["model.layers=2"])).ok();
    let grow = ["train", "larger", "--from", "r"];
    let refused = |sets: &[&str], words: &[&str]| {
        with_sets(dir, &grow, sets).refused(1, words);
        assert!(!dir.join("larger").exists());
    };
    let more = "train.steps=12";
    refused(&[more, "model.layers=1"], &["model.layers: 1 is less than 2"]);
    let cosine = "optim.schedule=cosine";
    refused(&[more, cosine, "model.layers=4"], &[cosine, "--set optim.schedule=wsd"]);
    let constant = "optim.schedule=constant";
    refused(&[more, constant, "model.head_dim=4"], &["model.head_dim: it has to"]);
    refused(&[constant, "model.layers=4"], &["train.steps: 6", "has done 6"]);
}
