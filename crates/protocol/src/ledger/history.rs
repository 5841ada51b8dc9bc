//! The rounds that the ledger knows: their plans and data assignments, the agreed outer states
//! and snapshots, and how long each is kept.

use std::collections::BTreeMap;
use std::ops::Range;

use borsh::{BorshDeserialize, BorshSerialize};

use super::member::ValueVotes;
use super::{Ledger, LedgerEvent, MemberRecord, RefusalReason, RestorePoint, SpanPhase};
use crate::crypto::{Hash, PeerId};
use crate::protocol::{BlobRef, ClosedRound, DataShare, RoundPlan, SchedulePosition, WorkResult};

/// A closed round, the open one, or the one after it.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct RoundRecord {
    /// Its parameters.
    pub plan: RoundPlan,
    /// Its outcome, once it has closed.
    pub closed: Option<ClosedRound>,
    /// Whether a rollback has cancelled it. It then never closes.
    pub is_cancelled: bool,
    /// The batches that had counted when it opened.
    pub(super) counted_before: u64,
    /// The loader steps that earlier rounds have used.
    first_batch: u64,
    /// The assigned batches per step, by seat, until it closes.
    batches: BTreeMap<u32, u16>,
    /// The sum of `batches` when they were assigned.
    slots: u64,
    /// The hash of the outer state before it.
    state: ValueVotes<Hash>,
    /// The snapshot of that state, if one is due.
    snapshot: ValueVotes<BlobRef>,
    /// The block in which the plan was fixed. Only members of that time have slots of their own.
    height: u64,
}

impl RoundRecord {
    /// The hash of the outer state before the round, if it is agreed.
    pub fn agreed_state(&self) -> Option<Hash> {
        self.state.agreed
    }

    /// The file with that state, if it is agreed.
    pub fn agreed_snapshot(&self) -> Option<BlobRef> {
        self.snapshot.agreed
    }

    pub(super) fn name_state(&mut self, seat: u32, hash: Hash) {
        if self.state.agreed.is_none() {
            self.state.vote(seat, hash);
        }
    }

    pub(super) fn close(&mut self, closed: ClosedRound) {
        (self.closed, self.batches) = (Some(closed), BTreeMap::new());
    }

    /// Makes it start from an earlier outer state.
    pub(super) fn restore(&mut self, point: RestorePoint) {
        self.state = ValueVotes::new(Some(point.state));
        (self.snapshot, self.counted_before) =
            (ValueVotes::new(Some(point.snapshot)), point.batches);
    }

    /// Removes a former member's statements.
    pub(super) fn forget(&mut self, seat: u32) {
        self.state.forget(seat);
        self.snapshot.forget(seat);
    }
}

impl Ledger {
    /// The known rounds: recent ones, those that audits pin, the open one and the next.
    pub fn rounds(&self) -> &BTreeMap<u64, RoundRecord> {
        &self.rounds
    }

    /// The record of a closed round, while the ledger knows it.
    pub fn closed(&self, round: u64) -> Option<&ClosedRound> {
        self.rounds.get(&round)?.closed.as_ref()
    }

    /// The hash of the outer state before a round, if it is known and agreed.
    pub fn agreed_state(&self, round: u64) -> Option<Hash> {
        self.rounds.get(&round)?.agreed_state()
    }

    /// A member's data in the open or the next round, unless it is leaving.
    ///
    /// One that has joined since the plan was fixed shares one slot with another member. Its stake
    /// already raises the quorum, so without data the round might never close.
    pub fn data_share(&self, round: u64, member: &MemberRecord) -> Option<DataShare> {
        let record = self.rounds.get(&round).filter(|it| it.closed.is_none())?;
        let own = record.batches.get(&member.seat).filter(|_| record.height >= member.key_height);
        let slots = record.slots.max(1);
        let slot = match own {
            Some(_) => record.batches.range(..member.seat).map(|(_, own)| u64::from(*own)).sum(),
            None => u64::from(member.seat) % slots,
        };
        let batches = own.copied().unwrap_or(1);
        (!member.is_leaving()).then_some(DataShare {
            slot,
            batches,
            slots,
            first: record.first_batch,
        })
    }

    /// Whether a member has got its key since the open round opened.
    pub(super) fn has_new_key(&self, member: &MemberRecord) -> bool {
        let next = self.rounds.get(&self.progress.open.saturating_add(1));
        next.is_some_and(|next| next.height < member.key_height)
    }

    /// Whether a rollback has cancelled this round, as far as the ledger still knows.
    pub fn is_cancelled(&self, round: u64) -> bool {
        self.rounds.get(&round).is_some_and(|record| record.is_cancelled)
    }

