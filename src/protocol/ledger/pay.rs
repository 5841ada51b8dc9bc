//! Rewards and slashing. L27, L29

use borsh::{BorshDeserialize, BorshSerialize};

use super::traffic::DataPay;
use super::{ExchangePhase, ExchangeRecord, Ledger, LedgerEvent, MemberRecord};
use crate::crypto::PeerId;
use crate::protocol::{ATOMS_PER_NEURO, Economy, MAX_STAKE};

/// The reason for a reward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum PayReason {
    /// An update that counted.
    Training {
        /// Its exchange.
        exchange: u64,
    },
    /// A correct vote on the outer state after an exchange.
    Vote {
        /// The exchange.
        exchange: u64,
    },
    /// Serving updates to others.
    Data {
        /// Their exchange.
        exchange: u64,
    },
    /// An audit of another member's update.
    Audit {
        /// Its exchange.
        exchange: u64,
    },
    /// Proving fraud.
    Reward {
        /// The convicted member.
        offender: PeerId,
    },
}

impl PayReason {
    /// In words.
    pub fn words(self) -> String {
        match self {
            Self::Training { exchange } => format!("training in round {exchange}"),
            Self::Vote { exchange } => format!("its vote in round {exchange}"),
            Self::Data { exchange } => format!("sending updates of round {exchange}"),
            Self::Audit { exchange } => format!("an audit of round {exchange}"),
            Self::Reward { offender } => {
                format!("proving fraud by {}", &offender.to_string()[..8])
            }
        }
    }
}

impl Ledger {
    /// Records the pending rewards for the updates of an exchange. L27, L40
    pub(super) fn earn(&mut self, number: u64) {
        let Some(exchange) = self.exchanges.get(&number) else { return };
        let mut pay = Vec::new();
        for counted in &exchange.counted {
            // A convicted member is no longer a member.
            if let Some(member) = self.members.get(&counted.member)
                && let Some(update) = exchange.updates.get(&counted.receipt)
                && !update.is_unproved
                && self.has_auditors(&counted.member)
            {
                pay.push((counted.member, self.pay_for(member, number, update.receipt.tokens)));
            }
        }
        for (member, amount) in pay {
            let amount = self.mint(amount);
            if let Some(exchange) = self.exchanges.get_mut(&number).filter(|_| amount > 0) {
                exchange.pay.insert(member, amount);
            }
        }
    }

    /// The reward for an update with this many tokens in an exchange. L27
    pub fn pay_for(&self, member: &MemberRecord, exchange: u64, tokens: u64) -> u64 {
        let pay = self.pay_for_tokens(exchange, tokens);
        let most = Economy::most_pay(member.stake, self.rules.audit_percent);
        pay.min(most)
    }

    /// Larger models are more work, so their tokens are worth more. L27
    pub(super) fn pay_for_tokens(&self, exchange: u64, tokens: u64) -> u64 {
        let tokens = self.first_model_tokens(exchange, tokens);
        let pay = u128::from(self.economy.round_pay.0) * u128::from(tokens);
        u64::try_from(pay / u128::from(self.rules.round_tokens.max(1))).unwrap_or(u64::MAX)
    }

    /// Pays the rewards of an exchange that the ledger forgets, and that is thus final. L27
    pub(super) fn pay_out(
        &mut self,
        number: u64,
        done: &ExchangeRecord,
        events: &mut Vec<LedgerEvent>,
    ) {
        let data = DataPay::new(done, self.economy.data_price.0);
        for (&id, &amount) in &done.pay {
            let amount = amount - data.costs.get(&id).copied().unwrap_or(0);
            let is_open = done.update_from(&id).is_none_or(|(_, update)| update.is_disputed());
            match self.members.get(&id).map(|member| member.owner) {
                Some(owner) if !is_open => {
                    let reason = PayReason::Training { exchange: number };
                    self.pay(id, owner, reason, amount, events);
                }
                _ => {
                    self.burn(amount);
                    events.push(LedgerEvent::Burnt { member: id, amount });
                }
            }
        }
        let mut rest: u64 = data.costs.values().sum();
        for (&id, &pay) in &data.earnings {
            if let Some(member) = self.members.get(&id) {
                rest = rest.saturating_sub(pay);
                self.pay(id, member.owner, PayReason::Data { exchange: number }, pay, events);
            }
        }
        self.burn(rest);
        for update in done.updates.values().filter(|update| !update.is_disputed()) {
            // A newcomer reads one batch per step, whatever it claims.
            let tokens = match update.is_from_newcomer {
                true => update.receipt.tokens.min(self.rules.round_tokens),
                false => update.receipt.tokens,
            };
            for id in &update.drawn_by {
                if let Some(member) = self.members.get(id) {
                    // Compensates for the training that the auditor has missed.
                    let (owner, pay) = (member.owner, self.pay_for(member, number, tokens));
                    let (pay, reason) = (self.mint(pay), PayReason::Audit { exchange: number });
                    self.pay(*id, owner, reason, pay, events);
                }
            }
        }
        let ExchangePhase::Settled { outer_state } = done.phase else { return };
        if self.rules.audit_percent == 0 {
            return;
        }
        self.pay_newcomers(number, done, events);
        let right = done.outer_states.iter().filter(|(_, hash)| **hash == outer_state);
        for (&id, _) in right {
            let Some(member) = self.members.get(&id) else { continue };
            let pay = u128::from(member.stake) * u128::from(self.economy.vote_pay.0);
            let pay = u64::try_from(pay / u128::from(ATOMS_PER_NEURO)).unwrap_or(u64::MAX);
            let (owner, pay) = (member.owner, self.mint(pay));
            self.pay(id, owner, PayReason::Vote { exchange: number }, pay, events);
        }
    }

