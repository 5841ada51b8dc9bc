//! NVIDIA GPUs: launchers of the kernels in `kernels/*.cu`, one file per operation.
//!
//! A launcher checks tensor types and devices, and passes addresses and sizes to a [`CudaDevice`]:
//! the GPU driver, or the emulator, which runs the same kernels on a CPU.
//!
//! `build.rs` compiles each file of `kernels/` to an embedded fatbin. Launchers submit through
//! `graphs`, which transparently batches launches, copies and clears.
//!
//! The host synchronizes once per step, for the losses and the gradient norm. Loss-spike skipping
//! and gradient clipping run in f64 on the host.
//!
//! Kernels are used only after they have matched the CPU's on the device itself (`job::self_test`).
//! docs/how-to/write-a-kernel.md is the guide. **Nothing here has run on a GPU yet.**

mod adamw;
mod attention;
mod blas;
mod buffer;
mod ceiling;
mod comm_stream;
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
mod matmul;
mod norm;
mod quantize;
mod rmsnorm;
mod rope;
mod scratch;
mod swiglu;
mod tensor_maps;

use std::any::Any;
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub use attention::{MAX_GRID_HEAD, MAX_HEAD, TC_HEAD_DIMS};
use buffer::Buffer;
pub use comm_stream::{CommStream, InPlaceAdd, PreparedSums};
use device::CudaDevice;

use scratch::Scratch;
use tensor_maps::TensorMaps;

use crate::backend::tuning::Launches;
use crate::ops::{DeviceMemory, Kernels, OpError, Precision, TensorCore};
use crate::tensor::{DType, Shape, Tensor};

/// The kernels of a CUDA device, all on one stream.
#[derive(Clone, Debug)]
pub struct Cuda {
    device: Arc<dyn CudaDevice>,
    scratch: Arc<Scratch>,
    launches: Launches,
    tensor_maps: Arc<Mutex<TensorMaps>>,
    /// Whether the tensor cores round as the model of [`Self::tensor_core`] does.
    has_tc: bool,
}

impl Cuda {
    pub fn new(device: Arc<dyn CudaDevice>) -> Self {
        Self {
            device,
            scratch: Arc::default(),
            tensor_maps: Arc::default(),
            launches: Launches::default(),
            has_tc: true,
        }
    }

    /// The same device and scratch memory with other launch parameters.
    pub fn with_launches(&self, launches: Launches) -> Self {
        Self { launches, ..self.clone() }
    }

    /// The same device without the `tc` profile, for tensor cores that match none of our models.
    pub fn without_tc(&self) -> Self {
        Self { has_tc: false, ..self.clone() }
    }

    /// `kernels`, if they are those of a CUDA device.
    pub fn from_kernels(kernels: &dyn Kernels) -> Option<&Self> {
        kernels.as_any_device()?.downcast_ref()
    }

    pub fn launches(&self) -> Launches {
        self.launches
    }

    /// The kind of the device's tensor cores.
    pub fn tensor_core(&self) -> TensorCore {
        tensor_core_for(self.device.compute_capability())
    }

    pub fn device(&self) -> &Arc<dyn CudaDevice> {
        &self.device
    }

    /// Returns `got` if it is a type of activations, else an error.
    fn expect_activation(&self, what: &'static str, got: DType) -> Result<DType, OpError> {
        match got {
            DType::F32 | DType::Bf16 => Ok(got),
            DType::U32 => Err(OpError::DTypeOrDevice { what, want: DType::F32, got }),
        }
    }

    /// Returns an error if this device has tensor cores other than `core`.
    fn expect_core(&self, what: &'static str, core: TensorCore) -> Result<(), OpError> {
        if !self.has_tc {
            return Err(OpError::Extent { what, why: NO_TC.into() });
        }
        let supported = self.tensor_core();
        let name = supported.name();
        if core == supported {
            return Ok(());
        }
        let why = format!(
            "the tensor cores of {} accumulate differently; use numerics.tensor_core = \"{name}\" \
            (which changes the results), or device.kind = \"cpu\"",
            self.device.describe()
        );
        Err(OpError::Extent { what, why })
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

    fn supports(&self, precision: Precision) -> bool {
        match precision {
            Precision::F32 | Precision::Bf16 | Precision::Grid => true,
            Precision::Tc(core) => self.has_tc && core == self.tensor_core(),
        }
    }

    fn memory(&self) -> Option<DeviceMemory> {
        // If the driver does not report the memory, a later allocation fails instead.
        let bus_id = self.device.stream()?.bus_id;
        let free_bytes = self.device.memory().ok()?.free_bytes;
        Some(DeviceMemory { bus_id, free_bytes })
    }

    fn zeros(&self, dtype: DType, shape: &[usize]) -> Result<Tensor, OpError> {
        let bytes = Shape::new(shape).len() * dtype.size_bytes();
        let address = self.device.alloc(bytes).map_err(|error| self.op_error("zeros", error))?;
        let buffer = Buffer::new(self.device.clone(), address);
        Ok(Tensor::from_device(Box::new(buffer), dtype, shape))
    }

    /// NVIDIA's numbers for the SXM versions, without sparsity (data sheets of A100, H100, H200 and
    /// B200). NaN for other GPUs.
    fn peak_flops(&self, precision: Precision) -> f64 {
        let (mma, fmas) = match self.device.compute_capability() {
            (8, 0) => (312e12, 19.5e12),
            (9, 0) => (989.4e12, 66.9e12),
            (10, 0) => (2250e12, 75e12),
            _ => (f64::NAN, f64::NAN),
        };
        if matches!(precision, Precision::Tc(_) | Precision::Grid) { mma } else { fmas }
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

    fn measure_flops(&self, precision: Precision) -> Result<f64, OpError> {
        self.measure_multiply_adds(precision)
    }
}

/// The kind of tensor cores that GPUs of this compute capability have.
pub fn tensor_core_for(capability: (u32, u32)) -> TensorCore {
    if capability.0 == 8 { TensorCore::Ampere } else { TensorCore::Hopper }
}

/// Why a GPU refuses the `tc` profile after [`Cuda::without_tc`], and the remedy.
const NO_TC: &str = "this GPU does not reproduce the tc profile (see `neuroshard doctor --gpu`); \
    use numerics.profile=grid for a new run, or device.kind=cpu";
/// About two for each multiprocessor of the largest GPUs.
const MAX_RESIDENT_BLOCKS: usize = 256;