    /// Whether nodes write a snapshot of the outer state before this round.
    pub fn is_snapshot_due(&self, round: u64) -> bool {
        let is_last = self.is_finished() && round == self.progress.open;
        // It names the last states before the rollback, which their audits need.
        let is_last = is_last || self.is_cancelled(round);
        round > 0 && (is_last || round.is_multiple_of(self.rules.snapshot_rounds))
    }

    /// The newest agreed snapshot at or before a round. 0 stands for the initial state, which
    /// everyone derives from the genesis file.
    pub fn snapshot_before(&self, round: u64) -> u64 {
        let mut earlier = self.rounds.range(..=round).rev();
        earlier.find(|(_, record)| record.snapshot.agreed.is_some()).map_or(0, |(n, _)| *n)
    }

    /// The newest snapshot on which more than two thirds of all stake have voted, or 0.
    pub(super) fn confirmed_snapshot(&self) -> u64 {
        let is_confirmed = |record: &RoundRecord| {
            record.snapshot.agreed.is_some()
                && self.is_decided(|_, member| record.snapshot.has_voted(member.seat))
        };
        self.rounds.iter().rfind(|(_, record)| is_confirmed(record)).map_or(0, |(n, _)| *n)
    }

    /// The oldest round that every node keeps: two snapshots back, so that a download of the
    /// older one can finish, and far enough to replay every span that can still be drawn.
    pub fn history_start(&self) -> u64 {
        let newest = self.snapshot_before(self.progress.open);
        let drawable = self.spans.iter().find(|(_, span)| span.phase != SpanPhase::Drawn);
        let oldest = drawable.map_or(u64::MAX, |(span, _)| span.first);
        self.snapshot_before(oldest.min(newest.saturating_sub(1)))
    }

    /// The rounds that a replay of the rounds `first..end` needs.
    pub fn replay_range(&self, first: u64, end: u64) -> Range<u64> {
        self.snapshot_before(first)..end
    }

    /// Whether closing another round would exceed the bound on every node's history.
    pub fn is_history_full(&self) -> bool {
        self.progress.open.saturating_sub(self.history_start()) >= self.rules.max_history()
    }

    /// Fixes the parameters of a round, expecting `batches_per_step` in it and the one before.
    pub(super) fn plan_round(&mut self, number: u64, batches_per_step: u64) {
        let before = number.checked_sub(1).and_then(|before| self.rounds.get(&before));
        let first_batch = before.map_or(0, |before| {
            before.first_batch.saturating_add(before.slots.saturating_mul(before.plan.steps))
        });
        let batches_before = match before.filter(|before| !before.is_cancelled) {
            Some(RoundRecord { plan, .. }) => {
                let estimate = batches_per_step.saturating_mul(plan.steps);
                self.progress.batches.saturating_add(estimate).max(plan.schedule.batches_before)
            }
            None => self.progress.batches,
        };
        let rules = &self.rules;
        let (total_batches, lr) = (rules.total_batches, rules.lr);
        let plan = RoundPlan {
            round: number,
            first_step: before.map_or(0, |it| it.plan.first_step.saturating_add(it.plan.steps)),
            steps: rules.inner_steps,
            size: self.growths.size(number),
            schedule: SchedulePosition { batches_before, batches_per_step, total_batches, lr },
            sources: rules.sources.clone(),
        };
        let members = self.members.iter().filter(|(_, member)| !member.is_leaving());
        let batches: BTreeMap<_, _> =
            members.map(|(id, m)| (m.seat, self.assign_batches(id, m, plan.size))).collect();
        let record = RoundRecord {
            plan,
            closed: None,
            is_cancelled: false,
            counted_before: 0,
            first_batch,
            slots: batches.values().map(|own| u64::from(*own)).sum(),
            batches,
            state: ValueVotes::new((number == 0).then_some(self.rules.outer_state)),
            snapshot: ValueVotes::new(None),
            height: self.height,
        };
        self.rounds.insert(number, record);
    }

    /// What a member has asked for, up to what it has shown and what others could replay in time.
    fn assign_batches(&self, id: &PeerId, member: &MemberRecord, size: u8) -> u16 {
        let (requested, requested_size) = member.trainer.requested;
        let requested = self.scale_work(requested.into(), requested_size, size);
        let allowed = if member.is_newcomer() { 1 } else { member.trainer.allowed_batches };
        let mut batches = u16::try_from(requested).unwrap_or(u16::MAX).min(allowed);
        if batches > 1 && self.rules.audit_percent > 0 {
            batches = batches.min(self.peer_batches(id).saturating_mul(self.rules.replay_factor));
        }
        batches.max(1)
    }

