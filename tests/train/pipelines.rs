//! Pipelines over unequal machines and slow links: who takes part, and with which layers.

use neuroshard::model::Dims;
use neuroshard::parallel::{MachineProfile, Pipeline, RankMemory, RankPosition, TrainingJob};

use crate::placement::{dims, job, preset};

const GIB: u64 = 1 << 30;

fn machine(bytes: u64) -> MachineProfile {
    MachineProfile { budget: bytes.into(), flops_per_s: 1e11, latency_s: 0.0, bytes_per_s: 1e10 }
}

fn layers(job: &TrainingJob, machines: &[MachineProfile]) -> Vec<usize> {
    let placed = Pipeline::new(machines.to_vec()).place(job).unwrap();
    placed.placement.stages.iter().map(|layers| layers.len()).collect()
}

fn memory_alone(job: &TrainingJob) -> u64 {
    RankMemory::predict(job, &RankPosition::single_rank(&job.dims)).total()
}

#[test]
fn faster_machines_get_more_layers_as_far_as_their_memory_allows() {
    let (job, slow) = (job(dims(12, 64, false)), machine(GIB));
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
    let job = TrainingJob { batch_sequences: 128, ..job(dims(8, 64, false)) };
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
    let (job, equal) = (job(dims(12, 64, false)), machine(GIB));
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
