//! How long a member that lost its files abstains from voting.
//!
//! It may have signed votes that it does not remember, so a second one could contradict them. Let S be the last block
//! for which it may have voted. Then it knew that S - 1 was decided, by votes of more than two thirds of the stake,
//! whose members knew S - 2. If other members with more than two thirds of the stake say how far they are, more than a
//! third is among those. So a member that is level with them has S - 3, and begins with S - 2 or a later block. It lets
//! this one and the next three pass.

use crate::crypto::PeerId;
use crate::protocol::consensus::{ConsensusError, signers};

/// From which height on a member votes.
#[derive(Debug)]
pub(super) struct Abstention {
    /// `None` until the member is as far as the others.
    votes_from: Option<u64>,
}

impl Abstention {
    pub fn new(votes_from: Option<u64>) -> Self {
        Self { votes_from }
    }

    /// The member begins with `height`. Returns from which one on it votes, if that is decided now.
    /// `is_level`: whether it is as far as others with more than two thirds of the stake.
    pub fn begin(&mut self, height: u64, is_level: bool) -> Option<u64> {
        if self.votes_from.is_some() || !is_level {
            return None;
        }
        self.votes_from = Some(height.saturating_add(PASSED_BLOCKS));
        self.votes_from
    }

    /// Whether the member votes in this height.
    pub fn votes(&self, height: u64) -> bool {
        self.votes_from.is_some_and(|from| height >= from)
    }

    /// Fails if the last of the blocks that pass has a vote of this member: only another node with the same key
    /// can have signed it.
    pub fn check(
        &self,
        height: u64,
        certificate: &[u8],
        own: PeerId,
    ) -> Result<(), ConsensusError> {
        if self.votes_from != Some(height.saturating_add(1)) {
            return Ok(());
        }
        match signers(certificate) {
            Ok(signers) if signers.contains(&own) => Err(ConsensusError::KeyInUse { height }),
            _ => Ok(()),
        }
    }
}

/// How many blocks pass before the member votes.
const PASSED_BLOCKS: u64 = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn four_blocks_pass_before_a_member_without_its_files_votes() {
        let mut abstention = Abstention::new(None);
        assert_eq!((abstention.begin(1, false), abstention.votes(1)), (None, false));
        assert_eq!((abstention.begin(70, true), abstention.votes(70)), (Some(74), false));
        assert_eq!((abstention.begin(71, true), abstention.votes(73)), (None, false));
        assert!(abstention.votes(74));
        // A restart goes on with what was remembered.
        assert!(!Abstention::new(Some(73)).votes(72));
        assert!(Abstention::new(Some(0)).votes(1));
    }
}
