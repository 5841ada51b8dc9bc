//! The interface of a CUDA device. The driver of a GPU implements it, and the emulator on a CPU.
//!
//! A [`CudaDevice`] runs all work in the order of the calls, like one CUDA stream. Only
//! [`CudaDevice::read`] and [`CudaDevice::synchronize`] wait. Without a driver there is a
//! [`CudaError`], never a panic.

use std::any::Any;
use std::fmt;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::modules::FOLDER_VARIABLE;

/// A device address. Null for an empty tensor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeviceAddress(pub u64);

impl DeviceAddress {
    /// The address plus `bytes`.
    pub fn plus(self, bytes: usize) -> Self {
        Self(self.0 + bytes as u64)
    }
}

/// Memory of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    pub free_bytes: u64,
    pub total_bytes: u64,
}

/// One argument of a kernel.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Arg {
    /// A pointer to device memory.
    Pointer(DeviceAddress),
    /// `uint32_t`.
    U32(u32),
    /// `int32_t`.
    I32(i32),
    /// `uint64_t` or `size_t`.
    U64(u64),
    /// `float`.
    F32(f32),
    /// `TensorMap` of kernels/common/hopper.cuh, which the device encodes at the launch.
    TensorMap(Matrix),
}

impl Arg {
    /// The value as 64 bits: its own bytes first, then zeros (x86-64 and all GPUs are
    /// little-endian). Of a tensor map, the address of its matrix.
    pub fn word(self) -> u64 {
        match self {
            Self::Pointer(DeviceAddress(x)) | Self::U64(x) => x,
            Self::U32(x) => x.into(),
            Self::I32(x) => (x as u32).into(),
            Self::F32(x) => x.to_bits().into(),
            Self::TensorMap(matrix) => matrix.address.0,
        }
    }
}

/// One launch of a kernel.
#[derive(Clone, Copy, Debug)]
pub struct Launch<'a> {
    /// The kernel's name, as in its `.cu` file.
    pub kernel: &'static str,
    /// Number of blocks: x, y, z.
    pub grid: [u32; 3],
    /// Threads in a block: x, y, z.
    pub block: [u32; 3],
    /// Dynamic shared memory of a block, in bytes.
    pub shared_bytes: u32,
    /// In the order of the kernel's parameters.
    pub args: &'a [Arg],
}

/// Consecutive matrices of bf16 in device memory, row-major.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Matrix {
    /// Address of the first element, a multiple of 16 bytes.
    pub address: DeviceAddress,
    pub count: usize,
    /// Rows of each matrix.
    pub rows: usize,
    /// Elements of a row, a multiple of 8.
    pub columns: usize,
}

/// A recorded call, which can run later.
#[derive(Clone, Debug, PartialEq)]
pub enum Work {
    /// [`CudaDevice::launch`].
    Launch {
        kernel: &'static str,
        grid: [u32; 3],
        block: [u32; 3],
        shared_bytes: u32,
        args: Box<[Arg]>,
    },
    /// [`CudaDevice::copy`].
    Copy { to: DeviceAddress, from: DeviceAddress, bytes: usize },
    /// [`CudaDevice::clear`].
    Clear { to: DeviceAddress, bytes: usize },
}

/// A graph that the device has stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct GraphId(pub u64);

