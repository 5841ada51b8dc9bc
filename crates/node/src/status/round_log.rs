//! The recent rounds as this node has seen them, and its member's totals over the whole run.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_diloco::history::OuterStep;
use neuroshard_diloco::spool::UpdateWork;
use neuroshard_protocol::{ClosedRound, Ledger, Seat, UpdateReceipt};

use super::from_ledger::counted_tokens;
use super::overview::MeanRound;
use super::{OwnContribution, OwnWork, RoundStatus, unix_time};

pub(crate) struct RoundLog {
    /// The last rounds, the newest last.
    pub(super) closed: VecDeque<RoundStatus>,
    contribution: OwnContribution,
    /// Updates that this node rejects, by round.
    refused: BTreeMap<u64, Vec<(PeerId, String)>>,
    /// The trainer's work for pending rounds, and when it was submitted.
    trained: BTreeMap<u64, (OwnWork, Instant)>,
    closed_at: Instant,
    /// Whether the node was current when the last round closed.
    was_current: bool,
    /// Whether this member's trainer is working on a span of its own.
    pub is_training: bool,
}

/// What a node knows about a closing round, besides the ledger.
pub(super) struct Closing {
    /// This member.
    pub seat: Seat,
    /// Whether the node is current. One that catches up sees rounds close faster than they did.
    pub is_current: bool,
    /// The part of its steps that a trainer takes before the previous round has closed.
    pub overlap: f64,
}

impl RoundLog {
    /// Continues with the rounds and totals of an earlier run of the node.
    pub(super) fn new(closed: Vec<RoundStatus>, contribution: OwnContribution) -> Self {
        Self {
            closed: closed.into(),
            contribution,
            refused: BTreeMap::new(),
            trained: BTreeMap::new(),
            closed_at: Instant::now(),
            was_current: false,
            is_training: false,
        }
    }

    /// An update that this node does not hold, and why.
    pub fn refuse(&mut self, round: u64, member: PeerId, why: String) {
        let refused = self.refused.entry(round).or_default();
        if !refused.iter().any(|(id, _)| *id == member) {
            refused.push((member, why));
        }
    }

    /// The trainer of this member has worked for a round.
    pub fn add_work(&mut self, ledger: &Ledger, receipt: &UpdateReceipt, work: &UpdateWork) {
        let round = receipt.round;
        let Some(plan) = ledger.rounds().get(round).map(|record| &record.plan) else { return };
        let batches = u64::from(receipt.batches);
        let batch_time = work.batch_time(plan.steps, receipt.batches);
        let own = OwnWork {
            tokens: (batches * plan.steps).saturating_mul(ledger.rules().batch_tokens),
            model_size: plan.size,
            batches_per_step: batches,
            loss: receipt.result.mean_loss().filter(|loss| loss.is_finite()),
            epsilon: receipt.result.epsilon_millionths.map(|epsilon| epsilon as f64 / 1e6),
            batch_seconds: batch_time.map(|time| time.as_secs_f64()),
            computed_seconds: work.computed_ms as f64 / 1e3,
            waited_seconds: 0.0,
        };
        // What the trainer has waited before this update belongs to the previous round.
        let before = self.closed.iter_mut().find(|done| done.round + 1 == round);
        if let Some(before) = before.and_then(|done| done.own.as_mut()) {
            let measured = work.waited_ms as f64 / 1e3;
            self.contribution.waited_seconds += measured - before.waited_seconds;
            before.waited_seconds = measured;
        }
        // The round may have ended without it, and a restart finds old updates in the spool.
        let Some(done) = self.closed.iter_mut().find(|done| done.round == round) else {
            self.trained.insert(round, (own, Instant::now()));
            return;
        };
        if done.own.is_none() {
            done.own = Some(own);
            self.contribution.add_seconds(&own);
        }
    }

    /// How long this member's trainer takes for one batch of the current model: the median of its
    /// last rounds, scaled by FLOPs if the model had another size then.
    pub fn batch_time(&self, ledger: &Ledger) -> Option<Duration> {
        let rules = ledger.rules();
        let pending = self.trained.values().rev().map(|(own, _)| *own);
        let recent = pending.chain(self.closed.iter().rev().filter_map(|done| done.own));
        let nanos = recent.take(TIMED_ROUNDS).filter_map(|own| {
            let nanos = (1e9 * own.batch_seconds?) as u64;
            Some(rules.scale_work(nanos, ledger.charter().model_size, own.model_size))
        });
        let mut nanos: Vec<_> = nanos.collect();
        nanos.sort_unstable();
        // Of two samples the lower one, because a trainer's first round is slow.
        nanos.get(nanos.len().checked_sub(1)? / 2).copied().map(Duration::from_nanos)
    }

