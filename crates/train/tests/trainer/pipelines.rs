//! Pipelines over unequal machines and slow links: which machines take part, and with which layers.

use neuroshard_kernels::ops::Profile;
use neuroshard_model::optim::InnerOptimizer;
use neuroshard_model::{ActivationMode, Dims, PRESETS};
use neuroshard_train::parallel::{
    HostState, JobShape, MachineProfile, MemoryBudget, Pipeline, RankMemory, RankPosition,
};

use crate::placement::{dims, job, preset};

const GIB: u64 = 1 << 30;

fn machine(bytes: u64) -> MachineProfile {
    MachineProfile { budget: bytes.into(), flops_per_s: 1e11, latency_s: 0.0, bytes_per_s: 1e10 }
}

fn layers(job: &JobShape, machines: &[MachineProfile]) -> Vec<usize> {
    let placed = Pipeline::new(machines.to_vec()).place(job).unwrap();
    placed.placement.stages.iter().map(|layers| layers.len()).collect()
}

fn memory_alone(job: &JobShape) -> u64 {
    RankMemory::predict(job, &RankPosition::single_rank(&job.dims)).total()
}

#[test]
fn faster_machines_get_more_layers_as_far_as_their_memory_allows() {
    let job = job(dims(12, 64, false));
    let slow = machine(GIB);
    let fast = MachineProfile { flops_per_s: 3e11, ..slow };
    assert_eq!(layers(&job, &[slow, slow]), [6, 6]);
    assert_eq!(layers(&job, &[slow, fast]), [3, 9]);
    let position = RankPosition { stages: 2, stage: 1, layers: 5, dp_size: 1 };
    let budget = RankMemory::predict(&job, &position).total().into();
    assert_eq!(layers(&job, &[slow, MachineProfile { budget, ..fast }]), [7, 5]);
}

#[test]
fn stages_end_at_cuts_if_there_are_enough() {
    let job = job(Dims { cut_every: 4, ..dims(10, 64, false) });
    assert_eq!(layers(&job, &[machine(GIB); 2]), [4, 6]);
    assert_eq!(layers(&job, &[machine(GIB); 3]), [4, 4, 2]);
    assert_eq!(layers(&job, &[machine(GIB); 5]), [2; 5]);
}

#[test]
fn slow_links_get_more_micro_batches_in_flight_if_they_fit() {
    let job = JobShape { batch_sequences: 128, ..job(dims(8, 64, false)) };
    let place = |machines: Vec<MachineProfile>, latency_s| {
        Pipeline { machines, latencies_s: vec![latency_s; 3] }.place(&job).unwrap()
    };
    let [near, far] = [0.0, 0.025].map(|latency_s| place(vec![machine(GIB); 4], latency_s));
    assert!(near.slack < 0.01 && far.slack > 5.0, "{} {}", near.slack, far.slack);
    // Only filling and draining the pipeline takes longer, by its round trip.
    assert!(far.step_s < near.step_s + 0.16, "{} {}", near.step_s, far.step_s);
    let tight = near.placement.memory.iter().map(|stage| machine(stage.total())).collect();
    assert!(place(tight, 0.025).step_s > 2.0 * far.step_s);
}

#[test]
fn a_machine_is_left_out_if_it_would_slow_the_others_down() {
    let job = job(dims(12, 64, false));
    let equal = machine(GIB);
    let slow = MachineProfile { flops_per_s: 1e9, ..equal };
    let far = MachineProfile { latency_s: 5.0, ..equal };
    let select = |machines: &[_]| Pipeline::select(machines, &[], &job).unwrap();
    assert_eq!(select(&[equal, slow, equal, far, machine(1)]), [0, 2]);
    // But not if its memory is needed.
    assert_eq!(select(&[machine(memory_alone(&job) - 1), slow]), [0, 1]);
}

#[test]
fn the_missing_memory_is_exactly_enough() {
    let job = [job(preset("350m"))];
    let pool = [machine(memory_alone(&job[0]) / 4); 2];
    let missing = Pipeline::missing_bytes(&pool, &job).unwrap();
    let with = |bytes| Pipeline::select(&[pool[0], pool[1], machine(bytes)], &[], &job[0]);
    assert!(with(missing).is_some() && with(missing - (1 << 20)).is_none());
    assert_eq!(Pipeline::missing_bytes(&[machine(1 << 20), machine(1 << 40)], &job), None);
}

