//! Tensors in device memory, and the addresses of their elements.

use std::any::Any;
use std::sync::Arc;

use super::Cuda;
use super::device::{CudaDevice, DeviceAddress};
use crate::ops::OpError;
use crate::tensor::{DType, DeviceBuffer, Mem, MemMut, View, ViewMut};

/// Memory of a device. Freed when dropped.
#[derive(Debug)]
pub(super) struct Buffer {
    device: Arc<dyn CudaDevice>,
    address: DeviceAddress,
}

impl Buffer {
    /// Takes ownership of `address`, which `device` allocated.
    pub fn new(device: Arc<dyn CudaDevice>, address: DeviceAddress) -> Self {
        Self { device, address }
    }

    pub fn address(&self) -> DeviceAddress {
        self.address
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        // Freeing flushes deferred work, which an empty tensor has no reason to do.
        if self.address != DeviceAddress::default() {
            self.device.free(self.address);
        }
    }
}

impl DeviceBuffer for Buffer {}

impl Cuda {
    /// The address of a tensor's first element. It must have the type `want` and be in this
    /// device's memory.
    pub(super) fn tensor_address(
        &self,
        what: &'static str,
        view: View<'_>,
        want: DType,
    ) -> Result<DeviceAddress, OpError> {
        let elsewhere = OpError::DTypeOrDevice { what, want, got: view.dtype() };
        match view.mem() {
            Mem::Device { buffer, offset } if view.dtype() == want => {
                self.buffer_address(buffer, offset).ok_or(elsewhere)
            }
            _ => Err(elsewhere),
        }
    }

    /// Like [`Self::tensor_address`], for a tensor that will be written.
    pub(super) fn tensor_address_mut(
        &self,
        what: &'static str,
        view: &mut ViewMut<'_>,
        want: DType,
    ) -> Result<DeviceAddress, OpError> {
        let dtype = view.dtype();
        let elsewhere = OpError::DTypeOrDevice { what, want, got: dtype };
        match view.mem() {
            MemMut::Device { buffer, offset } if dtype == want => {
                self.buffer_address(buffer, offset).ok_or(elsewhere)
            }
            _ => Err(elsewhere),
        }
    }

    /// The address of `buffer` plus `offset` bytes, if this device allocated it.
    pub(super) fn buffer_address(
        &self,
        buffer: &dyn DeviceBuffer,
        offset: usize,
    ) -> Option<DeviceAddress> {
        let buffer = (buffer as &dyn Any).downcast_ref::<Buffer>()?;
        Arc::ptr_eq(&buffer.device, &self.device).then(|| buffer.address().plus(offset))
    }
}
