//! Trainers that lie, to test a federation. `simulate::attack` has those that only send another update.

pub(super) mod copying;

use super::TrainerFolder;
use super::WorkCounter;
use crate::diloco;
use crate::diloco::Cluster;
use crate::diloco::StepAssignment;
use crate::files;
use crate::protocol::AuditFinding;
use crate::train::StepOutcome;

/// How a trainer lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrainingLie {
    /// It computes half of the steps, and claims all.
    FewerSteps,
    /// It reads the first batch of the data again and again.
    SameBatch,
    /// It moves the weights a little between two steps of a round.
    FalseStep,
    /// It publishes the update of another member.
    CopiedUpdate,
    /// It claims half of its loss.
    ForgedLoss,
    /// It begins every round with other moments.
    ForgedMoments,
    /// It leaves out what its last update has not said.
    ForgedResidual,
    /// It does not show the states from which others could audit it.
    HiddenState,
    /// It says of every update that it audits that it is false.
    FalseAccusation,
    /// It audits nothing, and says that all updates are right.
    SleepingAuditor,
}

impl TrainingLie {
    /// All of them.
    pub const ALL: [Self; 10] = [
        Self::FewerSteps,
        Self::SameBatch,
        Self::FalseStep,
        Self::CopiedUpdate,
        Self::ForgedLoss,
        Self::ForgedMoments,
        Self::ForgedResidual,
        Self::HiddenState,
        Self::FalseAccusation,
        Self::SleepingAuditor,
    ];

    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::FewerSteps => "fewer_steps",
            Self::SameBatch => "same_batch",
            Self::FalseStep => "false_step",
            Self::CopiedUpdate => "copied_update",
            Self::ForgedLoss => "forged_loss",
            Self::ForgedMoments => "forged_moments",
            Self::ForgedResidual => "forged_residual",
            Self::HiddenState => "hidden_state",
            Self::FalseAccusation => "false_accusation",
            Self::SleepingAuditor => "sleeping_auditor",
        }
    }

    pub(super) fn before_step(self, cluster: &mut Cluster) -> Result<(), diloco::Error> {
        let (done, steps) = (cluster.steps_done(), cluster.settings().inner_steps);
        match self {
            Self::SameBatch => {
                let assignment = cluster.assignment();
                let (peer, peers, since, first) = (0, 1, done, 0);
                cluster.assign(StepAssignment { peer, peers, since, first, ..assignment });
            }
            Self::ForgedMoments if done.is_multiple_of(steps) => {
                cluster.inner_mut().reset_moments()?;
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn after_step(
        self,
        cluster: &mut Cluster,
        outcome: &StepOutcome,
        counters: &[&WorkCounter],
    ) -> Result<(), diloco::Error> {
        let (steps, batches) = (cluster.settings().inner_steps, cluster.assignment().batches);
        if cluster.steps_done() % steps != steps / 2 {
            return Ok(());
        }
        match self {
            Self::FewerSteps => {
                let left_out = steps - steps / 2;
                cluster.skip(left_out);
                let state = cluster.trainer().state_roots()?.root();
                for work in counters {
                    (0..left_out).for_each(|_| work.add(outcome, batches));
                    work.add_state(state);
                }
            }
            Self::FalseStep => {
                let tensors = cluster.fragment(0).tensors.clone();
                let mut weights = vec![0.0; cluster.outer(0).weights().len()];
                cluster.trainer().read_tensors(&tensors, &mut weights)?;
                weights.iter_mut().for_each(|weight| *weight *= 1.0001);
                cluster.trainer_mut().write_tensors(&tensors, &weights)?;
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn before_update(self, cluster: &mut Cluster, work: &WorkCounter) {
        match self {
            Self::ForgedResidual => cluster.forget_residuals(),
            Self::ForgedLoss => work.halve_loss(),
            _ => {}
        }
    }

    pub(super) fn after_update(
        self,
        folder: &TrainerFolder,
        step: u64,
    ) -> Result<(), diloco::Error> {
        if self == Self::HiddenState {
            files::remove_dir(&folder.state(step))?;
        }
        Ok(())
    }

    /// What it says of every update that it should audit.
    pub(super) fn finding(self) -> Option<AuditFinding> {
        match self {
            Self::FalseAccusation => Some(AuditFinding::Update),
            Self::SleepingAuditor => Some(AuditFinding::Equal),
            _ => None,
        }
    }
}
