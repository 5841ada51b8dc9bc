//! Members: seats, their grants, and tallies over them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::PeerId;
use serde::{Deserialize, Serialize};

use super::quorum::{has_two_thirds, includes_honest};
use super::{CodeKind, PlaceId};

/// A member's identity. It survives a change of key, and is never reused. Founders have the seats
/// from 0 on, in the order of the genesis file.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
pub struct Seat(pub u32);

impl fmt::Display for Seat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seat {}", self.0)
    }
}

/// A set of members.
pub type Seats = BTreeSet<Seat>;

/// What the federation has voted to give a member. No security parameter comes from anywhere else.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
pub struct Grant {
    /// Its power in consensus and in amendments. A member with votes is a validator.
    pub votes: u32,
    /// Each share lets it train one batch per inner step. Shares also count in the quorum of a
    /// round, in aggregation and in the audit lottery.
    pub shares: u16,
    /// Whether it trains on its own text. Such training is neither audited nor paid.
    pub is_private: bool,
    /// How many volunteers it may seat. A validator with places is a *host*.
    pub places: u16,
}

impl Grant {
    /// The grant of a volunteer, and the default of an invitation: one share and no vote, so that
    /// the member's absence cannot halt the chain.
    pub const TRAINER: Self = Self { votes: 0, shares: 1, is_private: false, places: 0 };
    /// The default grant of a founder: one share and one vote.
    pub const FOUNDER: Self = Self { votes: 1, ..Self::TRAINER };

    /// Whether it has neither votes nor shares, as after a removal.
    pub fn is_empty(&self) -> bool {
        self.votes == 0 && self.shares == 0
    }
}

/// A seat with its current key and grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Member {
    pub seat: Seat,
    /// The public key of its node.
    pub key: PeerId,
    /// The first charter with this key. The key draws no older span, so it cannot be ground to win
    /// one.
    pub key_charter: u64,
    pub grant: Grant,
    /// The place of a volunteer. `None` for an invited member.
    pub place: Option<PlaceId>,
    /// The kind of code with which its host has admitted a volunteer. `None` for an invited member.
    pub code: Option<CodeKind>,
}

impl Member {
    /// Whether it votes on blocks and amendments.
    pub fn is_validator(&self) -> bool {
        self.grant.votes > 0
    }

    /// Whether it has shares.
    pub fn is_trainer(&self) -> bool {
        self.grant.shares > 0
    }

    pub fn is_volunteer(&self) -> bool {
        self.place.is_some()
    }

    /// Its part in the quorum of a round and in the audit lottery: its granted shares, or 0 for a
    /// volunteer.
    pub fn shares(&self) -> u64 {
        if self.is_volunteer() { 0 } else { self.grant.shares.into() }
    }

    /// Sets its grant to zero.
    pub(crate) fn remove(&mut self) {
        self.grant = Grant { votes: 0, shares: 0, places: 0, ..self.grant };
    }

    /// Whether it was removed. It stays connected while an audit involves it.
    pub fn is_removed(&self) -> bool {
        self.grant.is_empty()
    }
}

/// A member as consensus sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Validator {
    /// The public key of its node.
    pub id: PeerId,
    pub votes: u64,
}

/// The members of a charter. Totals count every grant, whether or not its member is online or
/// suspended: absence never lowers a threshold.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Members {
    seated: BTreeMap<Seat, Member>,
    next_seat: Seat,
}

impl Members {
    /// The founders, on the seats from 0 on.
    pub fn founders(founders: impl IntoIterator<Item = (PeerId, Grant)>) -> Self {
        let mut members = Self::default();
        for (key, grant) in founders {
            members.add(key, grant, None, 0);
        }
        members
    }

    /// All members in seat order, including removed ones that an audit still involves.
    pub fn iter(&self) -> impl Iterator<Item = &Member> + Clone {
        self.seated.values()
    }

    /// The members that are not volunteers, in seat order.
    pub fn invited(&self) -> impl Iterator<Item = &Member> + Clone {
        self.iter().filter(|member| !member.is_volunteer())
    }

    /// The volunteers of one host.
    pub fn hosted_by(&self, host: Seat) -> impl Iterator<Item = &Member> + Clone {
        self.iter().filter(move |member| member.place.is_some_and(|place| place.host == host))
    }

    /// Whether its host's grant includes this place.
    pub fn is_granted(&self, place: PlaceId) -> bool {
        self.get(place.host).is_some_and(|host| place.index < host.grant.places)
    }

    pub fn total_places(&self) -> u64 {
        self.iter().map(|member| u64::from(member.grant.places)).sum()
    }

