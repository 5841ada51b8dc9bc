//! A host's local policy: which updates of its volunteers it checks, and what it pays them.
//!
//! A *check* is a replay of one update by the host's own trainer. No block knows of it.
//!
//! * For each kind of code, a `lot` secretly holds one of the updates that have counted since that
//!   kind's last check began. The kinds take turns, so public keys cannot shield a personal one.
//! * Public codes are paid by lot: if the held update passes, its author gets the pay of the whole
//!   lot. So a correct update expects exactly its own pay, and a false one nothing.
//! * Personal codes are paid for their own updates, until a check fails.
//! * The `record` has what each key has done and is owed, and `payments` transfers that.
//!
//! [`Checks`] must be on disk before a transfer or an order that follows from it leaves the node.

mod lot;
mod payments;
mod record;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use lot::{HeldUpdate, Lot};
use neuroshard_base::crypto::{Hash, PeerId};
use payments::Payments;
use record::Record;
pub use record::{MAX_PUBLIC_RECORDS, VolunteerRecord};
use serde::{Deserialize, Serialize};

use super::{AuditOrder, Orders};
use crate::{Amount, BlobRef, CodeKind, Ledger, Member, Payload, SpanId};

/// A host's lots, its open check, its record and its debts.
///
/// `Debug` and `Serialize` reveal the held updates, so neither belongs in a log or a status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checks {
    /// The first round whose updates have not been entered.
    next_round: u64,
    /// The lots that still take updates.
    lots: BTreeMap<CodeKind, Lot>,
    /// The lot whose update is being checked.
    open: Option<(CodeKind, Lot)>,
    /// The kind that the next check prefers.
    turn: CodeKind,
    /// How long the trainer must still run before the next check begins.
    rest: Duration,
    record: Record,
    payments: Payments,
    counts: CheckCounts,
    /// See [`Checks::revision`].
    revision: u64,
}

/// What a trainer reports about the check that an [`AuditOrder`] has asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    pub span: SpanId,
    /// The `end` of the order. Two checks can concern the same span.
    pub end: u64,
    pub outcome: CheckOutcome,
    /// The time that trainers have spent on it, in all attempts.
    pub time: Duration,
}

/// How a check has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckOutcome {
    /// The replay has reproduced the span, up to and including the held update.
    Passed,
    /// Two replays agree with each other, but not with the receipt for this round.
    Failed { round: u64 },
    /// The host could not replay the span, for this reason. Nobody is paid or dismissed.
    Void(String),
}

/// How many checks have ended in each way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckCounts {
    pub passed: u64,
    pub failed: u64,
    pub void: u64,
}

impl Checks {
    /// The state of a host that has had no volunteer before the open round.
    pub fn new(ledger: &Ledger) -> Self {
        Self::starting_at(ledger.open_round())
    }

    /// The state with which the host begins a successor: its debts, and whom it has barred. The
    /// lots are gone, because nobody can check their updates there. `ledger` is the old one.
    pub fn into_successor(mut self, ledger: Option<&Ledger>) -> Self {
        self.payments.close(ledger, &mut self.record);
        self.record.restart_rounds();
        Self { record: self.record, counts: self.counts, ..Self::starting_at(0) }
    }

    fn starting_at(next_round: u64) -> Self {
        Self {
            next_round,
            lots: BTreeMap::new(),
            open: None,
            turn: CodeKind::Personal,
            rest: Duration::ZERO,
            record: Record::default(),
            payments: Payments::default(),
            counts: CheckCounts::default(),
            revision: 0,
        }
    }

    /// Enters the updates of the `host`'s volunteers that have counted since the last call, and
    /// begins a check if one is due. Call it before the node drops any of its `snapshots`.
    ///
    /// Whoever knows the `seed` can tell which updates will be held, and falsify all others.
    pub fn observe(
        &mut self,
        seed: &Hash,
        ledger: &Ledger,
        host: &Member,
        snapshots: &BTreeMap<u64, BlobRef>,
    ) {
        let new = self.next_round..ledger.open_round();
        for (round, record) in ledger.rounds().iter().filter(|(n, _)| new.contains(n)) {
            let updates = record.closed.iter().flat_map(|closed| &closed.updates);
            for update in updates.filter(|it| it.place.is_some_and(|it| it.host == host.seat)) {
                let Some(kind) = update.code else { continue };
                Lot::add(&mut self.lots, kind, seed, round, update);
                if kind == CodeKind::Personal {
                    self.record.add_personal_update(round, record.plan.steps, update);
                }
            }
        }
        let mut has_changed = !new.is_empty();
        self.next_round = self.next_round.max(new.end);
        // A ledger that is behind says nothing about the spans that have been entered.
        if self.next_round == new.end {
            has_changed |= self.record.end_spans(ledger);
        }
        has_changed |= self.begin_check(ledger);
        for lot in self.lots.values_mut().chain(self.open.iter_mut().map(|(_, lot)| lot)) {
            has_changed |= lot.held.find_snapshot(ledger, snapshots);
        }
        self.revision += u64::from(has_changed);
    }

