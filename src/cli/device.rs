//! Opens the device of a command.

use std::sync::Arc;

use neuroshard_kernels::backend;
use neuroshard_kernels::ops::Kernels;

use super::Failure;
use crate::job;

/// Opens the device that `config` names.
pub fn open(config: &backend::Config) -> Result<Arc<dyn Kernels>, Failure> {
    Ok(job::open_device(config)?)
}
