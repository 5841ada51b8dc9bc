//! Pay, the audit rate, and the flow from deposits to their owners. Amounts are in atoms.
//!
//! A false span gains its pay, and is caught with a chance of about r·h, which costs a deposit of n
//! spans. The reserve and the audit rate keep r·n at 2 or more from n = 16 on, so fraud does not
//! pay while half of the auditors are honest.

use std::collections::BTreeMap;

use neuroshard_base::crypto::PeerId;

use super::{
    Accounts, AuditState, Conviction, Ledger, LedgerEvent, PayReason, SpanPhase, SpanRecord,
};
use crate::audit::DETERRENCE;
use crate::economy::share;
use crate::{AcceptedUpdate, Member, RoundPlan, Seat, Seats, SpanId, audit_rate};

/// The winners may be accomplices, so they share only this fraction of a forfeited deposit.
const REWARD_DIVISOR: u64 = 10;

/// The NEURO supply. The minted amount is the sum of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Supply {
    /// Minted since genesis.
    pub minted: u64,
    /// In accounts.
    pub liquid: u64,
    /// In deposits.
    pub deposited: u64,
    pub burnt: u64,
}

/// The funds associated with a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberFunds {
    /// What a slashing would cost it.
    pub deposit: u64,
    /// The part of the deposit that is the pay of unsettled spans.
    pub unsettled: u64,
    /// What the deposit retains besides that, before anything flows to the owner.
    pub reserve: u64,
    /// In the account of its owner.
    pub balance: u64,
}

impl MemberFunds {
    /// Everything that its owner would have if it left now.
    pub fn total(&self) -> u64 {
        self.deposit.saturating_add(self.balance)
    }
}

impl Ledger {
    /// A member's funds, or `None` if the seat has no invited member.
    pub fn member_funds(&self, seat: Seat) -> Option<MemberFunds> {
        let deposit = self.deposits.get(seat)?;
        let is_liable = self.spans.involves(seat)
            || !(self.is_finished()
                || self.charter.audit_percent == 0
                || self.members().get(seat)?.is_removed());
        let mut funds = MemberFunds {
            deposit: deposit.balance,
            unsettled: 0,
            reserve: if is_liable { self.reserve(seat) } else { 0 },
            balance: self.accounts.balance(&deposit.owner),
        };
        for (_, span) in self.spans.by_author(seat) {
            funds.unsettled =
                funds.unsettled.saturating_add(span.pay).saturating_add(span.queued_pay);
            funds.reserve = funds.reserve.max(span.reserve);
        }
        Some(funds)
    }

    pub fn supply(&self) -> Supply {
        // The snapshot may not be verified yet.
        let deposited = self.deposits.iter().fold(0, |sum: u64, it| sum.saturating_add(it.balance));
        let Accounts { minted, liquid, burnt, .. } = self.accounts;
        Supply { minted, liquid, deposited, burnt }
    }

    /// What each key would have if all deposits were paid out: the initial balances of a federation
    /// that continues this one.
    pub fn final_balances(&self) -> BTreeMap<PeerId, u64> {
        let mut balances =
            BTreeMap::from_iter(self.accounts.iter().map(|(key, it)| (key, it.balance)));
        for deposit in self.deposits.iter().filter(|deposit| deposit.balance > 0) {
            let balance = balances.entry(deposit.owner).or_default();
            *balance = balance.saturating_add(deposit.balance);
        }
        balances
    }

    /// The pay for `rounds` rounds of `batches` per step, with the current model.
    pub fn pay_for(&self, rounds: u64, batches: u16) -> u64 {
        let round_pay = self.charter.economy.round_pay.0;
        let pay = round_pay.saturating_mul(rounds).saturating_mul(batches.into());
        self.rules.scale_work(pay, self.charter.model_size, 0)
    }