    /// Closes a lot, if a check is due. Nothing here may depend on which updates are held.
    fn begin_check(&mut self, ledger: &Ledger) -> bool {
        // After the last round there is no training to protect, and at most two lots are left.
        if self.open.is_some() || !(self.rest.is_zero() || ledger.is_finished()) {
            return false;
        }
        self.open = self.lots.remove_entry(&self.turn).or_else(|| self.lots.pop_first());
        match self.open {
            Some((CodeKind::Personal, _)) => self.turn = CodeKind::Public,
            Some((CodeKind::Public, _)) => self.turn = CodeKind::Personal,
            None => {}
        }
        self.open.is_some()
    }

    /// Notes that the trainer has run for `time`. Returns whether that ends its rest. A trainer
    /// that waits in a queue does not rest, or checks could fill all of its short jobs.
    pub fn pass_time(&mut self, time: Duration) -> bool {
        let was_resting = !self.rest.is_zero();
        self.rest = self.rest.saturating_sub(time);
        was_resting && self.rest.is_zero()
    }

    /// What the trainer should replay, once the node has all of that history that it will ever
    /// fetch. `orders` are the participant's newest.
    pub fn order(&self, ledger: &Ledger, host: &Member, orders: &Orders) -> Option<AuditOrder> {
        let HeldUpdate { span, end, snapshot, .. } = self.open.as_ref()?.1.held;
        let base = orders.training.as_ref()?.snapshot;
        let is_here = orders.first_incomplete(snapshot.max(base)) >= end;
        // A host that was slashed may have faulty hardware, which would fail every volunteer.
        let is_trusted = !ledger.convictions().is_suspended(host.seat);
        (is_here && is_trusted).then_some(AuditOrder { span, end, snapshot, dispute: None })
    }

    /// Ends the open check, if this is its result. Returns what its author has won.
    ///
    /// The lot is gone whatever the outcome. Drawing again, or carrying its pay over, would pay
    /// for the false updates in it.
    pub fn conclude(&mut self, result: &CheckResult) -> Option<Amount> {
        let is_checked = |it: &HeldUpdate| (it.span, it.end) == (result.span, result.end);
        let (kind, lot) = self.open.take_if(|(_, lot)| is_checked(&lot.held))?;
        self.revision += 1;
        self.rest = result.time.saturating_mul(REST_FACTOR);
        let mut prize = Amount(0);
        match result.outcome {
            CheckOutcome::Passed => {
                if kind == CodeKind::Public {
                    prize = lot.pay;
                }
                self.counts.passed += 1;
                self.record.add_pass(result.span.author, prize);
            }
            CheckOutcome::Failed { .. } => {
                self.counts.failed += 1;
                self.record.add_failure(result.span.author, result.end);
            }
            CheckOutcome::Void(_) => self.counts.void += 1,
        }
        Some(prize)
    }

    /// The transfer that `payer` should sign and send, until it is no longer returned. Sending it
    /// again is harmless, also after a restart.
    ///
    /// `first_transfer(height)` is the payer's first transfer in the blocks from that height on,
    /// or `None` if the node lacks them. The last one that was returned then counts as paid.
    pub fn transfer(
        &mut self,
        ledger: &Ledger,
        payer: PeerId,
        first_transfer: impl FnOnce(u64) -> Option<Payload>,
    ) -> Option<Payload> {
        let before = self.payments.clone();
        self.payments.resolve(ledger, payer, &mut self.record, first_transfer);
        let transfer = self.payments.next(ledger, payer, &self.record);
        self.revision += u64::from(self.payments != before);
        transfer
    }

    /// The keys that the host dismisses and does not seat, because a check of theirs has failed.
    pub fn failed_keys(&self) -> BTreeSet<PeerId> {
        self.record.iter().filter(|(_, it)| it.is_barred).map(|(key, _)| *key).collect()
    }

    /// Readmits a key after a failed check. Its earlier updates cannot bar it again.
    pub fn readmit(&mut self, key: &PeerId) {
        self.revision += u64::from(self.record.readmit(key, self.next_round));
    }

    /// The rounds that the node must keep for its trainer, each range with the snapshot before it.
    /// There are at most three. Serving them to others would reveal the held updates.
    pub fn kept_rounds(&self) -> Vec<Range<u64>> {
        let lots = self.lots.values().chain(self.open.iter().map(|(_, lot)| lot));
        lots.map(|lot| lot.held.snapshot..lot.held.end).collect()
    }

    /// Every personal code that has had a counted update, and the public keys that were checked.
    pub fn records(&self) -> impl Iterator<Item = (&PeerId, &VolunteerRecord)> {
        self.record.iter()
    }

    pub fn counts(&self) -> CheckCounts {
        self.counts
    }

    /// Whether a check has begun, and has no result yet.
    pub fn is_checking(&self) -> bool {
        self.open.is_some()
    }

    /// The counted updates in the lots that have no result yet.
    pub fn updates_in_lots(&self) -> u64 {
        self.lots.values().chain(self.open.iter().map(|(_, it)| it)).map(|it| it.updates).sum()
    }

    /// The pay of the public codes' updates among those.
    pub fn pay_in_lots(&self) -> Amount {
        let open = self.open.iter().filter(|(kind, _)| *kind == CodeKind::Public);
        let lots = open.map(|(_, lot)| lot).chain(self.lots.get(&CodeKind::Public));
        Amount(lots.fold(0, |sum, lot| sum.saturating_add(lot.pay.0)))
    }

    /// Grows with every change that must survive a crash.
    pub fn revision(&self) -> u64 {
        self.revision
    }
}

/// A trainer rests this many times as long as a check took, so checks get an eighth of its time.
const REST_FACTOR: u32 = 7;
