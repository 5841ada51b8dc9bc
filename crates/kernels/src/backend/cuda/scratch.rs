//! Device memory that an operation uses between its kernels.

use std::sync::Mutex;

use super::Cuda;
use super::buffer::Buffer;
use super::device::DeviceAddress;
use crate::ops::OpError;
use crate::tensor::DType;

/// One allocation, as large as the largest request so far. All kernels run in one stream, so an
/// operation can use it even if the kernels of the previous one have not run yet.
#[derive(Debug, Default)]
pub(super) struct Scratch(Mutex<Option<(usize, Buffer)>>);

impl Cuda {
    /// Runs `launches` with the address of `bytes` bytes of scratch memory. `launches` must launch
    /// all kernels of `op`, and must not request scratch memory itself.
    pub(super) fn with_scratch<R>(
        &self,
        op: &'static str,
        bytes: usize,
        launches: impl FnOnce(DeviceAddress) -> Result<R, OpError>,
    ) -> Result<R, OpError> {
        // The allocation is valid even if the mutex is poisoned.
        let mut kept = self.scratch.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let address = match &*kept {
            Some((room, buffer)) if *room >= bytes => buffer.address(),
            _ => {
                // Free the old allocation first, to limit peak memory.
                *kept = None;
                let address = self.device.alloc(bytes).map_err(|error| self.op_error(op, error))?;
                *kept = Some((bytes, Buffer::new(self.device.clone(), address)));
                address
            }
        };
        launches(address)
    }
}

/// The size of an array in scratch memory, padded so that the next one begins with a cache line.
pub(super) fn padded_bytes(dtype: DType, len: usize) -> usize {
    (len * dtype.size_bytes()).next_multiple_of(CACHE_LINE)
}

pub(super) const CACHE_LINE: usize = 128;
