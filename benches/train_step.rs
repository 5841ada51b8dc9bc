//! Whole optimizer steps: forward, backward, clipping, AdamW; tokens per second as throughput.
//!
//! `cargo bench --bench suite -- train_step`. As a test it runs one step of `nano`.

use std::sync::Arc;

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group};
use neuroshard_base::crypto::Hash;
use neuroshard_collective as collective;
use neuroshard_data as data;
use neuroshard_data::Batch;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::Profile;
use neuroshard_model as model;
use neuroshard_model::optim;
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{self as train, parallel};
use neuroshard_train::{Numerics, Plan, PlanSections, PrivacyConfig, StopReasons, Trainer};

/// Preset, sequences, tokens in a sequence: as in scripts/bench/peers.py. Each
/// batch is one micro-batch.
const SHAPES: [(&str, usize, usize); 3] = [("nano", 4, 256), ("tiny", 4, 256), ("125m", 2, 512)];

/// The default batch, to compare numbers of shards.
const DEFAULT: (usize, usize) = (16, 256);

struct Training {
    trainer: Trainer,
    batch: Batch,
}

impl Training {
    fn new(
        preset: &str,
        (sequences, seq_len): (usize, usize),
        profile: Profile,
        (shards, micro): (usize, usize),
    ) -> Self {
        let plan = Plan::new(
            &PlanSections {
                run: &train::Run::default(),
                model: &model::Config { preset: Some(preset.into()), ..Default::default() },
                data: &data::Config::default(),
                numerics: &Numerics { profile },
                parallel: &parallel::Config { shards, ..Default::default() },
                train: &train::Config {
                    steps: 1_000_000,
                    seq_len,
                    batch_sequences: sequences,
                    micro_batch_sequences: micro,
                    ..Default::default()
                },
                optim: &optim::Config::default(),
                privacy: &PrivacyConfig::OFF,
            },
            Hash([0; 32]),
        );
        let plan = plan.unwrap();
        let cpu = Arc::new(Cpu::new(SimdLevel::best(), 0).unwrap());
        let mesh = Mesh::new(collective::single_rank(), 1, shards).unwrap();
        let trainer = Trainer::new(cpu, &plan, &mesh, 0..plan.dims.layers).unwrap();
        let token = |i: usize| (i * 7919 % plan.dims.vocab) as u32;
        let tokens: Vec<u32> = (0..sequences * seq_len).map(token).collect();
        Self { trainer, batch: Batch { inputs: tokens.clone(), targets: tokens } }
    }

    fn step(&mut self) {
        self.trainer.step(&self.batch, StopReasons::NONE).unwrap();
    }
}

/// Whether this runs as a test. Cargo passes `--bench` only to benchmarks.
fn as_test() -> bool {
    !std::env::args().any(|arg| arg == "--bench")
}

fn train_step(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("train_step");
    group.sample_size(10);
    for (preset, sequences, seq_len) in SHAPES.into_iter().take(if as_test() { 1 } else { 3 }) {
        for (name, profile) in [("f32", Profile::F32), ("grid", Profile::Grid)] {
            group.throughput(Throughput::Elements((sequences * seq_len) as u64));
            group.bench_function(BenchmarkId::new(preset, name), |bencher| {
                let extent = (sequences, seq_len);
                let mut training = Training::new(preset, extent, profile, (1, sequences));
                bencher.iter(|| training.step());
            });
        }
    }
    group.finish();
}

/// Cost of the tree sum over shards on one rank: the same batch and micro-batches as one shard and
/// as eight.
fn shards(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("shards");
    group.sample_size(10);
    let (sequences, seq_len) = DEFAULT;
    for preset in ["nano", "tiny"].into_iter().take(if as_test() { 1 } else { 2 }) {
        for shards in [1, 8] {
            group.throughput(Throughput::Elements((sequences * seq_len) as u64));
            group.bench_function(BenchmarkId::new(preset, shards), |bencher| {
                let micro = sequences / 8;
                let mut training = Training::new(preset, DEFAULT, Profile::Grid, (shards, micro));
                bencher.iter(|| training.step());
            });
        }
    }
    group.finish();
}

criterion_group!(benches, train_step, shards);

pub fn main() {
    benches();
    Criterion::default().configure_from_args().final_summary();
}
