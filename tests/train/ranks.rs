//! Whole runs on many ranks: bitwise identical to one rank, however they are interrupted.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard::config::RunConfig;
use neuroshard_base::crypto::Hash;
use neuroshard_base::metrics::RunDir;
use neuroshard_collective as collective;
use neuroshard_collective::Communicator;
use neuroshard_data::Loader;
use neuroshard_formats::checkpoint;
use neuroshard_kernels::backend;
use neuroshard_train as train;
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{
    Error, Plan, RunEnding, RunOutcome, RunSetup, SilentObserver, StartMode, StopReasons,
    StopSignal,
};

use crate::run_metrics::metrics;

/// A model with odd dimensions that trains in milliseconds; eight sequences per step.
const MICRO: &str = r#"
[model]
width = 48
layers = 3
heads = 3
kv_heads = 1
ffn = 72
vocab = 64
[device]
level = "auto"
threads = 1
[train]
steps = 8
seq_len = 18
batch_sequences = 16
micro_batch_sequences = 2
eval_every = 3
eval_sequences = 5
checkpoint_every = 4
[optim]
lr = 3e-3
warmup_steps = 4
[metrics]
norms_every = 3
"#;

/// One rank's part of a run in `dir`, with `sets` over the micro configuration.
fn run_rank(
    world: Arc<dyn Communicator>,
    dir: &Path,
    sets: &[&str],
    start: StartMode,
    (stop, deadline): (StopSignal, Option<Instant>),
) -> Result<RunOutcome, Error> {
    let mut all = vec![format!("run.dir={}", dir.display())];
    all.extend(sets.iter().map(|s| (*s).to_string()));
    let config = RunConfig::from_text("micro", MICRO, &all).unwrap_or_else(|e| panic!("{e}"));
    let dataset = crate::datasets::open(&config);
    let plan = Plan::new(&config.parts(), dataset.hash()).unwrap();
    let seq_len = plan.train.seq_len;
    let batch = plan.train.batch_sequences;
    let loader = Loader::new(dataset, plan.seed, seq_len, batch).unwrap();
    let mesh = Mesh::new(world, plan.parallel.stages, plan.parallel.shards)?;
    let layers =
        crate::stages::even_stages(plan.dims.layers, mesh.stages()).swap_remove(mesh.stage());
    let setup = RunSetup {
        weight_cache_bytes: u64::MAX,
        policy: Default::default(),
        readers: Default::default(),
        has_random_start: true,
        validation: &[],
        plan: &plan,
        kernels: backend::select(&config.device).unwrap(),
        mesh,
        layers,
        loader: &loader,
        dir: RunDir::new(dir),
        config: config.to_toml().unwrap(),
        metrics: config.metrics.clone(),
        attachments: Vec::new(),
        start,
        peak_flops: None,
        stop,
        deadline,
    };
    train::run(setup, &mut SilentObserver)
}

/// Runs `ranks` ranks as threads; the stop and deadline of each from `ending`.
fn run_with(
    ranks: usize,
    dir: &Path,
    sets: &[&str],
    start: StartMode,
    ending: impl Fn(usize) -> (StopSignal, Option<Instant>),
) -> Vec<Result<RunOutcome, Error>> {
    std::thread::scope(|scope| {
        let worlds = collective::thread_ranks(ranks).into_iter().enumerate();
        let ranks: Vec<_> = worlds
            .map(|(rank, world)| {
                let ending = ending(rank);
                scope.spawn(move || run_rank(world, dir, sets, start, ending))
            })
            .collect();
        ranks.into_iter().map(|rank| rank.join().unwrap()).collect()
    })
}

fn run(ranks: usize, dir: &Path, sets: &[&str], start: StartMode) -> Vec<RunOutcome> {
    let outcomes = run_with(ranks, dir, sets, start, |_| (StopSignal::new(), None));
    outcomes.into_iter().map(|outcome| outcome.unwrap_or_else(|e| panic!("{e}"))).collect()
}

/// The hash that all ranks report.
fn hash(outcomes: &[RunOutcome]) -> Hash {
    assert!(outcomes.iter().all(|o| o.state_hash == outcomes[0].state_hash));
    outcomes[0].state_hash
}

