//! Opens the device that a run file names.

use std::sync::Arc;

use super::Failure;
use crate::backend;
use crate::job;
use crate::ops::Kernels;

/// The device flags of commands without a run file.
#[derive(Clone, Debug, clap::Args)]
pub struct DeviceArgs {
    /// Instruction set of the CPU: auto (the fastest), portable, avx2, avx512, avx512bf16 or
    /// amx. Does not change results.
    #[arg(long, value_name = "NAME", default_value = "auto")]
    pub level: String,
    /// Number of threads; 0: one for each core. Does not change results.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub threads: usize,
}

impl DeviceArgs {
    /// Opens the device.
    pub fn open(&self) -> Result<Arc<dyn Kernels>, Failure> {
        open(&self.config(self.threads))
    }

    /// The device with this many threads, as in a run file.
    pub fn config(&self, threads: usize) -> backend::Config {
        backend::Config { level: self.level.clone(), threads, ..backend::Config::cpu() }
    }
}

/// Opens the device that `config` names.
pub fn open(config: &backend::Config) -> Result<Arc<dyn Kernels>, Failure> {
    Ok(job::open_device(config)?)
}

/// The peak memory of this process. `None` if the system does not report it.
pub fn peak_memory_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|l| l.strip_prefix("VmHWM:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}
