//! Byzantine trainers, for testing a federation. Attacks on the update alone are shared with the
//! simulator, in `simulate::attack`.

use std::path::PathBuf;
use std::str::FromStr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_kernels::tensor::Tensor;
use neuroshard_protocol::{Action, AuditFinding, RoundPlan, Transcript, UpdateReceipt};

use super::engine::blob_ref;
use super::{Behavior, Bluff, Error, MoveOutcome, OutgoingUpdate, ReplayOutcome};
use crate::dispute::{ATTENTION_BACKWARD, OperationId, TraceProgram};
use crate::genesis::Genesis;
use crate::outer::{Cluster, StepAssignment};
use crate::simulate::attack::{AttackKind, forge_update, updates_in};

/// An attack by a member, as `--cheat` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberAttack {
    /// The member trains honestly but publishes a different update.
    Update(AttackKind),
    /// The trainer itself cheats.
    Training(TrainingAttack),
}

impl MemberAttack {
    pub fn name(self) -> &'static str {
        match self {
            Self::Update(kind) => kind.name(),
            Self::Training(attack) => attack.name(),
        }
    }

    fn all() -> impl Iterator<Item = Self> {
        let updates = AttackKind::ALL.into_iter().map(Self::Update);
        updates.chain(TrainingAttack::ALL.map(Self::Training))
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

/// How a trainer cheats. Unless stated otherwise, it defends its receipts to the last move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrainingAttack {
    /// It computes half of the steps, and claims all.
    FewerSteps,
    /// It repeats the first batch of the dataset.
    SameBatch,
    /// It moves the weights a little between two steps of a round.
    FalseStep,
    /// It claims half of its loss.
    ForgedLoss,
    /// It resets its optimizer moments in every round.
    ForgedMoments,
    /// It takes a false step. In a dispute it forges attention's backward pass in the last inner
    /// step, so the challenger must interpret a whole step and publish one of the largest proofs.
    ForgedTrace,
    /// It accuses every member that it audits, and ends the dispute with an invalid fraud proof.
    FalseAccusation,
    /// It approves every update without replaying it.
    SleepingAuditor,
    /// It takes a false step, and never moves in a dispute.
    Staller,
    /// It takes a false step, and concedes like an honest member with faulty hardware. It goes on
    /// cheating once it is reinstated.
    Conceder,
}

impl TrainingAttack {
    pub const ALL: [Self; 10] = [
        Self::FewerSteps,
        Self::SameBatch,
        Self::FalseStep,
        Self::ForgedLoss,
        Self::ForgedMoments,
        Self::ForgedTrace,
        Self::FalseAccusation,
        Self::SleepingAuditor,
        Self::Staller,
        Self::Conceder,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::FewerSteps => "fewer_steps",
            Self::SameBatch => "same_batch",
            Self::FalseStep => "false_step",
            Self::ForgedLoss => "forged_loss",
            Self::ForgedMoments => "forged_moments",
            Self::ForgedTrace => "forged_trace",
            Self::FalseAccusation => "false_accusation",
            Self::SleepingAuditor => "sleeping_auditor",
            Self::Staller => "staller",
            Self::Conceder => "conceder",
        }
    }
}

/// The [`Behavior`] of a member that runs an attack.
#[derive(Debug)]
pub struct Byzantine {
    attack: MemberAttack,
    /// Cheaters with different indices send different noise.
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

    fn forge(&self, kind: AttackKind, update: &mut OutgoingUpdate<'_>) -> Result<(), Error> {
        let (cluster, Some(own)) = (update.cluster, &update.bytes) else { return Ok(()) };
        let id = cluster.update_id(update.receipt.round);
        let codec = cluster.codec().as_ref();
        let layout = &cluster.partition().layout;
        if update.weights.len() < layout.elements() {
            return Err(Error::Attack("it forges whole updates, so it needs a single rank".into()));
        }
        let mut others = Vec::new();
        let begun = Instant::now();
        while kind.needs_others() && others.is_empty() && begun.elapsed() < WAIT_FOR_OTHERS {
            sleep(POLL_PERIOD);
            others = updates_in(&self.blobs, codec, layout, &id);
        }
        let forged =
            forge_update(kind, self.index, codec, layout, &id, own, &others, update.weights);
        update.bytes = forged.map_err(|error| Error::Attack(error.into()))?;
        update.receipt.result.update = blob_ref(update.bytes.as_deref().unwrap_or_default());
        Ok(())
    }
}

