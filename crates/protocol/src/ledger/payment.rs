//! Account transactions: transfers, staking and key changes.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};

use super::account::MAX_ACCOUNTS;
use super::member::Unlocking;
use super::{Ledger, MemberRecord, RefusalReason};
use crate::crypto::{Domain, Hash, PeerId};
use crate::protocol::{Amount, Payload};

/// The sum of a key's transfers to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct PaymentTotal {
    payer: PeerId,
    member: PeerId,
    atoms: u64,
}

fn payment_key(payer: &PeerId, member: &PeerId) -> [u8; 32] {
    Hash::digest(Domain::Ledger, &[payer.0, member.0].concat()).0
}

impl Ledger {
    /// What each key has transferred to a member so far, in atoms. This is part of the state, so a
    /// seller sees every payment even if its node has skipped or pruned the blocks.
    pub fn payments_to(&self, member: &PeerId) -> BTreeMap<PeerId, u64> {
        let totals = self.payments.iter().filter(|(_, total)| total.member == *member);
        totals.map(|(_, total)| (total.payer, total.atoms)).collect()
    }

    /// Whether the owner of an account may do this.
    pub(super) fn examine_payment(
        &self,
        signer: &PeerId,
        payload: &Payload,
    ) -> Result<(), RefusalReason> {
        match payload {
            Payload::Transfer { to, amount, height } => {
                self.examine_transfer(signer, to, *amount, *height)
            }
            Payload::Stake { member, amount, height } => {
                // Otherwise NEURO could buy what only work should earn.
                if self.owned(signer, member)?.is_newcomer() {
                    return Err(RefusalReason::OnProbation);
                }
                if amount.0 == 0 {
                    return Err(RefusalReason::TooLittle { least: 1 });
                }
                self.examine_balance(signer, amount.0, *height)
            }
            Payload::Unstake { member, amount, height } => {
                let record = self.owned(signer, member)?;
                if self.is_accused(record.seat) {
                    return Err(RefusalReason::AuthorInDispute);
                }
                let free = record.withdrawable();
                if amount.0 > free {
                    return Err(RefusalReason::StakeTooSmall { free, wanted: amount.0 });
                }
                if amount.0 == 0 {
                    return Err(RefusalReason::TooLittle { least: 1 });
                }
                if self.stake_where(|id, _| id != member) == 0 && amount.0 == record.collateral() {
                    return Err(RefusalReason::LastValidator);
                }
                self.examine_height(record.used_height, *height)
            }
            Payload::SetOwner { member, owner, height } => {
                let record = self.owned(signer, member)?;
                if owner == signer {
                    return Err(RefusalReason::Repeated);
                }
                if !owner.is_valid_key() {
                    return Err(RefusalReason::NoKey(*owner));
                }
                // Rewards and withdrawals create the owner's account, and cannot be refused.
                if !self.has_room_for_account(owner) {
                    return Err(RefusalReason::TooManyAccounts);
                }
                self.examine_height(record.used_height, *height)
            }
            Payload::ReplaceKey { member, consent, height } => {
                let record = self.owned(signer, member)?;
                self.examine_newcomer(&consent.signer)?;
                // The new key may be that of a private member or an auditor that has left.
                for key in [member, &consent.signer] {
                    let mut private = self.rules.private_members.iter();
                    if private.any(|(id, auditors)| id == key || auditors.contains(key)) {
                        return Err(RefusalReason::FixedKey(*key));
                    }
                }
                if self.has_new_key(record) && self.pending.updates.contains_key(member) {
                    return Err(RefusalReason::NewKey);
                }
                // Not `used_height`, which a thief could advance in every block with the old key.
                self.examine_height(record.key_height, *height)
            }
            _ => Err(RefusalReason::NotMember),
        }
    }

