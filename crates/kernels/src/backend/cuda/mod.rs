//! NVIDIA GPUs: launchers of the kernels in `kernels/*/*.cu`, one file per operation.
//!
//! A launcher checks tensor types and devices, and passes addresses and sizes to a [`CudaDevice`]:
//! the GPU driver, or the emulator, which runs the same kernels on a CPU.
//!
//! `build.rs` compiles each file of `kernels/` to an embedded fatbin, and `modules` can replace
//! those. Launchers submit through `graphs`, which transparently batches launches, copies and
//! clears.
//!
//! The host synchronizes once per step, for the losses and the gradient norm. Loss-spike skipping
//! and gradient clipping run in f64 on the host.
//!
//! Kernels are used only after they have passed a test on the device itself (`job::self_test`).
//! docs/internals/write-a-kernel.md is the guide.

mod adamw;
mod attention;
mod blas;
mod blocks;
mod buffer;
mod ceiling;
mod comm_stream;
mod compiler;
mod cross_entropy;
mod cut;
pub mod device;
mod digest;
pub mod driver;
mod elementwise;
pub mod embedded;
mod embedding;
pub mod graphs;
mod launch;
pub mod machine_code;
mod matmul;
pub mod modules;
mod norm;
mod quantize;
mod rmsnorm;
mod rope;
mod scratch;
mod swiglu;
mod tables;

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

pub use attention::{BF16_HEAD_DIMS, MAX_GRID_HEAD};
pub(crate) use attention::{backward_scratch, forward_scratch};
use buffer::Buffer;
pub use comm_stream::{CommStream, InPlaceAdd, PreparedSums};
use device::{CudaDevice, CudaError, Stream};
pub(crate) use matmul::operand_bytes;
use modules::Modules;

use scratch::Scratch;
use tables::Tables;

use crate::backend::tuning::Launches;
use crate::ops::{DeviceMemory, DeviceType, Kernels, OpError, Profile};
use crate::tensor::{DType, Shape, Tensor};

/// The kernels of a CUDA device, all on one stream.
#[derive(Clone, Debug)]
pub struct Cuda {
    device: Arc<dyn CudaDevice>,
    scratch: Arc<Scratch>,
    launches: Launches,
    tables: Arc<Tables>,
}

impl Cuda {
    pub fn new(device: Arc<dyn CudaDevice>) -> Self {
        Self {
            device,
            scratch: Arc::default(),
            tables: Arc::default(),
            launches: Launches::default(),
        }
    }

    /// The same device and scratch memory with other launch parameters.
    pub fn with_launches(&self, launches: Launches) -> Self {
        Self { launches, ..self.clone() }
    }

    /// `kernels`, if they are those of a CUDA device.
    pub fn from_kernels(kernels: &dyn Kernels) -> Option<&Self> {
        kernels.as_any_device()?.downcast_ref()
    }

    pub fn launches(&self) -> Launches {
        self.launches
    }

    pub fn device(&self) -> &Arc<dyn CudaDevice> {
        &self.device
    }

    /// The code that the device has loaded.
    pub fn modules(&self) -> Result<&'static Modules, CudaError> {
        Modules::load(self.device.compute_capability())
    }

    /// Returns `got` if it is a type of activations, else an error.
    fn expect_activation(&self, what: &'static str, got: DType) -> Result<DType, OpError> {
        match got {
            DType::F32 | DType::Bf16 => Ok(got),
            DType::U32 => Err(OpError::DTypeOrDevice { what, want: DType::F32, got }),
        }
    }

    /// Number of blocks for kernels whose blocks divide the work among themselves.
    fn max_resident_blocks(&self) -> usize {
        MAX_RESIDENT_BLOCKS
    }
}

impl Kernels for Cuda {
    fn describe(&self) -> String {
        self.device.describe()
    }

    fn device_type(&self) -> DeviceType {
        DeviceType::Gpu
    }

    fn memory(&self) -> Option<DeviceMemory> {
        // If the driver does not report the memory, a later allocation fails instead.
        let Stream { bus_id, uuid, .. } = self.device.stream()?;
        let free_bytes = self.device.memory().ok()?.free_bytes;
        Some(DeviceMemory { bus_id, uuid, free_bytes })
    }

    fn zeros(&self, dtype: DType, shape: &[usize]) -> Result<Tensor, OpError> {
        let bytes = Shape::new(shape).len() * dtype.size_bytes();
        let address = self.device.alloc(bytes).map_err(|error| self.op_error("zeros", error))?;
        let buffer = Buffer::new(self.device.clone(), address);
        Ok(Tensor::from_device(Box::new(buffer), dtype, shape))
    }

    /// NVIDIA's numbers for the SXM versions, without sparsity (data sheets of A100, H100, H200 and
    /// B200). NaN for other GPUs.
    fn peak_flops(&self, precision: Profile) -> f64 {
        let (mma, fmas) = match self.device.compute_capability() {
            (8, 0) => (312e12, 19.5e12),
            (9, 0) => (989.4e12, 66.9e12),
            (10, 0) => (2250e12, 75e12),
            _ => (f64::NAN, f64::NAN),
        };
        if precision == Profile::F32 { fmas } else { mma }
    }

    fn as_any_device(&self) -> Option<&dyn Any> {
        Some(self)
    }

    fn flush(&self) -> Result<(), OpError> {
        self.device.flush().map_err(|error| self.op_error("flush", error))
    }

    fn synchronize(&self) -> Result<(), OpError> {
        self.device.synchronize().map_err(|error| self.op_error("synchronize", error))
    }

    fn time(&self, work: &mut dyn FnMut() -> Result<(), OpError>) -> Result<Duration, OpError> {
        let mut outcome = Ok(());
        let took = self.device.time(&mut || outcome = work());
        outcome?;
        took.map_err(|error| self.op_error("time", error))
    }

    fn measure_flops(&self, precision: Profile) -> Result<f64, OpError> {
        self.measure_multiply_adds(precision)
    }
}

/// About two for each multiprocessor of the largest GPUs.
const MAX_RESIDENT_BLOCKS: usize = 256;
