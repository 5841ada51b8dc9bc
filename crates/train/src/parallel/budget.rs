//! The memory that a rank may use, on its device and on its host.

use super::memory::RankMemory;

/// The memory that a rank may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct MemoryBudget {
    /// Bytes where it computes: on its GPU, or else on its host.
    pub bytes: u64,
    /// Its share of the host's bytes, if it computes on a GPU.
    pub host_bytes: Option<u64>,
}

impl From<u64> for MemoryBudget {
    /// The budget of a rank that computes on its host.
    fn from(bytes: u64) -> Self {
        Self { bytes, host_bytes: None }
    }
}

impl MemoryBudget {
    /// The bytes of `memory` that count against [`Self::bytes`].
    pub fn used(&self, memory: &RankMemory) -> u64 {
        if self.host_bytes.is_some() { memory.on_device() } else { memory.total() }
    }

    /// The bytes that are missing for `memory` where the rank computes.
    pub fn shortfall(&self, memory: &RankMemory) -> u64 {
        self.used(memory).saturating_sub(self.bytes)
    }

    /// The bytes that are missing for `memory` on the host of a GPU.
    pub fn host_shortfall(&self, memory: &RankMemory) -> u64 {
        self.host_bytes.map_or(0, |host| memory.on_host().saturating_sub(host))
    }

    /// Whether there is room for `memory`.
    pub fn fits(&self, memory: &RankMemory) -> bool {
        self.shortfall(memory) == 0 && self.host_shortfall(memory) == 0
    }

    /// A budget that only fits what all `budgets` fit.
    pub(super) fn smallest(budgets: &[Self]) -> Self {
        let bytes = budgets.iter().map(|budget| budget.bytes).min().unwrap_or(0);
        let host_bytes = budgets.iter().filter_map(|budget| budget.host_bytes).min();
        if budgets.iter().all(|budget| budget.host_bytes.is_some()) {
            Self { bytes, host_bytes }
        } else {
            bytes.min(host_bytes.unwrap_or(u64::MAX)).into()
        }
    }
}