/// A CUDA device with one stream.
pub trait CudaDevice: Debug + Send + Sync {
    /// For logs: `cuda:0 NVIDIA H200`.
    fn describe(&self) -> String;
    /// Major and minor version: (9, 0) is Hopper.
    fn compute_capability(&self) -> (u32, u32);
    /// Whether it can run the kernels of kernels/*/*_wgmma.cu.
    fn has_warp_groups(&self) -> bool {
        self.compute_capability() == (9, 0)
    }
    /// The number of streaming multiprocessors.
    fn multiprocessors(&self) -> usize {
        1
    }
    /// The current memory use.
    fn memory(&self) -> Result<Memory, CudaError>;
    /// Allocates `bytes` bytes, filled with zeros and aligned to 256 bytes. Null for 0 bytes.
    fn alloc(&self, bytes: usize) -> Result<DeviceAddress, CudaError>;
    /// Frees the result of [`Self::alloc`], after the work of this stream. That of other streams
    /// must be done. The next call returns an error if this failed.
    fn free(&self, address: DeviceAddress);
    /// Copies from the host. `from` may be changed when this returns.
    fn write(&self, to: DeviceAddress, from: &[u8]) -> Result<(), CudaError>;
    /// Copies to the host, and waits for it.
    fn read(&self, to: &mut [u8], from: DeviceAddress) -> Result<(), CudaError>;
    /// Copies on the device. The ranges must not overlap.
    fn copy(&self, to: DeviceAddress, from: DeviceAddress, bytes: usize) -> Result<(), CudaError>;
    /// Sets bytes to zero.
    fn clear(&self, to: DeviceAddress, bytes: usize) -> Result<(), CudaError>;
    /// Runs a kernel.
    ///
    /// Number, order and types of the arguments must be those of the kernel, and it must access
    /// only live allocations. So only the launchers of this backend call this, each next to its
    /// kernel.
    fn launch(&self, launch: &Launch<'_>) -> Result<(), CudaError>;
    /// The most dynamic shared memory that a block of `kernel` can have, in bytes: the device's
    /// limit less the kernel's static shared memory. The default is Hopper's limit.
    fn max_shared_bytes(&self, _kernel: &'static str) -> Result<usize, CudaError> {
        Ok(227 << 10)
    }
    /// Submits work that has been deferred, without waiting for it.
    fn flush(&self) -> Result<(), CudaError> {
        Ok(())
    }
    /// Waits until all work is done. Returns an error if any of it failed.
    fn synchronize(&self) -> Result<(), CudaError>;
    /// Runs recorded calls in order.
    fn run(&self, work: &[Work]) -> Result<(), CudaError> {
        work.iter().try_for_each(|work| match work {
            Work::Launch { kernel, grid, block, shared_bytes, args } => self.launch(&Launch {
                kernel,
                grid: *grid,
                block: *block,
                shared_bytes: *shared_bytes,
                args,
            }),
            Work::Copy { to, from, bytes } => self.copy(*to, *from, *bytes),
            Work::Clear { to, bytes } => self.clear(*to, *bytes),
        })
    }
    /// Creates a graph of `work` without running it. Returns `None` if the device has no graphs.
    fn capture_graph(&self, work: &[Work]) -> Result<Option<GraphId>, CudaError> {
        let _ = work;
        Ok(None)
    }
    fn launch_graph(&self, graph: GraphId) -> Result<(), CudaError> {
        Err(CudaError::Driver { call: "launch_graph", cause: format!("no {graph:?}") })
    }
    fn destroy_graph(&self, graph: GraphId) {
        let _ = graph;
    }
    /// The same device and memory with a second stream. Work of the two streams runs at the same
    /// time, and only [`Self::wait_event`] orders it. It has the highest priority, so that its
    /// short kernels do not queue behind a whole matmul. It is an error if the device has none.
    fn new_stream(&self) -> Result<Arc<dyn CudaDevice>, CudaError> {
        let cause = "this device has no second stream".to_owned();
        Err(CudaError::Driver { call: "new_stream", cause })
    }
    /// Records an event after all work enqueued so far.
    fn record_event(&self) -> Result<Event, CudaError> {
        Ok(Event::default())
    }
    /// All later work of this stream starts after `event`, which may belong to another stream. This
    /// call does not wait.
    fn wait_event(&self, _event: &Event) -> Result<(), CudaError> {
        Ok(())
    }
    /// Whether `event` has completed. Fails if earlier work failed.
    fn query_event(&self, _event: &Event) -> Result<bool, CudaError> {
        self.synchronize().map(|()| true)
    }
    /// Runs `work`, waits for it, and returns its time on the device. A GPU measures the time
    /// between two events of the stream, without the time to submit the work. The default is the
    /// time on the host.
    fn time(&self, work: &mut dyn FnMut()) -> Result<Duration, CudaError> {
        self.synchronize()?;
        let start = Instant::now();
        work();
        self.synchronize()?;
        Ok(start.elapsed())
    }
    /// The stream for other NVIDIA libraries. `None` if they cannot use this device.
    fn stream(&self) -> Option<Stream> {
        None
    }
    /// Makes this the device of the calling thread, for libraries that depend on it.
    fn bind_thread(&self) -> Result<(), CudaError> {
        Ok(())
    }
}

/// A point in a stream. Its content depends on the device.
#[derive(Clone)]
pub struct Event(pub Arc<dyn Any + Send + Sync>);

impl Default for Event {
    /// For a device that finishes every call before it returns.
    fn default() -> Self {
        Self(Arc::new(()))
    }
}

impl Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Event")
    }
}

