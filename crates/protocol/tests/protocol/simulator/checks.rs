//! An honest host's checks and payments: the real [`Checks`], driven as its node does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use neuroshard_protocol::participant::{AuditOrder, CheckOutcome, CheckResult, Checks};
use neuroshard_protocol::{AuditFinding, Payload};

use super::node::{Context, Node};
use super::scenario::{Millis, SECOND};
use super::work::{Truth, digest};

const RESEND_INTERVAL: Millis = 30 * SECOND;

/// It survives a crash, like the node's file.
#[derive(Default)]
pub struct Checking {
    /// `None` until the member has had places.
    pub checks: Option<Checks>,
    /// What the trainer should replay.
    pub order: Option<AuditOrder>,
    /// The trainer's time on that so far, in all attempts.
    pub spent: Millis,
    /// The time of each check that has ended.
    pub times: Vec<Millis>,
    /// The transfers from its account, by the height of their block.
    pub transfers: BTreeMap<u64, Payload>,
    result: Option<CheckResult>,
    /// The rounds and the snapshots in the trainer's spool.
    rounds: BTreeSet<u64>,
    snapshots: BTreeSet<u64>,
    sent: Option<(Payload, Millis)>,
    counted_at: Millis,
}

impl Checking {
    pub fn lose_spool(&mut self) {
        self.rounds.clear();
        self.snapshots.clear();
        self.order = None;
    }

    /// The trainer has replayed the order.
    pub fn finish(&mut self, order: &AuditOrder, truth: &Truth) {
        let has_history = (order.snapshot == 0 || self.snapshots.contains(&order.snapshot))
            && (order.snapshot..order.end).all(|round| self.rounds.contains(&round));
        let outcome = match has_history {
            true => truth.check(order),
            false => CheckOutcome::Void("the history is gone".into()),
        };
        let time = std::mem::take(&mut self.spent);
        self.times.push(time);
        let time = Duration::from_millis(time);
        self.result = Some(CheckResult { span: order.span, end: order.end, outcome, time });
        self.order = None;
    }
}

impl Node {
    /// Counts the time since the last call toward the trainer's rest.
    pub fn rest_from_checks(&mut self, now: Millis) {
        let time = now - std::mem::replace(&mut self.checking.counted_at, now);
        let Some(checks) = &mut self.checking.checks else { return };
        let trains = self.ledger.members().by_key(&self.id).is_some_and(|own| own.is_trainer());
        if (self.trainer.has_job() || !trains) && checks.pass_time(Duration::from_millis(time)) {
            self.change_inventory();
        }
    }

    /// Precedes the participant's step.
    pub fn observe_checks(&mut self) {
        let Self { ledger, checking, inventory, .. } = self;
        let Some(own) = ledger.members().by_key(&self.id).filter(|_| self.is_honest) else {
            return;
        };
        if checking.checks.is_none() && own.grant.places > 0 {
            checking.checks = Some(Checks::new(ledger));
        }
        let Some(checks) = &mut checking.checks else { return };
        if let Some(result) = checking.result.take() {
            checks.conclude(&result).expect("the result is that of the open check");
        }
        let seed = digest(&("checks", ledger.rules().federation, own.seat));
        checks.observe(&seed, ledger, own, &inventory.snapshots);
        inventory.failed_checks = checks.failed_keys();
    }

    /// Follows the participant's step. Returns the transfer to send.
    pub fn plan_checks(&mut self, context: &Context) -> Option<Payload> {
        let Self { ledger, checking, inventory, orders, .. } = self;
        let own = ledger.members().by_key(&self.id)?;
        let checks = checking.checks.as_mut()?;
        checking.order = checks.order(ledger, own, orders);
        let kept = checks.kept_rounds();
        checking.rounds.retain(|round| kept.iter().any(|range| range.contains(round)));
        checking.rounds.extend(&orders.history);
        checking.snapshots.retain(|round| kept.iter().any(|range| range.start == *round));
        checking.snapshots.extend(inventory.snapshots.keys());

        let first_transfer = |height| Some(checking.transfers.range(height..).next()?.1.clone());
        let transfer = checks.transfer(ledger, own.key, first_transfer)?;
        let is_recent = |(sent, at): &(Payload, Millis)| {
            *sent == transfer && context.now < at + RESEND_INTERVAL
        };
        if checking.sent.as_ref().is_some_and(is_recent) {
            return None;
        }
        checking.sent = Some((transfer.clone(), context.now));
        Some(transfer)
    }
}

impl Truth {
    /// What a replay of a volunteer's span up to `order.end` finds.
    pub fn check(&self, order: &AuditOrder) -> CheckOutcome {
        match self.replays[&order.span].finding {
            AuditFinding::Differs { round, .. } if round < order.end => {
                CheckOutcome::Failed { round }
            }
            _ => CheckOutcome::Passed,
        }
    }

    /// The batches that a check computes. A difference is confirmed by a second replay.
    pub fn check_batches(&self, order: &AuditOrder) -> u64 {
        let first = order.span.first;
        let rounds = match self.check(order) {
            CheckOutcome::Failed { round } => 2 * (round + 1 - first),
            _ if self.is_late(&order.span) => 1,
            _ => order.end - first,
        };
        rounds * self.closed[first as usize].plan.steps
    }
}
