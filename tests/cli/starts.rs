//! How a run starts: fresh, resumed, or from another run's checkpoint.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::process::{PROGRAM, Ran, metrics, shell, state_hash};
use crate::transcript::Transcript;

/// Runs the program in `dir`.
pub fn run_in(dir: &Path, args: &[&str]) -> Ran {
    Ran::run(Command::new(PROGRAM).args(args).current_dir(dir))
}

/// Settings of a tiny model with the vocabulary of its data.
const TINY: [&str; 10] = [
    "model.width=24",
    "model.layers=1",
    "model.heads=3",
    "model.kv_heads=1",
    "model.ffn=32",
    "train.seq_len=16",
    "train.batch_sequences=4",
    "train.steps=6",
    "train.eval_sequences=2",
    "device.threads=1",
];

/// `train --out`, then `args`, which begin with the run, then [`TINY`] and `sets`.
pub fn train_args<'a>(args: &[&'a str], sets: &[&'a str]) -> Vec<&'a str> {
    let sets = TINY.iter().chain(sets).flat_map(|&set| ["--set", set]);
    ["train", "--out"].into_iter().chain(args.iter().copied()).chain(sets).collect()
}

/// Prepares a text in `dir` as `dir/name`.
pub fn prepare(dir: &Path, name: &str, words: &[&str]) {
    // A text that only repeats itself might have nothing to hold out.
    let word = |i: usize| words[(i * i / 7 + i * i / 100_003) % words.len()];
    let text: String = (0..20_000).map(|i| format!("{} ", word(i))).collect();
    fs::write(dir.join("text.txt"), text).unwrap();
    run_in(dir, &["prepare", "text.txt", "--out", name, "--vocab-size", "290"]).ok();
}

#[test]
fn resume_needs_a_run_and_suggests_the_nearest() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run_in(dir, &train_args(&["runs/books"], &[])).ok();
    for args in [
        &["train", "--resume", "--set", "run.dir=runs/boks"][..],
        &["train", "--resume", "runs/boks"],
        &["train", "--resume", "runs/boks", "--ranks", "2"],
    ] {
        run_in(dir, args).refused(1);
    }
    run_in(tempfile::tempdir().unwrap().path(), &["train", "--resume"]).refused(1);
    run_in(&dir.join("runs/books"), &["train", "--resume"]).ok();
    // The first run, and its dataset.
    assert_eq!(fs::read_dir(dir.join("runs")).unwrap().count(), 2);
    // For job scripts: starts once, then resumes.
    let begun = train_args(&["runs/new", "--resume-or-start"], &["train.stop_after=2"]);
    run_in(dir, &begun).ok();
    run_in(dir, &["train", "--out", "runs/new", "--resume-or-start", "--set=train.stop_after=0"])
        .shown();
    assert_eq!(
        state_hash(&dir.join("runs/new/checkpoints/00000006")),
        state_hash(&dir.join("runs/books/checkpoints/00000006"))
    );
    run_in(dir, &["train", "--out", "runs/new", "--set", "run.dir=runs/old"]).refused(2);
}

#[test]
fn a_dir_with_other_files_is_never_written_into() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare(dir, "data", &["one", "two", "three"]);
    let before = fs::read_dir(dir.join("data")).unwrap().count();
    for flags in [&["data"][..], &["data", "--resume-or-start"]] {
        // It names whichever file the directory lists first.
        let error = run_in(dir, &train_args(flags, &[])).exited(1).stderr;
        assert!(error.contains("no run"), "{error}");
    }
    run_in(dir, &["train", "--resume", "data"]).refused(1);
    assert_eq!(fs::read_dir(dir.join("data")).unwrap().count(), before);
}

