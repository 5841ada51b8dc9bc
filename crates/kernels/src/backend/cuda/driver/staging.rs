//! Double-buffered copies between host and device through pinned memory.

use std::ffi::c_void;
use std::sync::Arc;

use cudarc::driver::sys;

use super::calls::{self, output};
use super::context::Context;
use super::handle::Handle;
use super::{DriverEvent, gate};
use crate::backend::cuda::device::{CudaError, DeviceAddress};

/// The two buffers of a stream, allocated at the first use.
#[derive(Debug, Default)]
pub(super) struct StagingBuffers {
    buffers: Vec<PinnedBuffer>,
    next: usize,
}

/// A pinned buffer, and an event after the copy that uses it.
#[derive(Debug)]
struct PinnedBuffer {
    memory: Handle<c_void>,
    copied: DriverEvent,
}

impl StagingBuffers {
    /// Copies `from` to the device. `from` has been read when this returns.
    pub fn write(
        &mut self,
        context: &Arc<Context>,
        stream: sys::CUstream,
        to: DeviceAddress,
        from: &[u8],
    ) -> Result<(), CudaError> {
        for (i, piece) in from.chunks(BUFFER_BYTES).enumerate() {
            let buffer = self.next_buffer(context)?;
            // SAFETY: the last copy from this buffer is done (`next_buffer` waited), the part fits,
            // and the device's range is in a live allocation, because it is a view of a tensor.
            let copied = unsafe {
                std::ptr::copy_nonoverlapping(
                    piece.as_ptr(),
                    buffer.memory.raw().cast(),
                    piece.len(),
                );
                let to = to.plus(i * BUFFER_BYTES).0;
                calls::cuMemcpyHtoDAsync_v2(to, buffer.memory.raw(), piece.len(), stream)
            };
            copied.map_err(|e| context.error("cuMemcpyHtoDAsync", e))?;
            buffer.copied.record(stream)?;
        }
        Ok(())
    }

    /// Copies to `to`, and waits for it.
    pub fn read(
        &mut self,
        context: &Arc<Context>,
        stream: sys::CUstream,
        to: &mut [u8],
        from: DeviceAddress,
    ) -> Result<(), CudaError> {
        let mut waiting: Option<(usize, &mut [u8])> = None;
        for (i, piece) in to.chunks_mut(BUFFER_BYTES).enumerate() {
            let buffer = self.next_buffer(context)?;
            // SAFETY: nothing else uses this buffer (`next_buffer` waited), the part fits, and the
            // device's range is in a live allocation, because it is a view of a tensor.
            let copied = unsafe {
                let from = from.plus(i * BUFFER_BYTES).0;
                calls::cuMemcpyDtoHAsync_v2(buffer.memory.raw(), from, piece.len(), stream)
            };
            copied.map_err(|e| context.error("cuMemcpyDtoHAsync", e))?;
            buffer.copied.record(stream)?;
            let now = self.last_buffer();
            if let Some((before, piece)) = waiting.replace((now, piece)) {
                self.buffers[before].copy_out(piece)?;
            }
        }
        match waiting {
            Some((last, piece)) => self.buffers[last].copy_out(piece),
            None => Ok(()),
        }
    }

    /// The next buffer, after the copy that used it.
    fn next_buffer(&mut self, context: &Arc<Context>) -> Result<&mut PinnedBuffer, CudaError> {
        if self.buffers.len() < 2 {
            let _gate = gate::begin_allocation();
            // SAFETY: plain memory, which is written before it is read.
            let memory = unsafe { output(|out| calls::cuMemHostAlloc(out, BUFFER_BYTES, 0)) };
            let memory = memory.map_err(|e| context.error("cuMemAllocHost", e))?;
            // SAFETY: it has just been allocated in this context, and `Gpu` waits for all copies
            // before it drops its buffers.
            let memory = unsafe {
                Handle::new(context, memory, |memory| {
                    let _gate = gate::begin_allocation();
                    calls::cuMemFreeHost(memory)
                })
            };
            self.buffers.push(PinnedBuffer { memory, copied: DriverEvent::new(context)? });
            self.next = self.buffers.len() % 2;
            let newest = self.buffers.len() - 1;
            return Ok(&mut self.buffers[newest]);
        }
        let buffer = &mut self.buffers[self.next];
        self.next = 1 - self.next;
        buffer.copied.wait()?;
        Ok(buffer)
    }

    /// Index of the buffer that [`Self::next_buffer`] returned last.
    fn last_buffer(&self) -> usize {
        1 - self.next
    }
}

impl PinnedBuffer {
    /// Copies received data to `to`.
    fn copy_out(&self, to: &mut [u8]) -> Result<(), CudaError> {
        self.copied.wait()?;
        // SAFETY: the copy into this buffer is done, and had the same size.
        unsafe {
            std::ptr::copy_nonoverlapping(self.memory.raw().cast(), to.as_mut_ptr(), to.len());
        }
        Ok(())
    }
}

/// Size of a buffer. Large enough for the full speed of the bus.
const BUFFER_BYTES: usize = 4 << 20;
