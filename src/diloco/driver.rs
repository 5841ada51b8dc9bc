//! The round driver: the one loop behind both training and audit replay.
//!
//! An auditor convicts a member whose update it cannot reproduce, so training and replay must be
//! bitwise identical. [`RoundDriver`] therefore owns the order of the phases and everything that is
//! computed in them. A [`RoundHost`] only supplies inputs and carries updates.

use std::sync::Arc;

use super::{
    Cluster, Error, NextAction, Rejection, RoundRecord, RoundResult, StepAssignment,
    aggregate_round,
};
use crate::aggregate::{Aggregator, Config, RoundLimits};
use crate::codec::UpdateId;
use crate::crypto::{Hash, PeerId};
use crate::data::Loader;
use crate::protocol::MAX_SEGMENTS;
use crate::train::{PrivateTraining, StepOutcome, StopReasons};

/// The phases of a round, in order. With fragments or overlap, `Publish` and `Apply` fall between
/// inner steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoundPhase {
    /// Fetch the inputs of this round.
    Begin(u64),
    /// Take one inner step.
    Train,
    /// Encode and publish the update of this fragment.
    Publish(usize),
    /// Collect the result of this fragment's exchange and take the outer step.
    Apply(usize),
    /// The run is complete.
    Done,
}

/// What a call of [`RoundDriver::advance`] did.
#[derive(Clone, Debug, PartialEq)]
pub enum AdvanceOutcome {
    /// Began a round.
    Begun,
    /// Nothing: the host does not have the assignment or the result yet.
    Waiting,
    /// The host has just forbidden training this round from the current state.
    LeftOut(u64),
    /// Nothing: the current round is being skipped.
    SittingOut,
    /// Took an inner step.
    Trained(InnerStep),
    /// Published an update.
    Published,
    /// Took an outer step.
    Applied {
        /// What it did.
        record: RoundRecord,
        /// Updates that did not count, and why.
        rejected: Vec<(PeerId, Rejection)>,
    },
    /// Ended a round without an outer step: too few valid updates for the rule.
    Skipped {
        /// The round; this cluster contributed nothing to it.
        record: RoundRecord,
        /// Why there is no aggregate, including the rule's own message.
        why: String,
    },
    /// Nothing: the run is complete.
    Done,
}

/// What an inner step adds to the update receipt.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct InnerStep {
    /// The step. The loss of a private step is zeroed, because it carries no noise.
    pub outcome: StepOutcome,
    /// Batches that it read.
    pub batches: u64,
    /// The privacy budget spent so far, after the last step of a private round.
    pub epsilon: Option<f64>,
    /// Root of the training state, after the last step of a segment.
    pub state: Option<Hash>,
}

/// The environment of a [`RoundDriver`]. Every method must return the same value on all ranks,
/// except [`Self::stop_request`].
pub trait RoundHost {
    /// Called at the start of every phase, for example to set timeouts.
    fn enter(&mut self, _phase: RoundPhase, _cluster: &mut Cluster) -> Result<(), Error> {
        Ok(())
    }

    /// The data to read in a round, or `None` if that is not known.
    fn assignment(
        &mut self,
        cluster: &Cluster,
        round: u64,
    ) -> Result<Option<StepAssignment>, Error>;

    /// Root of the state from which a private round starts, which seeds its noise. `None` skips it.
    fn start_state(&mut self, cluster: &Cluster, _round: u64) -> Result<Option<Hash>, Error> {
        Ok(Some(cluster.trainer().state_roots()?.root()))
    }

    /// This rank's stop request, which the next inner step shares with all ranks.
    fn stop_request(&self) -> StopReasons {
        StopReasons::NONE
    }

    /// Takes the update that `cluster` has just encoded.
    fn publish(&mut self, cluster: &Cluster, id: &UpdateId, bytes: &Arc<[u8]>)
    -> Result<(), Error>;

    /// The result of an exchange, or `None` if there is none yet.
    fn collect(&mut self, id: &UpdateId) -> Result<Option<RoundResult>, Error>;

