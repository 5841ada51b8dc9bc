//! Account transactions: transfers, staking and key changes. L26, L28

use super::account::MAX_ACCOUNTS;
use super::member::Unlocking;
use super::{Ledger, MemberRecord, RefusalReason};
use crate::crypto::PeerId;
use crate::protocol::{Amount, MAX_STAKE, Payload};

impl Ledger {
    /// Whether the owner of an account may do this. L26, L28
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
                let all = self.members.values().fold(0, |sum: u64, m| sum.saturating_add(m.stake));
                if amount.0 == 0 {
                    return Err(RefusalReason::TooLittle { least: 1 });
                }
                if all.saturating_add(amount.0) >= MAX_STAKE {
                    return Err(RefusalReason::TooMuchStake);
                }
                self.examine_balance(signer, amount.0, *height)
            }
            Payload::Unstake { member, amount, height } => {
                let record = self.owned(signer, member)?;
                let free = record.own_stake();
                if amount.0 > free {
                    return Err(RefusalReason::StakeTooSmall { free, wanted: amount.0 });
                }
                if amount.0 == 0 {
                    return Err(RefusalReason::TooLittle { least: 1 });
                }
                if self.stake_where(|id, _| id != member) == 0 && amount.0 == record.stake {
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
                self.examine_height(record.used_height, *height)
            }
            Payload::ReplaceKey { member, key, height } => {
                let record = self.owned(signer, member)?;
                self.examine_newcomer(key)?;
                if self.has_fixed_key(member) {
                    return Err(RefusalReason::FixedKey(*member));
                }
                if !key.is_valid_key() {
                    return Err(RefusalReason::NoKey(*key));
                }
                self.examine_height(record.used_height, *height)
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
        let fee = self.economy.transfer_fee.0;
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
        if self.account(to).is_none() && self.accounts.len() >= MAX_ACCOUNTS {
            return Err(RefusalReason::TooManyAccounts);
        }
        self.examine_balance(signer, cost, height)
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
                let fee = self.economy.transfer_fee.0;
                self.debit(signer, amount.0.saturating_add(fee), block);
                self.burn(fee);
                self.credit(*to, amount.0, block);
            }
            Payload::Stake { member, amount, .. } => {
                self.debit(signer, amount.0, block);
                if let Some(record) = self.members.get_mut(member) {
                    record.stake = record.stake.saturating_add(amount.0);
                }
            }
            Payload::Unstake { member, amount, .. } => {
                let after = self.newest_exchange();
                if let Some(record) = self.members.get_mut(member) {
                    record.stake = record.stake.saturating_sub(amount.0);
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
            Payload::ReplaceKey { member, key, .. } => {
                if let Some(record) = self.members.remove(member) {
                    self.members.insert(*key, MemberRecord { used_height: block, ..record });
                    let exchanges = self.exchanges.values_mut();
                    exchanges.for_each(|exchange| exchange.rename(member, key));
                }
            }
            _ => {}
        }
    }
}
