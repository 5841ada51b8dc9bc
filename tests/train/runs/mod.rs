//! Runs are bitwise identical however they are split, and lose no work however they are stopped.

mod private_steps;
mod receipts;

use std::fs;
use std::path::Path;

use neuroshard::config::RunConfig;
use neuroshard_base::crypto::Hash;
use neuroshard_base::metrics::RunDir;
use neuroshard_collective::single_rank;
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::{SavedCheckpoint, TensorGroup};
use neuroshard_kernels::backend;
use neuroshard_kernels::backend::cpu::SimdLevel;
use neuroshard_train as train;
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{
    Error, Observer, Parent, Plan, RunEnding, RunOutcome, RunSetup, SilentObserver, StartMode,
    StopReasons, StopSignal, TrainEvent,
};

use crate::run_metrics::metrics;

/// A model with odd dimensions that trains in milliseconds.
const MICRO: &str = r#"
[model]
width = 48
layers = 2
heads = 3
kv_heads = 1
ffn = 72
vocab = 64
[device]
level = "auto"
threads = 1
[train]
steps = 12
seq_len = 18
batch_sequences = 6
micro_batch_sequences = 2
eval_every = 4
eval_sequences = 3
checkpoint_every = 0
[optim]
lr = 3e-3
warmup_steps = 4
"#;

/// The state of a run with Muon at its end, in the profile `f32`. It changes only with the
/// arithmetic.
const MUON: &str = "f234e4e143da341b0639ce13d376f7292085e34547b48b12c04019a9690c9c59";
/// The same with scales and a linear schedule.
const SCALED_MUON: &str = "0a260416f58a2525421679bcb7f30e5ca84fcda6ea8241612729eb008a53d000";
/// [`MUON`] with two Newton-Schulz steps.
const TWO_STEP_MUON: &str = "0e3285f337cc4019ba0508da017d1e1341d77e12b96ab9a8b5562b413ffe0c4e";

fn config(dir: &Path, sets: &[&str]) -> RunConfig {
    let mut all: Vec<String> = vec![format!("run.dir={}", dir.display())];
    all.extend(sets.iter().map(|s| (*s).to_string()));
    RunConfig::from_text("micro", MICRO, &all).unwrap_or_else(|e| panic!("{e}"))
}

/// The setting for another dataset than the default.
fn other_data() -> String {
    format!("data.dir={}", crate::datasets::with_tokens_below(60).corpus().dir().display())
}

/// Trains in `dir`, with `sets` over the micro configuration.
fn run_with(
    dir: &Path,
    sets: &[&str],
    (start, stop): (StartMode, StopSignal),
    observer: &mut dyn Observer,
) -> Result<RunOutcome, Error> {
    let config = config(dir, sets);
    let dataset = crate::datasets::open_frozen(&config);
    let mut plan = Plan::new(&config.parts(), dataset.hash()).unwrap();
    if let StartMode::From(path) = start {
        let parent = Parent::new(SavedCheckpoint::open(path).unwrap().manifest(), &plan);
        plan = plan.with_parent(parent);
    }
    let loader = plan.loader(dataset).unwrap();
    let setup = RunSetup {
        weight_cache_bytes: u64::MAX,
        policy: Default::default(),
        readers: Default::default(),
        has_random_start: true,
        validation: &[],
        plan: &plan,
        kernels: backend::select(&config.device).unwrap(),
        mesh: Mesh::single(plan.parallel.shards),
        layers: 0..plan.dims.layers,
        loader: &loader,
        dir: RunDir::new(dir),
        config: config.to_toml().unwrap(),
        metrics: config.metrics.clone(),
        attachments: Vec::new(),
        start,
        peak_flops: None,
        stop,
        deadline: None,
    };
    train::run(setup, observer)
}

fn run(dir: &Path, sets: &[&str], start: StartMode) -> Result<RunOutcome, Error> {
    run_with(dir, sets, (start, StopSignal::new()), &mut SilentObserver)
}

fn fresh(sets: &[&str]) -> Hash {
    let dir = tempfile::tempdir().unwrap();
    run(&dir.path().join("run"), sets, StartMode::New).unwrap().state_hash
}

/// A setting for each SIMD level of this CPU other than the one that `auto` selects.
fn other_levels() -> Vec<String> {
    let best = SimdLevel::best();
    let others = SimdLevel::available().into_iter().filter(|level| *level != best);
    let sets: Vec<_> = others.map(|level| format!("device.level={}", level.name())).collect();
    if sets.is_empty() {
        println!(
            "SKIPPED one-simd-level: this CPU has only one SIMD level, so no levels are compared"
        );
    }
    sets
}

