//! How long a member that lost its files abstains from voting.
//!
//! A new vote could conflict with one that it has forgotten. Let S be the last height at which it
//! may have voted. It then knew that S - 1 was decided, by more than two thirds of the votes, whose
//! members knew S - 2. Among any other members with more than two thirds of the votes, more than a
//! third are such members, and one of those is honest. So a member that is at most one block behind
//! all of them has S - 3, and starts at S - 2 or later. It abstains at that height and the next
//! three. Only responses to its challenge count, because an announcement may predate its vote.
//! Members that abstain themselves do not respond, because they too have forgotten S - 2.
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

    /// Whether others with more than two thirds of the votes were at most one block past `ledger`.
    pub fn is_level(&self, ledger: &Ledger) -> bool {
        let next = ledger.height().saturating_add(1);
        let is_level = |key| self.heights.get(&key).is_some_and(|height| *height <= next);
        ledger.members().has_two_thirds(|member| is_level(member.key))
    }

    /// Starts `height`. Returns the first voting height, if that is determined now.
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

/// Blocks for which the member abstains.
const PASSED_BLOCKS: u64 = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_lost_its_files_abstains_for_four_blocks() {
        let mut abstention = Abstention::new(None);
        assert_eq!((abstention.begin(1, false), abstention.votes(1)), (None, false));
        assert_eq!((abstention.begin(70, true), abstention.votes(70)), (Some(74), false));
        assert_eq!((abstention.begin(71, true), abstention.votes(73)), (None, false));
        assert!(abstention.votes(74));
        // A restart resumes from the stored height.
        assert!(!Abstention::new(Some(73)).votes(72));
        assert!(Abstention::new(Some(0)).votes(1));
    }
}
