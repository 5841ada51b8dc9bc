//! A hardware fault, and the machines that it points to.

use std::{env, fmt};

use neuroshard_collective as collective;

use crate::{Error, Trainer};

/// Evidence that a machine has corrupted data. All ranks have the same.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct HardwareFault {
    /// The steps that were done when it was found.
    pub step: u64,
    pub kind: FaultKind,
    /// At least one of these is faulty. Empty if nothing points to a rank.
    pub suspects: Vec<RankLocation>,
}

/// What a [`HardwareFault`] has corrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// Weights or optimizer state changed at rest. Every such change is found, so whatever passed
    /// [`Trainer::verify_state`] earlier is sound.
    Memory,
    /// A computation gave other bits when it was repeated. Only samples are repeated, so earlier
    /// steps may be wrong too.
    Computation,
}

/// Where a rank runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RankLocation {
    pub rank: usize,
    /// Slurm's name of the node, or else the host name.
    pub host: String,
    /// With the PCI address, if it is a GPU.
    pub device: String,
}

impl Trainer {
    /// Fails on all ranks with a fault of `kind` on those where `is_faulty` is set. Collective.
    pub fn agree_on_fault(&self, kind: FaultKind, is_faulty: bool) -> Result<(), Error> {
        let world = self.mesh.world();
        let mut all = vec![0; world.size()];
        world.all_gather(&[u8::from(is_faulty)], &mut all)?;
        let ranks: Vec<_> = (0..all.len()).filter(|&rank| all[rank] != 0).collect();
        if ranks.is_empty() { Ok(()) } else { Err(self.fault(kind, &ranks)) }
    }

    /// The error for a fault on `ranks`. Collective.
    pub(crate) fn fault(&self, kind: FaultKind, ranks: &[usize]) -> Error {
        match self.locate(ranks) {
            Ok(suspects) => HardwareFault { step: self.done, kind, suspects }.into(),
            Err(error) => error,
        }
    }

    /// The hosts and devices of `ranks`. Collective.
    pub(crate) fn locate(&self, ranks: &[usize]) -> Result<Vec<RankLocation>, Error> {
        let world = self.mesh.world();
        let mut own = format!("{}\n{}", node_name(world.rank()), self.kernels.describe());
        if let Some(memory) = self.kernels.memory() {
            own += &format!(", PCI {}", memory.bus_id);
        }
        let mut own = own.into_bytes();
        own.resize(LOCATION_BYTES, 0);
        let mut all = vec![0; LOCATION_BYTES * world.size()];
        world.all_gather(&own, &mut all)?;
        let location = |&rank: &usize| {
            let text = String::from_utf8_lossy(&all[rank * LOCATION_BYTES..][..LOCATION_BYTES]);
            let mut lines = text.lines().map(|line| line.replace(char::is_control, ""));
            let host = lines.next().unwrap_or_default();
            RankLocation { rank, host, device: lines.next().unwrap_or_default() }
        };
        Ok(ranks.iter().map(location).collect())
    }
}

fn node_name(rank: usize) -> String {
    // Under mpirun, a rank may have inherited the variables of another node.
    let is_slurm_task = env::var("SLURM_PROCID").is_ok_and(|task| task == rank.to_string());
    env::var("SLURMD_NODENAME").ok().filter(|_| is_slurm_task).unwrap_or_else(collective::host_name)
}

// slurm/train.sbatch reads the hosts from this text.
impl fmt::Display for HardwareFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.kind {
            FaultKind::Memory => "weights or optimizer state changed in memory",
            FaultKind::Computation => "a repeated computation gave different bits",
        };
        write!(f, "hardware fault after step {}: {what}", self.step)?;
        for (i, suspect) in self.suspects.iter().enumerate() {
            write!(f, "{} {suspect}", if i == 0 { ", on" } else { " or" })?;
        }
        Ok(())
    }
}

impl fmt::Display for RankLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rank {} (host {}, {})", self.rank, self.host, self.device)
    }
}

/// Room for a host name and a device description.
const LOCATION_BYTES: usize = 256;
