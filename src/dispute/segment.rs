//! Disputes about a segment of a plain run, which two machines settle by passing a file.
//!
//! The first machine is the author, and the second the challenger. Both start from a checkpoint
//! that they have compared with the receipts, so the file has only the hash of that state.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use serde::Deserialize;

use super::bisection::Moves;
use super::program::Subject;
use super::proof::{IS_CORRECT, Witness, check_size, seal, unseal};
use super::turn::{Choice, Position};
use super::{Error, Need, ReplayError, Replayed, TraceProgram, TraceState, TrainerState};
use crate::audit::next_batch;
use crate::crypto::{Domain, Hash, ResumableHasher};
use crate::data::{Dataset, Loader};
use crate::ops::Kernels;
use crate::train::{self, Parent, Plan, PlanSections, StopReasons, Trainer};
use crate::{data, model, optim, parallel};

/// The file that the machines pass back and forth. In the end it is a self-contained proof.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub struct SegmentDispute {
    segment: Segment,
    /// The hash of the state before the segment.
    before: Hash,
    #[borsh(deserialize_with = "crate::protocol::read_answers")]
    answers: Vec<Vec<Hash>>,
    selections: Vec<u32>,
    proof: Option<Witness>,
}

/// Consecutive steps of a plain run.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub(super) struct Segment {
    /// The [`Tables`] as TOML. Their micro-batch size divides a step into cells for both machines.
    tables: String,
    /// [`Plan::hashed_settings`], which also name the parent.
    settings: BTreeMap<String, String>,
    pub dataset: Hash,
    /// Those of a mixture.
    pub weights: Vec<u32>,
    pub synthetic_seed: u64,
    /// The steps before it.
    pub first_step: u64,
    pub steps: u32,
}

/// The owned form of [`PlanSections`].
#[derive(Deserialize)]
struct Tables {
    run: train::Run,
    model: model::Config,
    data: data::Config,
    numerics: train::Numerics,
    parallel: parallel::Config,
    train: train::Config,
    optim: optim::Config,
    privacy: train::PrivacyConfig,
}

/// What a valid proof shows. It displays as one sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentFault {
    /// The hash of the run's plan, as in its receipts.
    pub job: Hash,
    /// What is wrong, such as `miscomputed RoPE (layer 2 forward of ...)`.
    pub finding: String,
}

/// The result of a machine's turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SegmentOutcome {
    /// The first machine has answered.
    Answered,
    /// The second machine has selected a part of the answer.
    Selected,
    /// The second machine has the same states as the first.
    Agreed,
    /// The second machine has proved the first one wrong.
    Proved(SegmentFault),
    /// The second machine's proof shows that the first one is right.
    Refuted,
    /// The replay contradicts the earlier moves of this machine's side.
    Inconsistent,
}

impl SegmentDispute {
    /// A dispute without moves about `steps` (from 1) of the run with these tables and this plan.
    pub fn new(
        sections: PlanSections<'_>,
        plan: &Plan,
        dataset: &Dataset,
        steps: RangeInclusive<u64>,
    ) -> Result<Self, Error> {
        // The file may be published, so it has no paths.
        let (run, data) =
            (&train::Run { dir: "run".into(), ..sections.run.clone() }, sections.data);
        let parallel = &parallel::Config { shards: plan.parallel.shards, ..Default::default() };
        let sections = PlanSections { run, data: &Default::default(), parallel, ..sections };
        let segment = Segment {
            tables: toml::to_string(&sections).map_err(|_| MALFORMED)?,
            settings: plan.hashed_settings.clone(),
            dataset: dataset.hash(),
            weights: dataset.sources().iter().map(|source| source.weight).collect(),
            synthetic_seed: data.synthetic_seed,
            first_step: steps.start() - 1,
            steps: (steps.end() + 1 - steps.start()).try_into().map_err(|_| MALFORMED)?,
        };
        let (answers, selections) = Default::default();
        Ok(Self { segment, before: Hash([0; 32]), answers, selections, proof: None })
    }

    /// The file.
    pub fn to_bytes(&self) -> Vec<u8> {
        seal(TAG, self)
    }