#[test]
fn a_run_resumes_from_any_dir_and_after_a_move() {
    let temp = tempfile::tempdir().unwrap();
    let home = temp.path().join("home");
    let other = temp.path().join("other");
    fs::create_dir_all(&home).unwrap();
    fs::create_dir_all(&other).unwrap();
    prepare(&home, "data", &["one", "two", "three"]);
    run_in(&home, &train_args(&["r"], &["data.dir=data", "train.stop_after=2"])).ok();
    let run = home.join("r");
    let resume = |run: &Path, steps: &str| {
        let steps = format!("train.stop_after={steps}");
        run_in(&other, &["train", "--resume", run.to_str().unwrap(), "--set", &steps]).ok()
    };
    resume(&run, "3");
    run_in(&other, &["eval", run.to_str().unwrap()]).ok();
    // Both have moved together.
    let moved = temp.path().join("moved");
    fs::rename(&home, &moved).unwrap();
    resume(&moved.join("r"), "4");
    run_in(&other, &["eval", moved.join("r").to_str().unwrap()]).ok();
}

#[test]
fn extending_a_run_is_refused_with_a_command_that_works() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let constant = ["optim.schedule=constant", "optim.warmup_steps=2"];
    run_in(dir, &train_args(&["r"], &constant)).ok();
    let refused = run_in(dir, &["train", "--resume", "r", "--set", "train.steps=12"]).refused(1);
    let command = refused.stderr.lines().last().unwrap().trim().to_owned();
    shell(&format!("cd \"$1\" && {command}"), &[dir.to_str().unwrap()]).shown();
    // With a constant learning rate, this equals a run that had 12 steps from the start.
    run_in(dir, &train_args(&["whole"], &[&constant[..], &["train.steps=12"]].concat())).ok();
    let end = |run: &str| state_hash(&dir.join(run).join("checkpoints/00000012"));
    assert_eq!(end("r-2"), end("whole"));
    let lines = metrics(&dir.join("r-2"));
    let tokens = |line: &serde_json::Value| (line["step"].as_u64(), line["tokens"].as_u64());
    let first = lines.iter().find(|line| line["kind"] == "step").unwrap();
    assert_eq!(tokens(first), (Some(7), Some(7 * 4 * 16)));
    // It is a different job, and records its initial state.
    let state = state_hash(&dir.join("r/checkpoints/00000006"));
    let shown = run_in(dir, &["status", "r-2"]).ok().stdout;
    assert!(shown.contains(&format!("step 6, state {state}")), "{shown}");
    let config = fs::read_to_string(dir.join("r-2/config.toml")).unwrap();
    let parent = config.lines().find(|line| line.starts_with("parent = ")).unwrap();
    assert!(parent.ends_with("/r/checkpoints/00000006\""), "{parent}");
    // Stopped and resumed, it is bitwise identical. A second child has another parent's checkpoint.
    let sets = ["--set", "train.steps=12", "--set", "train.stop_after=8"];
    run_in(dir, &[&["train", "--out", "cut", "--from", "r"][..], &sets].concat()).ok();
    run_in(dir, &["train", "--resume", "cut", "--set", "train.stop_after=0"]).ok();
    assert_eq!(end("cut"), end("whole"));
    run_in(dir, &["train", "--out", "late", "--from", "r", "--set", "train.steps=6"]).refused(1);
}

#[test]
fn a_new_run_from_another_takes_other_data_and_settings_but_no_smaller_model() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare(dir, "one", &["one", "two", "three"]);
    run_in(dir, &train_args(&["r"], &["data.dir=one"])).ok();
    let from = |new: &str, sets: &[&str]| {
        let sets = sets.iter().flat_map(|&set| ["--set", set]);
        let args: Vec<_> = ["train", "--out", new, "--from", "r"].into_iter().chain(sets).collect();
        run_in(dir, &args)
    };
    from("a", &["train.steps=9", "model.ffn=16"]).refused(1);
    prepare(dir, "other", &["red", "green", "blue"]);
    let other = ["train.steps=9", "data.dir=other", "optim.lr=1e-4"];
    from("b", &other).refused(1);
    let tokenizer = ["--tokenizer", "one/tokenizer.json"];
    fs::remove_dir_all(dir.join("other")).unwrap();
    let prepare = ["prepare", "text.txt", "--out", "other"];
    run_in(dir, &[&prepare[..], &tokenizer].concat()).ok();
    from("b", &[&other[..], &["train.batch_sequences=8"]].concat()).shown();
    let checkpoint = crate::process::latest_checkpoint(&dir.join("b"));
    let shown = run_in(dir, &["status", &checkpoint]).ok().stdout;
    assert!(shown.contains("next sequence   24\n"), "{shown}");
    assert!(!dir.join("a").exists());
}

