//! Device flags.

use std::sync::Arc;

use neuroshard_kernels::backend;
use neuroshard_kernels::ops::Kernels;

use super::Failure;
use crate::job;

/// The device flags of commands without a config file.
#[derive(Clone, Debug, clap::Args)]
pub struct DeviceArgs {
    /// CPU instruction set: auto (the fastest), portable, avx2, avx512, avx512bf16, amx or
    /// neon. Does not affect results.
    #[arg(long, value_name = "NAME", default_value = "auto")]
    pub level: String,
    /// Number of threads; 0 uses one per core. Does not affect results.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub threads: usize,
}

impl DeviceArgs {
    /// The device with this many threads, as a `[device]` table.
    pub fn config(&self, threads: usize) -> backend::Config {
        backend::Config { level: self.level.clone(), threads, ..backend::Config::cpu() }
    }
}

/// Opens the device that `config` names.
pub fn open(config: &backend::Config) -> Result<Arc<dyn Kernels>, Failure> {
    Ok(job::open_device(config)?)
}