/// `base` with `changes`. Each change must take effect: a setting that resolves to what the base
/// already has would make a test compare a run with itself.
#[track_caller]
fn changed<'a>(base: &[&'a str], changes: &[&'a str]) -> Vec<&'a str> {
    let effective = |sets: &[&str]| {
        let config = config(Path::new("unused"), sets);
        let plan = Plan::new(&config.parts(), Hash([0; 32])).unwrap();
        (
            config.device.level,
            config.device.threads,
            plan.train.micro_batch_sequences,
            plan.recompute,
        )
    };
    for change in changes {
        let sets = [base, &[*change]].concat();
        assert_ne!(effective(&sets), effective(base), "{change} has no effect on {base:?}");
    }
    [base, changes].concat()
}

/// A machine that differs from that of [`MICRO`], whose batch shards have three sequences.
const OTHER_MACHINE: &[&str] =
    &["train.micro_batch_sequences=3", "device.level=portable", "device.threads=2"];

#[test]
fn results_are_independent_of_micro_batch_level_threads_and_recompute() {
    let levels = other_levels();
    for profile in ["numerics.profile=f32", "numerics.profile=grid"] {
        let base = fresh(&[profile]);
        let mut variants = vec![
            vec!["train.micro_batch_sequences=6", "device.threads=2"],
            vec!["model.recompute=true"],
        ];
        for level in &levels {
            variants.push(vec![level.as_str()]);
            variants.push(vec![
                level.as_str(),
                "train.micro_batch_sequences=3",
                "device.threads=3",
            ]);
        }
        for changes in variants {
            assert_eq!(fresh(&changed(&[profile], &changes)), base, "{profile} {changes:?}");
        }
    }
}

#[test]
fn the_micro_batch_is_part_of_a_bf16_job() {
    let hash = |profile: &str, micro: usize| {
        let sets = [
            format!("numerics.profile={profile}"),
            format!("train.micro_batch_sequences={micro}"),
            "parallel.shards=1".to_owned(),
        ];
        let config = RunConfig::from_text("defaults", "", &sets).unwrap();
        Plan::new(&config.parts(), Hash([0; 32])).unwrap().hash
    };
    assert_ne!(hash("bf16", 1), hash("bf16", 2));
    assert_eq!(hash("grid", 1), hash("grid", 2));
}

#[test]
fn numeric_settings_change_the_result() {
    let base = fresh(&[]);
    for set in ["run.seed=2", "optim.lr=2e-3", "train.seq_len=16", &other_data()] {
        assert_ne!(fresh(&[set]), base, "{set}");
    }
}

#[test]
fn resumed_run_matches_an_uninterrupted_run() {
    let temp = tempfile::tempdir().unwrap();
    let whole = temp.path().join("whole");
    let cut = temp.path().join("cut");
    let sets = ["model.tied=true"];
    let want = run(&whole, &sets, StartMode::New).unwrap();
    let first = run(&cut, &[sets[0], "train.stop_after=5"], StartMode::New).unwrap();
    assert_eq!((first.ending, first.trainer.steps_done()), (RunEnding::Finished, 5));
    let second = changed(&[sets[0], "train.stop_after=7"], OTHER_MACHINE);
    run(&cut, &second, StartMode::Resume).unwrap();
    let last = run(&cut, &sets, StartMode::Resume).unwrap();
    assert_eq!(last.state_hash, want.state_hash);
    // Every step and evaluation occurs once, with the same numbers; stops added evaluations.
    let want = metrics(&whole);
    let got = metrics(&cut);
    let missing: Vec<_> = want.iter().filter(|line| !got.contains(line)).collect();
    assert!(missing.is_empty(), "{missing:?}");
    let steps = |lines: &[String]| lines.iter().filter(|l| l.contains("\"step\",")).count();
    assert_eq!(steps(&got), steps(&want));
    assert_eq!(checkpoint::list_steps(&cut.join("checkpoints")).unwrap(), [5, 7, 12]);
}

/// With a checkpoint in between on another machine, and any settings that do not affect results.
#[test]
fn muon_runs_are_deterministic() {
    let temp = tempfile::tempdir().unwrap();
    let cut = temp.path().join("cut");
    let muon = ["optim.kind=muon", "optim.lr=4e-3", "numerics.profile=f32"];
    let with = |sets: &[&'static str]| [&muon[..], sets].concat();
    let want = fresh(&muon);
    assert_eq!(want.to_string(), MUON);
    run(&cut, &with(&["train.stop_after=5"]), StartMode::New).unwrap();
    let other_machine = changed(
        &muon,
        &["train.micro_batch_sequences=3", "device.threads=3", "model.recompute=true"],
    );
    assert_eq!(run(&cut, &other_machine, StartMode::Resume).unwrap().state_hash, want);
    assert_eq!(fresh(&with(&["device.level=portable"])), want);
    let refused = run(&cut, &["numerics.profile=f32", "optim.lr=4e-3"], StartMode::Resume);
    let text = refused.unwrap_err().to_string();
    assert!(text.contains("optim.kind was \"muon\", is \"adamw\""), "{text}");
    let scaled =
        ["optim.embedding_scale=3", "optim.query_key_lr_factor=1.5", "optim.schedule=linear"];
    assert_eq!(fresh(&with(&scaled)).to_string(), SCALED_MUON);
    assert_eq!(fresh(&with(&["optim.newton_schulz_steps=5"])), want);
    assert_eq!(fresh(&with(&["optim.newton_schulz_steps=2"])).to_string(), TWO_STEP_MUON);
    // The effect of the factor for the other weights.
    assert_eq!(fresh(&with(&["optim.embedding_lr_factor=2"])), want);
    assert_ne!(fresh(&with(&["optim.embedding_lr_factor=1"])), want);
}

/// The first step has the same gradients whatever the rates are.
#[test]
fn lr_factors_affect_only_their_own_weights() {
    let temp = tempfile::tempdir().unwrap();
    let after_a_step = |sets: &[&str], name: &str, len: usize| {
        let dir = tempfile::tempdir_in(temp.path()).unwrap();
        let common = [
            "numerics.profile=f32",
            "optim.kind=muon",
            "optim.weight_decay=0",
            "train.stop_after=1",
            "optim.embedding_lr_factor=1",
        ];
        run(dir.path(), &[&common, sets].concat(), StartMode::New).unwrap();
        let saved = SavedCheckpoint::open(&dir.path().join("checkpoints/00000001")).unwrap();
        let mut values = vec![0.0f32; len];
        saved.read_tensor(TensorGroup::Weights, name, &mut values).unwrap();
        values
    };
    // How far the weights move, as a multiple of the learning rate of the first step, and where
    // they begin.
    let moved_and_first = |set: &str, name: &str, len: usize| {
        let first = after_a_step(&[set, "optim.lr=1e-30", "optim.min_lr=0"], name, len);
        let moved =
            first.iter().zip(after_a_step(&[set], name, len)).map(|(a, b)| (a - b) / 7.5e-4);
        (moved.collect::<Vec<f32>>(), first)
    };
    let farthest = |moved: &[f32]| moved.iter().fold(0.0, |most: f32, x| most.max(x.abs()));
    for (name, times) in [("embedding", 4.0), ("lm_head", 1.0)] {
        let (_, plain) = moved_and_first("optim.embedding_scale=1", name, 64 * 48);
        let (moved, first) = moved_and_first("optim.embedding_scale=4", name, 64 * 48);
        assert!(plain.iter().zip(&first).all(|(a, b)| a * times == *b), "{name}");
        assert!((farthest(&moved) - times).abs() < 0.01, "{name}: {}", farthest(&moved));
    }
    // 48 rows of queries, 16 of keys, 16 of values.
    let [plain, longer] = ["optim.query_key_lr_factor=1", "optim.query_key_lr_factor=2"]
        .map(|set| moved_and_first(set, "blocks.0.qkv", 80 * 48).0);
    assert!(farthest(&plain) > 0.1);
    for (i, (plain, longer)) in plain.iter().zip(longer).enumerate() {
        let times = if i < 64 * 48 { 2.0 } else { 1.0 };
        assert!((plain * times - longer).abs() < 1e-4, "element {i}: {plain}, {longer}");
    }
}

/// The first step of AdamW moves no weight by more than the learning rate. With the moments of a
/// different optimizer, it would.
#[test]
fn switching_optimizer_resets_the_moments() {
    let temp = tempfile::tempdir().unwrap();
    let common = ["optim.schedule=constant", "optim.weight_decay=0", "optim.warmup_steps=0"];
    for (then, now, moved) in
        [("muon", "adamw", 1.0), ("adamw", "muon", 2.0), ("adamw", "adamw", 0.0)]
    {
        let steps = |kind: &str, steps: usize, start| {
            let dir = temp.path().join(format!("{then} {now} {steps}"));
            let sets = [format!("optim.kind={kind}"), format!("train.stop_after={steps}")];
            let sets = sets.iter().map(String::as_str).chain(common).collect::<Vec<_>>();
            run(&dir, &sets, start).unwrap();
            dir.join(format!("checkpoints/{steps:08}"))
        };
        let parent = steps(then, 5, StartMode::New);
        let child = steps(now, 6, StartMode::From(&parent));
        let embedding = |path: &Path| {
            let mut values = vec![0.0; 64 * 48];
            let saved = SavedCheckpoint::open(path).unwrap();
            saved.read_tensor(TensorGroup::Weights, "embedding", &mut values).unwrap();
            values
        };
        let before = embedding(&parent);
        let after = embedding(&child);
        let farthest = before.iter().zip(&after).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max);
        let ratio = f64::from(farthest) / 3e-3;
        match then == now {
            true => assert!(!(0.99..=1.01).contains(&ratio), "moments were lost: {ratio}"),
            false => assert!((ratio - moved).abs() < 1e-3 * moved, "{then}, {now}: {ratio}"),
        }
    }
}

#[test]
fn a_finished_run_has_nothing_left_to_do() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    let first = run(&dir, &[], StartMode::New).unwrap();
    let lines = metrics(&dir);
    let again = run(&dir, &[], StartMode::Resume).unwrap();
    assert_eq!((again.state_hash, again.last_loss), (first.state_hash, None));
    assert_eq!(metrics(&dir), lines);
}