    /// The [`audit_rate`](fn@audit_rate) of a span that a member starts now, in units of 2⁻³².
    /// It is 0 for private members and volunteers.
    pub fn audit_rate(&self, author: &Member) -> u64 {
        if author.grant.is_private || author.is_volunteer() {
            return 0;
        }
        let deposit = self.deposits.get(author.seat).map_or(0, |deposit| deposit.balance);
        audit_rate(self.charter.audit_percent, self.span_pay(author.seat), deposit)
    }

    /// The pay of a full span with a member's last nonzero grant.
    fn span_pay(&self, seat: Seat) -> u64 {
        self.pay_for(self.rules.span_rounds, self.deposits.get(seat).map_or(1, |it| it.shares))
    }

    /// The pay of 2/p spans.
    fn reserve(&self, seat: Seat) -> u64 {
        share(self.span_pay(seat), 100 * DETERRENCE, self.charter.audit_percent.into())
    }

    /// Begins or extends the span of an accepted update, and pays for its round.
    pub(super) fn extend_span(
        &mut self,
        plan: &RoundPlan,
        update: &AcceptedUpdate,
        events: &mut Vec<LedgerEvent>,
    ) {
        let AcceptedUpdate { seat, receipt, .. } = update;
        let Some(author) = self.members().get(*seat) else { return };
        let id = SpanId { first: receipt.span_start, author: update.member };
        let audit_rate = self.audit_rate(author);
        let new = SpanRecord {
            seat: *seat,
            charter: self.charter.number,
            end: 0,
            rounds: 0,
            phase: SpanPhase::Running,
            audit_rate,
            batches: 0,
            pay: 0,
            queued_pay: 0,
            reserve: if audit_rate > 0 { self.reserve(*seat) } else { 0 },
            audits: BTreeMap::new(),
        };
        let pay = if audit_rate > 0 { self.pay_for(1, receipt.batches) } else { 0 };
        let pay = self.mint_pay(*seat, PayReason::Training { round: plan.round }, pay, events);
        let span = self.spans.get_or_insert(id, new);
        span.end = plan.round.saturating_add(1);
        span.rounds += 1;
        span.batches = span.batches.saturating_add(u64::from(receipt.batches) * plan.steps);
        span.pay = span.pay.saturating_add(pay);
    }

    /// Pays the auditors and the dataset contributors of a span that can no longer be disputed.
    pub(super) fn pay_for_settled(
        &mut self,
        id: &SpanId,
        span: &SpanRecord,
        events: &mut Vec<LedgerEvent>,
    ) {
        events.push(LedgerEvent::SpanSettled { span: *id });
        self.spans.queue_pay(id, span.seat, span.pay.saturating_add(span.queued_pay));
        for (auditor, _) in span.audits.iter().filter(|(_, it)| **it == AuditState::Attested) {
            self.mint_pay(*auditor, PayReason::Audit { span: *id }, span.pay, events);
        }
        let Some(record) = self.rounds.get(id.first) else { return };
        let sources = self.mixture(&record.plan.sources).to_vec();
        let all = sources.iter().map(|source| u64::from(source.weight)).sum();
        let total = share(span.pay, self.charter.economy.dataset_percent.into(), 100);
        for source in sources {
            let amount = share(total, source.weight.into(), all);
            let reason = PayReason::Dataset { span: *id };
            let paid = self.mint_pay(source.contributor, reason, amount, events);
            if source.contributor == span.seat {
                self.spans.queue_pay(id, span.seat, paid);
            }
        }
    }

    /// Pays a validator that has confirmed the snapshot before `round`, for the rounds since the
    /// previous regular one.
    pub(super) fn pay_uptime(&mut self, seat: Seat, round: u64, events: &mut Vec<LedgerEvent>) {
        // The next regular snapshot pays for the rounds before an extra one.
        let is_extra = !round.is_multiple_of(self.rules.snapshot_rounds) && !self.is_finished();
        if self.charter.audit_percent == 0 || is_extra {
            return;
        }
        let rounds = round.saturating_sub(1) % self.rules.snapshot_rounds + 1;
        let total = self.charter.economy.uptime_pay.0.saturating_mul(rounds);
        let votes = self.members().votes_where(|member| member.seat == seat);
        let amount = share(total, votes, self.members().total_votes());
        self.mint_pay(seat, PayReason::Uptime { round }, amount, events);
    }

