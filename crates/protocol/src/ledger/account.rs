//! Accounts and the NEURO supply.

use borsh::{BorshDeserialize, BorshSerialize};

use super::{Ledger, LedgerEvent, MemberRecord};
use crate::crypto::PeerId;
use crate::protocol::MAX_SUPPLY;

/// The maximum number of accounts.
pub const MAX_ACCOUNTS: usize = 1 << 18;

/// The funds of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Account {
    /// In atoms, above zero.
    pub balance: u64,
    /// The block of its last transfer, or in which it got its first NEURO.
    pub(super) used_height: u64,
}

/// The NEURO supply, in atoms. The minted amount is the sum of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Supply {
    /// Minted since genesis.
    pub minted: u64,
    /// In accounts.
    pub liquid: u64,
    /// In stakes and deposits.
    pub staked: u64,
    /// Pending rewards and unbonding stake.
    pub escrowed: u64,
    /// Burnt.
    pub burnt: u64,
}

/// The funds associated with a member, in atoms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberFunds {
    /// Its stake.
    pub stake: u64,
    /// Its deposit and vested stake: what it has earned or paid in.
    pub own_stake: u64,
    /// Pending rewards and unbonding stake.
    pub escrowed: u64,
    /// In the account of its owner.
    pub balance: u64,
}

impl MemberFunds {
    /// Everything that it would have if it left now.
    pub fn earned(&self) -> u64 {
        self.own_stake.saturating_add(self.escrowed).saturating_add(self.balance)
    }
}

impl Ledger {
    /// A member's funds, or `None` if the key is not a member.
    pub fn member_funds(&self, id: &PeerId) -> Option<MemberFunds> {
        let member = self.members.get(id)?;
        let earned = self.spans.values().filter(|it| it.seat == member.seat).map(|it| it.pay);
        let unlocking = member.unlocking.map_or(0, |unlocking| unlocking.amount);
        Some(MemberFunds {
            stake: member.stake,
            own_stake: member.own_stake(),
            escrowed: earned.fold(unlocking, u64::saturating_add),
            balance: self.account(&member.owner).map_or(0, |account| account.balance),
        })
    }

    /// The funds of a key. Without an entry it has none.
    pub fn account(&self, id: &PeerId) -> Option<&Account> {
        self.accounts.get(&id.0)
    }

    /// All accounts, in the order of their keys.
    pub fn accounts(&self) -> impl Iterator<Item = (PeerId, &Account)> {
        self.accounts.iter().map(|(key, account)| (PeerId(*key), account))
    }

    /// The NEURO supply.
    pub fn supply(&self) -> Supply {
        // The snapshot may not be verified yet.
        let sum = |atoms: &mut dyn Iterator<Item = u64>| atoms.fold(0, u64::saturating_add);
        let members = self.members.values();
        let unlocking = members.clone().filter_map(|m| m.unlocking).map(|u| u.amount);
        let earned = self.spans.values().map(|span| span.pay);
        Supply {
            minted: self.minted,
            liquid: self.liquid,
            staked: sum(&mut members.map(MemberRecord::collateral)),
            escrowed: sum(&mut unlocking.chain(earned)),
            burnt: self.burnt,
        }
    }

    /// Mints NEURO, up to the maximum supply. Returns the amount.
    pub(super) fn mint(&mut self, amount: u64) -> u64 {
        let amount = amount.min(MAX_SUPPLY.saturating_sub(self.minted));
        self.minted = self.minted.saturating_add(amount);
        amount
    }

    /// Burns NEURO that was debited elsewhere.
    pub(super) fn burn(&mut self, amount: u64) {
        self.burnt = self.burnt.saturating_add(amount);
    }

    /// Credits NEURO that was debited elsewhere, in the block at height `block`.
    pub(super) fn credit(&mut self, id: PeerId, amount: u64, block: u64) {
        if amount == 0 {
            return;
        }
        let empty = Account { balance: 0, used_height: block };
        let account = self.account(&id).copied().unwrap_or(empty);
        let balance = account.balance.saturating_add(amount);
        self.accounts.insert(id.0, Account { balance, ..account });
        self.liquid = self.liquid.saturating_add(amount);
    }

    /// Debits an account with a sufficient balance.
    pub(super) fn debit(&mut self, id: PeerId, amount: u64, block: u64) {
        let balance = self.account(&id).map_or(0, |account| account.balance);
        match balance.saturating_sub(amount) {
            // A refilled account starts at its new block, so old transfers cannot be replayed.
            0 => self.accounts.remove(&id.0),
            balance => self.accounts.insert(id.0, Account { balance, used_height: block }),
        }
        self.liquid = self.liquid.saturating_sub(amount);
    }

    /// Releases unbonding funds, and removes leaving members, once no span could cost them those.
    pub(super) fn release_funds(&mut self, events: &mut Vec<LedgerEvent>) {
        let (mut free, mut gone) = (Vec::new(), Vec::new());
        for (id, member) in &mut self.members {
            if member.unlocking.is_none() && !member.is_leaving() {
                continue;
            }
            let oldest = self.spans.iter().find(|(_, span)| span.involves(member.seat));
            let oldest = oldest.map(|(span, _)| span.first);
            if let Some(unlocking) =
                member.unlocking.take_if(|it| oldest.is_none_or(|n| n > it.after))
            {
                free.push((member.owner, unlocking.amount));
            }
            if member.is_leaving() && oldest.is_none() {
                free.push((member.owner, member.take_own(member.withdrawable())));
                // Locked funds keep the record, so that an amendment can still release them.
                gone.extend((member.own_stake() == 0).then_some((*id, member.granted)));
            }
        }
        for (owner, amount) in free {
            self.credit(owner, amount, self.height);
        }
        for (id, granted) in gone {
            self.burn(granted);
            self.remove_member(&id);
            events.push(LedgerEvent::MemberLeft { member: id });
        }
    }
}
