//! Which part of the data a cluster trains on.

use neuroshard_protocol::{DataShare, RoundPlan};

/// Slot `peer` of the `peers` slots over which clusters divide the data loader's steps.
///
/// With M slots, slot p reads loader step `first + t·M + p` in inner step `since + t`, so no batch
/// is read twice within an epoch. A fast cluster has several consecutive slots and reads one batch
/// for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepAssignment {
    /// This cluster's first slot, from 0.
    pub peer: u64,
    /// The total number of slots.
    pub peers: u64,
    /// The inner step from which this applies.
    pub since: u64,
    /// The first loader step of that inner step.
    pub first: u64,
    /// The batches that this cluster reads per inner step.
    pub batches: u64,
}

impl StepAssignment {
    /// The assignment of a member that reads `batches` of its share of a round's data.
    pub fn new(plan: &RoundPlan, data: &DataShare, batches: u16) -> Self {
        let peer = data.slot;
        let peers = data.slots;
        let since = plan.first_step;
        Self { peer, peers, since, first: data.first, batches: batches.into() }
    }

    /// The first loader step of inner step `step` (from 0). `None` before the assignment applies,
    /// or on overflow.
    pub fn loader_step(&self, step: u64) -> Option<u64> {
        let rows = step.checked_sub(self.since)?.checked_mul(self.peers)?;
        self.first.checked_add(rows)?.checked_add(self.peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_reads_every_mth_batch_from_its_first_step_on() {
        let slot = StepAssignment { peer: 2, peers: 5, since: 10, first: 100, batches: 1 };
        let steps = [9, 10, 11, u64::MAX].map(|step| slot.loader_step(step));
        assert_eq!(steps, [None, Some(102), Some(107), None]);
    }
}
