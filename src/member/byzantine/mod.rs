//! Byzantine trainers, for testing a federation. Attacks on the update alone are shared with the
//! simulator, in `simulate::attack`.

mod copying;

use std::path::{Path, PathBuf};
use std::str::FromStr;

use copying::CopyingExchange;

use super::{Behavior, WorkCounter};
use crate::crypto::PeerId;
use crate::diloco::{
    Cluster, Error, Exchange, InnerStep, Resume, RoundPhase, StepAssignment, fragments,
};
use crate::files;
use crate::genesis::Genesis;
use crate::protocol::AuditFinding;
use crate::simulate::attack::{AttackKind, AttackingExchange};

/// An attack by a member, as `--lie` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberAttack {
    /// The member trains honestly but publishes a different update.
    Update(AttackKind),
    /// The trainer itself cheats.
    Training(TrainingAttack),
}

impl MemberAttack {
    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Update(kind) => kind.name(),
            Self::Training(attack) => attack.name(),
        }
    }

    fn all() -> impl Iterator<Item = Self> {
        let updates = AttackKind::ALL.into_iter().filter(|kind| kind.is_possible_alone());
        updates.map(Self::Update).chain(TrainingAttack::ALL.map(Self::Training))
    }
}

/// A name that is not that of a [`MemberAttack`].
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("one of {}", MemberAttack::all().map(MemberAttack::name).collect::<Vec<_>>().join(", "))]
pub struct UnknownAttack;

impl FromStr for MemberAttack {
    type Err = UnknownAttack;

    fn from_str(name: &str) -> Result<Self, UnknownAttack> {
        Self::all().find(|attack| attack.name() == name).ok_or(UnknownAttack)
    }
}

/// How a trainer cheats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrainingAttack {
    /// It computes half of the steps, and claims all.
    FewerSteps,
    /// It repeats the first batch of the dataset.
    SameBatch,
    /// It moves the weights a little between two steps of a round.
    FalseStep,
    /// It publishes the update of another member.
    CopiedUpdate,
    /// It claims half of its loss.
    ForgedLoss,
    /// It starts every round with forged optimizer moments.
    ForgedMoments,
    /// It drops its residual.
    ForgedResidual,
    /// It withholds the states that its auditors need.
    HiddenState,
    /// It accuses every member that it audits.
    FalseAccusation,
    /// It approves every update without replaying it.
    SleepingAuditor,
}

impl TrainingAttack {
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
}

/// The [`Behavior`] of a member that runs an attack.
#[derive(Debug)]
pub struct Byzantine {
    attack: MemberAttack,
    /// Attackers with different indices send different noise.
    index: usize,
    blobs: PathBuf,
}

impl Byzantine {
    /// The member `peer`, whose node stores the updates that it fetches in `blobs`.
    pub fn new(attack: MemberAttack, genesis: &Genesis, peer: PeerId, blobs: PathBuf) -> Self {
        let mut keys: Vec<_> = genesis.members.iter().map(|member| member.key).collect();
        keys.sort();
        let index = keys.iter().position(|key| *key == peer).unwrap_or(keys.len());
        Self { attack, index, blobs }
    }

    fn training_attack(&self) -> Option<TrainingAttack> {
        if let MemberAttack::Training(attack) = self.attack { Some(attack) } else { None }
    }
}

impl Behavior for Byzantine {
    fn wrap_exchange(
        &self,
        inner: Box<dyn Exchange>,
        job: &Resume<'_>,
    ) -> Result<Box<dyn Exchange>, Error> {
        let fragments = fragments(&job.plan.dims, job.settings.fragments);
        let layouts = fragments.into_iter().map(|fragment| fragment.layout).collect();
        let codec = job.codec.clone();
        Ok(match self.attack {
            MemberAttack::Training(TrainingAttack::CopiedUpdate) => {
                Box::new(CopyingExchange { inner, blobs: self.blobs.clone(), codec, layouts })
            }
            MemberAttack::Training(_) => inner,
            MemberAttack::Update(kind) => {
                let exchange = AttackingExchange::new(inner, kind, self.index, codec, layouts);
                Box::new(exchange.map_err(Error::exchange)?)
            }
        })
    }

    fn before_phase(
        &self,
        phase: RoundPhase,
        cluster: &mut Cluster,
        work: &WorkCounter,
    ) -> Result<(), Error> {
        let Some(attack) = self.training_attack() else { return Ok(()) };
        let (done, steps) = (cluster.steps_done(), cluster.settings().inner_steps);
        match (attack, phase) {
            (TrainingAttack::SameBatch, RoundPhase::Train) => {
                let batches = cluster.assignment().batches;
                cluster.assign(StepAssignment {
                    since: done,
                    batches,
                    ..StepAssignment::new(0, 1)
                });
            }
            (TrainingAttack::ForgedMoments, RoundPhase::Train) if done.is_multiple_of(steps) => {
                cluster.inner_mut().reset_moments()?;
            }
            (TrainingAttack::ForgedResidual, RoundPhase::Publish(_)) => cluster.forget_residuals(),
            (TrainingAttack::ForgedLoss, RoundPhase::Publish(_)) => work.halve_loss(),
            _ => {}
        }
        Ok(())
    }

    fn after_step(
        &self,
        cluster: &mut Cluster,
        step: &InnerStep,
        counters: &[&WorkCounter],
    ) -> Result<(), Error> {
        let steps = cluster.settings().inner_steps;
        match self.training_attack().filter(|_| cluster.steps_done() % steps == steps / 2) {
            Some(TrainingAttack::FewerSteps) => {
                let skipped = steps - steps / 2;
                cluster.skip(skipped);
                let state = cluster.trainer().state_roots()?.root();
                let claimed = InnerStep { epsilon: None, state: None, ..*step };
                for work in counters {
                    (0..skipped).for_each(|_| work.add_step(&claimed));
                    work.add_state(state);
                }
            }
            Some(TrainingAttack::FalseStep) => {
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

    fn after_publish(&self, saved_state: &Path) -> Result<(), Error> {
        if self.training_attack() == Some(TrainingAttack::HiddenState) {
            files::remove_dir(saved_state)?;
        }
        Ok(())
    }

    fn finding_without_replay(&self) -> Option<AuditFinding> {
        match self.training_attack()? {
            TrainingAttack::FalseAccusation => Some(AuditFinding::Update),
            TrainingAttack::SleepingAuditor => Some(AuditFinding::Equal),
            _ => None,
        }
    }
}
