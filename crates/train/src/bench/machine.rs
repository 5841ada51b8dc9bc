//! [`MeasuredOn`]: the machine and the program that a result is from.

use std::fs;

use serde::{Deserialize, Serialize};

/// The device and the program of a measurement.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MeasuredOn {
    /// The device's own description. With several ranks, also their hosts and links.
    pub device: String,
    /// The name of the host's CPU, if it is known.
    pub processor: Option<String>,
    /// The commit of the program, if it is known.
    pub commit: Option<String>,
    pub version: String,
}

impl MeasuredOn {
    /// Describes this program and `device`. The commit is the value of NEUROSHARD_COMMIT when the
    /// program was built, else its current value.
    pub fn new(device: String) -> Self {
        let commit = option_env!("NEUROSHARD_COMMIT").map(str::to_owned);
        let commit = commit.or_else(|| std::env::var("NEUROSHARD_COMMIT").ok());
        let version = env!("CARGO_PKG_VERSION").to_owned();
        Self { device, processor: processor_name(), commit, version }
    }

    /// Such as `cpu avx2, 2 threads (AMD EPYC 7763)`.
    pub fn describe_machine(&self) -> String {
        match &self.processor {
            Some(processor) => format!("{} ({processor})", self.device),
            None => self.device.clone(),
        }
    }

    /// Whether the machines are alike, as far as both are known. Their host names do not count,
    /// because two jobs on a cluster rarely get the same nodes.
    pub fn is_same_machine(&self, other: &Self) -> bool {
        let processors = self.processor.as_ref().zip(other.processor.as_ref());
        self.device == other.device && processors.is_none_or(|(own, other)| own == other)
    }
}

/// The name of this host's CPU. Only Linux tells, and not on every architecture.
pub fn processor_name() -> Option<String> {
    name_in(&fs::read_to_string("/proc/cpuinfo").ok()?).map(str::to_owned)
}

fn name_in(cpuinfo: &str) -> Option<&str> {
    let line = cpuinfo.lines().find(|line| line.starts_with("model name"))?;
    Some(line.split_once(':')?.1.trim()).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_name_is_read_from_cpuinfo() {
        let text = "processor\t: 0\nmodel name\t: AMD EPYC 9654 96-Core Processor\n";
        assert_eq!(name_in(text), Some("AMD EPYC 9654 96-Core Processor"));
        assert_eq!(name_in("processor : 0\nBogoMIPS : 50\n"), None);
        assert_eq!(name_in("model name :\n"), None);
    }
}
