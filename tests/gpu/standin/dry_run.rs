//! Training steps of real sizes on every GPU model, without running a kernel or allocating device
//! memory. The stand-in still checks every launch, copy and tensor map.

use std::sync::Arc;
use std::{env, thread};

use neuroshard::config::RunConfig;
use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_data::Batch;
use neuroshard_kernels::backend::{self, DeviceKind};
use neuroshard_kernels::ops::Kernels;
use neuroshard_model::PRESETS;
use neuroshard_train::parallel::{Mesh, RankMemory, RankPosition};
use neuroshard_train::{Plan, StopReasons, Trainer};

use super::Host;

#[test]
fn every_preset_fits_the_launch_limits_of_every_gpu() {
    // The driver is loaded once per process.
    let program = env::current_exe().unwrap();
    let test = "standin::dry_run::on_this_gpu";
    thread::scope(|scope| {
        for model in ["a100", "4090", "h100", "b200", "5090"] {
            let Some(host) = Host::new(model, 1) else { return };
            let pages = if ["4090", "h100"].contains(&model) { "STANDIN_NO_PAGES=1" } else { "" };
            let script = format!("STANDIN_DRY=1 {pages} {program:?} --ignored --exact {test}");
            scope.spawn(move || host.run(&script).expect(0, &["1 passed"]));
        }
    });
}

#[test]
#[ignore = "child-process: the test above starts it"]
fn on_this_gpu() {
    let device = backend::Config { kind: DeviceKind::Cuda, ..Default::default() };
    let gpu = backend::select(&device).unwrap();
    for preset in PRESETS {
        dry_run(&gpu, &format!("model.preset={}", preset.name));
    }
    for sets in SPECIAL_CASES {
        dry_run(&gpu, &format!("model.layers=1 {sets}"));
    }
}

/// Takes two steps on one rank, with a full micro-batch. The second one captures graphs.
fn dry_run(gpu: &Arc<dyn Kernels>, sets: &str) {
    let all = format!("numerics.profile=bf16 parallel.shards=1 {sets}");
    let config = RunConfig::load(None, &all.split(' ').map(str::to_owned).collect::<Vec<_>>());
    let plan = Plan::new(&config.unwrap().parts(), Hash::digest(Domain::Plan, &[])).unwrap();
    let free_bytes = || gpu.memory().unwrap().free_bytes;
    let before = free_bytes();
    let layers = 0..plan.dims.layers;
    let mut trainer =
        Trainer::with_zero_weights(gpu.clone(), &plan, &Mesh::single(1), layers).unwrap();
    let tokens = vec![0; plan.tokens_per_step as usize];
    let batch = Batch { inputs: tokens.clone(), targets: tokens };
    for _ in 0..2 {
        trainer.step(&batch, StopReasons::NONE).unwrap_or_else(|error| panic!("{sets}: {error:?}"));
    }
    let memory = RankMemory::predict(&plan.job_shape(), &RankPosition::single_rank(&plan.dims));
    let used = before - free_bytes();
    // What `plan` counts covers the pages. Without them, the tensors alone must match.
    let counted = memory.on_device();
    assert!(used <= counted, "{sets}: pages of {used} bytes, but {counted} were counted");
    if env::var_os("STANDIN_NO_PAGES").is_none() {
        return;
    }
    let predicted = counted - memory.gpu_reserve;
    let is_close = used <= predicted && predicted <= used + used / 10 + (64 << 20);
    assert!(is_close, "{sets}: {used} bytes are allocated, but {predicted} were predicted");
}

/// Sizes at the limits of shared memory, and other settings.
const SPECIAL_CASES: [&str; 10] = [
    // A row of logits fills 48 KiB, so the kernel's static shared memory needs the opt-in.
    "model.vocab=24576",
    // GPT-2's padded vocabulary fits in 99 KiB only without the static part.
    "model.vocab=50304",
    // RMSNorm's partial sums need 100 KiB.
    "model.width=12800 model.head_dim=128 model.heads=25 model.kv_heads=5",
    // Many micro-batches are in flight, and their tensors fill their pages badly.
    "model.preset=125m model.layers=12 parallel.zero=2 train.seq_len=704 train.batch_sequences=32 \
     train.micro_batch_sequences=1",
    // So do the weights of a deep and narrow model.
    "model.layers=48 model.width=576 model.heads=9 model.kv_heads=3 model.ffn=1536 \
     model.head_dim=64 parallel.shards=8 train.batch_sequences=8 train.seq_len=128",
    "model.preset=70b optim.kind=adamw",
    "model.preset=70b model.recompute=true",
    // In ascending order, because a GPU keeps its scratch memory.
    "model.preset=125m numerics.profile=grid",
    "model.preset=7b numerics.profile=grid",
    "model.preset=70b numerics.profile=grid",
];
