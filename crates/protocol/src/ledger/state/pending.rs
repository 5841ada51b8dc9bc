//! The open round: published updates, their availability, and the quorum.
//!
//! Below quorum a round waits without limit, and consumes neither schedule nor data.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Hash, PeerId};

use crate::quorum::honest_level;
use crate::{
    ByzantineFraction, Charter, CodeKind, Members, PlaceId, Seat, Seats, UpdateReceipt, UpdateScale,
};

/// An update for the open round.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct PendingUpdate {
    /// ID of the receipt's transaction.
    pub id: Hash,
    /// Its author's key.
    pub author: PeerId,
    /// The author's claim.
    pub receipt: UpdateReceipt,
    /// Whether it has replaced a receipt with another outer state. A member can do that once.
    pub is_replacement: bool,
    /// Whether it was computed for the previous round. It then adds nothing to the quorum, and its
    /// author's timely update replaces it.
    pub is_late: bool,
    /// The validators that have the bytes, with their votes for its scale.
    holders: BTreeMap<Seat, UpdateScale>,
}

impl PendingUpdate {
    /// Whether this validator has stated that it has the bytes.
    pub fn is_held_by(&self, seat: Seat) -> bool {
        self.holders.contains_key(&seat)
    }

    /// Whether more than two thirds of the votes hold it, so that every node can get it.
    pub fn is_ready(&self, members: &Members) -> bool {
        members.has_two_thirds(|member| self.is_held_by(member.seat))
    }

    /// The scale of a ready update. Its honest holders have more than a third of the votes and the
    /// others have less, so the result lies between two honest votes.
    pub(crate) fn agreed_scale(&self, charter: &Charter) -> UpdateScale {
        if charter.byzantine_fraction == ByzantineFraction::ZERO {
            return UpdateScale::FULL;
        }
        let members = charter.members.iter();
        let votes =
            members.filter_map(|it| Some((*self.holders.get(&it.seat)?, it.grant.votes.into())));
        honest_level(votes, charter.members.total_votes()).unwrap_or(UpdateScale::FULL)
    }
}

/// What the open round still waits for from a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingPart {
    /// The member has not published a receipt.
    Receipt,
    /// It has, but too few validators have the bytes.
    Bytes,
    /// Its receipt names another outer state than the heaviest group.
    OuterState,
}

/// The statements about the open round.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct PendingRound {
    updates: BTreeMap<Seat, PendingUpdate>,
    /// The validators that see no straggler worth waiting for.
    pub(crate) late: Seats,
    pub(crate) places: PlaceChanges,
}

/// What the hosts have stated for the close of the open round.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct PlaceChanges {
    /// The volunteers that the last close has seated. They had no data in that round, so they
    /// cannot be late for it.
    pub newcomers: Seats,
    pub admitted: BTreeMap<PlaceId, (PeerId, CodeKind)>,
    pub dismissed: Seats,
}

impl PendingRound {
    pub fn get(&self, author: Seat) -> Option<&PendingUpdate> {
        self.updates.get(&author)
    }

    /// A member's update, unless that is late.
    pub fn timely(&self, author: Seat) -> Option<&PendingUpdate> {
        self.get(author).filter(|update| !update.is_late)
    }

    /// The published updates, in seat order.
    pub fn iter(&self) -> impl Iterator<Item = (Seat, &PendingUpdate)> + Clone {
        self.updates.iter().map(|(seat, update)| (*seat, update))
    }

    /// The authors whose timely updates the round would accept now: of the ready updates that
    /// name one outer state, the group with the most shares. A tie goes to the lowest seat.
    pub fn heaviest_group(&self, members: &Members) -> Seats {
        let groups = self.groups(|update| update.is_ready(members)).into_values();
        let rank = |group: &Seats| (shares(group, members), Reverse(group.first().copied()));
        groups.max_by_key(rank).unwrap_or_default()
    }

    /// Whether that group has more than 2f of the shares. It then includes a correct trainer, so
    /// this is the agreement on the outer state.
    pub fn has_quorum(&self, charter: &Charter) -> bool {
        let members = &charter.members;
        let ready = shares(&self.heaviest_group(members), members);
        charter.byzantine_fraction.is_quorum(ready, members.total_shares())
    }

    /// The outer states that receipts with more than f of the shares name.
    pub(crate) fn supported_states(&self, charter: &Charter) -> BTreeSet<Hash> {
        let all = charter.members.total_shares();
        let mut groups = self.groups(|_| true);
        groups.retain(|_, group| {
            charter.byzantine_fraction.is_exceeded_by(shares(group, &charter.members), all)
        });
        groups.into_keys().collect()
    }

    /// Why a member is not in the heaviest group.
    pub(crate) fn missing_part(&self, seat: Seat, members: &Members) -> MissingPart {
        match self.timely(seat) {
            None => MissingPart::Receipt,
            Some(update) if update.is_ready(members) => MissingPart::OuterState,
            Some(_) => MissingPart::Bytes,
        }
    }

    pub(crate) fn publish(
        &mut self,
        seat: Seat,
        author: PeerId,
        id: Hash,
        receipt: UpdateReceipt,
        open: u64,
    ) {
        let is_late = receipt.round < open;
        let is_replacement = self.timely(seat).is_some();
        let holders = BTreeMap::new();
        self.updates
            .insert(seat, PendingUpdate { id, author, receipt, is_replacement, is_late, holders });
    }

    /// Records that a validator holds the updates of the sorted `receipts`. Its first vote for the
    /// scale of an update is final.
    pub(crate) fn hold(&mut self, holder: Seat, receipts: &[Hash], scales: &[(Hash, UpdateScale)]) {
        let named = self.updates.values_mut().filter(|it| receipts.binary_search(&it.id).is_ok());
        for update in named {
            let vote = scales.iter().find(|(id, _)| *id == update.id);
            update.holders.entry(holder).or_insert(vote.map_or(UpdateScale::FULL, |it| it.1));
        }
    }

    pub(crate) fn remove(&mut self, author: Seat) {
        self.updates.remove(&author);
    }

    fn groups(&self, counts: impl Fn(&PendingUpdate) -> bool) -> BTreeMap<Hash, Seats> {
        let mut groups = BTreeMap::<Hash, Seats>::new();
        for (seat, update) in self.iter().filter(|(_, update)| !update.is_late && counts(update)) {
            groups.entry(update.receipt.outer_state).or_default().insert(seat);
        }
        groups
    }
}

fn shares(group: &Seats, members: &Members) -> u64 {
    members.shares_where(|member| group.contains(&member.seat))
}
