//! Tracks the others' heights, to tell whether this replica has caught up.

use std::collections::BTreeMap;

use neuroshard_base::crypto::PeerId;

use super::Replica;
use crate::consensus::Consensus;
use crate::quorum::honest_level;

#[derive(Default)]
pub(super) struct CatchUp {
    /// The heights that the others have announced.
    heights: BTreeMap<PeerId, u64>,
    /// See [`Replica::is_current`].
    is_current: bool,
}

impl<O: Consensus> Replica<O> {
    /// How many blocks this replica is behind, according to at least one honest member.
    pub fn blocks_behind(&self) -> u64 {
        let members = self.ledger().members();
        let height = |id: &PeerId| self.catch_up.heights.get(id).copied().unwrap_or(0);
        let announced = members.iter().map(|it| (height(&it.key), it.grant.votes.into()));
        let height = honest_level(announced, members.total_votes()).unwrap_or(0);
        height.saturating_sub(self.chain.ledger.height())
    }

    /// Whether this replica has caught up since it started. Until then its member must make no
    /// statement about rounds, which would rest on a stale ledger. An abstaining member does:
    /// the blocks that end its abstention may come only from its statements.
    pub fn is_current(&self) -> bool {
        self.catch_up.is_current
    }

    /// Drops what is kept about former keys.
    pub(super) fn forget_former_members(&mut self) {
        let members = self.chain.ledger.members();
        self.block_sync.retain(members);
        self.catch_up.heights.retain(|id, _| members.contains_key(id));
        self.abstention.heights.retain(|id, _| members.contains_key(id));
    }

    /// Handles a height announcement.
    pub(super) fn hear_height(&mut self, from: PeerId, height: u64) {
        self.catch_up.heights.insert(from, height);
        self.check_current();
    }

    /// Handles a height that a third party may have delivered, or replayed.
    pub(super) fn hear_signed_height(&mut self, signer: PeerId, height: u64) {
        let known = self.catch_up.heights.get(&signer).copied().unwrap_or(0);
        self.hear_height(signer, height.max(known));
    }

    /// Notes whether this replica has caught up. More than two thirds of the votes, including its
    /// own, must have announced a height, and a few attackers cannot hold it back.
    pub(super) fn check_current(&mut self) {
        let ledger = self.ledger();
        let heights = &self.catch_up.heights;
        let is_ahead = |id: &PeerId| heights.get(id).is_some_and(|h| *h > ledger.height() + 1);
        let members = ledger.members();
        let is_level = members
            .has_two_thirds(|it| it.key == self.id() || heights.contains_key(&it.key))
            && !members.includes_honest(|member| is_ahead(&member.key));
        self.catch_up.is_current |= is_level;
    }
}
