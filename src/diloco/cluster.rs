//! One cluster of the federation: inner training, its updates, and the outer steps it follows.

use std::sync::Arc;

use super::{
    ContributionStats, Error, Fragment, InnerTrainer, OuterState, OuterStepStats, RoundRecord,
    RoundSchedule, Settings, StepAssignment, outer_hash, reduce,
};
use crate::codec::{Codec, Residual, UpdateId};
use crate::crypto::{Domain, Hash, Hasher, PeerId};
use crate::data::{Batch, Loader};
use crate::train::{StepOutcome, StopReasons, Trainer};

/// A DiLoCo worker. It has no network and no clock: its driver asks for the [`Self::next_action`],
/// carries its updates and supplies the aggregates.
///
/// A fragment's round is H calls of [`Self::step`], [`Self::contribute`], and tau inner steps later
/// [`Self::apply`]. The next pseudo-gradient is relative to the resulting outer weights, however
/// the local weights were blended.
#[derive(Debug)]
pub struct Cluster<I = Trainer> {
    pub(super) trainer: I,
    pub(super) settings: Settings,
    pub(super) schedule: RoundSchedule,
    pub(super) codec: Arc<dyn Codec>,
    pub(super) job: Hash,
    peer: PeerId,
    pub(super) assignment: StepAssignment,
    pub(super) parts: Vec<FragmentState>,
}

/// The inputs of a [`Cluster`].
#[derive(Debug)]
pub struct ClusterSetup<I = Trainer> {
    /// The inner trainer. All clusters of a job start from the same weights.
    pub trainer: I,
    /// The same for all clusters of a job.
    pub settings: Settings,
    /// How updates are encoded; the same for all.
    pub codec: Arc<dyn Codec>,
    /// Identity of the job; the same for all.
    pub job: Hash,
    /// This cluster's identity.
    pub peer: PeerId,
    /// Its data assignment.
    pub assignment: StepAssignment,
}

#[derive(Debug)]
pub(super) struct FragmentState {
    pub fragment: Fragment,
    pub outer: Arc<OuterState>,
    pub residual: Residual,
    /// The last pseudo-gradient; empty before the first one, or without `correlation`.
    pub last: Vec<f32>,
    pub in_flight: Option<InFlight>,
}

/// An update that was sent, and whose round has not been applied yet.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct InFlight {
    pub bytes: Arc<[u8]>,
    pub contributed: ContributionStats,
}

/// What a cluster does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextAction {
    /// Take inner steps until something else is due.
    Train {
        /// How many.
        steps: u64,
    },
    /// Publish the update of a fragment.
    Contribute {
        /// The fragment.
        fragment: usize,
    },
    /// The outer step of a fragment, for which it needs the aggregate.
    Apply {
        /// The fragment.
        fragment: usize,
    },
}

/// What becomes of inner steps whose update does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnsentWork {
    /// They enter the next update, as a residual does.
    Kept,
    /// They are lost.
    Dropped,
}

impl<I: InnerTrainer> Cluster<I> {
    /// A new cluster, whose outer weights are the trainer's weights.
    pub fn new(setup: ClusterSetup<I>) -> Result<Self, Error> {
        let mut parts = Vec::new();
        for fragment in setup.trainer.fragments(setup.settings.fragments) {
            let elements = fragment.layout.elements();
            let mut weights = vec![0.0; elements];
            setup.trainer.read_tensors(&fragment.tensors, &mut weights)?;
            let (outer, residual) = (Arc::new(OuterState::new(weights)), Residual::new(elements));
            parts.push(FragmentState {
                fragment,
                outer,
                residual,
                last: Vec::new(),
                in_flight: None,
            });
        }
        Ok(Self::from_parts(setup, parts))
    }

    pub(super) fn from_parts(setup: ClusterSetup<I>, parts: Vec<FragmentState>) -> Self {
        let ClusterSetup { trainer, settings, codec, job, peer, assignment } = setup;
        let schedule = RoundSchedule::new(&settings);
        Self { trainer, settings, schedule, codec, job, peer, assignment, parts }
    }