    /// The mean duration of the recent rounds.
    pub fn usual_seconds(&self) -> Option<f64> {
        Some(MeanRound::new(self.closed.iter())?.seconds)
    }

    /// Adds a round that has just closed, unless it is known. The caller completes its status.
    pub(super) fn close(
        &mut self,
        ledger: &Ledger,
        closed: &ClosedRound,
        closing: &Closing,
    ) -> Option<&mut RoundStatus> {
        let round = closed.plan.round;
        if self.closed.back().is_some_and(|last| last.round >= round) {
            return None;
        }
        let mut done = RoundStatus::new(ledger, closed, unix_time());
        let opened_at = std::mem::replace(&mut self.closed_at, Instant::now());
        done.seconds = opened_at.elapsed().as_secs_f64();
        let is_next = self.closed.back().is_some_and(|last| last.round + 1 == round);
        let was_current = std::mem::replace(&mut self.was_current, closing.is_current);
        done.is_timed = was_current && closing.is_current && is_next && !closed.updates.is_empty();
        done.was_training = done.is_timed && self.is_training;
        done.refused = self.refused.remove(&round).unwrap_or_default();
        // Its author may have replaced it, or only this node's copy was damaged.
        done.refused.retain(|(id, _)| !done.counted.contains(id));
        // An estimate, until the trainer's next update brings its own measurement.
        done.own = self.trained.remove(&round).map(|(own, since)| {
            let idle = since.elapsed().as_secs_f64() - closing.overlap * own.computed_seconds;
            OwnWork { waited_seconds: idle.max(0.0), ..own }
        });
        self.refused.retain(|&number, _| number > round);
        self.trained.retain(|&number, _| number > round);
        let given = &mut self.contribution;
        if let Some(own) = &done.own {
            given.add_seconds(own);
        }
        for update in &closed.updates {
            let batches = u64::from(update.receipt.batches) * closed.plan.steps;
            let tokens = batches.saturating_mul(ledger.rules().batch_tokens);
            if update.seat == closing.seat {
                given.updates += 1;
                given.tokens = given.tokens.saturating_add(tokens);
            } else {
                given.others_tokens = given.others_tokens.saturating_add(tokens);
            }
        }
        self.closed.push_back(done);
        self.closed.drain(..self.closed.len().saturating_sub(SHOWN_ROUNDS));
        self.closed.back_mut()
    }

    /// Records the outer step that this node has taken for a round. Returns whether it is news: a
    /// node may take a step twice, or take those of rounds that it never saw.
    pub(super) fn note_outer_step(
        &mut self,
        round: u64,
        step: &OuterStep,
        state_after: Hash,
    ) -> bool {
        let mut newest = self.closed.iter_mut().rev();
        let Some(done) = newest.find(|done| done.round == round) else { return false };
        done.skipped = done.skipped.take().or_else(|| step.skipped.clone());
        done.down_weighted.clone_from(&step.outvoted);
        done.outer_state.replace(state_after).is_none()
    }

    /// This member has replayed and attested a span with this many tokens.
    pub(super) fn add_replay(&mut self, tokens: u64) {
        self.contribution.replayed_tokens =
            self.contribution.replayed_tokens.saturating_add(tokens);
    }

    /// This member's totals. The rounds that this node has not seen count as the work of others,
    /// so that its coverage is never overstated.
    pub(super) fn contribution(&mut self, ledger: &Ledger) -> OwnContribution {
        let given = &mut self.contribution;
        let others = counted_tokens(ledger).saturating_sub(given.tokens);
        given.others_tokens = given.others_tokens.max(others).max(given.replayed_tokens);
        *given
    }
}

impl OwnContribution {
    fn add_seconds(&mut self, work: &OwnWork) {
        self.computed_seconds += work.computed_seconds;
        self.waited_seconds += work.waited_seconds;
    }
}

const SHOWN_ROUNDS: usize = 256;
/// The window of the median in [`RoundLog::batch_time`].
const TIMED_ROUNDS: usize = 5;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::example;
    use crate::test_ledger::founded;

    #[test]
    fn the_batch_time_survives_a_restart_and_ignores_one_slow_round() {
        let ledger = founded(&[(1, 1)]);
        assert_eq!(RoundLog::new(Vec::new(), OwnContribution::default()).batch_time(&ledger), None);
        let mut status = example();
        status.rounds[2].own.as_mut().unwrap().batch_seconds = Some(900.0);
        let time = RoundLog::new(status.rounds, status.contribution).batch_time(&ledger);
        assert_eq!(time, Some(Duration::from_millis(250)));
    }
}
