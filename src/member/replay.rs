//! Computes the update of another member again, from its last state and the agreed weights.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::MemberJob;
use super::WorkCounter;
use super::exchange::SpoolExchange;
use super::folder::is_connection_lost;
use super::trainer::InnerSteps;
use super::trainer::steps_before_segment;
use crate::codec::UpdateId;
use crate::crypto::Hash;
use crate::diloco;
use crate::diloco::Cluster;
use crate::diloco::NextAction;
use crate::diloco::StepAssignment;
use crate::error_chain::one_line;
use crate::protocol::AuditFinding;
use crate::spool::AuditOrder;
use crate::spool::StateBefore;
use crate::spool::UpdateWork;
use crate::train;
use crate::train::StopReasons;
use crate::train::all_reduce_or;

/// An audit of one update.
pub(super) struct UpdateAudit<'a> {
    pub order: &'a AuditOrder,
    /// The folder with the member's own state after its last update.
    pub state: &'a Path,
    /// What the member trains.
    pub job: &'a MemberJob<'a>,
    /// Knows what the exchanges came to.
    pub link: &'a SpoolExchange,
    /// How long another rank may be silent.
    pub timeout: Duration,
}

impl UpdateAudit<'_> {
    /// Computes the update, and compares. `None` if `vote` asks to stop, or if this machine cannot compute it.
    /// Collective.
    pub fn run(
        &self,
        vote: &dyn Fn() -> StopReasons,
    ) -> Result<Option<AuditFinding>, diloco::Error> {
        let outcome = self.compute(vote);
        let failure = match &outcome {
            Ok(_) => 0,
            Err(error) if is_connection_lost(error) => return outcome,
            Err(error) if is_of_the_numbers(error) => BAD_NUMBERS,
            Err(error) => {
                tracing::warn!("an audit has failed: {}", one_line(error));
                OTHER_FAILURE
            }
        };
        // The state comes from a stranger, and must not end this trainer. All ranks must say the same.
        match all_reduce_or(self.job.resumes[0].mesh.world().as_ref(), failure)? {
            0 => outcome,
            all if all & BAD_NUMBERS != 0 => Ok(Some(AuditFinding::Training { right_steps: 0 })),
            _ => Ok(None),
        }
    }

    fn compute(
        &self,
        vote: &dyn Fn() -> StopReasons,
    ) -> Result<Option<AuditFinding>, diloco::Error> {
        let receipt = &self.order.receipt;
        let taken = match receipt.exchange.checked_sub(1) {
            None => None,
            Some(before) => match self.link.result(before)? {
                None => return Ok(None),
                found => found,
            },
        };
        let begins = self.order.before.map_or(receipt.exchange, |before| before.exchange);
        let (begins, now) = (self.size_in(begins), self.size_in(receipt.exchange));
        // This trainer has not heard of the larger model yet.
        if now >= self.job.resumes.len() {
            return Ok(None);
        }
        let mut cluster = match self.order.before {
            None => self.job.resumes[now].begin(StepAssignment::new(0, 1))?,
            Some(StateBefore { exchange, hash, .. }) => {
                match Cluster::load_own_state(
                    self.state,
                    &self.job.resumes[begins],
                    (exchange, hash),
                ) {
                    Ok(cluster) => cluster,
                    Err(error) if is_connection_lost(&error) => return Err(error),
                    Err(_) => return Ok(Some(AuditFinding::NoState)),
                }
            }
        };
        if self.order.before.is_some() {
            for resume in &self.job.resumes[begins + 1..=now] {
                cluster = cluster.grow(resume, &self.state.join("growth"))?;
            }
        }
        if let (None, Some(taken)) = (self.order.before, &taken) {
            cluster.adopt(0, taken.outer.clone(), taken.moved)?;
            cluster.skip_to_round(0);
        }
        self.job.resumes[now].mesh.world().set_timeout(self.timeout);
        cluster.trainer_mut().set_timeout(self.timeout);
        let (steps, work) = (self.job.resumes[now].plan.train.steps, WorkCounter::new(0));
        let (mut assigned, mut private) = (None, None);
        loop {
            match cluster.next_action(steps) {
                None => return Ok(Some(AuditFinding::Work)),
                Some(NextAction::Train { .. }) => {
                    let round = cluster.steps_done() / cluster.settings().inner_steps;
                    if assigned != Some(round) {
                        assigned = Some(round);
                        let Some(assignment) = self.assignment(round) else { return Ok(None) };
                        cluster.assign(assignment);
                        if let Some(training) = self.job.private {
                            let state = cluster.trainer().state_roots()?.root();
                            private = Some(training.from_state(state));
                        }
                    }
                    let (loader, private) = (self.job.loader, private.as_ref());
                    let inner = InnerSteps { loader, private, counters: &[&work] };
                    if !inner.step(&mut cluster, vote())?.stop.is_empty() {
                        return Ok(None);
                    }
                }
                Some(NextAction::Apply { fragment }) => {
                    let (Some(before), Some(taken)) = (self.order.before, &taken) else {
                        return Ok(Some(AuditFinding::Work));
                    };
                    let outer = (taken.outer.clone(), taken.moved);
                    cluster.take_over(fragment, outer, before.is_counted)?;
                }
                Some(NextAction::Contribute { fragment }) => {
                    let update = self.job.contribute(&mut cluster, fragment)?;
                    return self.compare(&cluster, update, &work.take()).map(Some);
                }
            }
        }
    }

    /// How often the model had grown when the steps for an exchange were done.
    fn size_in(&self, exchange: u64) -> usize {
        self.order.growths.iter().filter(|growth| **growth < exchange).count()
    }

    /// What the member reads in a round. If its trainer has memory for less than the ledger gives it, the receipt
    /// has fewer tokens.
    fn assignment(&self, round: u64) -> Option<StepAssignment> {
        let assigned = self.order.assignments.get(&round)?;
        let (receipt, job) = (&self.order.receipt, self.job.resumes[0].plan);
        let claimed = receipt.tokens / receipt.steps.max(1) / job.tokens_per_step.max(1);
        Some(StepAssignment { batches: claimed.clamp(1, assigned.batches.max(1)), ..*assigned })
    }

    fn compare(
        &self,
        cluster: &Cluster,
        (about, bytes): (UpdateId, Arc<[u8]>),
        done: &UpdateWork,
    ) -> Result<AuditFinding, diloco::Error> {
        let (receipt, job) = (&self.order.receipt, self.job.resumes[0].plan);
        let state = cluster.own_state_hash()?;
        let tokens = done.batches * job.tokens_per_step;
        let is_whole = (receipt.steps, receipt.tokens, receipt.epsilon_millionths)
            == (done.steps, tokens, done.epsilon_millionths);
        let loss = receipt.loss_micronats;
        // A trainer that has started again in the middle of the round may not know the first states.
        let unknown = done.states.len().saturating_sub(receipt.states.len());
        let mut pairs = done.states.iter().skip(unknown).zip(&receipt.states);
        let right = unknown + pairs.position(|(a, b)| a != b).unwrap_or(receipt.states.len());
        let right_steps = steps_before_segment(right, cluster.settings().inner_steps) as u32;
        Ok(if about.round != receipt.exchange || right != done.states.len() {
            AuditFinding::Training { right_steps }
        } else if Hash(*blake3::hash(&bytes).as_bytes()) != receipt.update.hash {
            AuditFinding::Update
        } else if receipt.state != Some(state) {
            AuditFinding::Training { right_steps }
        } else if is_whole && loss == done.loss_micronats.saturating_add(1) {
            AuditFinding::ForcedError
        } else if is_whole && loss == done.loss_micronats {
            AuditFinding::Equal
        } else {
            AuditFinding::Work
        })
    }
}

/// Whether the audited numbers have caused an error. Then the member cannot have computed its update from them.
fn is_of_the_numbers(error: &diloco::Error) -> bool {
    let is_in_training = |error: &train::Error| match error {
        train::Error::ThisRankFailed(inner) => matches!(**inner, train::Error::NonFinite { .. }),
        other => matches!(other, train::Error::NonFinite { .. }),
    };
    match error {
        diloco::Error::Update { .. } | diloco::Error::NonFinite { .. } => true,
        diloco::Error::Train(error) => is_in_training(error),
        _ => false,
    }
}

const BAD_NUMBERS: u64 = 1;
const OTHER_FAILURE: u64 = 2;
