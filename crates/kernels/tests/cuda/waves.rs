//! The cases of several waves must have more blocks than a GPU holds. Nothing is computed here: the
//! launches are recorded, and the compiler's reports say how many blocks fit.

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Arc, Mutex};

use neuroshard_kernels::backend::cuda::device::{
    CudaDevice, CudaError, DeviceAddress, Launch, Memory,
};
use neuroshard_kernels::backend::cuda::{Cuda, embedded};
use neuroshard_kernels::cases::waves::{self, WAVES};
use neuroshard_kernels::ops::{Kernels, Profile};

const MULTIPROCESSORS: usize = 132;

#[test]
fn matmuls_attention_and_rounding_fill_an_h200_several_times() {
    if embedded::FATBINS.is_empty() {
        return println!("SKIPPED no-kernels: built without kernels (scripts/setup-cuda.sh)");
    }
    let device = Arc::new(Recorder::default());
    let fastest = Cuda::new(device.clone());
    for op in ["matmul", "attention"] {
        let simplest = fastest.with_launches(fastest.launches().with_simplest_kernels(op));
        for precision in [Profile::Grid, Profile::Bf16] {
            for case in waves::cases(op, precision, MULTIPROCESSORS) {
                for cuda in [&fastest, &simplest] {
                    let tensors = case.tensors.iter().map(|it| cuda.zeros(it.dtype, &it.shape));
                    let tensors = tensors.collect::<Result<_, _>>().unwrap();
                    case.prepare_with(cuda, tensors).unwrap().run(cuda).unwrap();
                }
            }
        }
    }
    let waves = device.waves.lock().unwrap();
    let rounding = ["rows", "rows_dithered", "columns", "both", "both_dithered", "heads_128"];
    for kernel in rounding.map(|name| format!("round_{name}")) {
        assert!(waves.contains_key(kernel.as_str()), "{kernel} is not launched");
    }
    // The kernels of `delta` only sum rows, between the rounding and the gradients.
    let few = waves.iter().filter(|(kernel, waves)| **waves < WAVES && !kernel.contains("delta"));
    assert_eq!(Vec::from_iter(few), []);
}

/// The blocks of `launch` that a multiprocessor of Hopper holds at most.
fn resident_blocks(launch: &Launch<'_>) -> usize {
    let heading = format!("entry function '{}' for 'sm_90a'", launch.kernel);
    let usage = embedded::FATBINS.iter().find_map(|(file, _)| {
        let report = fs::read_to_string(format!("{}/kernels/{file}.report", env!("OUT_DIR")));
        let report = report.unwrap();
        Some(report.split_once(&heading)?.1.split_once("Used ")?.1.lines().next()?.to_owned())
    });
    let usage = usage.unwrap();
    let number = |unit| usage.split(", ").find_map(|it| it.strip_suffix(unit)?.parse().ok());
    let threads = launch.block.iter().product::<u32>() as usize;
    let registers: usize = number(" registers").unwrap();
    // The driver reserves 1 KiB for each block.
    let shared_bytes = number(" bytes smem").unwrap_or(0) + launch.shared_bytes as usize + 1024;
    (2048 / threads).min(65_536 / (registers * threads)).min((228 << 10) / shared_bytes)
}

#[derive(Debug, Default)]
struct Recorder {
    /// The most whole waves that a launch of each kernel has had.
    waves: Mutex<BTreeMap<&'static str, usize>>,
    allocated_bytes: Mutex<u64>,
}

impl CudaDevice for Recorder {
    fn describe(&self) -> String {
        "a recorder".to_owned()
    }
    fn compute_capability(&self) -> (u32, u32) {
        (9, 0)
    }
    fn memory(&self) -> Result<Memory, CudaError> {
        Ok(Memory { free_bytes: u64::MAX, total_bytes: u64::MAX })
    }
    fn alloc(&self, bytes: usize) -> Result<DeviceAddress, CudaError> {
        let mut allocated = self.allocated_bytes.lock().unwrap();
        let address = DeviceAddress(256 + *allocated);
        *allocated += bytes.next_multiple_of(256) as u64;
        Ok(address)
    }
    fn free(&self, _: DeviceAddress) {}
    fn write(&self, _: DeviceAddress, _: &[u8]) -> Result<(), CudaError> {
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
    fn launch(&self, launch: &Launch<'_>) -> Result<(), CudaError> {
        let blocks = launch.grid.iter().product::<u32>() as usize;
        let mut waves = self.waves.lock().unwrap();
        let most = waves.entry(launch.kernel).or_default();
        *most = (blocks / (MULTIPROCESSORS * resident_blocks(launch))).max(*most);
        Ok(())
    }
    fn synchronize(&self) -> Result<(), CudaError> {
        Ok(())
    }
}
