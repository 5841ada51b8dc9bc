//! The invited members' deposits: all their pay goes there first, and a slashing takes all of it.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::PeerId;

use crate::{Member, Members, Seat};

/// The funds that a member has at risk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Deposit {
    /// The account to which the excess flows. At first that of the member's key.
    pub owner: PeerId,
    /// In atoms.
    pub balance: u64,
    /// The member's last nonzero grant of shares, or 1. It sets the size of the reserve.
    pub shares: u16,
    /// The block in which the owner last changed, for replay protection.
    pub(crate) owner_height: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Deposits(BTreeMap<Seat, Deposit>);

impl Deposits {
    pub fn new(founders: &Members) -> Self {
        let mut deposits = Self::default();
        for founder in founders.iter() {
            deposits.follow(founder, None, 0);
        }
        deposits
    }

    pub fn get(&self, seat: Seat) -> Option<&Deposit> {
        self.0.get(&seat)
    }

    pub fn get_mut(&mut self, seat: Seat) -> Option<&mut Deposit> {
        self.0.get_mut(&seat)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Deposit> {
        self.0.values()
    }

    /// Opens or updates a member's deposit after an amendment in the block at `height`. If the
    /// replaced key was its owner, the new key takes over, because the old one is lost or stolen.
    pub fn follow(&mut self, member: &Member, old_key: Option<PeerId>, height: u64) {
        if member.is_volunteer() {
            return;
        }
        let new = Deposit { owner: member.key, balance: 0, shares: 1, owner_height: height };
        let deposit = self.0.entry(member.seat).or_insert(new);
        if member.is_trainer() {
            deposit.shares = member.grant.shares;
        }
        if old_key == Some(deposit.owner) && deposit.owner != member.key {
            deposit.owner = member.key;
            deposit.owner_height = height;
        }
    }

    /// Without the heights that protect against replay.
    pub fn projected(&self) -> Self {
        let mut deposits = self.clone();
        deposits.0.values_mut().for_each(|deposit| deposit.owner_height = 0);
        deposits
    }

    pub fn forget(&mut self, seat: Seat) {
        self.0.remove(&seat);
    }
}
