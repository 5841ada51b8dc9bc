//! Replays another member's update from its previous state and the agreed weights.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::dir::is_connection_lost;
use super::exchange::SpoolExchange;
use super::{MemberJob, WorkCounter};
use crate::codec::UpdateId;
use crate::crypto::Hash;
use crate::diloco::{
    AdvanceOutcome, Cluster, RoundHost, RoundResult, StepAssignment, steps_before_segment,
};
use crate::error_chain::one_line;
use crate::protocol::AuditFinding;
use crate::spool::{AuditOrder, ExchangeResult, StateBefore};
use crate::train::{StopReasons, all_reduce_or};
use crate::{diloco, train};

/// An audit of one update.
pub(super) struct UpdateAudit<'a> {
    pub order: &'a AuditOrder,
    /// The directory with the member's own state after its previous update.
    pub state: &'a Path,
    /// What the member trains.
    pub job: &'a MemberJob<'a>,
    /// Supplies the results of exchanges.
    pub link: &'a SpoolExchange,
    /// How long another rank may be silent.
    pub timeout: Duration,
    pub stop_request: &'a dyn Fn() -> StopReasons,
}

/// The host of the round driver during a replay. It reads from the audit order instead of the
/// spool, and compares the update with the receipt instead of publishing it.
struct Replay<'a> {
    audit: &'a UpdateAudit<'a>,
    /// The result of the exchange before the audited one.
    previous: Option<ExchangeResult>,
    work: WorkCounter,
    finding: Option<AuditFinding>,
}

impl UpdateAudit<'_> {
    /// Replays the update and compares it with its receipt. Returns `None` after a stop request,
    /// or if this machine cannot replay it. Collective.
    pub fn run(&self) -> Result<Option<AuditFinding>, diloco::Error> {
        let outcome = self.replay();
        let failure = match &outcome {
            Ok(_) => 0,
            Err(error) if is_connection_lost(error) => return outcome,
            Err(error) if is_numerical(error) => BAD_NUMBERS,
            Err(error) => {
                tracing::warn!("an audit has failed: {}", one_line(error));
                OTHER_FAILURE
            }
        };
        // The state is untrusted and must not bring down this trainer. All ranks must agree.
        match all_reduce_or(self.job.resumes[0].mesh.world().as_ref(), failure)? {
            0 => outcome,
            all if all & BAD_NUMBERS != 0 => Ok(Some(AuditFinding::Training { right_steps: 0 })),
            _ => Ok(None),
        }
    }

    fn replay(&self) -> Result<Option<AuditFinding>, diloco::Error> {
        let exchange = self.order.receipt.exchange;
        let previous = match exchange.checked_sub(1) {
            None => None,
            Some(before) => match self.link.result(before)? {
                None => return Ok(None),
                found => found,
            },
        };
        let size = self.size_in(exchange);
        // This trainer has not heard of the larger model yet.
        let Some(resume) = self.job.resumes.get(size) else { return Ok(None) };
        let Some(mut cluster) = self.restore(size, previous.as_ref())? else {
            return Ok(Some(AuditFinding::NoState));
        };
        resume.mesh.world().set_timeout(self.timeout);
        cluster.trainer_mut().set_timeout(self.timeout);
        let mut driver = self.job.driver(size);
        let mut host = Replay { audit: self, previous, work: WorkCounter::new(0), finding: None };
        loop {
            match driver.advance(&mut cluster, &mut host)? {
                AdvanceOutcome::Begun | AdvanceOutcome::Applied { .. } => {}
                AdvanceOutcome::Trained(step) if step.outcome.stop.is_empty() => {
                    host.work.add_step(&step);
                }
                // The run has no step left from which the update could have come.
                AdvanceOutcome::Done => return Ok(Some(AuditFinding::Work)),
                // The update was compared, an input is missing, or a stop was requested.
                _ => return Ok(host.finding),
            }
        }
    }

    /// The cluster from which the member started, grown to `size`. `None` if the state that it
    /// supplied is unusable.
    fn restore(
        &self,
        size: usize,
        previous: Option<&ExchangeResult>,
    ) -> Result<Option<Cluster>, diloco::Error> {
        let resumes = &self.job.resumes;
        let Some(StateBefore { exchange, hash, .. }) = self.order.before else {
            let mut cluster = resumes[size].begin(StepAssignment::new(0, 1))?;
            if let Some(previous) = previous {
                cluster.adopt(0, previous.outer.clone(), previous.moved)?;
                cluster.skip_to_round(0);
            }
            return Ok(Some(cluster));
        };
        let first = self.size_in(exchange);
        let mut cluster = match Cluster::load_own_state(self.state, &resumes[first], exchange, hash)
        {
            Ok(cluster) => cluster,
            Err(error) if is_connection_lost(&error) => return Err(error),
            Err(_) => return Ok(None),
        };
        for resume in &resumes[first + 1..=size] {
            cluster = cluster.grow(resume, &self.state.join("growth"))?;
        }
        Ok(Some(cluster))
    }

    /// How often the model had grown when the steps for an exchange were taken.
    fn size_in(&self, exchange: u64) -> usize {
        self.order.growths.iter().filter(|growth| **growth < exchange).count()
    }
}

