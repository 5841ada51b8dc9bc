//! Members: seats, their grants, and tallies over them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::PeerId;
use serde::{Deserialize, Serialize};

use super::quorum::{has_two_thirds, includes_honest};
use super::{ArithmeticId, ArithmeticSet};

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
    /// The most batches that it trains per inner step. This is also its *weight* in the quorum of a
    /// round, in aggregation and in the audit lottery.
    pub batches: u16,
    /// The arithmetic in which it trains.
    pub arithmetic: ArithmeticId,
    /// The arithmetics whose spans it audits.
    pub replays: ArithmeticSet,
    /// Whether it trains on its own text. Such training is neither audited nor paid.
    pub is_private: bool,
}

impl Grant {
    /// The default grant of an invitation: one batch and no vote, so that the invitee's absence
    /// cannot halt the chain.
    pub fn trainer(arithmetic: ArithmeticId) -> Self {
        let replays = [arithmetic].into_iter().collect();
        Self { votes: 0, batches: 1, arithmetic, replays, is_private: false }
    }

    /// The default grant of a founder: one batch and one vote.
    pub fn founder(arithmetic: ArithmeticId) -> Self {
        Self { votes: 1, ..Self::trainer(arithmetic) }
    }

    /// Whether it has neither votes nor batches, as after a removal.
    pub fn is_empty(&self) -> bool {
        self.votes == 0 && self.batches == 0
    }
}

/// A seat with its current key and grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Member {
    pub seat: Seat,
    /// The public key of its node.
    pub key: PeerId,
    /// The first epoch with this key. The key draws no older span, so it cannot be ground to win
    /// one.
    pub key_epoch: u64,
    pub grant: Grant,
}

impl Member {
    /// Whether it votes on blocks and amendments.
    pub fn is_validator(&self) -> bool {
        self.grant.votes > 0
    }

    /// Whether it has batches.
    pub fn is_trainer(&self) -> bool {
        self.grant.batches > 0
    }

    /// Whether an amendment has removed it. It stays connected while an audit involves it.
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

/// The members of an epoch. Totals count every grant, whether or not its member is online or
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
            members.add(key, grant, 0);
        }
        members
    }

    /// All members in seat order, including removed ones that an audit still involves.
    pub fn iter(&self) -> impl Iterator<Item = &Member> + Clone {
        self.seated.values()
    }

    /// Their keys, in seat order.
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

    /// The granted batches of the members that satisfy `counts`.
    pub fn weight_where(&self, counts: impl Fn(&Member) -> bool) -> u64 {
        self.iter().filter(|it| counts(it)).map(|it| u64::from(it.grant.batches)).sum()
    }

    pub fn total_votes(&self) -> u64 {
        self.votes_where(|_| true)
    }

    pub fn total_weight(&self) -> u64 {
        self.weight_where(|_| true)
    }

    /// Whether the members that satisfy `counts` have more than two thirds of the votes.
    pub fn has_two_thirds(&self, counts: impl Fn(&Member) -> bool) -> bool {
        has_two_thirds(self.votes_where(counts), self.total_votes())
    }

    /// Whether they have more than a third of the votes, so that one of them is honest.
    pub fn includes_honest(&self, counts: impl Fn(&Member) -> bool) -> bool {
        includes_honest(self.votes_where(counts), self.total_votes())
    }

    /// Seats a member from `epoch` on.
    pub(crate) fn add(&mut self, key: PeerId, grant: Grant, epoch: u64) {
        let seat = self.next_seat;
        self.next_seat = Seat(seat.0.saturating_add(1));
        self.seated.insert(seat, Member { seat, key, key_epoch: epoch, grant });
    }

    pub(crate) fn get_mut(&mut self, seat: Seat) -> Option<&mut Member> {
        self.seated.get_mut(&seat)
    }

    /// Deletes the record of a removed member.
    pub(crate) fn delete(&mut self, seat: Seat) {
        self.seated.remove(&seat);
    }
}