#[test]
fn the_vocabulary_size_comes_from_the_data() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare(dir, "data", &["one", "two", "three"]);
    let shown = run_in(dir, &["status", "data"]).ok().stdout;
    let line = shown.lines().find(|line| line.starts_with("vocabulary")).unwrap();
    let vocab = line.split_whitespace().nth(1).unwrap();
    let ran = run_in(dir, &train_args(&["r"], &["data.dir=data"])).ok();
    assert!(ran.stdout.contains(&format!("vocabulary {vocab}")), "{}", ran.stdout);
    let kept = fs::read_to_string(dir.join("r/config.toml")).unwrap();
    assert!(kept.contains(&format!("vocab = {vocab}\n")), "{kept}");
    run_in(dir, &["eval", "r"]).shown();
}

#[test]
fn shards_and_batch_of_a_new_run_follow_from_its_ranks() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let sets: Vec<&str> =
        TINY.into_iter().filter(|set| !set.starts_with("train.batch_sequences")).collect();
    let sets = [&sets[..], &["parallel.oversubscribe=true", "train.steps=3"]].concat();
    let train = |run: &str, ranks: &str, more: &[&str]| {
        let sets = sets.iter().chain(more).flat_map(|&set| ["--set", set]);
        let args: Vec<_> =
            ["train", "--out", run, "--ranks", ranks].into_iter().chain(sets).collect();
        run_in(dir, &args).ok();
        state_hash(&dir.join(run).join("checkpoints/00000003"))
    };
    let chosen = train("six", "6", &[]);
    let kept = fs::read_to_string(dir.join("six/config.toml")).unwrap();
    assert!(kept.contains("shards = 6\n") && kept.contains("batch_sequences = 18\n"), "{kept}");
    // The result depends on the batch shards, not on the ranks.
    let explicit = ["parallel.shards=6", "train.batch_sequences=18"];
    for ranks in ["1", "3"] {
        assert_eq!(train(ranks, ranks, &explicit), chosen, "{ranks}");
    }
    // The steps follow from the batch, also when the job is started again.
    let tokens = format!("train.tokens={}", 3 * 18 * 16);
    for stop in ["train.stop_after=2", "train.stop_after=0"] {
        let sets = sets.iter().copied().filter(|set| !set.starts_with("train.steps="));
        let sets = sets.chain([&tokens[..], stop]).flat_map(|set| ["--set", set]);
        let args = ["train", "--out", "again", "--resume-or-start", "--ranks", "6"]
            .into_iter()
            .chain(sets);
        run_in(dir, &args.collect::<Vec<_>>()).ok();
    }
    assert_eq!(state_hash(&dir.join("again/checkpoints/00000003")), chosen);
}

/// A learning rate suits only one optimizer.
#[test]
fn a_new_run_with_another_optimizer_chooses_its_learning_rate() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let unfinished = ["optim.kind=adamw", "optim.lr=0.123", "train.stop_after=3"];
    run_in(dir, &train_args(&["first"], &unfinished)).ok();
    for (kind, keeps) in [("adamw", true), ("muon", false)] {
        let kind = format!("optim.kind={kind}");
        let run = format!("./{kind}");
        run_in(dir, &["train", "--out", &run, "--from", "first", "--set", &kind]).ok();
        let kept = fs::read_to_string(dir.join(&kind).join("config.toml")).unwrap();
        assert_eq!(kept.contains("lr = 0.123\n"), keeps, "{kept}");
        assert_eq!(kept.contains("0.999"), !keeps, "betas: {kept}");
    }
}
