//! The open round: receipts, availability, the quorum, and closing.
//!
//! Below quorum a round waits without limit, and consumes neither schedule nor data.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};

use super::member::Seats;
use super::traffic::UpdateTraffic;
use super::{Ledger, LedgerEvent, MemberRecord, RefusalReason, SpanPhase};
use crate::crypto::{Hash, PeerId};
use crate::protocol::{
    AcceptedUpdate, ArithmeticId, ByzantineFraction, ClosedRound, Receipt, SpanId, UpdateScale,
};

/// The statements about the open round.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct OpenRound {
    pub updates: BTreeMap<PeerId, PendingUpdate>,
    pub late: Seats,
    pub traffic: BTreeMap<u32, UpdateTraffic>,
}

/// An update for the open round.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct PendingUpdate {
    /// ID of the receipt's transaction.
    pub id: Hash,
    /// The author's claim.
    pub receipt: Receipt,
    pub(super) holders: Seats,
    /// By seat. The other holders have voted for the full scale.
    pub(super) votes: BTreeMap<u32, UpdateScale>,
}

impl PendingUpdate {
    /// Whether this member has stated that it has the bytes.
    pub fn is_held_by(&self, member: &MemberRecord) -> bool {
        self.holders.contains(&member.seat)
    }
}

/// What the open round still waits for from a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingPart {
    /// The member has not published a receipt.
    Receipt,
    /// It has, but too few nodes have the bytes.
    Bytes,
}

impl Ledger {
    /// The published updates of the open round, by author.
    pub fn pending(&self) -> &BTreeMap<PeerId, PendingUpdate> {
        &self.pending.updates
    }

    /// f: the share of all stake whose updates may be adversarial.
    pub fn byzantine_fraction(&self) -> ByzantineFraction {
        self.progress.byzantine_fraction
    }

    /// Whether the open round would accept a member's update if it closed now. Validators with
    /// more than two thirds of the stake must hold it, so that every node can get it.
    pub fn is_ready(&self, id: &PeerId) -> bool {
        let (Some(update), Some(member)) = (self.pending.updates.get(id), self.members.get(id))
        else {
            return false;
        };
        member.is_newcomer() || (member.is_validator() && self.has_two_thirds(&update.holders))
    }

    /// Whether the ready updates have more than 2f of all stake.
    pub fn has_quorum(&self) -> bool {
        let ready = self.stake_where(|id, _| self.is_ready(id));
        self.byzantine_fraction().is_quorum(ready, self.all_stake())
    }

    /// The members with a running trainer whose update is not ready.
    pub fn missing(&self) -> Vec<(PeerId, MissingPart)> {
        let open = self.progress.open;
        let is_awaited = |member: &MemberRecord| {
            member.trainer.is_running && member.trainer.awaited_from.max(member.counts_from) <= open
        };
        let missing = self.members.iter().filter(|(id, m)| is_awaited(m) && !self.is_ready(id));
        let part = |id| match self.pending.updates.contains_key(id) {
            true => MissingPart::Bytes,
            false => MissingPart::Receipt,
        };
        missing.map(|(id, _)| (*id, part(id))).collect()
    }

    /// Checks that a statement is about the open round.
    pub(super) fn examine_open(&self, round: u64) -> Result<(), RefusalReason> {
        if self.is_finished() {
            return Err(RefusalReason::Finished);
        }
        RefusalReason::unless_current("round", round, self.progress.open)
    }

    pub(super) fn examine_receipt(
        &self,
        id: &PeerId,
        member: &MemberRecord,
        receipt: &Receipt,
    ) -> Result<(), RefusalReason> {
        let Receipt { round, batches, requested_batches, result, .. } = receipt;
        self.examine_open(*round)?;
        if self.pending.updates.contains_key(id) {
            return Err(RefusalReason::Repeated);
        }
        if member.is_suspended() {
            return Err(RefusalReason::Defaulted);
        }
        if member.counts_from > *round {
            return Err(RefusalReason::Suspended { until: member.counts_from });
        }
        let assigned = self.rounds.get(round).zip(self.data_share(*round, member));
        let (record, data) = assigned.ok_or(RefusalReason::Leaving)?;
        for (batches, max) in
            [(*batches, data.batches), (*requested_batches, self.rules.max_batches)]
        {
            if !(1..=max).contains(&batches) {
                return Err(RefusalReason::Batches { batches, max });
            }
        }
        self.examine_result(id, &record.plan, result)?;
        // A replay that diverges has an empty update, and must differ from every receipt.
        if result.update.size_bytes == 0 {
            return Err(RefusalReason::EmptyUpdate);
        }
        if usize::from(receipt.arithmetic.0) >= ArithmeticId::COUNT {
            return Err(RefusalReason::UnknownArithmetic(receipt.arithmetic.0));
        }
        if record.agreed_state().is_some_and(|agreed| agreed != receipt.outer_state) {
            return Err(RefusalReason::OuterState);
        }
        let id = SpanId { first: receipt.span_start, author: *id };
        if receipt.span_start == *round {
            // Only here: announcements that change later must not stop a running span.
            let is_refused = self.refuses_arithmetic(&id.author, receipt.arithmetic);
            return if is_refused { Err(RefusalReason::Arithmetic) } else { Ok(()) };
        }
        let span = self.spans.get(&id).filter(|span| span.phase == SpanPhase::Running);
        match span.is_some_and(|it| (it.seat, it.arithmetic) == (member.seat, receipt.arithmetic)) {
            true => Ok(()),
            false => Err(RefusalReason::SpanStart { start: receipt.span_start }),
        }
    }