/// Runs with the settings `job` produce the same files on one rank and on many. `start` selects
/// whether they begin together.
fn assert_ranks_leave_no_trace(job: &[&str], start: StartMode) {
    let temp = tempfile::tempdir().unwrap();
    let begun = temp.path().join("begun");
    if start == StartMode::Resume {
        run(1, &begun, &[job, &["train.stop_after=1"]].concat(), StartMode::New);
    }
    let run_in = |name: &str, ranks: usize, sets: &[&str]| {
        let dir = temp.path().join(name);
        if start == StartMode::Resume {
            let copied = Command::new("cp").arg("-a").args([&begun, &dir]).status();
            assert!(copied.unwrap().success());
        }
        (hash(&run(ranks, &dir, &[job, sets].concat(), start)), dir)
    };
    let (want, one) = run_in("one", 1, &[]);
    let file = |dir: &Path, name: &str| fs::read(dir.join("checkpoints/00000008").join(name));
    for (ranks, sets) in [
        (2, &["parallel.zero=0"][..]),
        (4, &["parallel.zero=1"]),
        (8, &["parallel.zero=1", "train.micro_batch_sequences=1"]),
        (4, &["parallel.zero=2", "model.recompute=true"]),
        (2, &["parallel.zero=3"]),
        (3, &["parallel.stages=3"]),
        (4, &["parallel.stages=2"]),
    ] {
        let (found, dir) = run_in(&format!("{ranks} {}", sets.join(" ")), ranks, sets);
        assert_eq!(found, want, "{ranks} {sets:?} {job:?}");
        assert_eq!(metrics(&dir), metrics(&one), "{ranks} {sets:?} {job:?}");
        for name in ["weights.safetensors", "optimizer.safetensors"] {
            assert!(file(&dir, name).unwrap() == file(&one, name).unwrap(), "{ranks} {sets:?}");
        }
    }
}

#[test]
fn run_outputs_are_independent_of_rank_count() {
    assert_ranks_leave_no_trace(&[], StartMode::New);
}

#[test]
fn private_runs_are_independent_of_rank_count() {
    // Only runs that begin together have the same secret.
    let private = ["privacy.noise=0.5", "train.guard_deviations=0"];
    assert_ranks_leave_no_trace(&private, StartMode::Resume);
    let untied = ["model.tied=false", "numerics.profile=f32", "privacy.clip=0.3"];
    assert_ranks_leave_no_trace(&[&private[..], &untied].concat(), StartMode::Resume);
}

#[test]
fn muon_runs_are_independent_of_rank_count() {
    let temp = tempfile::tempdir().unwrap();
    let muon = ["optim.kind=muon", "optim.lr=4e-3", "train.steps=4", "train.eval_every=0"];
    for (profile, others) in [
        (
            "numerics.profile=f32",
            &[
                (2, &["parallel.zero=0"][..]),
                (4, &["parallel.zero=1"]),
                (8, &["parallel.zero=0"]),
                (2, &["parallel.zero=2"]),
                (4, &["parallel.zero=3"]),
                (6, &["parallel.stages=3", "parallel.zero=1"]),
            ][..],
        ),
        // Updates write the rounded weights only with zero 0.
        (
            "numerics.profile=grid",
            &[
                (1, &["parallel.zero=0"]),
                (2, &["parallel.zero=0"]),
                (2, &["parallel.zero=3"]),
                (3, &["parallel.stages=3"]),
            ],
        ),
    ] {
        let run = |ranks: usize, name: &str, sets: &[&str]| {
            let dir = temp.path().join(format!("{profile} {name} {ranks}"));
            hash(&run(ranks, &dir, &[&muon[..], &[profile], sets].concat(), StartMode::New))
        };
        let want = run(1, "alone", &[]);
        assert_ne!(want, run(1, "adamw", &["optim.kind=adamw"]));
        for (ranks, sets) in others {
            assert_eq!(run(*ranks, &sets.join(" "), sets), want, "{profile}, {ranks} {sets:?}");
        }
    }
}

#[test]
fn resume_on_another_rank_count_is_bitwise_identical() {
    for profile in ["numerics.profile=f32", "numerics.profile=grid"] {
        let temp = tempfile::tempdir().unwrap();
        let want = hash(&run(1, &temp.path().join("one"), &[profile], StartMode::New));
        let dir = temp.path().join("many");
        run(4, &dir, &[profile, "train.stop_after=3"], StartMode::New);
        run(1, &dir, &[profile, "train.stop_after=5"], StartMode::Resume);
        run(2, &dir, &[profile, "train.stop_after=6", "parallel.zero=3"], StartMode::Resume);
        run(6, &dir, &[profile, "train.stop_after=7", "parallel.stages=3"], StartMode::Resume);
        assert_eq!(hash(&run(8, &dir, &[profile], StartMode::Resume)), want);
        assert_eq!(checkpoint::list_steps(&dir.join("checkpoints")).unwrap(), [6, 7, 8]);
    }
}

#[test]
fn stop_request_on_any_rank_stops_all_within_a_step() {
    let temp = tempfile::tempdir().unwrap();
    for asker in 0..4 {
        let dir = temp.path().join(asker.to_string());
        let ending = |rank: usize| {
            let stop = StopSignal::new();
            if rank == asker {
                stop.request();
            }
            (stop, None)
        };
        for outcome in run_with(4, &dir, &[], StartMode::New, ending) {
            let outcome = outcome.unwrap();
            assert_eq!(outcome.ending, RunEnding::Stopped(StopReasons::REQUESTED));
            assert_eq!(outcome.trainer.steps_done(), 1);
        }
        assert_eq!(checkpoint::list_steps(&dir.join("checkpoints")).unwrap(), [1]);
    }
}