fn gaming_job(dims: Dims) -> JobShape {
    JobShape {
        batch_sequences: 512,
        seq_len: 2048,
        shards: 1,
        activation_mode: ActivationMode::Recomputed,
        precision: Profile::Grid,
        optimizer: InnerOptimizer::Muon,
        ..job(Dims { cut_every: 1, ..dims })
    }
}

#[test]
fn gaming_gpu_predictions_match_the_planner() {
    let job = |name| gaming_job(preset(name));
    let budget = MemoryBudget { bytes: 24_000_000_000, host_bytes: Some(64_000_000_000) };
    let row = |count: usize| {
        let pipeline = |job: &JobShape, bytes_per_s| {
            let gpu = MachineProfile { budget, flops_per_s: 50e12, latency_s: 0.0, bytes_per_s };
            let stages = count.min(job.dims.layers);
            Pipeline { machines: vec![gpu; stages], latencies_s: vec![0.025; stages - 1] }
        };
        let mut names = PRESETS.iter().rev().map(|preset| preset.name);
        let name = names.find(|name| pipeline(&job(name), 1.0).fits(&job(name))).unwrap();
        let [slow, fast] = [100e6, 1e9].map(|bits_per_s| {
            let placed = pipeline(&job(name), bits_per_s / 8.0).place(&job(name)).unwrap();
            (512.0 * 2048.0 / placed.step_s / 100.0).round() * 100.0
        });
        format!("| {count} | `{name}` | {slow} | {fast} |\n")
    };
    let table = [2, 4, 8, 16, 32, 64].map(row).concat();
    assert!(include_str!("../../../../docs/internals/cost-model.md").contains(&table), "{table}");
}

#[test]
fn a_members_pool_keeps_memory_for_accumulation_whatever_its_speeds_and_links() {
    let host_state = HostState::StageOuterState(8);
    let job = JobShape { host_state, batch_sequences: 128, ..job(dims(12, 64, false)) };
    let position = RankPosition { stages: 2, stage: 0, layers: 9, dp_size: 1 };
    let slow = machine(RankMemory::predict(&job, &position).total());
    for (flops_per_s, latency_s) in [(1e11, 0.0), (1e12, 0.0), (1e11, 0.1), (1e10, 0.1)] {
        let machines = vec![MachineProfile { flops_per_s, latency_s, ..slow }, slow];
        let placed = Pipeline::new(machines).place(&job).unwrap();
        assert!(placed.placement.fits_accumulation(), "{flops_per_s} {latency_s}");
    }
}

/// A pool qualifies for the next size with the machines that hold the current one.
#[test]
fn a_pool_of_gaming_gpus_grows_beyond_one_machine_per_initial_layer() {
    let budget = MemoryBudget { bytes: 24_000_000_000, host_bytes: Some(64_000_000_000) };
    let fits = |dims, machines| {
        let job = JobShape { host_state: HostState::StageOuterState(12), ..gaming_job(dims) };
        Pipeline::new(vec![MachineProfile { budget, ..machine(0) }; machines]).fits(&job)
    };
    let billions = |max_machines: usize| {
        let mut dims = preset("125m");
        while fits(dims.next_larger(), dims.layers.min(max_machines)) {
            dims = dims.next_larger();
        }
        format!("{:.1}", dims.parameters() as f64 / 1e9)
    };
    assert_eq!([preset("125m").layers, 64].map(billions), ["13.1", "28.5"]);
}

#[test]
fn a_members_pool_prefers_memory_for_accumulation_to_a_faster_machine() {
    let job = JobShape { host_state: HostState::StageOuterState(12), ..job(preset("125m")) };
    let slow = MachineProfile { flops_per_s: 1e9, ..machine(64 * GIB) };
    let mut refused = 0;
    for percent in 30..80 {
        let fast = machine(memory_alone(&job) * percent / 100);
        let accumulates = |other| {
            Pipeline::new(vec![fast, other])
                .place(&job)
                .ok()
                .map(|it| it.placement.fits_accumulation())
        };
        if (accumulates(slow), accumulates(fast)) == (Some(true), Some(false)) {
            assert!(Pipeline::select(&[fast, slow, fast], &[], &job).unwrap().contains(&1));
            refused += 1;
        }
    }
    assert!(refused > 0);
}
