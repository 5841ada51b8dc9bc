//! The kernels with Hopper's warpgroups, on the emulator. `standin` tests when they are used.

use std::sync::{Arc, Mutex};

use neuroshard_kernels::backend::cuda::Cuda;
use neuroshard_kernels::backend::cuda::device::{
    CudaDevice, CudaError, DeviceAddress, Launch, Memory,
};
use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::ops::attention::Extents;

use crate::attention::{inputs, run_attention};
use crate::case::{Device, assert_same, smooth};
use crate::emulator::{Architecture, Emulator, ThreadOrder};
use crate::matmul::run_matmuls;
use crate::reference;

#[test]
fn emulated_wgmma_attention_is_close_to_f64_and_matches_mma() {
    // Sequences, tokens, query heads, key/value heads, head width.
    let shapes = [
        [2, 17, 3, 1, 64],  // groups of three heads, less than a tile
        [1, 140, 2, 1, 64], // incomplete tiles, reused stages, both halves of a block
        [1, 70, 2, 2, 128], // the widest heads
    ];
    let Some((cuda, launched)) = open() else { return };
    for [sequences, seq_len, heads, kv_heads, head_dim] in shapes {
        let extents = Extents { sequences, seq_len, heads, kv_heads, head_dim };
        let what = format!("{extents:?}");
        let qkv = inputs(extents);
        let got = run_attention(&Device(&cuda), Profile::Bf16, extents, &qkv);
        reference::assert_attention(&what, extents, &qkv, &got);
        let names: Vec<_> = launched.lock().unwrap().drain(..).collect();
        let delta = format!("attention_delta_tc_{head_dim}");
        let [forward, keys, queries] = ["forward", "backward_keys", "backward_queries"]
            .map(|pass| format!("attention_{pass}_wgmma_{head_dim}"));
        assert_eq!(names, [forward, delta, keys, queries]);
        let mma = cuda.with_launches(cuda.launches().with_simplest_kernels("attention"));
        assert_same(&what, &run_attention(&Device(&mma), Profile::Bf16, extents, &qkv), &got);
        launched.lock().unwrap().clear();
    }
}

#[test]
fn emulated_wgmma_matmuls_are_close_to_f64_and_match_mma() {
    let Some((cuda, launched)) = open() else { return };
    // Each output has whole tiles, which are stored in pairs, and partial ones.
    let shape = [136, 136, 264];
    let got = run_matmuls(&Device(&cuda), Profile::Bf16, shape, smooth);
    reference::assert_matmuls("wgmma", shape, smooth, &got);
    let names: Vec<_> = launched.lock().unwrap().drain(..).collect();
    let passes = ["forward", "backward_input", "backward_weight", "backward_weight"];
    assert_eq!(names, passes.map(|pass| format!("matmul_{pass}_wgmma")));
    let mma = cuda.with_launches(cuda.launches().with_simplest_kernels("matmul"));
    assert_same("wgmma", &run_matmuls(&Device(&mma), Profile::Bf16, shape, smooth), &got);
}

/// The names of the kernels that were launched.
pub type Launched = Arc<Mutex<Vec<&'static str>>>;

/// The emulated H100, with its warpgroup kernels.
pub fn open() -> Option<(Cuda, Launched)> {
    let open = Emulator::open(&Emulator::default_path(), Architecture::Hopper, ThreadOrder::Random);
    let emulator = open.inspect_err(|why| println!("SKIPPED no-emulator: {why}")).ok()?;
    let launched = Launched::default();
    Some((Cuda::new(Arc::new(Recording(emulator, launched.clone()))), launched))
}

/// The emulator, and the launches that it has seen.
#[derive(Debug)]
struct Recording(Emulator, Launched);

impl CudaDevice for Recording {
    fn describe(&self) -> String {
        self.0.describe()
    }
    fn compute_capability(&self) -> (u32, u32) {
        self.0.compute_capability()
    }
    fn memory(&self) -> Result<Memory, CudaError> {
        self.0.memory()
    }
    fn alloc(&self, bytes: usize) -> Result<DeviceAddress, CudaError> {
        self.0.alloc(bytes)
    }
    fn free(&self, address: DeviceAddress) {
        self.0.free(address);
    }
    fn write(&self, to: DeviceAddress, from: &[u8]) -> Result<(), CudaError> {
        self.0.write(to, from)
    }
    fn read(&self, to: &mut [u8], from: DeviceAddress) -> Result<(), CudaError> {
        self.0.read(to, from)
    }
    fn copy(&self, to: DeviceAddress, from: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        self.0.copy(to, from, bytes)
    }
    fn clear(&self, to: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        self.0.clear(to, bytes)
    }
    fn launch(&self, launch: &Launch<'_>) -> Result<(), CudaError> {
        self.1.lock().unwrap().push(launch.kernel);
        self.0.launch(launch)
    }
    fn synchronize(&self) -> Result<(), CudaError> {
        self.0.synchronize()
    }
}
