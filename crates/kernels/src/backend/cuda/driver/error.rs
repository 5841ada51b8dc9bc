//! Converts the driver's errors to [`CudaError`].

use std::sync::{Mutex, MutexGuard};

use super::calls::DriverError;
use super::context::Context;
use crate::backend::cuda::device::CudaError;

impl Context {
    pub(super) fn error(&self, call: &'static str, error: DriverError) -> CudaError {
        if is_sticky(error) {
            let after_kernel = self.last_kernel();
            return CudaError::Sticky { after_kernel, cause: error.to_string() };
        }
        CudaError::Driver { call, cause: error.to_string() }
    }

    /// The error of a launch. It can also come from earlier work of the device.
    pub(super) fn launch_error(&self, kernel: &'static str, error: DriverError) -> CudaError {
        if is_sticky(error) {
            return self.error("cuLaunchKernel", error);
        }
        CudaError::Launch { kernel, cause: error.to_string() }
    }
}

/// Whether the context is unusable after this error (CUDA driver API, `CUresult`).
fn is_sticky(error: DriverError) -> bool {
    // ECC (214), hardware and launch failures (700, 702, 709 to 720).
    matches!(error.0, 214 | 700 | 702 | 709 | 710 | 714..=720)
}

/// Locks the mutex, ignoring poisoning.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}