    /// The rule and limits for the raw updates that [`Self::collect`] returns for `id`.
    fn rule(&self, _id: &UpdateId) -> (Aggregator, RoundLimits) {
        (Aggregator::new(&Config::default()), RoundLimits::default())
    }
}

/// Drives a [`Cluster`] through its rounds, one phase per call.
#[derive(Debug)]
pub struct RoundDriver<'a> {
    loader: &'a Loader,
    private: Option<&'a PrivateTraining>,
    /// The last round that was begun.
    round: Option<u64>,
    /// `private`, seeded for that round.
    private_round: Option<PrivateTraining>,
    /// The last round that was skipped.
    left_out: Option<u64>,
    steps: u64,
}

impl<'a> RoundDriver<'a> {
    /// A driver for a run of `steps` inner steps, with DP-SGD if `private` is given.
    pub fn new(steps: u64, loader: &'a Loader, private: Option<&'a PrivateTraining>) -> Self {
        Self { loader, private, round: None, private_round: None, left_out: None, steps }
    }

    /// The phase that [`Self::advance`] runs next.
    pub fn phase(&self, cluster: &Cluster) -> RoundPhase {
        let round = cluster.steps_done() / cluster.settings().inner_steps;
        match cluster.next_action(self.steps) {
            // The data is reassigned every round, because members join and leave.
            Some(NextAction::Train { .. }) if self.round != Some(round) => RoundPhase::Begin(round),
            Some(NextAction::Train { .. }) => RoundPhase::Train,
            Some(NextAction::Contribute { fragment }) => RoundPhase::Publish(fragment),
            Some(NextAction::Apply { fragment }) => RoundPhase::Apply(fragment),
            None => RoundPhase::Done,
        }
    }

    /// Runs the next phase. Collective.
    pub fn advance(
        &mut self,
        cluster: &mut Cluster,
        host: &mut dyn RoundHost,
    ) -> Result<AdvanceOutcome, Error> {
        let phase = self.phase(cluster);
        host.enter(phase, cluster)?;
        match phase {
            RoundPhase::Begin(round) => self.begin(cluster, host, round),
            RoundPhase::Train => self.train(cluster, host.stop_request()),
            RoundPhase::Publish(fragment) => {
                let mut delta = cluster.pseudo_gradient(fragment)?;
                if let Some(private) = self.private {
                    private.add_update_noise(cluster.steps_done(), &mut delta);
                }
                let (id, bytes) = cluster.contribute_values(fragment, delta)?;
                host.publish(cluster, &id, &bytes)?;
                Ok(AdvanceOutcome::Published)
            }
            RoundPhase::Apply(fragment) => apply(cluster, host, fragment),
            RoundPhase::Done => Ok(AdvanceOutcome::Done),
        }
    }

    fn begin(
        &mut self,
        cluster: &mut Cluster,
        host: &mut dyn RoundHost,
        round: u64,
    ) -> Result<AdvanceOutcome, Error> {
        let Some(assignment) = host.assignment(cluster, round)? else {
            return Ok(AdvanceOutcome::Waiting);
        };
        cluster.assign(assignment);
        if self.left_out == Some(round) {
            return Ok(AdvanceOutcome::SittingOut);
        }
        if let Some(private) = self.private {
            let Some(state) = host.start_state(cluster, round)? else {
                self.left_out = Some(round);
                return Ok(AdvanceOutcome::LeftOut(round));
            };
            self.private_round = Some(private.from_state(state));
        }
        self.round = Some(round);
        Ok(AdvanceOutcome::Begun)
    }