    /// The batches per step that an honest member other than `author` has trained on.
    pub(super) fn peer_batches(&self, author: &PeerId) -> u16 {
        let others = |id: &PeerId, m: &MemberRecord| (id != author).then_some(m.trainer.batches);
        // The others have a third of the stake or less, so the author is trusted anyway.
        self.honest_level(others).unwrap_or(self.rules.max_batches)
    }

    /// Checks the form of what a receipt or a challenge claims for a member's round.
    pub(super) fn examine_result(
        &self,
        author: &PeerId,
        plan: &RoundPlan,
        result: &WorkResult,
    ) -> Result<(), RefusalReason> {
        let (bytes, max) = (result.update.size_bytes, self.max_update_bytes(plan.size));
        if bytes > max {
            return Err(RefusalReason::UpdateSize { bytes, max });
        }
        let is_private = self.rules.private_members.contains_key(author);
        let is_well_formed = result.losses.len() as u64 == if is_private { 0 } else { plan.steps }
            && result.execution_key.is_none() == is_private
            && (is_private || result.epsilon_millionths.is_none());
        if is_well_formed { Ok(()) } else { Err(RefusalReason::ResultForm) }
    }

    pub(super) fn examine_snapshot(
        &self,
        seat: u32,
        round: u64,
        states: &[Hash],
    ) -> Result<(), RefusalReason> {
        let (open, start) = (self.progress.open, self.history_start());
        RefusalReason::unless_current("round", round, round.clamp(start, open))?;
        let is_possible = self.is_snapshot_due(round)
            && (1..=self.rules.snapshot_rounds.min(round)).contains(&(states.len() as u64));
        match self.rounds.get(&round).filter(|_| is_possible) {
            Some(record) if record.snapshot.has_voted(seat) => Err(RefusalReason::Repeated),
            Some(_) => Ok(()),
            None => Err(RefusalReason::Snapshot),
        }
    }

    pub(super) fn record_snapshot(
        &mut self,
        seat: u32,
        round: u64,
        blob: BlobRef,
        states: &[Hash],
        events: &mut Vec<LedgerEvent>,
    ) {
        for (number, hash) in (0..=round).rev().zip(states.iter().rev()) {
            self.rounds.entry(number).and_modify(|record| record.name_state(seat, *hash));
        }
        let Some(record) = self.rounds.get_mut(&round) else { return };
        record.snapshot.vote(seat, blob);
        if record.snapshot.agreed == Some(blob) {
            self.pay_for_snapshot(seat, round, events);
        }
    }

    /// Marks the states and snapshots that more than a third of all stake have now named.
    pub(super) fn agree_on_states(&mut self, events: &mut Vec<LedgerEvent>) {
        let winners = self.rounds.iter().filter_map(|(number, record)| {
            let won = (record.state.winner(self), record.snapshot.winner(self));
            (won != (None, None)).then_some((*number, won))
        });
        for (number, (state, snapshot)) in winners.collect::<Vec<_>>() {
            let Some(record) = self.rounds.get_mut(&number) else { continue };
            record.snapshot.agreed = record.snapshot.agreed.or(snapshot);
            let voters = snapshot.and_then(|blob| record.snapshot.votes.get(&blob)).cloned();
            if let Some(hash) = state {
                record.state = ValueVotes::new(state);
                self.exclude_wrong_states(number, hash, events);
            }
            for seat in voters.unwrap_or_default() {
                self.pay_for_snapshot(seat, number, events);
            }
        }
    }

    /// Drops pending receipts that started from another state, so that their authors can replace
    /// them. If the round has closed already, their spans are void.
    fn exclude_wrong_states(&mut self, round: u64, agreed: Hash, events: &mut Vec<LedgerEvent>) {
        let mut wrong = Vec::new();
        if round == self.progress.open {
            let updates = &mut self.pending.updates;
            let dropped = updates.extract_if(.., |_, update| update.receipt.outer_state != agreed);
            wrong.extend(dropped.map(|(member, _)| member));
        } else if let Some(closed) = self.closed(round) {
            let updates = closed.updates.iter().filter(|it| it.receipt.outer_state != agreed);
            wrong.extend(updates.map(|update| update.member));
            wrong.iter().for_each(|author| self.void_span(author, round, events));
        }
        let differs = |member| LedgerEvent::OuterStateDiffers { round, member };
        events.extend(wrong.into_iter().map(differs));
    }

    /// Forgets the rounds that are neither recent nor pinned by an audit.
    pub(super) fn prune_history(&mut self) {
        let start = self.history_start();
        let drawn = self.spans.iter().filter(|(_, span)| span.phase == SpanPhase::Drawn);
        let pinned: Vec<_> =
            drawn.map(|(id, span)| self.replay_range(id.first, span.end)).collect();
        self.rounds.retain(|n, _| *n >= start || pinned.iter().any(|range| range.contains(n)));
    }
}
