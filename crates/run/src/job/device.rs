//! Opens the device that a config names.

use std::sync::Arc;

use neuroshard_base::limits;
use neuroshard_kernels::backend;
use neuroshard_kernels::backend::Unavailable;
use neuroshard_kernels::backend::cuda::modules;
use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::ops::{DeviceType, Kernels};

use super::self_test;

/// Opens the device that `config` names, to compute in `grid`. A GPU must pass its self-test.
pub fn open_device(config: &backend::Config) -> Result<Arc<dyn Kernels>, Unavailable> {
    verify_device(select_device(config)?, config, Profile::Grid)
}

/// Opens the device without testing it, for a caller that needs it to choose a profile. Hashing
/// uses the same number of threads.
pub fn select_device(config: &backend::Config) -> Result<Arc<dyn Kernels>, Unavailable> {
    let kernels = backend::select(config)?;
    let threads = if config.threads == 0 { limits::default_threads() } else { config.threads };
    // Only the first call in a process sizes the thread pool; later calls fail harmlessly.
    let _ = rayon::ThreadPoolBuilder::new().num_threads(threads).build_global();
    Ok(kernels)
}

/// Runs the self-test of `profile`, if [`select_device`] has returned the `kernels` of a GPU for
/// `config`. They must have no other owner, because the test needs the GPU to itself.
pub fn verify_device(
    kernels: Arc<dyn Kernels>,
    config: &backend::Config,
    profile: Profile,
) -> Result<Arc<dyn Kernels>, Unavailable> {
    // Nothing else has tested a tuner's kernels.
    let is_waived = config.self_test == Some(false) && modules::folder().is_none();
    // GPUs do not compute f32, and the check of the plan says so.
    if is_waived || !profile.runs_on(DeviceType::Gpu) {
        return Ok(kernels);
    }
    self_test::verified_kernels(kernels, config, profile)
}
