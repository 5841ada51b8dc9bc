//! Tells whether honest proposers get their blocks committed, and lengthens the timeouts if not.
//!
//! Tendermint's timeouts grow only within a height. On a slow link, a coalition could therefore
//! make every honest proposer miss the first consensus round, and win the second itself.
//!
//! A rotation is as many blocks as there are validators. It is *fair* if the proposers that have
//! succeeded in the first round include an honest one. While the timeouts suffice and the honest
//! validators are directly connected, no coalition can make a rotation unfair.

use std::collections::BTreeSet;

use neuroshard_base::crypto::PeerId;

use crate::Members;

/// Enough for the proposer to send a full block to 15 members at 10 Mbit/s.
const MAX_TIMEOUT_FACTOR: u32 = 16;

pub(super) struct Rotations {
    /// The rotations since the start that were fair, or had the longest timeouts. Ticks wait for
    /// these, so the count must advance on any network.
    pub completed: u64,
    /// Multiplies the consensus timeouts. An unfair rotation doubles it, and a fair one halves it.
    pub timeout_factor: u32,
    /// The blocks of the current rotation so far, and its successful proposers.
    blocks: usize,
    proposers: BTreeSet<PeerId>,
}

impl Rotations {
    pub fn new() -> Self {
        Self { completed: 0, timeout_factor: 1, blocks: 0, proposers: BTreeSet::new() }
    }

    /// Counts a block that `members` have decided. `proposer` is `None` after a later round, in
    /// which an honest proposer may have had to repeat a hostile block.
    pub fn record(&mut self, members: &Members, proposer: Option<PeerId>) {
        self.proposers.extend(proposer);
        self.blocks += 1;
        if self.blocks < members.validators().len() {
            return;
        }
        if members.includes_honest(|member| self.proposers.contains(&member.key)) {
            self.completed += 1;
            self.timeout_factor = self.timeout_factor.div_ceil(2);
        } else if self.timeout_factor == MAX_TIMEOUT_FACTOR {
            self.completed += 1;
        } else {
            self.timeout_factor *= 2;
        }
        self.blocks = 0;
        self.proposers.clear();
    }
}