    /// Decodes a file.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        let this: Self = unseal(TAG, bytes)?;
        let is_valid = match this.answers.len().checked_sub(this.selections.len()) {
            Some(0) => this.proof.is_none() && !this.answers.is_empty(),
            more => more == Some(1),
        };
        is_valid.then_some(this).ok_or(Error::Invalid("the file is malformed"))
    }

    /// The disputed steps, from 1, and the settings that identify their job.
    pub fn subject(&self) -> (RangeInclusive<u64>, &BTreeMap<String, String>) {
        let Segment { first_step, steps, settings, .. } = &self.segment;
        (first_step.saturating_add(1)..=first_step.saturating_add((*steps).into()), settings)
    }

    /// The disputed computation.
    ///
    /// # Errors
    /// [`Error::Private`], or [`Error::Invalid`] if no run has these steps and settings.
    pub fn program(&self) -> Result<TraceProgram, Error> {
        let segment = &self.segment;
        let parsed = (segment.tables.len() <= 1 << 16).then(|| toml::from_str(&segment.tables));
        let tables: Tables = parsed.and_then(Result::ok).ok_or(MALFORMED)?;
        let Tables { run, model, data, numerics, parallel, train, optim, privacy } = &tables;
        if privacy.is_on() {
            return Err(Error::Private);
        }
        check_size(&[model.dims().map_err(|_| MALFORMED)?])?;
        let sections = PlanSections { run, model, data, numerics, parallel, train, optim, privacy };
        let mut plan = Plan::new(&sections, segment.dataset).map_err(|_| MALFORMED)?;
        if let Some(parent) = Parent::from_settings(&segment.settings) {
            plan = plan.with_parent(parent);
        }
        let (steps, settings) = self.subject();
        let is_in_run = plan.parent.is_none_or(|parent| parent.step <= segment.first_step)
            && (*steps.start()..=plan.train.steps).contains(steps.end());
        if !is_in_run || !train::differing_settings(settings, &plan.hashed_settings).is_empty() {
            return Err(MALFORMED);
        }
        Ok(TraceProgram::with_subject(plan, Subject::Segment(segment.clone()), 1))
    }

    /// What the machine whose turn it is must replay.
    pub fn need(&self, program: &TraceProgram) -> Result<Need, Error> {
        match self.proof {
            Some(_) => Ok(Need::Nothing),
            None => Ok(Position::new(program, self.moves())?.need()),
        }
    }

    /// Meets `need` with a trainer that has the state before the segment. Returns the hashes, or on
    /// rank 0 the state. Collective.
    pub fn replay<E: ReplayError>(
        &mut self,
        program: &TraceProgram,
        need: &Need,
        trainer: &mut Trainer,
        loader: &Loader,
    ) -> Result<(Vec<Hash>, Option<TraceState>), E> {
        let (mut execution, mut loss) = (ResumableHasher::new(Some(Domain::ExecutionKey)), None);
        let (mut hashes, mut has_diverged) = (Vec::new(), false);
        for stages in 0.. {
            let state = TrainerState::<E> {
                trainer,
                read_residual: &|_, _| Ok(None),
                execution: execution.to_bytes(),
                losses: loss.as_slice(),
                has_diverged,
            };
            if stages == 0 && self.answers.is_empty() {
                self.before = state.hash(program)?;
            } else if stages == 0 && self.before != state.hash(program)? {
                return Err(Error::Invalid("it starts from another state than this run").into());
            }
            match need {
                Need::State(wanted) if *wanted == stages => {
                    return Ok((hashes, state.gather(program)?));
                }
                Need::Hashes(all) if all.contains(&stages) => hashes.push(state.hash(program)?),
                _ => {}
            }
            if matches!(need, Need::Hashes(all) if all.len() == hashes.len())
                || *need == Need::Nothing
            {
                break;
            }
            // After a step that is not finite, the state stays as it is.
            if !has_diverged {
                match trainer.step(&next_batch(trainer, loader)?, StopReasons::NONE) {
                    Ok(outcome) => {
                        loss = Some((outcome.loss as f32).to_bits());
                        execution.update(trainer.gradient_digest().as_bytes());
                    }
                    Err(train::Error::NonFinite { .. }) => (loss, has_diverged) = (None, true),
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok((hashes, None))
    }

    /// Makes the next move. `judge` checks a proof, so it should not be the disputing device.
    pub fn play(
        &mut self,
        program: &TraceProgram,
        replayed: Replayed<'_>,
        judge: Arc<dyn Kernels>,
    ) -> Result<SegmentOutcome, Error> {
        let choice = match (replayed, &self.answers[..], &self.proof) {
            (_, _, Some(_)) => return self.verify(judge).map(SegmentOutcome::Proved),
            // The first answer is also the claim.
            (Replayed::Hashes(own), [], _) => Ok(Choice::Answer(own)),
            (Replayed::Hashes(own), [first], _) if own == *first && self.selections.is_empty() => {
                return Ok(SegmentOutcome::Agreed);
            }
            (replayed, ..) => Position::new(program, self.moves())?.choose(replayed),
        };
        match choice {
            Ok(Choice::Answer(hashes)) => {
                self.answers.push(hashes);
                Ok(SegmentOutcome::Answered)
            }
            Ok(Choice::Select(index)) => {
                self.selections.push(index);
                Ok(SegmentOutcome::Selected)
            }
            Ok(Choice::Prove(witness)) => match witness.judge(program, None, self.moves(), judge) {
                Ok(finding) => {
                    self.proof = Some(witness);
                    Ok(SegmentOutcome::Proved(SegmentFault { job: program.plan.hash, finding }))
                }
                Err(Error::Invalid(IS_CORRECT)) => Ok(SegmentOutcome::Refuted),
                Err(error) => Err(error),
            },
            Err(Error::Inconsistent) => Ok(SegmentOutcome::Inconsistent),
            Err(error) => Err(error),
        }
    }

    /// Checks the proof.
    ///
    /// # Errors
    /// If it does not show a fault of the first machine; see [`Error::is_verdict`].
    pub fn verify(&self, kernels: Arc<dyn Kernels>) -> Result<SegmentFault, Error> {
        let witness = self.proof.as_ref().ok_or(Error::Invalid("the dispute is not finished"))?;
        let program = self.program()?;
        let finding = witness.judge(&program, None, self.moves(), kernels)?;
        Ok(SegmentFault { job: program.plan.hash, finding })
    }

    fn moves(&self) -> Moves<'_> {
        let Self { before, answers, selections, .. } = self;
        let claimed = answers.first().and_then(|first| first.last()).unwrap_or(before);
        Moves { before: *before, claimed: *claimed, answers, selections }
    }
}

impl fmt::Display for SegmentFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "by the answers in this file, the first machine {}", self.finding)
    }
}

/// The format and its version.
const TAG: &[u8] = b"neuroshard segment dispute 1\n";
const MALFORMED: Error = Error::Invalid("its settings or steps are not those of a run");
