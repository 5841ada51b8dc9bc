//! What the ledger knows about a member.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::crypto::{Hash, PeerId};
use crate::protocol::{Economy, MAX_MEMBERS, RulesUpgrade};

/// Whether a member decides with the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum MemberStanding {
    /// It was invited and has not said anything yet.
    Invited,
    /// It came without an invitation, and works for its first stake. It decides nothing. L34
    Newcomer {
        /// What it has earned until now, in atoms. It gets this when it is enough for a stake.
        earned: u64,
    },
    /// It votes about blocks, and its statements count.
    Validator,
    /// It was silent for too long. Its next statement makes it a validator again.
    Away,
    /// It has left, but its last updates can still be audited. L14
    Leaving {
        /// It is gone when the ledger does not know this exchange any more.
        after: u64,
    },
}

/// A member.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct MemberRecord {
    /// Its stake, in atoms.
    pub stake: u64,
    /// The part of the stake that it did not pay for, and cannot take away. L25
    pub granted: u64,
    /// What it takes back from its stake. L28
    pub unlocking: Option<Unlocking>,
    /// The key that owns stake and pay. L28
    pub owner: PeerId,
    /// Whether it decides with the others.
    pub standing: MemberStanding,
    /// Exchange and identity of its last receipt.
    pub last_receipt: Option<(u64, Hash)>,
    /// The first exchange that was not done when the member last said something.
    pub last_seen: u64,
    /// How many batches it wants to read in an inner step. L20
    pub requested_batches: u8,
    /// The largest size of the model that it could train, as its last update that counted has shown. L38
    pub shown_size: u32,
    /// Exchanges before this one wait for the member's update. L9
    pub(super) expected_before: u64,
    /// Its updates for exchanges before this one do not count. L23
    pub counts_from: u64,
    /// It may dispute updates from this exchange on. L23
    pub(super) disputes_from: u64,
    /// How often its updates have not counted for a time. L23
    pub(super) suspensions: u32,
    /// Its place in every [`MemberSet`]. No two members have the same.
    pub(super) seat: u32,
    /// The block of its last transaction that carries a height, or in which it became a member or a
    /// validator. L4
    pub(super) used_height: u64,
    /// Whom it invites.
    pub(super) invites: Option<PeerId>,
    pub(super) leave: LeaveRequest,
    /// What it wants to be paid from now on. L30
    pub proposes: Option<Economy>,
    /// Which newer rules it wants. L37
    pub upgrade: Option<RulesUpgrade>,
}

/// NEURO that was a stake, and is its owner's again when nothing can be disputed any more that it stood for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Unlocking {
    /// In atoms.
    pub amount: u64,
    /// It is free when the ledger does not know this exchange any more.
    pub after: u64,
}

/// Whether a member has asked to leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) enum LeaveRequest {
    None,
    Requested,
}

impl MemberRecord {
    /// A member from the beginning. The first exchange waits for it.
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

    /// Somebody without an invitation, from block `height` on. L34
    pub(super) fn newcomer(id: PeerId, seat: u32, height: u64, exchange: u64) -> Self {
        let standing = MemberStanding::Newcomer { earned: 0 };
        Self { standing, ..Self::invited(id, 0, seat, height, exchange) }
    }

    /// Whether it votes about blocks and its statements count.
    pub fn is_validator(&self) -> bool {
        self.standing == MemberStanding::Validator
    }

    /// Whether it works for its first stake.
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

    /// The part of the stake that its owner can take back.
    pub fn own_stake(&self) -> u64 {
        self.stake.saturating_sub(self.granted)
    }

    /// Whom it invites.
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