#[test]
fn an_occupied_dir_is_rejected() {
    let temp = tempfile::tempdir().unwrap();
    run(temp.path(), &["train.stop_after=1"], StartMode::New).unwrap();
    let refused = run(temp.path(), &[], StartMode::New).unwrap_err();
    assert!(refused.to_string().contains("`resume"), "{refused}");
}

#[test]
fn resume_with_changed_settings_names_the_difference() {
    let temp = tempfile::tempdir().unwrap();
    run(temp.path(), &["train.stop_after=2"], StartMode::New).unwrap();
    let before = fs::read(temp.path().join("config.toml")).unwrap();
    for (set, named) in [
        ("optim.lr=1e-3", "optim.lr was 0.003, is 0.001"),
        ("model.ffn=80", "model.ffn was 72, is 80"),
        ("run.seed=7", "run.seed was 1, is 7"),
        ("numerics.profile=f32", "numerics.profile was grid, is f32"),
        ("train.steps=13", "train.steps was 12, is 13"),
        (&other_data(), "data was"),
    ] {
        let refused = run(temp.path(), &[set], StartMode::Resume).unwrap_err().to_string();
        assert!(refused.contains(named), "{set}: {refused}");
    }
    assert_eq!(fs::read(temp.path().join("config.toml")).unwrap(), before);
    let free = ["train.eval_every=0", "train.checkpoint_every=5", "train.keep_checkpoints=1"];
    run(temp.path(), &free, StartMode::Resume).unwrap();
    assert_eq!(checkpoint::list_steps(&temp.path().join("checkpoints")).unwrap(), [12]);
}

