//! The communication stream of a device, which overlaps collectives with the compute stream.
//!
//! Its tensors belong to the compute stream. An event signals when they are ready.

use std::fmt;
use std::sync::Arc;

use super::Cuda;
use super::device::{CudaDevice, CudaError, DeviceAddress};
use super::elementwise::InPlaceAdd;
use crate::ops::OpError;
use crate::tensor::ViewMut;

/// A second stream of the device of a [`Cuda`].
pub struct CommStream {
    /// The compute stream, which owns the tensors.
    compute: Cuda,
    /// The same device, but on the second stream.
    comm: Cuda,
    /// Memory for received data, and its size in bytes.
    recv_buffer: (DeviceAddress, usize),
}

impl CommStream {
    /// Opens the second stream.
    pub fn new(compute: &Cuda) -> Result<Self, CudaError> {
        let comm = Cuda::new(compute.device.new_stream()?);
        Ok(Self { compute: compute.clone(), comm, recv_buffer: (DeviceAddress::default(), 0) })
    }

    /// The device, on the second stream.
    pub fn device(&self) -> &Arc<dyn CudaDevice> {
        &self.comm.device
    }

    /// The address of a tensor of the compute stream.
    pub fn tensor_address(&self, mut view: ViewMut<'_>) -> Result<DeviceAddress, OpError> {
        let dtype = view.dtype();
        self.compute.tensor_address_mut("communication between ranks", &mut view, dtype)
    }

    /// Runs all `sums` in one launch, on the second stream.
    pub fn add(&self, sums: &[InPlaceAdd]) -> Result<(), OpError> {
        self.comm.add_all(sums)
    }

    /// Returns memory for `bytes` bytes of received data, aligned to 256 bytes. The content from
    /// earlier calls is lost.
    pub fn recv_buffer(&mut self, bytes: usize) -> Result<DeviceAddress, CudaError> {
        let (address, size) = self.recv_buffer;
        if size >= bytes {
            return Ok(address);
        }
        // The device may still read the old buffer.
        self.comm.device.synchronize()?;
        self.comm.device.free(address);
        self.recv_buffer = (DeviceAddress::default(), 0);
        self.recv_buffer = (self.comm.device.alloc(bytes)?, bytes);
        Ok(self.recv_buffer.0)
    }
}

impl Drop for CommStream {
    fn drop(&mut self) {
        self.comm.device.free(self.recv_buffer.0);
    }
}

impl fmt::Debug for CommStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "CommStream({}, receive buffer of {} bytes)",
            self.compute.device.describe(),
            self.recv_buffer.1
        )
    }
}
