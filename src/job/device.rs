//! Opens the device that a config names.

use std::sync::Arc;

use neuroshard_base::limits;
use neuroshard_kernels::backend;
use neuroshard_kernels::backend::cuda::Cuda;
use neuroshard_kernels::ops::Kernels;

use super::self_test;

/// Opens the device that `config` names. A GPU must pass its self-test. Hashing uses the same
/// number of threads.
pub fn open_device(config: &backend::Config) -> Result<Arc<dyn Kernels>, backend::Unavailable> {
    verify_device(backend::select(config)?, config)
}

/// The rest of [`open_device`], for the `kernels` that `config` has selected.
pub(super) fn verify_device(
    kernels: Arc<dyn Kernels>,
    config: &backend::Config,
) -> Result<Arc<dyn Kernels>, backend::Unavailable> {
    let threads = if config.threads == 0 { limits::default_threads() } else { config.threads };
    // Only the first call in a process sizes the thread pool; later calls fail harmlessly.
    let _ = rayon::ThreadPoolBuilder::new().num_threads(threads).build_global();
    match Cuda::from_kernels(kernels.as_ref()).filter(|_| config.self_test != Some(false)) {
        Some(gpu) => Ok(Arc::new(self_test::verified_kernels(gpu, config.threads)?)),
        None => Ok(kernels),
    }
}