    fn train(&self, cluster: &mut Cluster, stop: StopReasons) -> Result<AdvanceOutcome, Error> {
        let outcome = if let Some(private) = &self.private_round {
            StepOutcome { loss: 0.0, ..private.step(self.loader, cluster.trainer_mut(), stop)? }
        } else {
            let batch = cluster.batch(self.loader)?;
            cluster.trainer_mut().step(&batch, stop)?
        };
        let (step, inner_steps) = (outcome.step, cluster.settings().inner_steps);
        let private = self.private_round.as_ref().filter(|_| step.is_multiple_of(inner_steps));
        let roots = ends_segment(step, inner_steps).then(|| cluster.trainer().state_roots());
        Ok(AdvanceOutcome::Trained(InnerStep {
            outcome,
            batches: cluster.assignment().batches,
            epsilon: private.map(|private| private.epsilon_after(step)),
            state: roots.transpose()?.map(|roots| roots.root()),
        }))
    }
}

/// Ends the round of a fragment if its result is available. When the cluster aggregates the updates
/// itself and its own does not count, that update returns to the residual.
fn apply(
    cluster: &mut Cluster,
    host: &mut dyn RoundHost,
    fragment: usize,
) -> Result<AdvanceOutcome, Error> {
    let id = cluster.update_id(fragment);
    let received = match host.collect(&id)? {
        None => return Ok(AdvanceOutcome::Waiting),
        Some(RoundResult::Updates(received)) => received,
        Some(RoundResult::OuterState { outer, moved, is_counted }) => {
            let record = cluster.take_over(fragment, outer, moved, is_counted)?;
            return Ok(AdvanceOutcome::Applied { record, rejected: Vec::new() });
        }
    };
    let codec = cluster.codec().clone();
    let (codec, layout) = (codec.as_ref(), &cluster.fragment(fragment).layout);
    let (rule, limits) = host.rule(&id);
    let aggregated = match aggregate_round(&rule, limits, &id, codec, layout, &received) {
        Ok(aggregated) => aggregated,
        // All clusters received the same updates, so all of them skip.
        Err(Error::Aggregate { rejected, source, .. }) => {
            let why = format!("{source} ({rejected} updates were rejected)");
            return Ok(AdvanceOutcome::Skipped { record: cluster.skip_outer_step(fragment)?, why });
        }
        Err(error) => return Err(error),
    };
    let me = cluster.peer();
    if !aggregated.outcome.peers.iter().any(|share| share.peer == me) {
        cluster.take_back(fragment)?;
    }
    let record = cluster.apply(fragment, &aggregated.aggregate)?;
    Ok(AdvanceOutcome::Applied { record, rejected: aggregated.rejected })
}

/// Whether the update receipt includes the state after `step`: at the end of the round, and after
/// every eighth of it, but at least ten steps apart.
fn ends_segment(step: u64, inner_steps: u64) -> bool {
    let every = inner_steps.div_ceil(MAX_SEGMENTS as u64).max(MIN_SEGMENT_STEPS);
    let step = (step + inner_steps - 1) % inner_steps + 1;
    step == inner_steps || step.is_multiple_of(every)
}

/// The number of steps of a round that precede its segment `number`.
pub fn steps_before_segment(number: usize, inner_steps: u64) -> u64 {
    let mut ends = (1..=inner_steps).filter(|step| ends_segment(*step, inner_steps));
    number.checked_sub(1).map_or(0, |before| ends.nth(before).unwrap_or(inner_steps))
}

/// Hashing a state costs about 1% of this many steps.
const MIN_SEGMENT_STEPS: u64 = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_has_at_most_eight_segments_and_its_end() {
        let ends = |inner_steps: u64| -> Vec<u64> {
            (inner_steps + 1..=2 * inner_steps).filter(|&s| ends_segment(s, inner_steps)).collect()
        };
        assert_eq!(ends(1), [2]);
        assert_eq!(ends(10), [20]);
        assert_eq!(ends(25), [35, 45, 50]);
        assert_eq!([0, 1, 2, 3, 4].map(|n| steps_before_segment(n, 25)), [0, 10, 20, 25, 25]);
        for inner_steps in 1..600 {
            let ends = ends(inner_steps);
            assert!(ends.len() <= MAX_SEGMENTS && ends.last() == Some(&(2 * inner_steps)));
        }
    }
}