    /// Whether a member cannot begin a span in this arithmetic now, because nobody could audit it.
    pub fn refuses_arithmetic(&self, author: &PeerId, arithmetic: ArithmeticId) -> bool {
        self.rules.audit_percent > 0
            && !self.rules.allows_unaudited
            && !self.rules.private_members.contains_key(author)
            && !self.is_replayable(author, arithmetic)
    }

    pub(super) fn record_receipt(&mut self, author: PeerId, id: Hash, receipt: &Receipt) {
        let Some(member) = self.members.get_mut(&author) else { return };
        member.trainer.is_running = true;
        if let Some(record) = self.rounds.get_mut(&receipt.round) {
            record.name_state(member.seat, receipt.outer_state);
        }
        let update =
            PendingUpdate { id, receipt: receipt.clone(), holders: Seats::new(), votes: [].into() };
        self.pending.updates.insert(author, update);
    }

    /// Closes the open round if it has a quorum and nobody is worth waiting for.
    pub(super) fn close_round(&mut self, events: &mut Vec<LedgerEvent>) {
        if self.is_finished() || !self.has_quorum() {
            return;
        }
        let (number, missing) = (self.progress.open, self.missing());
        let waits = !missing.is_empty() && !self.has_two_thirds(&self.pending.late);
        if waits || self.is_history_full() {
            return;
        }
        let Some(mut closed) = self.accept_updates() else { return };
        let traffic = std::mem::take(&mut self.pending).traffic;
        self.progress.open = number.saturating_add(1);
        self.note_trainers(&closed, &missing);
        let batches_per_step = self.count_batches(&closed);
        self.rounds.entry(self.progress.open).and_modify(|next| {
            next.counted_before = self.progress.batches;
        });
        events.push(LedgerEvent::RoundClosed { round: number });
        self.extend_spans(&closed);
        self.earn(&closed, &traffic, events);
        self.apply_scheduled();
        closed.grows = !self.is_finished() && self.growths.rounds.last() == Some(&number);
        self.end_spans(&closed);
        if self.is_finished() {
            events.push(LedgerEvent::Finished);
        } else {
            self.consider_growth(&closed, events);
            self.plan_round(number.saturating_add(2), batches_per_step);
        }
        if let Some(record) = self.rounds.get_mut(&number) {
            record.close(closed);
        }
    }

    fn accept_updates(&self) -> Option<ClosedRound> {
        let (open, fraction) = (self.progress.open, self.byzantine_fraction());
        let ready = self.pending.updates.iter().filter(|(id, _)| self.is_ready(id));
        let updates = ready.filter_map(|(id, update)| {
            let member = self.members.get(id)?;
            let weight = match fraction {
                ByzantineFraction::ZERO if member.stake > 0 => update.receipt.batches.into(),
                _ => member.stake,
            };
            let (data, receipt) = (self.data_share(open, member)?, update.receipt.clone());
            let scale = self.agreed_scale(id, update);
            Some(AcceptedUpdate { member: *id, weight, scale, data, receipt })
        });
        Some(ClosedRound {
            plan: self.rounds.get(&open)?.plan.clone(),
            grows: false,
            byzantine_weight: fraction.times(self.all_stake()),
            updates: updates.collect(),
        })
    }

    /// Records what the trainers have delivered. One that keeps a round waiting in vain is not
    /// waited for again until it has announced itself anew, with exponential backoff.
    fn note_trainers(&mut self, closed: &ClosedRound, missing: &[(PeerId, MissingPart)]) {
        for (id, _) in missing {
            let Some(MemberRecord { trainer, .. }) = self.members.get_mut(id) else { continue };
            let pause = 1 << trainer.misses.min(MAX_BACKOFF_EXPONENT);
            trainer.awaited_from = closed.plan.round.saturating_add(pause);
            (trainer.is_running, trainer.misses) = (false, trainer.misses.saturating_add(1));
        }
        for AcceptedUpdate { member, receipt, .. } in &closed.updates {
            let shown_size = self.shown_size(closed.plan.size, receipt);
            let Some(MemberRecord { trainer, .. }) = self.members.get_mut(member) else { continue };
            (trainer.misses, trainer.awaited_from) = (trainer.misses.saturating_sub(1), 0);
            (trainer.batches, trainer.shown_size) = (receipt.batches, shown_size);
            trainer.requested = (receipt.requested_batches, closed.plan.size);
        }
    }

    /// Advances the schedule by the work of a round. Returns its batches per inner step.
    ///
    /// Unless f = 0, a member's work counts up to twice what an honest member does with as much
    /// stake. More would add no weight, and would let unaudited claims use up the run.
    fn count_batches(&mut self, closed: &ClosedRound) -> u64 {
        let rate = |update: &AcceptedUpdate| {
            (u128::from(update.receipt.batches) << 64) / u128::from(update.weight.max(1))
        };
        let honest = self.honest_level(|id, _| closed.update_from(id).map(rate));
        let honest = honest.or_else(|| closed.counted().map(rate).min()).unwrap_or(0);
        let credit = |update: &AcceptedUpdate| {
            let most = (2 * honest).saturating_mul(update.weight.into()).div_ceil(1 << 64);
            u128::from(update.receipt.batches).min(most) as u64
        };
        // With f = 0 weights are batches, so all rates are equal and nothing is capped.
        let per_step: u64 = closed.counted().map(credit).sum();
        let batches = per_step.saturating_mul(closed.plan.steps);
        self.progress.batches = self.progress.batches.saturating_add(batches);
        per_step
    }
}

/// A trainer that keeps missing rounds is waited for in one of 64.
const MAX_BACKOFF_EXPONENT: u32 = 6;
