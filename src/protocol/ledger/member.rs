//! The ledger's record of a member.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::crypto::{Hash, PeerId};
use crate::protocol::{Economy, MAX_MEMBERS, RulesUpgrade};

/// Whether a member votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum MemberStanding {
    /// It was invited and has made no statement yet.
    Invited,
    /// It is on probation: uninvited, without a vote, and working for its first stake. L34
    Newcomer {
        /// Its earnings so far, in atoms. They become its stake once they suffice.
        earned: u64,
    },
    /// It votes on blocks, and its statements count.
    Validator,
    /// It was silent for too long. Its next statement makes it a validator again.
    Away,
    /// It has left, but its last updates can still be audited. L14
    Leaving {
        /// It is removed when the ledger forgets this exchange.
        after: u64,
    },
}

/// A member.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct MemberRecord {
    /// Its stake, in atoms.
    pub stake: u64,
    /// The granted part of the stake, which it cannot withdraw. L25
    pub granted: u64,
    /// Stake that is unbonding. L28
    pub unlocking: Option<Unlocking>,
    /// The key that owns stake and rewards. L28
    pub owner: PeerId,
    /// Whether it votes.
    pub standing: MemberStanding,
    /// Exchange and identity of its last receipt.
    pub last_receipt: Option<(u64, Hash)>,
    /// The first pending exchange at the member's last statement.
    pub last_seen: u64,
    /// Its requested batches per inner step. L20
    pub requested_batches: u8,
    /// The largest model size that it can train, judging by its last counted update. L38
    pub shown_size: u32,
    /// Exchanges before this one wait for the member's update. L9
    pub(super) expected_before: u64,
    /// Its updates for exchanges before this one do not count. L23
    pub counts_from: u64,
    /// It may dispute updates from this exchange on. L23
    pub(super) disputes_from: u64,
    /// How often it has been suspended. L23
    pub(super) suspensions: u32,
    /// Its unique index in every [`MemberSet`].
    pub(super) seat: u32,
    /// The block of its last transaction that carries a height, or in which it became a member or a
    /// validator. L4
    pub(super) used_height: u64,
    /// Its current invitee.
    pub(super) invites: Option<PeerId>,
    pub(super) leave: LeaveRequest,
    /// Its proposal for rewards and fees. L30
    pub proposes: Option<Economy>,
    /// Its proposal for a rules upgrade. L37
    pub upgrade: Option<RulesUpgrade>,
}

/// Unbonding stake, which returns to its owner once nothing that it backed can be disputed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Unlocking {
    /// In atoms.
    pub amount: u64,
    /// It is released when the ledger forgets this exchange.
    pub after: u64,
}

/// Whether a member has asked to leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) enum LeaveRequest {
    None,
    Requested,
}

impl MemberRecord {
    /// A founding member. The first exchange waits for it.
    pub(super) fn first(id: PeerId, stake: u64, seat: u32) -> Self {
        let standing = MemberStanding::Validator;
        Self { standing, expected_before: 1, ..Self::invited(id, stake, seat, 0, 0) }
    }

    /// A new member, from block `height`.
    pub(super) fn invited(id: PeerId, stake: u64, seat: u32, height: u64, exchange: u64) -> Self {
        Self {
            stake,
            granted: stake,
            unlocking: None,
            owner: id,
            standing: MemberStanding::Invited,
            last_receipt: None,
            last_seen: exchange,
            requested_batches: 1,
            shown_size: 0,
            expected_before: 0,
            counts_from: 0,
            disputes_from: 0,
            suspensions: 0,
            seat,
            used_height: height,
            invites: None,
            leave: LeaveRequest::None,
            proposes: None,
            upgrade: None,
        }
    }

    /// An uninvited member, from block `height`. L34
    pub(super) fn newcomer(id: PeerId, seat: u32, height: u64, exchange: u64) -> Self {
        let standing = MemberStanding::Newcomer { earned: 0 };
        Self { standing, ..Self::invited(id, 0, seat, height, exchange) }
    }

    /// Whether it votes on blocks and its statements count.
    pub fn is_validator(&self) -> bool {
        self.standing == MemberStanding::Validator
    }

    /// Whether it is on probation.
    pub fn is_newcomer(&self) -> bool {
        matches!(self.standing, MemberStanding::Newcomer { .. })
    }

    /// What it has earned for its first stake, if it is a newcomer.
    pub(super) fn first_earnings(&self) -> u64 {
        match self.standing {
            MemberStanding::Newcomer { earned } => earned,
            _ => 0,
        }
    }

    /// Whether it has left, and is here only for audits.
    pub fn is_leaving(&self) -> bool {
        matches!(self.standing, MemberStanding::Leaving { .. })
    }

    /// The part of the stake that its owner can withdraw.
    pub fn own_stake(&self) -> u64 {
        self.stake.saturating_sub(self.granted)
    }

    /// Its current invitee.
    pub fn invites(&self) -> Option<PeerId> {
        self.invites
    }

    /// Whether the member may still publish an update for this exchange. L5
    pub(super) fn may_publish(&self, exchange: u64) -> bool {
        self.last_receipt.is_none_or(|(last, _)| last < exchange)
    }
}

/// A set of members, by their seats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct MemberSet([u64; (MAX_MEMBERS / 64) as usize]);

impl MemberSet {
    pub(super) fn insert(&mut self, seat: u32) {
        if let Some(word) = self.0.get_mut((seat / 64) as usize) {
            *word |= 1 << (seat % 64);
        }
    }

    pub(super) fn remove(&mut self, seat: u32) {
        if let Some(word) = self.0.get_mut((seat / 64) as usize) {
            *word &= !(1 << (seat % 64));
        }
    }

    pub(super) fn contains(&self, seat: u32) -> bool {
        self.0.get((seat / 64) as usize).is_some_and(|word| word >> (seat % 64) & 1 == 1)
    }

    /// The first seat that is not in the set.
    pub(super) fn first_free(&self) -> Option<u32> {
        (0..MAX_MEMBERS).find(|&seat| !self.contains(seat))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seats_are_used_again() {
        let mut set = MemberSet::default();
        for seat in 0..MAX_MEMBERS {
            assert_eq!(set.first_free(), Some(seat));
            set.insert(seat);
        }
        assert_eq!(set.first_free(), None);
        set.remove(63);
        assert!(!set.contains(63) && set.contains(64));
        assert_eq!(set.first_free(), Some(63));
        set.insert(u32::MAX);
        assert!(!set.contains(u32::MAX));
    }
}