    /// Empties a slashed member's deposit. The challengers of its `spans` earn audit pay. These
    /// spans' open draws and the authors that it has `accused` share a tenth; the rest is burnt.
    pub(super) fn forfeit_deposit(
        &mut self,
        conviction: &Conviction,
        spans: &[(SpanId, SpanRecord)],
        accused: Seats,
        events: &mut Vec<LedgerEvent>,
    ) {
        let Some(deposit) = self.deposits.get_mut(conviction.seat) else { return };
        let mut rest = std::mem::take(&mut deposit.balance);
        if let Some(credits) = &mut self.credits {
            credits.forfeit(conviction.seat, rest);
        }
        let mut winners = accused;
        for (id, span) in spans {
            winners.extend(span.open_draws());
            for (challenger, _) in span.disputes() {
                self.mint_pay(challenger, PayReason::Audit { span: *id }, span.pay, events);
                if let Some(credits) = &mut self.credits {
                    let tokens = span.batches.saturating_mul(self.rules.batch_tokens);
                    credits.add_audit(challenger, tokens);
                }
            }
        }
        let reward = share(rest / REWARD_DIVISOR, 1, winners.len() as u64);
        for winner in winners {
            let reason = PayReason::Reward { offender: conviction.member };
            rest -= self.add_to_deposit(winner, reason, reward, events);
        }
        self.accounts.burn(rest);
    }

    /// Moves what the deposits need not retain to their owners, and deletes the records of removed
    /// members that no audit involves any more.
    pub(super) fn release_deposits(&mut self, events: &mut Vec<LedgerEvent>) {
        for member in Vec::from_iter(self.members().iter().copied()) {
            let Member { seat, key, .. } = member;
            let funds = self.member_funds(seat).unwrap_or_default();
            let amount =
                funds.deposit.saturating_sub(funds.unsettled.saturating_add(funds.reserve));
            if let Some(deposit) = self.deposits.get_mut(seat).filter(|_| amount > 0) {
                deposit.balance -= amount;
                self.accounts.credit(deposit.owner, amount, self.height);
                events.push(LedgerEvent::Released { member: key, owner: deposit.owner, amount });
            }
            if member.is_removed() && !self.spans.involves(seat) {
                self.charter.members.delete(seat);
                self.trainers.forget(seat);
                self.proposals.forget(seat);
                self.convictions.forget(seat);
                self.deposits.forget(seat);
                // That scans all payment totals, and a volunteer has none.
                if !member.is_volunteer() {
                    self.accounts.forget(seat);
                }
                events.push(LedgerEvent::MemberLeft { member: key });
            }
        }
    }

    /// Mints up to `amount` into a member's deposit. Returns what it has minted.
    fn mint_pay(
        &mut self,
        seat: Seat,
        reason: PayReason,
        amount: u64,
        events: &mut Vec<LedgerEvent>,
    ) -> u64 {
        let minted = self.accounts.mint(self.deposits.get(seat).map_or(0, |_| amount));
        self.add_to_deposit(seat, reason, minted, events)
    }

    /// Returns what it has added: `amount`, unless the seat has no deposit.
    fn add_to_deposit(
        &mut self,
        seat: Seat,
        reason: PayReason,
        amount: u64,
        events: &mut Vec<LedgerEvent>,
    ) -> u64 {
        let member = self.charter.members.get(seat).filter(|_| amount > 0);
        let Some((member, deposit)) = member.zip(self.deposits.get_mut(seat)) else { return 0 };
        deposit.balance = deposit.balance.saturating_add(amount);
        if let Some(credits) = &mut self.credits {
            credits.add_pay(seat, amount);
        }
        events.push(LedgerEvent::Paid { member: member.key, reason, amount });
        amount
    }
}