    /// The next action in a run of `steps` inner steps, or `None` at its end. Updates that would be
    /// due after the last step are not sent; those in flight are still applied.
    pub fn next_action(&self, steps: u64) -> Option<NextAction> {
        let (done, mut soonest) = (self.steps_done(), steps);
        for (fragment, part) in self.parts.iter().enumerate() {
            let due = self.schedule.update_due(part.outer.round, fragment);
            if part.in_flight.is_none() && due <= steps {
                if done >= due {
                    return Some(NextAction::Contribute { fragment });
                }
                soonest = soonest.min(due);
            }
        }
        for (fragment, part) in self.parts.iter().enumerate() {
            let due = self.schedule.outer_step_due(part.outer.round, fragment).min(steps);
            if part.in_flight.is_some() {
                if done >= due {
                    return Some(NextAction::Apply { fragment });
                }
                soonest = soonest.min(due);
            }
        }
        (done < soonest).then(|| NextAction::Train { steps: soonest - done })
    }
}

impl Cluster {
    /// The sequences of the next inner step, as they are assigned.
    pub fn batch(&self, loader: &Loader) -> Result<Batch, Error> {
        let (step, mine) = (self.steps_done(), self.trainer.sequences());
        let place = self.assignment.loader_step(step).ok_or_else(|| Error::Unassigned {
            step,
            assignment: format!("{:?}", self.assignment),
        })?;
        // The ranks divide all batches of the step together.
        let batches = self.assignment.batches as usize;
        Ok(loader.sequences_across(place, batches * mine.start..batches * mine.end)?)
    }

    /// One inner step on `batch`.
    pub fn step(&mut self, batch: &Batch) -> Result<StepOutcome, Error> {
        Ok(self.trainer.step(batch, StopReasons::NONE)?)
    }

    /// Takes `steps` inner steps on the assigned data, and calls `each` after every one.
    pub fn train(
        &mut self,
        loader: &Loader,
        steps: u64,
        each: &mut dyn FnMut(&StepOutcome),
    ) -> Result<(), Error> {
        for _ in 0..steps {
            let batch = self.batch(loader)?;
            each(&self.step(&batch)?);
        }
        Ok(())
    }
}

impl<I: InnerTrainer> Cluster<I> {
    /// Skips `steps` inner steps, for a cluster that was a straggler or absent.
    pub fn skip(&mut self, steps: u64) {
        self.trainer.skip(steps);
    }

    /// Sets the data that the cluster reads from now on.
    pub fn assign(&mut self, assignment: StepAssignment) {
        self.assignment = assignment;
    }

    /// The pseudo-gradient of a fragment as it stands, flat: outer minus local weights.
    pub fn pseudo_gradient(&self, fragment: usize) -> Result<Vec<f32>, Error> {
        let part = &self.parts[fragment];
        let mut local = vec![0.0; part.outer.weights.len()];
        self.trainer.read_tensors(&part.fragment.tensors, &mut local)?;
        let outer = part.outer.weights();
        reduce::apply_elementwise(&mut local, outer, |local, outer| outer - local);
        Ok(local)
    }

    /// Encodes the update of a fragment from its pseudo-gradient and residual. Until the round is
    /// applied, [`Self::update`] returns the same bytes.
    pub fn contribute(&mut self, fragment: usize) -> Result<(UpdateId, Arc<[u8]>), Error> {
        let delta = self.pseudo_gradient(fragment)?;
        self.contribute_values(fragment, delta)
    }