impl Behavior for Byzantine {
    fn before_step(&self, cluster: &mut Cluster, plan: &RoundPlan) -> Result<(), Error> {
        let done = cluster.steps_done();
        let step = done - plan.first_step;
        match self.training_attack() {
            Some(TrainingAttack::SameBatch) => {
                let first = StepAssignment { peer: 0, peers: 0, first: 0, ..cluster.assignment() };
                cluster.assign(first, plan.schedule);
            }
            Some(TrainingAttack::ForgedMoments) if step == 0 => {
                cluster.inner_mut().restart(done)?
            }
            Some(TrainingAttack::FewerSteps) if step == 0 => cluster.skip(plan.steps / 2),
            Some(
                TrainingAttack::FalseStep
                | TrainingAttack::ForgedTrace
                | TrainingAttack::Staller
                | TrainingAttack::Conceder,
            ) if step == plan.steps / 2 => {
                let partition = cluster.partition().clone();
                let mut weights = partition.read(cluster.inner())?;
                weights.iter_mut().for_each(|weight| *weight *= 1.0001);
                partition.write(cluster.inner_mut(), &weights)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn before_publish(&self, update: &mut OutgoingUpdate<'_>) -> Result<(), Error> {
        match self.attack {
            MemberAttack::Update(kind) => self.forge(kind, update)?,
            MemberAttack::Training(TrainingAttack::ForgedLoss) => {
                for bits in &mut update.receipt.result.losses {
                    *bits = (f32::from_bits(*bits) / 2.0).to_bits();
                }
            }
            MemberAttack::Training(_) => {}
        }
        Ok(())
    }

    fn outcome_without_replay(&self, first: &UpdateReceipt) -> Option<ReplayOutcome> {
        // Without computing, it can only invent an execution key.
        let key = SigningKey::from_secret(first.result.update.hash.as_bytes());
        let finding = match self.training_attack()? {
            TrainingAttack::SleepingAuditor => AuditFinding::Correct,
            TrainingAttack::FalseAccusation => {
                let mut result = first.result.clone();
                result.update.hash.0[0] ^= 1;
                result.execution_key = Some(key.public_key());
                AuditFinding::Differs { round: first.round, result }
            }
            _ => return None,
        };
        Some(ReplayOutcome::Finished { finding, key })
    }

    fn move_without_replay(&self, transcript: &Transcript) -> Option<MoveOutcome> {
        match self.training_attack()? {
            TrainingAttack::FalseAccusation if !transcript.is_authors_turn() => {
                let proof = transcript.hash().as_bytes().to_vec();
                Some(MoveOutcome::Played(Action::Prove(blob_ref(&proof)), proof))
            }
            TrainingAttack::Staller => Some(MoveOutcome::Withheld("it stalls on purpose".into())),
            _ => None,
        }
    }

    fn bluff(&self, is_contradicted: bool) -> Option<&dyn Bluff> {
        match self.training_attack() {
            Some(TrainingAttack::Conceder) => None,
            Some(TrainingAttack::ForgedTrace) => Some(&ForgeAttention),
            _ => is_contradicted.then_some(&ForgeResult),
        }
    }
}

/// Tells the truth up to the very last operation, whose output it replaces with its receipt.
struct ForgeResult;

impl Bluff for ForgeResult {
    fn forge_hash(&self, _: &TraceProgram, _: usize, _: &mut Hash) {}

    fn forge_output(&self, program: &TraceProgram, id: OperationId, output: &mut Tensor) {
        program.substitute_claim(id, output);
    }
}

/// Tells the truth up to the last inner step, in which it zeroes the gradients of attention.
struct ForgeAttention;

impl Bluff for ForgeAttention {
    fn forge_hash(&self, program: &TraceProgram, stages: usize, hash: &mut Hash) {
        // Only the encoding of the update follows that step.
        if stages + 1 == program.stages() {
            hash.0[0] ^= 1;
        }
    }

    fn forge_output(&self, program: &TraceProgram, id: OperationId, output: &mut Tensor) {
        if program.operations(id.stage, id.cell)[id.operation] == ATTENTION_BACKWARD {
            *output = Tensor::zeros(output.dtype(), &output.shape());
        }
    }
}

/// How long an attack that builds on another member's update waits for one.
const WAIT_FOR_OTHERS: Duration = Duration::from_secs(3);
const POLL_PERIOD: Duration = Duration::from_millis(20);
