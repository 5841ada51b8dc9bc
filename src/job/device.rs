//! Opens the device that a config names.

use std::sync::Arc;

use crate::backend;
use crate::ops::Kernels;

/// Opens the device that `config` names. Hashing uses the same number of threads.
pub fn open_device(config: &backend::Config) -> Result<Arc<dyn Kernels>, backend::Unavailable> {
    let kernels = backend::select(config)?;
    // Only the first call in a process sizes the thread pool; later calls fail harmlessly.
    let _ = rayon::ThreadPoolBuilder::new().num_threads(config.threads).build_global();
    Ok(kernels)
}
