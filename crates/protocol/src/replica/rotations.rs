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
/// The first may be partial, a statement needs a whole one, and one is to spare for full blocks.
const ENOUGH_FAIR: u64 = 3;
/// A restarted node needs four to reach the longest timeouts. The rest allows for the nodes'
/// rotations not being aligned, and for a whole one with those timeouts.
const ENOUGH_UNFAIR: u64 = 8;

pub(super) struct Rotations {
    pub progress: Progress,
    /// Multiplies the consensus timeouts. An unfair rotation doubles it, and a fair one halves it.
    pub timeout_factor: u32,
    /// The blocks of the current rotation so far, and its successful proposers.
    blocks: usize,
    proposers: BTreeSet<PeerId>,
}

/// The rotations that have ended since this replica started.
#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    fair: u64,
    unfair: u64,
}

impl Progress {
    /// Whether a statement that has waited since `start` has had its chance. This becomes true on
    /// any network, so a member that sends more than the blocks can take cannot stop the clocks.
    pub fn suffices_since(self, start: Self) -> bool {
        self.fair - start.fair >= ENOUGH_FAIR || self.unfair - start.unfair >= ENOUGH_UNFAIR
    }
}

impl Rotations {
    pub fn new() -> Self {
        Self {
            progress: Progress::default(),
            timeout_factor: 1,
            blocks: 0,
            proposers: BTreeSet::new(),
        }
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
            self.progress.fair += 1;
            self.timeout_factor = self.timeout_factor.div_ceil(2);
        } else {
            self.progress.unfair += 1;
            self.timeout_factor = MAX_TIMEOUT_FACTOR.min(2 * self.timeout_factor);
        }
        self.blocks = 0;
        self.proposers.clear();
    }
}
