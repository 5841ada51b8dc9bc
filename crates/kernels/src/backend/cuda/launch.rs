//! A builder for kernel launches, which computes the grid and checks CUDA's limits.
//!
//! ```text
//! self.kernel("rmsnorm::forward", "rmsnorm_forward_f32")
//!     .warps(rows, 8)                    // one warp per row, 8 warps per block
//!     .launch()
//! ```

use super::Cuda;
use super::device::{Arg, CudaError, DeviceAddress, Launch, Matrix};
use crate::ops::OpError;

/// Threads in a warp.
pub(super) const WARP: usize = 32;
/// Maximum number of threads in a block.
pub(super) const MAX_THREADS: usize = 1024;
/// Maximum number of blocks along y and along z.
const MAX_GRID_YZ: usize = 65_535;

/// An unfinished launch. If an argument is invalid, [`Self::launch`] returns the error.
#[must_use = "nothing runs before `launch`"]
pub(super) struct Call<'a> {
    cuda: &'a Cuda,
    op: &'static str,
    kernel: &'static str,
    grid: [usize; 3],
    block: [usize; 3],
    shared_bytes: usize,
    args: Vec<Arg>,
    wrong: Option<String>,
}

impl Cuda {
    /// Starts to build a launch of `kernel` for the operation `op`, with one block of one warp.
    pub(super) fn kernel(&self, op: &'static str, kernel: &'static str) -> Call<'_> {
        let grid = [1; 3];
        let block = [WARP, 1, 1];
        Call { cuda: self, op, kernel, grid, block, shared_bytes: 0, args: vec![], wrong: None }
    }

    /// Whether a block of `kernel` can have `bytes` bytes of dynamic shared memory.
    pub(super) fn fits_shared_memory(&self, kernel: &'static str, bytes: usize) -> bool {
        self.device.max_shared_bytes(kernel).is_ok_and(|most| bytes <= most)
    }

    /// Converts an error of the device to an error of `op`. Launches are batched and asynchronous,
    /// so the failure of a kernel is not attributed to the operation that happened to notice it.
    pub(super) fn op_error(&self, op: &'static str, error: CudaError) -> OpError {
        match error {
            CudaError::OutOfMemory { bytes, free, total } => OpError::Memory {
                bytes,
                device: format!("{} ({free} of {total} bytes free)", self.device.describe()),
            },
            CudaError::Launch { kernel, cause } => OpError::Launch { op: kernel, cause },
            CudaError::Sticky { .. } => {
                OpError::Launch { op: "an earlier operation", cause: error.to_string() }
            }
            error => OpError::Launch { op, cause: error.to_string() },
        }
    }
}

impl Call<'_> {
    /// Sets the number of blocks along x, y and z. If one is 0, nothing is launched.
    pub fn grid(mut self, grid: [usize; 3]) -> Self {
        self.grid = grid;
        self
    }

    /// Sets the number of threads in a block along x, y and z.
    pub fn block(mut self, block: [usize; 3]) -> Self {
        self.block = block;
        self
    }

    /// One thread per item, in blocks of `threads` along x.
    pub fn threads(self, items: usize, threads: usize) -> Self {
        self.grid([items.div_ceil(threads), 1, 1]).block([threads, 1, 1])
    }

    /// One warp per item, in blocks of `warps` warps, all along x.
    pub fn warps(self, items: usize, warps: usize) -> Self {
        self.grid([items.div_ceil(warps), 1, 1]).block([WARP * warps, 1, 1])
    }

    /// Sets the dynamic shared memory of a block, in bytes.
    pub fn shared(mut self, bytes: usize) -> Self {
        self.shared_bytes = bytes;
        self
    }

    /// Adds a pointer argument.
    pub fn pointer(self, address: DeviceAddress) -> Self {
        self.arg(Arg::Pointer(address))
    }

    /// Adds a tensor map for each of the `matrices`.
    pub fn tensor_maps(mut self, matrices: &[Matrix]) -> Self {
        self.args.extend(matrices.iter().copied().map(Arg::TensorMap));
        self
    }

    /// Adds a size, as `int` or `uint32_t`. A size that does not fit both is an error.
    pub fn extent(mut self, extent: usize) -> Self {
        match i32::try_from(extent) {
            Ok(extent) => self.arg(Arg::I32(extent)),
            Err(_) => {
                self.wrong.get_or_insert_with(|| format!("a size of {extent} is not below 2^31"));
                self
            }
        }
    }

    /// Adds a count, as `uint64_t`.
    pub fn count(self, count: usize) -> Self {
        self.arg(Arg::U64(count as u64))
    }

    /// Adds a `float`.
    pub fn f32(self, x: f32) -> Self {
        self.arg(Arg::F32(x))
    }

    /// Adds any argument.
    pub fn arg(mut self, arg: Arg) -> Self {
        self.args.push(arg);
        self
    }

    /// Launches the kernel, if there is at least one block.
    pub fn launch(self) -> Result<(), OpError> {
        if self.grid.contains(&0) {
            return Ok(());
        }
        let refused = |cause| OpError::Launch { op: self.op, cause };
        if let Some(why) = self.wrong.clone().or_else(|| self.over_limit()) {
            return Err(refused(format!("kernel {}: {why}", self.kernel)));
        }
        let small = |extents: [usize; 3]| extents.map(|x| x as u32);
        let launch = Launch {
            kernel: self.kernel,
            grid: small(self.grid),
            block: small(self.block),
            shared_bytes: self.shared_bytes as u32,
            args: &self.args,
        };
        self.cuda.device.launch(&launch).map_err(|error| self.cuda.op_error(self.op, error))
    }

    /// The limit of CUDA that this launch exceeds, if any.
    fn over_limit(&self) -> Option<String> {
        let [x, y, z] = self.grid;
        let [bx, by, bz] = self.block;
        let threads = bx.saturating_mul(by).saturating_mul(bz);
        if !(1..=MAX_THREADS).contains(&threads) || bz > 64 {
            Some(format!("blocks of {bx} x {by} x {bz} threads; at most {MAX_THREADS}, 64 along z"))
        } else if x > i32::MAX as usize || y > MAX_GRID_YZ || z > MAX_GRID_YZ {
            Some(format!("{x} x {y} x {z} blocks; at most 2^31 - 1 x 65535 x 65535"))
        } else if self.shared_bytes > 0 {
            match self.cuda.device.max_shared_bytes(self.kernel) {
                Ok(most) => (self.shared_bytes > most).then(|| {
                    format!("{} bytes of shared memory; this GPU allows {most}", self.shared_bytes)
                }),
                Err(error) => Some(error.to_string()),
            }
        } else {
            None
        }
    }
}

/// Threads in a block of a kernel that only streams through memory.
pub(super) const STREAM_THREADS: usize = 256;