/// Asks to stop once a number of events have been seen.
struct StopAfter {
    left: usize,
    stop: StopSignal,
    seen: Vec<String>,
}

impl Observer for StopAfter {
    fn observe(&mut self, event: &TrainEvent<'_>) {
        self.seen.push(format!("{event:?}"));
        match self.left {
            0 => self.stop.request(),
            _ => self.left -= 1,
        }
    }
}

#[test]
fn stop_request_saves_a_resumable_checkpoint() {
    let want = fresh(&[]);
    for left in 0..8 {
        let temp = tempfile::tempdir().unwrap();
        let stop = StopSignal::default();
        let mut observer = StopAfter { left, stop: stop.clone(), seen: Vec::new() };
        let sets = ["train.checkpoint_every=3"];
        let stopped = run_with(temp.path(), &sets, (StartMode::New, stop), &mut observer).unwrap();
        assert_eq!(stopped.ending, RunEnding::Stopped(StopReasons::REQUESTED), "{left}");
        assert!(stopped.trainer.steps_done() < 8, "{left}: {}", stopped.trainer.steps_done());
        let saved = SavedCheckpoint::open(&stopped.checkpoint.unwrap()).unwrap();
        assert_eq!(saved.verify(single_rank().as_ref()).unwrap(), stopped.state_hash);
        assert_eq!(run(temp.path(), &sets, StartMode::Resume).unwrap().state_hash, want);
        let evals = metrics(temp.path()).iter().filter(|l| l.contains("\"eval\"")).count();
        assert_eq!(evals, 3, "{left}: {:?}", metrics(temp.path()));
    }
}

