//! Trains small models. In `grid`, the state after every step must be the CPU's. `bf16` must repeat
//! itself, and stay close to the CPU's `f32`.

use std::env;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use neuroshard::config::RunConfig;
use neuroshard_base::crypto::Hash;
use neuroshard_data::{DOCUMENT_START, Loader};
use neuroshard_kernels::backend;
use neuroshard_kernels::backend::cuda::Cuda;
use neuroshard_kernels::backend::cuda::device::{
    CudaDevice, CudaError, DeviceAddress, Launch, Memory,
};
use neuroshard_kernels::ops::Kernels;
use neuroshard_train::bench::ExactSums;
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{Plan, StopReasons, Trainer};

use crate::devices::each_device;
use crate::flat_weights::FlatWeights;

/// The smallest model with heads of 32 elements. No size is a multiple of a tile.
const MICRO: &str = r#"
[model]
width = 72
layers = 2
heads = 3
kv_heads = 1
head_dim = 32
ffn = 88
vocab = 130
[device]
level = "auto"
threads = 1
[train]
steps = 20
seq_len = 18
batch_sequences = 2
[parallel]
shards = 1
[optim]
lr = 3e-3
warmup_steps = 2
"#;

/// A new run on `kernels`, or on the CPU.
fn start(kernels: Option<Arc<dyn Kernels>>, sets: &[String]) -> (Trainer, Loader) {
    let config = RunConfig::from_text("micro", MICRO, sets).unwrap_or_else(|e| panic!("{e}"));
    let dataset = crate::datasets::open(&config);
    let plan = Plan::new(&config.parts(), dataset.hash()).unwrap();
    let seq_len = plan.train.seq_len;
    let batch = plan.train.batch_sequences;
    let loader = Loader::new(dataset, plan.seed, seq_len, batch).unwrap();
    let kernels = kernels.unwrap_or_else(|| backend::select(&config.device).unwrap());
    let mesh = Mesh::single(plan.parallel.shards);
    (Trainer::new(kernels, &plan, &mesh, 0..plan.dims.layers).unwrap(), loader)
}

/// What a step reports, and the hash of the state after it.
#[derive(Debug, PartialEq)]
struct Step {
    loss: f64,
    grad_norm: f64,
    state: Hash,
}

/// The first `steps` steps.
fn train(kernels: Option<Arc<dyn Kernels>>, sets: &[String], steps: u64) -> Vec<Step> {
    let (mut trainer, loader) = start(kernels, sets);
    let step = |_| {
        let mine = trainer.sequences();
        let batch = loader.sequences(trainer.steps_done(), mine.start, mine.len()).unwrap();
        let outcome = trainer.step(&batch, StopReasons::NONE).unwrap();
        Step {
            loss: outcome.loss,
            grad_norm: outcome.grad_norm,
            state: trainer.state_hash().unwrap(),
        }
    };
    (0..steps).map(step).collect()
}

/// The settings `sets`, in `profile`.
fn settings(profile: &str, sets: &str) -> Vec<String> {
    format!("numerics.profile={profile} {sets}").split_whitespace().map(String::from).collect()
}

/// The second and third step repeat work, so they run as graphs.
fn steps_on(device_name: &str) -> u64 {
    let is_full = env::var_os("NEUROSHARD_TEST_FULL").is_some();
    if is_full || !device_name.starts_with("emulator") { 20 } else { 4 }
}

#[test]
fn grid_steps_match_cpu() {
    each_device(|cuda, device_name| {
        let sets = settings("grid", &format!("model.tied={}", device_name.contains("Ampere")));
        let steps = steps_on(device_name);
        let got = train(Some(Arc::new(cuda.clone())), &sets, steps);
        let want = train(None, &sets, steps);
        for (step, (got, want)) in got.iter().zip(&want).enumerate() {
            assert_eq!(got, want, "{device_name}: step {}", step + 1);
        }
        let lowest = want.iter().fold(f64::INFINITY, |lowest, it| lowest.min(it.loss));
        assert!(steps < 20 || lowest < want[0].loss - 0.3, "{want:?}");
    });
}