    fn examine_transfer(
        &self,
        signer: &PeerId,
        to: &PeerId,
        amount: Amount,
        height: u64,
    ) -> Result<(), RefusalReason> {
        let fee = self.rules.economy.transfer_fee.0;
        let cost = amount.0.saturating_add(fee);
        if to == signer {
            return Err(RefusalReason::OwnAccount);
        }
        if !to.is_valid_key() {
            return Err(RefusalReason::NoKey(*to));
        }
        // Prevents dust accounts.
        if self.account(to).is_none() && amount.0 < fee.max(1) {
            return Err(RefusalReason::TooLittle { least: fee.max(1) });
        }
        if amount.0 == 0 {
            return Err(RefusalReason::TooLittle { least: 1 });
        }
        let is_new_payer =
            self.members.contains_key(to) && self.payments.get(&payment_key(signer, to)).is_none();
        if !self.has_room_for_account(to) || (is_new_payer && self.payments.len() >= MAX_ACCOUNTS) {
            return Err(RefusalReason::TooManyAccounts);
        }
        self.examine_balance(signer, cost, height)
    }

    fn has_room_for_account(&self, id: &PeerId) -> bool {
        self.account(id).is_some() || self.accounts.len() < MAX_ACCOUNTS
    }

    fn examine_balance(&self, id: &PeerId, cost: u64, height: u64) -> Result<(), RefusalReason> {
        let account = self.account(id).copied();
        let balance = account.map_or(0, |account| account.balance);
        if balance < cost {
            return Err(RefusalReason::NotEnough { balance, cost });
        }
        self.examine_height(account.map_or(0, |account| account.used_height), height)
    }

    /// The member that this key owns.
    fn owned(&self, owner: &PeerId, member: &PeerId) -> Result<&MemberRecord, RefusalReason> {
        match self.members.get(member) {
            Some(record) if record.owner != *owner => Err(RefusalReason::NotOwner(*member)),
            Some(record) if !record.is_leaving() => Ok(record),
            _ => Err(RefusalReason::UnknownMember(*member)),
        }
    }

    /// Records what [`Self::examine_payment`] has accepted. Funds move immediately, in block order.
    pub(super) fn record_payment(&mut self, signer: PeerId, payload: &Payload) {
        let block = self.height.saturating_add(1);
        match payload {
            Payload::Transfer { to, amount, .. } => {
                let fee = self.rules.economy.transfer_fee.0;
                self.debit(signer, amount.0.saturating_add(fee), block);
                self.burn(fee);
                self.credit(*to, amount.0, block);
                if self.members.contains_key(to) {
                    let key = payment_key(&signer, to);
                    let before = self.payments.get(&key).map_or(0, |total| total.atoms);
                    let atoms = before.saturating_add(amount.0);
                    self.payments.insert(key, PaymentTotal { payer: signer, member: *to, atoms });
                }
            }
            Payload::Stake { member, amount, .. } => {
                self.debit(signer, amount.0, block);
                if let Some(record) = self.members.get_mut(member) {
                    record.deposit = record.deposit.saturating_add(amount.0);
                }
            }
            Payload::Unstake { member, amount, .. } => {
                let after = self.progress.open;
                if let Some(record) = self.members.get_mut(member) {
                    record.take_own(amount.0);
                    let before = record.unlocking.map_or(0, |unlocking| unlocking.amount);
                    let amount = before.saturating_add(amount.0);
                    record.unlocking = Some(Unlocking { amount, after });
                    record.used_height = block;
                }
            }
            Payload::SetOwner { member, owner, .. } => {
                if let Some(record) = self.members.get_mut(member) {
                    (record.owner, record.used_height) = (*owner, block);
                }
            }
            Payload::ReplaceKey { member, consent, .. } => {
                if let Some(mut record) = self.members.remove(member) {
                    // Updates name their author, so the old key's span cannot continue.
                    self.pending.updates.remove(member);
                    (record.used_height, record.key_height) = (block, block);
                    // A thief may have cast these votes.
                    (record.proposes, record.invites, record.upgrade) = (None, None, None);
                    self.members.insert(consent.signer, record);
                }
            }
            _ => {}
        }
    }
}
