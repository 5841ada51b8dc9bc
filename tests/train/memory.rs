//! A trainer allocates what the planner predicts, and nothing more while it trains.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use neuroshard::config::RunConfig;
use neuroshard_base::crypto::Hash;
use neuroshard_collective::single_rank;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::Profile;
use neuroshard_model::optim::{NewtonSchulz, Orthogonalizer};
use neuroshard_train::parallel::{Mesh, RankMemory, RankPosition};
use neuroshard_train::{Plan, StopReasons, Trainer};

use crate::fake_device::FakeDevice;

/// Its blocks are large compared to the activations of a sequence.
const MICRO: &str = "
[model]
width = 48
layers = 5
heads = 3
kv_heads = 1
ffn = 72
vocab = 64
[train]
seq_len = 4
micro_batch_sequences = 1
";

/// Trains two steps. Returns the micro-batches of a wave and the state hash.
fn train_within_prediction(sets: &[String]) -> (usize, Hash) {
    let config = RunConfig::from_text("micro", MICRO, sets).unwrap();
    let dataset = crate::datasets::open(&config);
    let plan = Plan::new(&config.parts(), dataset.hash()).unwrap();
    let loader = plan.loader(dataset).unwrap();
    let mesh = Mesh::new(single_rank(), 1, plan.parallel.shards).unwrap();
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let device = Arc::new(FakeDevice::new(cpu));
    let mut trainer = Trainer::new(device.clone(), &plan, &mesh, 0..plan.dims.layers).unwrap();
    for step in 0..2 {
        let batch = loader.batch(step).unwrap();
        trainer.step(&batch, StopReasons::NONE).unwrap();
    }
    let job = plan.job_shape();
    let position = RankPosition::single_rank(&plan.dims);
    let need = RankMemory::predict(&job, &position);
    let predicted = need.total() - need.on_host() - need.program - need.packing - need.evaluation;
    // The device counts as a GPU, but its kernels need no scratch memory.
    let sizes = neuroshard_model::ActivationSizes::new(&job.dims, job.precision, 1, job.seq_len);
    let predicted = predicted + sizes.gpu_head_rounding.prepared as u64;
    // RoPE's tables, the losses and nine checksums are too small to have classes of their own.
    let small = 4 * job.seq_len * (job.dims.head_dim + job.batch_sequences) + 9 * size_of::<u64>();
    assert_eq!(device.1.load(Ordering::Relaxed), predicted + small as u64, "{sets:?}");
    (job.wave(&position).micro_batches, trainer.state_hash().unwrap())
}

#[test]
fn waves_fit_their_buffers_and_are_bitwise_identical() {
    let mut waves = Vec::new();
    for (shards, batch, seq_len, optimizer) in [
        (8, 8, 4, "muon"),
        (8, 16, 4, "adamw"),
        (8, 8, 32, "adamw"),
        (8, 32, 32, "adamw"),
        (7, 7, 4, "muon"),
        (16, 16, 6, "adamw"),
    ] {
        let with_zero = |zero: u8| {
            train_within_prediction(&[
                format!("parallel.zero={zero}"),
                format!("parallel.shards={shards}"),
                format!("train.batch_sequences={batch}"),
                format!("train.seq_len={seq_len}"),
                format!("optim.kind={optimizer}"),
            ])
        };
        let (wave, hash) = with_zero(1);
        assert_eq!(hash, with_zero(2).1, "{shards} shards of {batch} x {seq_len}");
        waves.push(wave);
    }
    assert_eq!(waves, [4, 8, 2, 1, 4, 8]);
}

#[test]
fn muon_allocations_match_its_estimate() {
    let shapes = [[6, 13], [13, 6], [8, 8], [1, 5], [37, 24], [48, 72]];
    for precision in [Profile::F32, Profile::Bf16, Profile::Grid] {
        let device = FakeDevice::new(Cpu::new(SimdLevel::PORTABLE, 1).unwrap());
        Orthogonalizer::new(&device, NewtonSchulz::JORDAN, precision, &shapes).unwrap();
        let allocated = u128::from(device.1.into_inner());
        assert_eq!(allocated, Orthogonalizer::bytes(precision, &shapes), "{precision:?}");
    }
}