/// The weight cache must follow the weights through an update, and through an overwrite as by an
/// outer step. The second micro-batch reuses the cache, and both round their inputs in place.
#[test]
fn cached_weights_are_never_stale() {
    let small = "model.width=16 model.heads=1 model.head_dim=16 model.ffn=16 model.vocab=32 \
                 train.seq_len=4 train.micro_batch_sequences=1 optim.kind=adamw";
    each_device(|cuda, device_name| {
        // The host's logic is the same for every GPU, so two cases are enough for all devices.
        let (sets, room_bytes) = if device_name.contains("Ampere") {
            // The head and one of the two blocks need 9,216 bytes.
            ("model.recompute=true", 10_000)
        } else {
            // The blocks take turns in one part of the cache.
            ("parallel.zero=3 model.tied=true", u64::MAX)
        };
        let all = settings("grid", &format!("{small} {sets}"));
        let run = |kernels| two_steps_with_cache(kernels, &all, room_bytes);
        assert_eq!(run(Some(Arc::new(cuda.clone()))), run(None), "{device_name}: {sets}");
    });
}

/// The weights after two steps, between which they are replaced.
fn two_steps_with_cache(
    kernels: Option<Arc<dyn Kernels>>,
    sets: &[String],
    room_bytes: u64,
) -> Vec<f32> {
    let (mut trainer, loader) = start(kernels, sets);
    trainer.cache_weights(room_bytes).unwrap();
    let mut weights = vec![0.0; trainer.plan().dims.parameters() as usize];
    trainer.step(&loader.batch(0).unwrap(), StopReasons::NONE).unwrap();
    trainer.read_weights(&mut weights).unwrap();
    weights.reverse();
    trainer.write_weights(&weights).unwrap();
    trainer.step(&loader.batch(1).unwrap(), StopReasons::NONE).unwrap();
    trainer.read_weights(&mut weights).unwrap();
    weights
}

/// Trains in `bf16`, and checks the losses and gradient norms against `f32` on the CPU, which
/// crates/train/tests/numerics compares with f64. The bounds are a few roundings to bf16.
fn train_close_to_f32(cuda: &Cuda, sets: &str, steps: u64) -> Vec<Step> {
    let got = train(Some(Arc::new(cuda.clone())), &settings("bf16", sets), steps);
    for (got, want) in got.iter().zip(train(None, &settings("f32", sets), steps)) {
        let is_close = (got.loss / want.loss - 1.0).abs() < 1.0 / 256.0
            && (got.grad_norm / want.grad_norm - 1.0).abs() < 4.0 / 256.0;
        assert!(is_close, "{}, {sets}: {got:?}, but f32 has {want:?}", cuda.describe());
    }
    got
}

#[test]
fn bf16_steps_repeat_and_are_close_to_f32() {
    each_device(|cuda, device_name| {
        let sets = format!("model.tied={}", device_name.contains("Ampere"));
        let first = train_close_to_f32(cuda, &sets, 3);
        let again = settings("bf16", &format!("{sets} model.recompute=true"));
        assert_eq!(train(Some(Arc::new(cuda.clone())), &again, 3), first, "{device_name}");
    });
}

/// Documents of 1, 6, 11 and 18 tokens: odd lengths, at rows that are aligned to nothing.
#[test]
fn document_masking_matches_cpu() {
    each_device(|cuda, device_name| {
        let step = |kernels: Option<Arc<dyn Kernels>>, profile| {
            let sets = settings(profile, "model.layers=1 optim.kind=adamw");
            let (mut trainer, loader) = start(kernels, &sets);
            let mut batch = loader.batch(0).unwrap();
            batch.inputs[1] |= DOCUMENT_START;
            batch.inputs[7] |= DOCUMENT_START;
            let outcome = trainer.step(&batch, StopReasons::NONE).unwrap();
            (outcome.grad_norm, trainer.state_hash().unwrap())
        };
        let want = step(None, "grid");
        assert_eq!(step(Some(Arc::new(cuda.clone())), "grid"), want, "{device_name}");
        let (grad_norm, _) = step(Some(Arc::new(cuda.clone())), "bf16");
        assert!((grad_norm / want.0 - 1.0).abs() < 4.0 / 256.0, "{device_name}: {grad_norm}");
    });
}

