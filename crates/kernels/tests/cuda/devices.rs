//! The CUDA devices that tests run on: the emulator, and a GPU if there is one.

use std::env;
use std::sync::{Arc, OnceLock};

use neuroshard_kernels::backend::cuda::Cuda;
use neuroshard_kernels::backend::cuda::device::{CudaDevice, CudaError};
use neuroshard_kernels::backend::cuda::driver::Gpu;
use neuroshard_kernels::backend::cuda::graphs::GraphDevice;
use neuroshard_kernels::backend::cuda::modules;

use crate::emulator::{Architecture, Emulator, ThreadOrder};

/// Calls `test` with the kernels and the name of each available CUDA device.
pub fn each_device(test: impl Fn(&Cuda, &str)) {
    static DEVICES: OnceLock<Vec<(Cuda, String)>> = OnceLock::new();
    let devices = DEVICES.get_or_init(|| {
        let mut devices = emulators();
        devices.extend(gpus());
        if devices.is_empty() {
            assert!(modules::folder().is_none(), "no device can test the kernels of the folder");
            println!(
                "SKIPPED no-cuda-device: no emulator (scripts/cuda/build-emulator.sh) and no GPU"
            );
        }
        devices
    });
    for (cuda, name) in devices {
        test(cuda, name);
    }
}

/// The emulator for both architectures, in two orders of warps. The stand-in has a third.
fn emulators() -> Vec<(Cuda, String)> {
    let open = |architecture, order| Emulator::open(&Emulator::default_path(), architecture, order);
    let kinds = [
        (Architecture::Hopper, ThreadOrder::Descending),
        (Architecture::Ampere, ThreadOrder::Random),
    ];
    let mut found = Vec::new();
    for (architecture, order) in kinds.into_iter().filter(|(it, _)| it.is_tested()) {
        match open(architecture, order) {
            Ok(emulator) => found.push((
                with_mma_kernels(emulator),
                format!("emulator, {architecture:?}, threads {order:?}"),
            )),
            Err(e) if env::var_os("NEUROSHARD_EMULATOR").is_some() => panic!("{e}"),
            Err(e) => println!("SKIPPED no-emulator: {e}"),
        }
    }
    found
}

/// The kernels with `mma.sync`, also on Hopper. `warp_groups` has the tests of the others.
pub fn with_mma_kernels(emulator: Emulator) -> Cuda {
    let cuda = Cuda::new(Arc::new(emulator));
    let launches = cuda.launches().with_value("matmul_wgmma", 0);
    cuda.with_launches(launches.with_value("attention_wgmma", 0))
}

/// The first GPU of this machine, without and with batches of work.
fn gpus() -> Vec<(Cuda, String)> {
    match Gpu::open(0) {
        Ok(gpu) => {
            let gpu: Arc<dyn CudaDevice> = Arc::new(gpu);
            let batches = Arc::new(GraphDevice::new(gpu.clone()));
            let name = gpu.describe();
            vec![(Cuda::new(gpu), name.clone()), (Cuda::new(batches), format!("{name}, graphs"))]
        }
        Err(e) => {
            let is_absent = matches!(
                e,
                CudaError::NoDriver
                    | CudaError::StubDriver
                    | CudaError::NoDevice { .. }
                    | CudaError::NoBf16 { .. }
            );
            assert!(is_absent || modules::folder().is_none(), "{e}");
            println!("SKIPPED no-gpu: {e}");
            Vec::new()
        }
    }
}