    /// A trainer's first data slot. The places follow the invited members, whether taken or not.
    pub(crate) fn slot(&self, member: &Member) -> u64 {
        let Some(PlaceId { host, index }) = member.place else {
            return self.shares_where(|other| other.seat < member.seat);
        };
        let earlier = self.seated.range(..host).map(|(_, it)| u64::from(it.grant.places));
        self.total_shares() + earlier.sum::<u64>() + u64::from(index)
    }

    /// All keys, in seat order.
    pub fn keys(&self) -> impl Iterator<Item = PeerId> + Clone {
        self.iter().map(|member| member.key)
    }

    pub fn len(&self) -> usize {
        self.seated.len()
    }

    pub fn is_empty(&self) -> bool {
        self.seated.is_empty()
    }

    pub fn get(&self, seat: Seat) -> Option<&Member> {
        self.seated.get(&seat)
    }

    /// The member whose current key this is.
    pub fn by_key(&self, key: &PeerId) -> Option<&Member> {
        self.iter().find(|member| member.key == *key)
    }

    pub fn contains_key(&self, key: &PeerId) -> bool {
        self.by_key(key).is_some()
    }

    /// The members with votes, in seat order, which is the order in which they propose blocks.
    pub fn validators(&self) -> Vec<Validator> {
        let validators = self.iter().filter(|member| member.is_validator());
        validators.map(|it| Validator { id: it.key, votes: it.grant.votes.into() }).collect()
    }

    /// The votes of the members that satisfy `counts`.
    pub fn votes_where(&self, counts: impl Fn(&Member) -> bool) -> u64 {
        self.iter().filter(|it| counts(it)).map(|it| u64::from(it.grant.votes)).sum()
    }

    /// The granted shares of the invited members that satisfy `counts`.
    pub fn shares_where(&self, counts: impl Fn(&Member) -> bool) -> u64 {
        self.iter().filter(|it| counts(it)).map(Member::shares).sum()
    }

    pub fn total_votes(&self) -> u64 {
        self.votes_where(|_| true)
    }

    pub fn total_shares(&self) -> u64 {
        self.shares_where(|_| true)
    }

    /// Whether the members that satisfy `counts` have more than two thirds of the votes.
    pub fn has_two_thirds(&self, counts: impl Fn(&Member) -> bool) -> bool {
        has_two_thirds(self.votes_where(counts), self.total_votes())
    }

    /// Whether they have more than a third of the votes, so that one of them is honest.
    pub fn includes_honest(&self, counts: impl Fn(&Member) -> bool) -> bool {
        includes_honest(self.votes_where(counts), self.total_votes())
    }

    /// Whether there is a seat number for another volunteer. Their keys are free, so they must not
    /// be able to use up the numbers that invitations need.
    pub(crate) fn has_seat_for_volunteer(&self) -> bool {
        self.next_seat.0 < u32::MAX - RESERVED_SEATS
    }

    /// Seats a member from `charter` on.
    pub(crate) fn add(
        &mut self,
        key: PeerId,
        grant: Grant,
        volunteer: Option<(PlaceId, CodeKind)>,
        charter: u64,
    ) -> Member {
        let seat = self.next_seat;
        self.next_seat = Seat(seat.0.saturating_add(1));
        let (place, code) = volunteer.unzip();
        let member = Member { seat, key, key_charter: charter, grant, place, code };
        self.seated.insert(seat, member);
        member
    }

    /// Removes the volunteers that satisfy `leaves`, and returns them.
    pub(crate) fn remove_volunteers(&mut self, leaves: impl Fn(&Member) -> bool) -> Vec<Member> {
        let mut removed = Vec::new();
        for member in self.seated.values_mut() {
            if member.is_volunteer() && !member.is_removed() && leaves(member) {
                member.remove();
                removed.push(*member);
            }
        }
        removed
    }

    pub(crate) fn get_mut(&mut self, seat: Seat) -> Option<&mut Member> {
        self.seated.get_mut(&seat)
    }

    /// Deletes the record of a removed member.
    pub(crate) fn delete(&mut self, seat: Seat) {
        self.seated.remove(&seat);
    }
}

/// The last seat numbers, which only invited members get.
const RESERVED_SEATS: u32 = 1 << 24;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volunteers_cannot_use_up_the_seat_numbers() {
        let next_seat = Seat(u32::MAX - RESERVED_SEATS - 1);
        let mut members = Members { next_seat, ..Members::default() };
        assert!(members.has_seat_for_volunteer());
        members.add(PeerId::from_index(0), Grant::TRAINER, None, 0);
        assert!(!members.has_seat_for_volunteer());
    }
}