#[test]
fn non_finite_loss_ends_the_run_with_its_location() {
    let temp = tempfile::tempdir().unwrap();
    let sets = ["optim.lr=1e30", "optim.warmup_steps=0", "train.checkpoint_every=1"];
    let error = run(temp.path(), &sets, StartMode::New).unwrap_err();
    let text = error.to_string();
    let Error::NonFinite { step, place } = error else { panic!("{text}") };
    assert!(step >= 2, "{text}");
    assert!(place.contains("blocks.") || place.contains("layer"), "{text}");
    assert!(text.contains("optim.lr"), "{text}");
    let latest =
        checkpoint::find_latest(&temp.path().join("checkpoints"), single_rank().as_ref()).unwrap();
    assert!(latest.broken.is_empty());
    assert_eq!(latest.found.unwrap().manifest().progress.step, step - 1);
}

#[test]
fn corrupt_checkpoints_are_skipped_and_reported() {
    let temp = tempfile::tempdir().unwrap();
    let sets = ["train.checkpoint_every=4", "train.keep_checkpoints=0"];
    let want = run(temp.path(), &sets, StartMode::New).unwrap().state_hash;
    let dirs = temp.path().join("checkpoints");
    fs::write(dirs.join("00000012/weights.safetensors"), b"gone").unwrap();
    fs::create_dir(dirs.join(".unfinished-00000013")).unwrap();
    let mut observer = StopAfter { left: 1000, stop: StopSignal::new(), seen: Vec::new() };
    let again = run_with(temp.path(), &sets, (StartMode::Resume, StopSignal::new()), &mut observer)
        .unwrap();
    assert_eq!(again.state_hash, want);
    assert!(observer.seen[0].contains("Warning") && observer.seen[0].contains("truncated"));
    assert!(observer.seen[1].contains("step: 8"), "{}", observer.seen[1]);
    let latest = checkpoint::find_latest(&dirs, single_rank().as_ref()).unwrap();
    assert!(latest.broken.is_empty());
    assert_eq!(fs::read(dirs.join("00000012.damaged/weights.safetensors")).unwrap(), b"gone");
    assert_eq!(fs::read_dir(&dirs).unwrap().count(), 4);
    // With no intact checkpoint left, it does not silently restart from scratch.
    for step in [4, 8, 12] {
        fs::write(checkpoint::path_for_step(&dirs, step).join("manifest.json"), b"{}").unwrap();
    }
    let refused = run(temp.path(), &sets, StartMode::Resume).unwrap_err();
    assert!(matches!(refused, Error::NoValidCheckpoint { .. }), "{refused}");
}

#[test]
fn spike_guard_skips_the_steps_it_reports() {
    let temp = tempfile::tempdir().unwrap();
    // A threshold that ordinary noise exceeds occasionally.
    let sets = ["train.guard_deviations=0.9", "train.guard_after=3"];
    let whole = run(&temp.path().join("a"), &sets, StartMode::New).unwrap();
    let skipped = metrics(&temp.path().join("a"));
    let skipped = skipped.iter().filter(|l| l.contains("\"skipped\":true")).count();
    assert!((1..9).contains(&skipped), "{skipped} steps skipped");
    let cut = temp.path().join("b");
    run(&cut, &[sets[0], sets[1], "train.stop_after=7"], StartMode::New).unwrap();
    assert_eq!(run(&cut, &sets, StartMode::Resume).unwrap().state_hash, whole.state_hash);
}

#[test]
fn training_learns() {
    let temp = tempfile::tempdir().unwrap();
    let sets = ["train.steps=60", "optim.warmup_steps=5", "optim.lr=1e-2"];
    let mut ends = Vec::new();
    for profile in ["numerics.profile=f32", "numerics.profile=grid"] {
        let sets = [&sets[..], &[profile]].concat();
        let outcome = run(&temp.path().join(profile), &sets, StartMode::New).unwrap();
        let first = (64f64).ln();
        let last = outcome.last_loss.unwrap();
        let eval = outcome.evaluation.unwrap();
        assert!(last < first - 0.8, "{profile}: loss went from {first} to {last}");
        assert!((eval.loss - last).abs() < 0.5, "held out {}, training {last}", eval.loss);
        assert_eq!(eval.tokens, 3 * 18);
        ends.push(eval.loss);
    }
    // Rounding activations costs a little precision, but does not hurt learning.
    assert!((ends[0] - ends[1]).abs() < 0.05, "f32 and grid end at {ends:?}");
}
