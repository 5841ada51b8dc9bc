//! Which part of the data a cluster trains on.

/// Slot `peer` of the `peers` slots over which clusters divide the data loader's steps.
///
/// With M slots, slot p reads loader step `first + t·M + p` in inner step `since + t`, so no batch
/// is read twice within an epoch. A fast cluster has several consecutive slots and reads one batch
/// for each. When clusters join or leave, [`Self::next`] continues after all assigned data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepAssignment {
    /// This cluster's first slot, from 0. Clusters are ordered by identity.
    pub peer: u64,
    /// The total number of slots.
    pub peers: u64,
    /// The inner step from which this applies.
    pub since: u64,
    /// The first loader step of that inner step.
    pub first: u64,
    /// This cluster's slots: the batches that it reads per inner step.
    pub batches: u64,
}

impl StepAssignment {
    /// The assignment at the start of a run.
    ///
    /// # Panics
    /// If `peer` is not below `peers`.
    pub fn new(peer: u64, peers: u64) -> Self {
        assert!(peer < peers, "cluster {peer} of {peers}");
        Self { peer, peers, since: 0, first: 0, batches: 1 }
    }

    /// The first loader step of inner step `step` (from 0). `None` before the assignment applies,
    /// or on overflow.
    pub fn loader_step(&self, step: u64) -> Option<u64> {
        let rows = step.checked_sub(self.since)?.checked_mul(self.peers)?;
        self.first.checked_add(rows)?.checked_add(self.peer)
    }

    /// The assignment from inner step `since`, for cluster `peer` of `peers`. All clusters must
    /// switch at the same step. `None` if `since` precedes this assignment, or on overflow.
    pub fn next(&self, since: u64, peer: u64, peers: u64) -> Option<Self> {
        let rows = since.checked_sub(self.since)?.checked_mul(self.peers)?;
        let first = self.first.checked_add(rows)?;
        (peer < peers).then_some(Self { peer, peers, since, first, batches: 1 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn no_batch_is_read_twice_and_none_is_left_out() {
        // Inner steps with the same clusters, and how many of them.
        let mut read = BTreeSet::new();
        let mut sample = StepAssignment::new(0, 3);
        let mut since = 0;
        for (steps, peers) in [(5, 3), (2, 1), (7, 8), (1, 2)] {
            sample = sample.next(since, 0, peers).expect("counts");
            for peer in 0..peers {
                let mine = sample.next(since, peer, peers).expect("counts");
                for step in since..since + steps {
                    assert!(read.insert(mine.loader_step(step).expect("counts")));
                }
                assert_eq!(since.checked_sub(1).and_then(|s| mine.loader_step(s)), None);
            }
            since += steps;
        }
        assert_eq!(read.into_iter().collect::<Vec<_>>(), (0..15 + 2 + 56 + 2).collect::<Vec<_>>());
    }

    #[test]
    fn alone_it_is_the_loader_itself() {
        let alone = StepAssignment::new(0, 1);
        assert_eq!([0, 1, 77].map(|t| alone.loader_step(t)), [Some(0), Some(1), Some(77)]);
        assert_eq!(StepAssignment::new(1, 2).loader_step(u64::MAX / 2), Some(u64::MAX));
        assert_eq!(StepAssignment::new(1, 2).loader_step(u64::MAX), None);
    }
}
