//! Whole runs that meet a fault or a signal, and still end with the hash of a clean run.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};

use neuroshard_base::metrics::RunDir;
use neuroshard_formats::checkpoint;
use neuroshard_train::{RunSetup, StartMode, StopSignal, TrainEvent, run};

use super::faults::{device, layout, unanimous};
use super::*;
use crate::fake_device::FaultSite;

/// What happens on the last rank.
#[derive(Clone)]
struct Incident {
    site: FaultSite,
    /// The steps of this process that it affects, counted from 1, with repetitions.
    steps: RangeInclusive<u64>,
    /// Gets the number of earlier calls, an output, and the rank's stop signal.
    action: fn(u64, &mut [u8], &StopSignal),
}

const NOTHING: Incident = Incident { site: FaultSite::Matmul, steps: 0..=0, action: |_, _, _| () };
const SHORT: &str = "train.steps=30 train.checkpoint_every=2 parallel.compare_every=5 \
                     train.eval_sequences=0";

/// Starts or resumes a run. Returns its final step and hash or its error, and its notable events.
fn run_in(dir: &Path, case: &Case, incident: &Incident) -> (Result<(u64, Hash), String>, String) {
    let world = collective::thread_ranks(case.dp_size * case.stages.len());
    unanimous(thread::scope(|scope| {
        let spawn = |comm| scope.spawn(move || run_rank(comm, dir, case, incident.clone()));
        let ranks: Vec<_> = world.into_iter().map(spawn).collect();
        ranks.into_iter().map(|rank| rank.join().unwrap()).collect()
    }))
}

fn run_rank(
    world: Arc<dyn collective::Communicator>,
    dir: &Path,
    case: &Case,
    Incident { site, steps, action }: Incident,
) -> (Result<(u64, Hash), String>, String) {
    let (config, plan, loader) = plan_of(case);
    let stop = StopSignal::new();
    let step = Arc::new(AtomicU64::new(1));
    let shared = (step.clone(), AtomicU64::new(0), stop.clone());
    let kernels = device(world.rank() + 1 == world.size(), site, move |_, bytes| {
        let (step, calls, stop) = &shared;
        if steps.contains(&step.load(Ordering::Relaxed)) {
            action(calls.fetch_add(1, Ordering::Relaxed), bytes, stop);
        }
    });
    let mesh = Mesh::new(world, case.stages.len(), plan.parallel.shards).unwrap();
    let setup = RunSetup {
        weight_cache_bytes: u64::MAX,
        plan: &plan,
        kernels,
        layers: case.stages[mesh.stage()].clone(),
        mesh,
        loader: &loader,
        validation: &[],
        dir: RunDir::new(dir),
        config: config.to_toml().unwrap(),
        metrics: config.metrics.clone(),
        attachments: Vec::new(),
        start: StartMode::Resume,
        peak_flops: None,
        stop,
        deadline: None,
        policy: Default::default(),
        readers: Default::default(),
        has_random_start: true,
    };
    let mut events = String::new();
    let outcome = run(setup, &mut |event: &TrainEvent<'_>| match event {
        TrainEvent::Step(_) => _ = step.fetch_add(1, Ordering::Relaxed),
        TrainEvent::RolledBack { fault, step } => events += &format!("{fault}; to {step}\n"),
        TrainEvent::Warning(text) => events += text,
        _ => {}
    });
    (outcome.map(|it| (it.trainer.steps_done(), it.state_hash)).map_err(|e| e.to_string()), events)
}

/// Checks that the run ends as a clean one does, and returns its events.
fn recovered(case: &Case, incident: &Incident) -> String {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (outcome, events) = run_in(dirs[0].path(), case, incident);
    assert_eq!(outcome.unwrap(), run_in(dirs[1].path(), case, &NOTHING).0.unwrap(), "{events}");
    let files = dirs.each_ref().map(|dir| {
        let dir = RunDir::new(dir.path());
        (std::fs::read(dir.receipts()).unwrap(), dir.checkpoints().read_dir().unwrap().count())
    });
    assert_eq!(files[0], files[1]);
    events
}

fn one_nan(call: u64, bytes: &mut [u8], _: &StopSignal) {
    if call == 0 {
        bytes.fill(0xff);
    }
}

#[test]
fn flipped_weight_rolls_back_to_the_last_checkpoint() {
    let action = |call, bytes: &mut [u8], _: &_| bytes[0] ^= u8::from(call == 0);
    let incident = Incident { site: FaultSite::UpdatedWeight, steps: 14..=14, action };
    let events = recovered(&layout(2, SHORT), &incident);
    assert!(events.contains("in memory, on rank 3 (host ") && events.contains("to 12"), "{events}");
}

