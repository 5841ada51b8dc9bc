//! Trains small models. After every step the state must be the same as on the CPU.

use std::env;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use neuroshard::config::RunConfig;
use neuroshard_base::crypto::Hash;
use neuroshard_base::error_chain;
use neuroshard_data::{DOCUMENT_START, Dataset, Loader};
use neuroshard_kernels::backend;
use neuroshard_kernels::backend::cuda::Cuda;
use neuroshard_kernels::backend::cuda::device::{
    CudaDevice, CudaError, DeviceAddress, Launch, Memory,
};
use neuroshard_kernels::ops::{Kernels, TensorCore};
use neuroshard_train::parallel::Mesh;
use neuroshard_train::train::{Plan, StopReasons, Trainer};

use crate::devices::each_device;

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
    let vocab = config.model.dims().unwrap().vocab;
    let dataset = Arc::new(Dataset::open(&config.data, vocab).unwrap());
    let plan = Plan::new(&config.parts(), dataset.hash()).unwrap();
    let seq_len = plan.train.seq_len;
    let batch = plan.train.batch_sequences;
    let loader = Loader::new(dataset, plan.seed, seq_len, batch).unwrap();
    let kernels = kernels.unwrap_or_else(|| backend::select(&config.device).unwrap());
    let mesh = Mesh::single(plan.parallel.shards);
    (Trainer::new(kernels, &plan, &mesh, 0..plan.dims.layers).unwrap(), loader)
}

/// The losses (as bits) and the hash of the state after each of the first `steps` steps.
fn train(kernels: Option<Arc<dyn Kernels>>, sets: &[String], steps: u64) -> Vec<(u64, Hash)> {
    let (mut trainer, loader) = start(kernels, sets);
    let step = |_| {
        let mine = trainer.sequences();
        let batch = loader.sequences(trainer.steps_done(), mine.start, mine.len()).unwrap();
        let outcome = trainer.step(&batch, StopReasons::NONE).unwrap();
        (outcome.loss.to_bits(), trainer.state_hash().unwrap())
    };
    (0..steps).map(step).collect()
}

fn trains_as_the_cpu(profile: &str) {
    each_device(|cuda, device_name| {
        let core = cuda.tensor_core().name();
        let sets = [
            format!("numerics.profile={profile}"),
            format!("numerics.tensor_core={core}"),
            format!("model.tied={}", core == "ampere"),
        ];
        // The second and third step repeat work, so they run as graphs.
        let whole = env::var_os("NEUROSHARD_TEST_FULL").is_some();
        let steps = if whole || !device_name.starts_with("emulator") { 20 } else { 4 };
        let got = train(Some(Arc::new(cuda.clone())), &sets, steps);
        let want = train(None, &sets, steps);
        for (step, (got, want)) in got.iter().zip(&want).enumerate() {
            assert_eq!(got, want, "{device_name}: {profile}: step {}", step + 1);
        }
        let losses: Vec<_> = want.iter().map(|(loss, _)| f64::from_bits(*loss)).collect();
        let lowest = losses.iter().fold(f64::INFINITY, |a, &b| a.min(b));
        assert!(steps < 20 || lowest < losses[0] - 0.3, "{profile}: {losses:?}");
    });
}

#[test]
fn f32_steps_match_cpu() {
    trains_as_the_cpu("f32");
}

#[test]
fn bf16_steps_match_cpu() {
    trains_as_the_cpu("bf16");
}

#[test]
fn tc_steps_match_cpu() {
    trains_as_the_cpu("tc");
}

#[test]
fn grid_steps_match_cpu() {
    trains_as_the_cpu("grid");
}

/// Documents of 1, 6, 11 and 18 tokens: odd lengths, at rows that are aligned to nothing.
#[test]
fn document_masking_matches_cpu() {
    each_device(|cuda, device_name| {
        let core = format!("numerics.tensor_core={}", cuda.tensor_core().name());
        for profile in ["bf16", "tc", "grid"].map(|name| format!("numerics.profile={name}")) {
            let sets = [&profile, &core, "model.layers=1", "optim.kind=adamw"].map(String::from);
            let state = |kernels: Option<Arc<dyn Kernels>>| {
                let (mut trainer, loader) = start(kernels, &sets);
                let mut batch = loader.batch(0).unwrap();
                batch.inputs[1] |= DOCUMENT_START;
                batch.inputs[7] |= DOCUMENT_START;
                trainer.step(&batch, StopReasons::NONE).unwrap();
                trainer.state_hash().unwrap()
            };
            let got = state(Some(Arc::new(cuda.clone())));
            assert_eq!(got, state(None), "{device_name}: {profile}");
        }
    });
}

#[test]
fn lora_steps_match_cpu() {
    each_device(|cuda, device_name| {
        let core = format!("numerics.tensor_core={}", cuda.tensor_core().name());
        for profile in ["numerics.profile=tc", "numerics.profile=grid"] {
            let sets = [profile, &core, "model.lora_rank=6", "model.layers=1"].map(String::from);
            // B is zero in the first step.
            let got = train(Some(Arc::new(cuda.clone())), &sets, 2);
            assert_eq!(got, train(None, &sets, 2), "{device_name}: {profile}");
        }
    });
}

#[test]
fn muon_step_matches_cpu() {
    each_device(|cuda, device_name| {
        let core = format!("numerics.tensor_core={}", cuda.tensor_core().name());
        let sets = ["numerics.profile=tc", &core, "optim.kind=muon", "model.layers=1"];
        let sets = sets.map(String::from);
        let got = train(Some(Arc::new(cuda.clone())), &sets, 1);
        assert_eq!(got, train(None, &sets, 1), "{device_name}");
    });
}

#[test]
fn qwen_steps_match_cpu() {
    each_device(|cuda, device_name| {
        let core = format!("numerics.tensor_core={}", cuda.tensor_core().name());
        let is_full = env::var_os("NEUROSHARD_TEST_FULL").is_some();
        let profiles = if is_full { &["tc", "bf16", "f32"][..] } else { &["tc"] };
        for profile in profiles.iter().map(|name| format!("numerics.profile={name}")) {
            for option in ["model.qkv_bias=true", "model.qk_norm=true"] {
                let sets = [&profile, &core, option, "model.layers=1"].map(String::from);
                // The second step has a bias that is not zero.
                let got = train(Some(Arc::new(cuda.clone())), &sets, 2);
                assert_eq!(got, train(None, &sets, 2), "{device_name}: {profile}, {option}");
            }
        }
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

/// A device has only one kind of tensor core. A job for the other kind is an error.
#[test]
fn mismatched_tensor_core_is_rejected() {
    each_device(|cuda, device_name| {
        let other = match cuda.tensor_core() {
            TensorCore::Ampere => "hopper",
            _ => "ampere",
        };
        let sets = ["numerics.profile=tc".to_owned(), format!("numerics.tensor_core={other}")];
        let (mut trainer, loader) = start(Some(Arc::new(cuda.clone())), &sets);
        let refused =
            trainer.step(&loader.sequences(0, 0, 2).unwrap(), StopReasons::NONE).unwrap_err();
        let told = error_chain::one_line(&refused);
        assert!(told.contains("numerics.tensor_core"), "{device_name}: {told}");
    });
}