    /// Like [`Self::contribute`], with `delta` as the pseudo-gradient: for privacy noise or
    /// attacks.
    pub fn contribute_values(
        &mut self,
        fragment: usize,
        delta: Vec<f32>,
    ) -> Result<(UpdateId, Arc<[u8]>), Error> {
        let about = self.update_id(fragment);
        let (round, decay) = (about.round, self.settings.residual_decay as f32);
        let part = &mut self.parts[fragment];
        if part.in_flight.is_some() {
            let what = "the update was written already";
            return Err(Error::OutOfOrder { fragment, round, what });
        }
        let (codec, layout) = (self.codec.as_ref(), &part.fragment.layout);
        let bytes = part.residual.encode(decay, &delta, codec, layout, &about);
        let bytes = bytes.map_err(|source| Error::Update { round, fragment, source })?;
        let squares = reduce::sum_of_squares(&delta);
        let before = reduce::sum_of_squares(&part.last);
        let lag1 = if part.last.is_empty() {
            None
        } else {
            reduce::cosine(squares, before, reduce::inner_product(&delta, &part.last))
        };
        let contributed = ContributionStats {
            pseudo_gradient_norm: squares.sqrt(),
            pseudo_gradient_lag1: lag1,
            residual_norm: reduce::sum_of_squares(part.residual.values()).sqrt(),
            update_bytes: bytes.len() as u64,
            bits_per_weight: bytes.len() as f64 * 8.0 / delta.len().max(1) as f64,
        };
        let bytes: Arc<[u8]> = bytes.into();
        part.in_flight = Some(InFlight { bytes: bytes.clone(), contributed });
        part.last = if self.settings.correlation { delta } else { Vec::new() };
        Ok((about, bytes))
    }

    /// The update of a fragment that is in flight: to be published again after a resume.
    pub fn update(&self, fragment: usize) -> Option<(UpdateId, Arc<[u8]>)> {
        let sent = self.parts[fragment].in_flight.as_ref()?;
        Some((self.update_id(fragment), sent.bytes.clone()))
    }

    /// Takes the outer step of a fragment's round: outer weights move against `aggregate`, local
    /// weights become `alpha·local + (1 - alpha)·outer`.
    pub fn apply(&mut self, fragment: usize, aggregate: &[f32]) -> Result<RoundRecord, Error> {
        // Copy on write: clusters that share the state have not reached this round yet.
        let outer = Arc::make_mut(&mut self.parts[fragment].outer);
        let moved = outer.step(&self.settings, aggregate)?;
        self.update_local_weights(fragment, moved)
    }

    /// Like [`Self::apply`], with an outer step that was taken elsewhere: by the node, or by one of
    /// many clusters in a process.
    ///
    /// A cluster that sent nothing in that round, or missed several, continues from `outer`. Its
    /// inner steps since then are lost, unless [`Self::contribute_nothing`] has kept them.
    pub fn adopt(
        &mut self,
        fragment: usize,
        outer: Arc<OuterState>,
        moved: OuterStepStats,
    ) -> Result<RoundRecord, Error> {
        let part = &mut self.parts[fragment];
        let (found, expected) = (outer.weights.len(), part.outer.weights.len());
        if found != expected {
            return Err(Error::OtherModel { fragment, found, expected });
        }
        let round = part.outer.round;
        if outer.round <= round {
            return Err(Error::OutOfOrder { fragment, round, what: "a round that is over" });
        }
        part.outer = outer;
        self.update_local_weights(fragment, moved)
    }

    /// Moves the local weights after an outer step.
    pub(super) fn update_local_weights(
        &mut self,
        fragment: usize,
        moved: OuterStepStats,
    ) -> Result<RoundRecord, Error> {
        let part = &mut self.parts[fragment];
        let (tensors, outer) = (&part.fragment.tensors, part.outer.weights());
        let alpha = self.settings.blend as f32;
        let rest = (1.0 - self.settings.blend) as f32;
        if alpha == 0.0 {
            self.trainer.write_tensors(tensors, outer)?;
        } else {
            let mut local = vec![0.0; outer.len()];
            self.trainer.read_tensors(tensors, &mut local)?;
            reduce::apply_elementwise(&mut local, outer, |local, outer| {
                alpha * local + rest * outer
            });
            self.trainer.write_tensors(tensors, &local)?;
        }
        let contributed = part.in_flight.take().map(|sent| sent.contributed);
        let round = part.outer.round - 1;
        Ok(RoundRecord { round, fragment, step: self.trainer.steps_done(), contributed, moved })
    }
}