impl RoundHost for Replay<'_> {
    /// A trainer with too little memory for its assignment reads less, and claims fewer tokens.
    fn assignment(
        &mut self,
        _: &Cluster,
        round: u64,
    ) -> Result<Option<StepAssignment>, diloco::Error> {
        let (order, job) = (self.audit.order, self.audit.job.resumes[0].plan);
        let claimed =
            order.receipt.tokens / order.receipt.steps.max(1) / job.tokens_per_step.max(1);
        Ok(order.assignments.get(&round).map(|assigned| StepAssignment {
            batches: claimed.clamp(1, assigned.batches.max(1)),
            ..*assigned
        }))
    }

    fn stop_request(&self) -> StopReasons {
        (self.audit.stop_request)()
    }

    fn collect(&mut self, _: &UpdateId) -> Result<Option<RoundResult>, diloco::Error> {
        let (Some(before), Some(previous)) = (self.audit.order.before, &self.previous) else {
            self.finding = Some(AuditFinding::Work);
            return Ok(None);
        };
        let (outer, moved) = (previous.outer.clone(), previous.moved);
        Ok(Some(RoundResult::OuterState { outer, moved, is_counted: before.is_counted }))
    }

    fn publish(
        &mut self,
        cluster: &Cluster,
        id: &UpdateId,
        bytes: &Arc<[u8]>,
    ) -> Result<(), diloco::Error> {
        let (receipt, job) = (&self.audit.order.receipt, self.audit.job.resumes[0].plan);
        let (done, state) = (self.work.take(), cluster.own_state_hash()?);
        let tokens = done.batches * job.tokens_per_step;
        let is_whole = (receipt.steps, receipt.tokens, receipt.epsilon_millionths)
            == (done.steps, tokens, done.epsilon_millionths);
        let loss = receipt.loss_micronats;
        // A trainer that restarted in the middle of the round may not know the first states.
        let unknown = done.states.len().saturating_sub(receipt.states.len());
        let mut pairs = done.states.iter().skip(unknown).zip(&receipt.states);
        let right = unknown + pairs.position(|(a, b)| a != b).unwrap_or(receipt.states.len());
        let right_steps = steps_before_segment(right, cluster.settings().inner_steps) as u32;
        self.finding = Some(if id.round != receipt.exchange || right != done.states.len() {
            AuditFinding::Training { right_steps }
        } else if Hash(*blake3::hash(bytes).as_bytes()) != receipt.update.hash {
            AuditFinding::Update
        } else if receipt.state != Some(state) {
            AuditFinding::Training { right_steps }
        } else if is_whole && loss == done.loss_micronats.saturating_add(1) {
            AuditFinding::ForcedError
        } else if is_whole && loss == done.loss_micronats {
            AuditFinding::Equal
        } else {
            AuditFinding::Work
        });
        Ok(())
    }
}

/// Whether the audited state itself caused the error. If so, the member cannot have computed its
/// update from that state.
fn is_numerical(error: &diloco::Error) -> bool {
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