#[test]
fn transient_nan_is_blamed_on_its_rank() {
    let events =
        recovered(&layout(1, SHORT), &Incident { steps: 23..=23, action: one_nan, ..NOTHING });
    assert!(
        events.contains("step 22: a repeated computation gave different bits, on rank 2"),
        "{events}"
    );
}

#[test]
fn transient_spike_is_blamed_on_its_rank() {
    let action = |call, bytes: &mut [u8], _: &_| {
        // In the backward pass.
        if call == 6 {
            bytes.fill(0x44);
        }
    };
    let events = recovered(&layout(1, SHORT), &Incident { steps: 23..=23, action, ..NOTHING });
    assert!(
        events.contains("step 22: a repeated computation gave different bits, on rank 2"),
        "{events}"
    );
}

#[test]
fn nan_from_an_earlier_update_vanishes_in_the_replay() {
    let incident = Incident { site: FaultSite::OptimizerInput, steps: 12..=12, action: one_nan };
    let events = recovered(&layout(5, SHORT), &incident);
    assert!(events.contains("step 13 is finite this time"), "{events}");
}

#[test]
fn recurring_miscomputation_stops_the_run_with_only_sound_checkpoints() {
    let case = layout(0, SHORT);
    let [dir, clean] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let action = |call: u64, bytes: &mut [u8], _: &_| bytes[2] ^= (call % 127) as u8;
    let (outcome, _) = run_in(dir.path(), &case, &Incident { steps: 21..=999, action, ..NOTHING });
    assert!(outcome.unwrap_err().contains("on rank 1 (host "));
    assert_eq!(run_in(dir.path(), &case, &NOTHING).0, run_in(clean.path(), &case, &NOTHING).0);
}

#[test]
fn last_step_is_checked() {
    let case = layout(1, &format!("{SHORT} train.steps=8"));
    let action = |call: u64, bytes: &mut [u8], _: &_| bytes[3] ^= u8::from(call == 1);
    let events = recovered(&case, &Incident { steps: 8..=8, action, ..NOTHING });
    assert!(events.contains("after step 7"), "{events}");
}

#[test]
fn signal_stops_a_private_run_with_a_checkpoint() {
    let action = |call, _: &mut [u8], stop: &StopSignal| {
        if call == 8 {
            stop.interrupt();
        }
    };
    for index in 0..8 {
        let case = layout(index, "train.eval_sequences=0 privacy.noise=1");
        let dir = tempfile::tempdir().unwrap();
        run_in(dir.path(), &case, &Incident { steps: 2..=8, action, ..NOTHING }).0.unwrap();
    }
}

#[test]
fn signal_abandons_the_step_and_saves_the_previous_one() {
    let action = |call, _: &mut [u8], stop: &StopSignal| {
        assert!(call < 24, "the rank keeps computing");
        if call == 8 {
            stop.interrupt();
        }
    };
    for index in 0..8 {
        let case = layout(index, "train.steps=4 train.eval_sequences=0");
        let [dir, clean] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (stopped, _) = run_in(dir.path(), &case, &Incident { steps: 3..=3, action, ..NOTHING });
        assert_eq!(stopped.unwrap().0, 2, "layout {index}");
        assert_eq!(checkpoint::list_steps(&RunDir::new(dir.path()).checkpoints()).unwrap(), [2]);
        assert_eq!(run_in(dir.path(), &case, &NOTHING), run_in(clean.path(), &case, &NOTHING));
    }
}

#[test]
fn purged_checkpoint_is_replaced_at_once() {
    static CHECKPOINTS: std::sync::OnceLock<std::path::PathBuf> = std::sync::OnceLock::new();
    let dir = tempfile::tempdir().unwrap();
    let checkpoints = CHECKPOINTS.get_or_init(|| RunDir::new(dir.path()).checkpoints());
    run_in(dir.path(), &layout(7, "train.stop_after=2"), &NOTHING).0.unwrap();
    let action = |_, _: &mut [u8], _: &_| _ = CHECKPOINTS.get().map(std::fs::remove_dir_all);
    run_in(dir.path(), &layout(7, ""), &Incident { steps: 1..=1, action, ..NOTHING }).0.unwrap();
    assert_eq!(checkpoint::list_steps(checkpoints).unwrap(), [4, 8]);
}

#[test]
fn slow_run_checkpoints_by_time() {
    let case = layout(0, "train.steps=5 train.checkpoint_every_s=1 train.keep_checkpoints=0");
    let dir = tempfile::tempdir().unwrap();
    let action = |call, _: &mut [u8], _: &_| {
        thread::sleep(std::time::Duration::from_secs(u64::from(call == 0)));
    };
    run_in(dir.path(), &case, &Incident { steps: 2..=2, action, ..NOTHING }).0.unwrap();
    assert!(checkpoint::list_steps(&RunDir::new(dir.path()).checkpoints()).unwrap()[0] <= 3);
}