/// A second step sees the first update, a bias that is not zero, and an adapter whose B is not.
#[test]
fn lora_muon_and_qwen_steps_match_cpu() {
    each_device(|cuda, device_name| {
        for option in [
            "model.lora_rank=6 model.lora_tokens=[[1,2],[5,5]]",
            "optim.kind=muon",
            "model.qkv_bias=true",
            "model.qk_norm=true",
        ] {
            let sets = format!("{option} model.layers=1");
            train_close_to_f32(cuda, &sets, 2);
            let sets = settings("grid", &sets);
            let got = train(Some(Arc::new(cuda.clone())), &sets, 2);
            assert_eq!(got, train(None, &sets, 2), "{device_name}: {option}");
        }
    });
}

/// The theorem of docs/internals/arithmetic.md, 21.2.
#[test]
fn tensor_cores_sum_a_group_exactly() {
    each_device(|cuda, device_name| {
        let sums = ExactSums::measure(cuda).unwrap();
        assert!(sums.has_passed(), "{device_name}: {sums}");
    });
}

/// An upload ends a batch of launches, and takes one of a few staging buffers.
#[test]
fn only_muon_uploads_a_table_for_each_layer() {
    const LAYERS: usize = 24;
    let uploads = |optimizer: &str| {
        let device = Arc::new(UploadCounter::default());
        let sets = [format!("optim.kind={optimizer}"), format!("model.layers={LAYERS}")];
        let (mut trainer, loader) = start(Some(Arc::new(Cuda::new(device.clone()))), &sets);
        let mut step = |step| {
            trainer.step(&loader.sequences(step, 0, 2).unwrap(), StopReasons::NONE).unwrap();
            device.0.swap(0, Ordering::Relaxed)
        };
        step(0);
        step(1)
    };
    let adamw = uploads("adamw");
    let muon = uploads("muon");
    println!("uploads in a step of {LAYERS} layers: {adamw} with AdamW, {muon} with Muon");
    // The tokens, the targets, and the tables of the gradient norm and of AdamW.
    assert_eq!((adamw, muon), (4, LAYERS + 4));
}

/// A device that only counts the copies from the host.
#[derive(Debug, Default)]
struct UploadCounter(AtomicUsize);

impl CudaDevice for UploadCounter {
    fn describe(&self) -> String {
        "upload counter".into()
    }
    fn compute_capability(&self) -> (u32, u32) {
        (8, 0)
    }
    fn memory(&self) -> Result<Memory, CudaError> {
        Ok(Memory { free_bytes: u64::MAX, total_bytes: u64::MAX })
    }
    fn alloc(&self, _: usize) -> Result<DeviceAddress, CudaError> {
        Ok(DeviceAddress(256))
    }
    fn free(&self, _: DeviceAddress) {}
    fn write(&self, _: DeviceAddress, _: &[u8]) -> Result<(), CudaError> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
    fn read(&self, _: &mut [u8], _: DeviceAddress) -> Result<(), CudaError> {
        Ok(())
    }
    fn copy(&self, _: DeviceAddress, _: DeviceAddress, _: usize) -> Result<(), CudaError> {
        Ok(())
    }
    fn clear(&self, _: DeviceAddress, _: usize) -> Result<(), CudaError> {
        Ok(())
    }
    fn launch(&self, _: &Launch<'_>) -> Result<(), CudaError> {
        Ok(())
    }
    fn synchronize(&self) -> Result<(), CudaError> {
        Ok(())
    }
}