    pub(super) fn pay(
        &mut self,
        member: PeerId,
        owner: PeerId,
        reason: PayReason,
        amount: u64,
        events: &mut Vec<LedgerEvent>,
    ) {
        if amount == 0 {
            return;
        }
        if self.hold_for_newcomer(&member, amount, events) {
            events.push(LedgerEvent::Paid { member, owner, reason, amount, staked: amount });
            return;
        }
        let staked = self.missing_stake(&member, amount).min(amount);
        if let Some(record) = self.members.get_mut(&member) {
            record.stake = record.stake.saturating_add(staked);
        }
        self.credit(owner, amount.saturating_sub(staked), self.height);
        events.push(LedgerEvent::Paid { member, owner, reason, amount, staked });
    }

    /// The stake that a member earning `pay` per round still lacks. Granted stake does not count,
    /// because losing it costs nothing. L28
    fn missing_stake(&self, member: &PeerId, pay: u64) -> u64 {
        let all = self.members.values().fold(0, |sum: u64, m| sum.saturating_add(m.stake));
        let room = MAX_STAKE.saturating_sub(all).saturating_sub(1);
        let least =
            Economy::least_stake(pay.max(self.economy.round_pay.0), self.rules.audit_percent);
        match self.members.get(member).filter(|member| !member.is_leaving()) {
            Some(member) => least.unwrap_or(0).saturating_sub(member.own_stake()).min(room),
            None => 0,
        }
    }

    /// Forfeits a member's reward for an exchange.
    pub(super) fn lose_pay(&mut self, number: u64, member: &PeerId) {
        let exchange = self.exchanges.get_mut(&number);
        let lost = exchange.and_then(|exchange| exchange.pay.remove(member));
        self.burn(lost.unwrap_or(0));
    }

    /// Slashes an ejected member. Part of what it earned or paid for goes to those who proved the
    /// fraud. Granted stake goes to nobody, or two colluding members could profit. L29
    pub(super) fn confiscate(
        &mut self,
        offender: PeerId,
        record: &MemberRecord,
        finders: &[PeerId],
        events: &mut Vec<LedgerEvent>,
    ) {
        let held =
            self.exchanges.values_mut().filter_map(|exchange| exchange.pay.remove(&offender));
        let unlocking = record.unlocking.map_or(0, |unlocking| unlocking.amount);
        let own = record.own_stake().saturating_add(record.first_earnings());
        let own = held.fold(own, u64::saturating_add).saturating_add(unlocking);
        let percent = u128::from(self.economy.reward_percent.min(100));
        let reward = u128::from(own) * percent / 100;
        let finders: Vec<_> = finders
            .iter()
            .filter_map(|id| self.members.get(id).map(|member| (*id, member.owner, member.stake)))
            .collect();
        let all: u128 = finders.iter().map(|(_, _, stake)| u128::from(*stake)).sum();
        let mut rest = own.saturating_add(record.granted);
        for (id, owner, stake) in finders {
            let part = reward * u128::from(stake) / all.max(1);
            let part = u64::try_from(part).unwrap_or(0).min(rest);
            rest -= part;
            self.pay(id, owner, PayReason::Reward { offender }, part, events);
        }
        self.burn(rest);
        if rest > 0 {
            events.push(LedgerEvent::Burnt { member: offender, amount: rest });
        }
    }
}
