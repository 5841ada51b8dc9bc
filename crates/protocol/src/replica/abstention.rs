//! How long a member that lost its files abstains from voting.
//!
//! A new vote could conflict with one that it has forgotten. So it waits for evidence that some
//! block N was still undecided when it started, because then it has not voted beyond N.
//!
//! The evidence is that other validators of N, with more than two thirds of its votes, have since
//! reported heights below N - 1. Had N been decided, an honest one of them would have precommitted
//! it, and so have had N - 1. This uses only the validators of N, so they may change at any time.
//! Only responses to its challenge count, because an announcement may predate its vote. Members
//! that abstain themselves do not respond, because they have forgotten their heights.
//!
//! Where no block can be decided without it, as in a federation of three, those blocks never
//! come. Its operator must then accept the risk. Asking the others whether it has voted is not
//! safe, because the only witness may be Byzantine.

use std::collections::BTreeMap;

use neuroshard_base::crypto::PeerId;

use crate::Ledger;
use crate::consensus::{ConsensusError, signers};

/// The height from which a member votes.
#[derive(Debug)]
pub(super) struct Abstention {
    /// `None` until the member has caught up.
    votes_from: Option<u64>,
    /// The first height that each other member has signed for this start's challenge.
    pub heights: BTreeMap<PeerId, u64>,
}

impl Abstention {
    pub fn new(votes_from: Option<u64>) -> Self {
        Self { votes_from, heights: BTreeMap::new() }
    }

    /// Notes another member's response to the challenge.
    pub fn hear_height(&mut self, member: PeerId, height: u64) {
        self.heights.entry(member).or_insert(height);
    }

    /// Whether the responses show that the block after `ledger` was undecided at this start.
    pub fn was_next_undecided(&self, ledger: &Ledger) -> bool {
        let was_behind = |key| self.heights.get(&key).is_some_and(|it| *it < ledger.height());
        ledger.members().has_two_thirds(|member| was_behind(member.key))
    }

    /// Starts `height`. Returns the first voting height, if that is determined now.
    pub fn begin(&mut self, height: u64, was_undecided: bool) -> Option<u64> {
        if self.votes_from.is_some() || !was_undecided {
            return None;
        }
        self.votes_from = Some(height.saturating_add(PASSED_BLOCKS));
        self.votes_from
    }

    /// Whether the member votes in this height.
    pub fn votes(&self, height: u64) -> bool {
        self.votes_from.is_some_and(|from| height >= from)
    }

    /// Fails if the last abstained block has this member's vote, which only another node with the
    /// same key can have signed.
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

/// The block in which the member may have voted, and one more for [`Abstention::check`].
const PASSED_BLOCKS: u64 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_lost_its_files_abstains_for_two_more_blocks() {
        let mut abstention = Abstention::new(None);
        assert_eq!((abstention.begin(1, false), abstention.votes(1)), (None, false));
        assert_eq!((abstention.begin(70, true), abstention.votes(70)), (Some(72), false));
        assert_eq!((abstention.begin(71, true), abstention.votes(71)), (None, false));
        assert!(abstention.votes(72));
        // A restart resumes from the stored height.
        assert!(!Abstention::new(Some(73)).votes(72));
        assert!(Abstention::new(Some(0)).votes(1));
    }
}
