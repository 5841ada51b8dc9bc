//! The kernels with Hopper's warpgroups, on the emulator. `standin` tests when they are used.

use std::sync::{Arc, Mutex};

use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::backend::cuda::Cuda;
use neuroshard_kernels::backend::cuda::device::{
    CudaDevice, CudaError, DeviceAddress, Launch, Matrix, Memory,
};
use neuroshard_kernels::ops::attention::Extents;
use neuroshard_kernels::ops::{Kernels, Precision, TensorCore, matmul};
use neuroshard_kernels::tensor::DType;

use crate::attention::run_attention;
use crate::case::{Bits, Device, smooth};
use crate::emulator::{Emulator, ThreadOrder};

#[test]
fn emulated_wgmma_attention_matches_cpu() {
    // Sequences, tokens, query heads, key/value heads, head width.
    let shapes = [
        [2, 17, 3, 1, 64],  // groups of three heads, less than a tile
        [1, 140, 2, 1, 64], // incomplete tiles, reused stages, both halves of a block
        [1, 70, 2, 2, 128], // the widest heads
    ];
    let Some((cuda, launched)) = open() else { return };
    let cpu = Cpu::new(SimdLevel::best(), 2).unwrap();
    for [sequences, seq_len, heads, kv_heads, head_dim] in shapes {
        let extents = Extents { sequences, seq_len, heads, kv_heads, head_dim };
        assert!(run(&cuda, extents) == run(&cpu, extents), "{extents:?}: results differ");
        let names: Vec<_> = launched.lock().unwrap().drain(..).collect();
        let delta = format!("attention_delta_tc_{head_dim}");
        let [forward, keys, queries] = ["forward", "backward_keys", "backward_queries"]
            .map(|pass| format!("attention_{pass}_wgmma_{head_dim}"));
        assert_eq!(names, [forward, delta, keys, queries]);
    }
}

#[test]
fn emulated_wgmma_matmuls_match_cpu() {
    let Some((cuda, launched)) = open() else { return };
    let cpu = Cpu::new(SimdLevel::best(), 2).unwrap();
    let matmuls = |kernels: &dyn Kernels| {
        let device = Device(kernels, TensorCore::Hopper);
        let precision = Precision::Tc(TensorCore::Hopper);
        // Each output has whole tiles, which are stored in pairs, and partial ones.
        let n = 136;
        let i = 136;
        let o = 264;
        let inp = device.put(DType::Bf16, &[n, i], &smooth(n * i, 1009));
        let weight = device.put(DType::Bf16, &[o, i], &smooth(o * i, 613));
        let mut out = device.nans(DType::Bf16, &[n, o]);
        let result = out.view_mut();
        let x = inp.view();
        let w = weight.view();
        let args = matmul::Forward { out: result, inp: x, weight: w, precision };
        matmul::forward(kernels, args).unwrap();
        let mut dinp = device.nans(DType::Bf16, &[n, i]);
        let dout = out.view();
        let result = dinp.view_mut();
        let args = matmul::BackwardInput { dinp: result, dout, weight: weight.view(), precision };
        matmul::backward_input(kernels, args).unwrap();
        let mut dweight = device.put(DType::F32, &[o, i], &smooth(o * i, 401));
        let start = matmul::AccumulatorInit::Existing;
        let dout = out.view();
        let result = dweight.view_mut();
        let args =
            matmul::BackwardWeight { dweight: result, dout, inp: inp.view(), precision, start };
        matmul::backward_weight(kernels, args).unwrap();
        [out, dinp, dweight].map(|x| device.bits(&x))
    };
    assert!(matmuls(&cuda) == matmuls(&cpu), "results differ");
    let names: Vec<_> = launched.lock().unwrap().drain(..).collect();
    let want = ["matmul_forward", "matmul_backward_input", "matmul_backward_weight"];
    assert_eq!(names, want.map(|name| format!("{name}_wgmma")));
}

/// The names of the kernels that were launched.
pub type Launched = Arc<Mutex<Vec<&'static str>>>;

/// The emulated H100, with its warpgroup kernels.
pub fn open() -> Option<(Cuda, Launched)> {
    let open = Emulator::open(&Emulator::default_path(), TensorCore::Hopper, ThreadOrder::Random);
    let emulator = open.inspect_err(|why| println!("SKIPPED no-emulator: {why}")).ok()?;
    let launched = Launched::default();
    Some((Cuda::new(Arc::new(Mapped(emulator, launched.clone()))), launched))
}

fn run(kernels: &dyn Kernels, extents: Extents) -> Bits {
    let qkv = smooth(extents.rows() * extents.qkv_width(), 1009);
    let core = TensorCore::Hopper;
    run_attention(&Device(kernels, core), Precision::Tc(core), extents, &qkv)
}

/// The emulator with tensor maps, recording all launches.
#[derive(Debug)]
struct Mapped(Emulator, Launched);

impl CudaDevice for Mapped {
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
    fn tensor_map(&self, matrix: &Matrix) -> Result<Option<[u8; 128]>, CudaError> {
        Ok(Some(encode(matrix)))
    }
}

/// A tensor map in the format that emulator/sass/hopper.cc reads.
fn encode(matrix: &Matrix) -> [u8; 128] {
    let mut map = [0; 128];
    let words = [matrix.count as u64, matrix.rows as u64, matrix.columns as u64, matrix.address.0];
    for (to, word) in map.chunks_mut(8).zip(words) {
        to.copy_from_slice(&word.to_le_bytes());
    }
    map
}