impl Cluster {
    /// Runs `body` with the outer weights in place of the local ones, which are those to evaluate
    /// and to publish. With one fragment that was just applied, both are the same.
    pub fn with_outer_weights<T, E: From<Error>>(
        &mut self,
        body: impl FnOnce(&mut Trainer) -> Result<T, E>,
    ) -> Result<T, E> {
        let whole = self.parts.iter().map(|part| part.outer.weights.len()).sum();
        let mut local = vec![0.0; whole];
        self.trainer.read_weights(&mut local).map_err(Error::from)?;
        for part in &self.parts {
            let (tensors, outer) = (&part.fragment.tensors, part.outer.weights());
            self.trainer.write_tensors(tensors, outer).map_err(Error::from)?;
        }
        let result = body(&mut self.trainer);
        self.trainer.write_weights(&local).map_err(Error::from)?;
        result
    }

    /// Hash of everything that determines this cluster's next rounds: inner state, outer state,
    /// residuals, data assignment and updates in flight.
    pub fn state_hash(&self) -> Result<Hash, Error> {
        let mut hasher = Hasher::new(Domain::OuterState);
        hasher.update(self.trainer.state_hash()?.as_bytes());
        hasher.update(self.outer_hash().as_bytes());
        let StepAssignment { peer, peers, since, first, batches } = self.assignment;
        for word in [peer, peers, since, first] {
            hasher.update(&word.to_le_bytes());
        }
        // Keeps the hash of states that were saved before `batches` existed.
        if batches != 1 {
            hasher.update(&batches.to_le_bytes());
        }
        for part in &self.parts {
            hasher.update_rayon(bytemuck::cast_slice(part.residual.values()));
            let sent = part.in_flight.as_ref().map_or(&[][..], |sent| &sent.bytes);
            hasher.update(&(sent.len() as u64).to_le_bytes()).update_rayon(sent);
        }
        Ok(hasher.finish())
    }

    /// The inner trainer.
    pub fn trainer(&self) -> &Trainer {
        &self.trainer
    }

    /// The inner trainer, for evaluation.
    pub fn trainer_mut(&mut self) -> &mut Trainer {
        &mut self.trainer
    }
}

impl<I: InnerTrainer> Cluster<I> {
    /// Identity of the outer state of all fragments: the same on all clusters after every round.
    pub fn outer_hash(&self) -> Hash {
        outer_hash(self.parts.iter().map(|part| part.outer.as_ref()))
    }

    /// The identity of a fragment's current update.
    pub fn update_id(&self, fragment: usize) -> UpdateId {
        let round = self.parts[fragment].outer.round;
        UpdateId { job: self.job, round, fragment: fragment as u32, author: self.peer }
    }

    /// Inner steps done, including skipped ones.
    pub fn steps_done(&self) -> u64 {
        self.trainer.steps_done()
    }

    /// Number of fragments.
    pub fn fragments(&self) -> usize {
        self.parts.len()
    }

    /// The tensors and layout of a fragment.
    pub fn fragment(&self, fragment: usize) -> &Fragment {
        &self.parts[fragment].fragment
    }

    /// The outer state of a fragment.
    pub fn outer(&self, fragment: usize) -> &Arc<OuterState> {
        &self.parts[fragment].outer
    }

    /// The error-feedback residual of a fragment.
    pub fn residual(&self, fragment: usize) -> &Residual {
        &self.parts[fragment].residual
    }

    /// The settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The update codec.
    pub fn codec(&self) -> &Arc<dyn Codec> {
        &self.codec
    }

    /// This cluster's identity.
    pub fn peer(&self) -> PeerId {
        self.peer
    }

    /// Its data assignment.
    pub fn assignment(&self) -> StepAssignment {
        self.assignment
    }
}