#[test]
fn time_limit_on_any_rank_stops_all() {
    let temp = tempfile::tempdir().unwrap();
    let soon = Instant::now() + Duration::from_millis(10);
    let ending = |rank: usize| (StopSignal::new(), (rank == 1).then_some(soon));
    for outcome in run_with(2, temp.path(), &["train.steps=100000"], StartMode::New, ending) {
        let RunEnding::Stopped(by) = outcome.unwrap().ending else { panic!("not stopped") };
        assert_eq!(by.to_string(), "the wall clock");
    }
    assert_eq!(checkpoint::list_steps(&temp.path().join("checkpoints")).unwrap().len(), 1);
}

#[test]
fn invalid_rank_count_is_rejected_on_all_ranks() {
    let temp = tempfile::tempdir().unwrap();
    for (ranks, sets, words) in [
        (3, &[][..], ["3 ranks", "8 shards"]),
        (3, &["parallel.stages=2"], ["3 ranks", "2 stages"]),
        (4, &["parallel.shards=2"], ["4 ranks", "2 shards"]),
    ] {
        let never = |_| (StopSignal::new(), None);
        for outcome in run_with(ranks, temp.path(), sets, StartMode::New, never) {
            let text = outcome.unwrap_err().to_string();
            assert!(words.iter().all(|word| text.contains(word)), "{text}");
        }
    }
    assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
}

#[test]
fn rank_failure_is_reported_once() {
    let outcomes = std::thread::scope(|scope| {
        let ranks = collective::thread_ranks(4).into_iter().map(|world| {
            scope.spawn(move || {
                let mine = match world.rank() {
                    0 | 1 => Ok(world.rank()),
                    _ => Err(Error::RunExists { path: format!("rank-{}", world.rank()).into() }),
                };
                collective::agree(world.as_ref(), mine)
            })
        });
        ranks.collect::<Vec<_>>().into_iter().map(|r| r.join().unwrap()).collect::<Vec<_>>()
    });
    for (rank, outcome) in outcomes.into_iter().enumerate() {
        let Err(Error::RankFailed(first)) = outcome else { panic!("{outcome:?}") };
        let origin = first.origin().unwrap();
        assert_eq!((origin.rank, origin.is_this_rank), (2, rank == 2));
        assert!(first.message().contains("rank-2"), "{first}");
    }
}

#[test]
fn disagreeing_rank_is_identified() {
    for (odd, others) in [(0, "3 others"), (2, "3 others")] {
        std::thread::scope(|scope| {
            for world in collective::thread_ranks(4) {
                scope.spawn(move || {
                    let value = [u8::from(world.rank() == odd); 32];
                    let error =
                        train::check_equal(world.as_ref(), "another hat", "swap it", &value)
                            .unwrap_err();
                    let text = error.to_string();
                    let want = format!("rank {odd} has another hat than the {others}; swap it");
                    assert_eq!(text, want);
                });
            }
        });
    }
}

#[test]
fn two_ranks_that_disagree_get_a_whole_sentence() {
    let error = Error::RanksDiffer { what: "more", remedy: "swap it", ranks: vec![1], alike: 0 };
    let want = "rank 1 has more than the others (no majority shows which is right); swap it";
    assert_eq!(error.to_string(), want);
}

#[test]
fn diverged_rank_is_identified_before_saving() {
    let temp = tempfile::tempdir().unwrap();
    let sets = ["parallel.zero=0", "parallel.compare_every=2", "train.eval_every=0"];
    let outcomes: Vec<_> = std::thread::scope(|scope| {
        let spawn = |world: Arc<dyn Communicator>| {
            // Different updates, as if its processor were faulty.
            let lr = if world.rank() == 2 { "optim.lr=4e-3" } else { "optim.lr=3e-3" };
            let sets = [&sets[..], &[lr]].concat();
            let dir = temp.path();
            scope.spawn(move || {
                run_rank(world, dir, &sets, StartMode::New, (StopSignal::new(), None))
            })
        };
        let ranks: Vec<_> = collective::thread_ranks(4).into_iter().map(spawn).collect();
        ranks.into_iter().map(|rank| rank.join().unwrap()).collect()
    });
    for outcome in outcomes {
        let text = outcome.unwrap_err().to_string();
        assert!(text.contains(", on rank 2 (host ") && !text.contains(" or rank"), "{text}");
    }
    assert_eq!(checkpoint::list_steps(&temp.path().join("checkpoints")).unwrap().len(), 0);
}