/// A stream of the CUDA driver.
#[derive(Clone, Debug, Default)]
pub struct Stream {
    /// The `CUstream`, which is also the runtime's `cudaStream_t`.
    pub handle: u64,
    /// The GPU's PCI address, such as `0000:1b:00.0`, by which NCCL identifies it.
    pub bus_id: String,
    /// The GPU's UUID, which also tells the MIG instances of a card apart.
    pub uuid: u128,
}

/// Why a device is not available, or failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CudaError {
    /// No CUDA driver is installed.
    #[error(
        "there is no NVIDIA driver (libcuda.so.1 was not found); install one, or use \
         device.kind = \"cpu\""
    )]
    NoDriver,
    /// The only library with the driver's name is the CUDA toolkit's stub.
    #[error(
        "there is no NVIDIA driver, only the CUDA toolkit's stub, which is for linking; install a \
         driver, put the directory of its libcuda.so.1 in LD_LIBRARY_PATH, or use \
         device.kind = \"cpu\""
    )]
    StubDriver,
    /// The driver is older than the kernels need.
    #[error(
        "the NVIDIA driver supports CUDA {}.{}, but this program's kernels need {}.{}; update the \
         driver, or build the program with an older CUDA compiler",
        .have / 1000, .have % 1000 / 10, .want / 1000, .want % 1000 / 10
    )]
    DriverTooOld {
        /// The version that it supports: 1000 * major + 10 * minor.
        have: u32,
        /// The needed version.
        want: u32,
    },
    /// The GPU does not exist, or this process cannot see it.
    #[error(
        "there is no GPU {index}; {count} are visible (see CUDA_VISIBLE_DEVICES and device.index)"
    )]
    NoDevice { index: usize, count: usize },
    /// Several ranks of a host would take the same GPU.
    #[error(
        "{ranks} ranks on this host, but GPUs for only {gpus}; start one rank per GPU, or let them \
         share one with device.index"
    )]
    TooFewGpus {
        /// Number of ranks on the host that need a GPU.
        ranks: usize,
        /// Number of different GPUs that they see.
        gpus: usize,
    },
    /// The GPU has no bf16 tensor cores.
    #[error(
        "the GPU has compute capability {}.{}; 8.0 (Ampere) or newer is needed for bf16",
        .capability.0, .capability.1
    )]
    NoBf16 { capability: (u32, u32) },
    /// The program was built without a CUDA compiler.
    #[error(
        "this program was built without kernels: in a clone of its repository, run \
         scripts/setup-cuda.sh (or set NVCC), then build it again"
    )]
    BuiltWithoutKernels,
    /// The folder of a tuner's kernels cannot be read or compiled.
    #[error("{FOLDER_VARIABLE}: {0}")]
    KernelFolder(String),
    #[error("out of device memory: {bytes} bytes requested, {free} of {total} free")]
    OutOfMemory { bytes: usize, free: u64, total: u64 },
    /// No loaded module has this kernel.
    #[error("there is no kernel {0}; the kernels and their launchers have different versions")]
    NoKernel(String),
    /// The driver rejected a launch.
    #[error("kernel {kernel}: {cause}")]
    Launch { kernel: &'static str, cause: String },
    /// The device failed. This process cannot use it any more.
    #[error(
        "the device failed in or before kernel {after_kernel}: {cause}; this process cannot use it \
        any more (the last checkpoint is valid)"
    )]
    Sticky {
        /// The last launched kernel when the error was found.
        after_kernel: String,
        cause: String,
    },
    /// Another call of the driver failed.
    #[error("{call}: {cause}")]
    Driver { call: &'static str, cause: String },
}
