//! One cluster of the federation: its spans of inner training, and their updates.

use std::sync::Arc;

use super::{
    ContributionStats, Error, Fragment, InnerTrainer, OuterState, Settings, StepAssignment, reduce,
};
use crate::codec::{Codec, Residual, UpdateId};
use crate::crypto::{Domain, Hash, Hasher, PeerId, SigningKey};
use crate::data::{Batch, Loader};
use crate::protocol::{SchedulePosition, SpanId};
use crate::train::{PrivateTraining, SpanRate, StepOutcome, StopReasons, Trainer};

/// A DiLoCo worker, without network or clock.
///
/// A span is [`Self::restart`], and for each exchange [`Self::assign`], its inner steps and
/// [`Self::contribute`]. [`Self::follow`] takes in an exchange's outer step, `overlap_steps` into
/// the next one.
///
/// The caller owns the outer states, and passes those of all fragments as `outer`. Only rank 0
/// needs them: the other ranks pass an empty slice, and hold nothing but their share of the model.
#[derive(Debug)]
pub struct Cluster<I = Trainer> {
    trainer: I,
    settings: Settings,
    codec: Arc<dyn Codec>,
    job: Hash,
    parts: Vec<FragmentState>,
    span: SpanId,
    assignment: StepAssignment,
    schedule: SchedulePosition,
    /// The running hash behind the execution key.
    execution: Hasher,
}

/// The inputs of a [`Cluster`].
#[derive(Debug)]
pub struct ClusterSetup<I = Trainer> {
    /// The inner trainer. Its weights do not matter.
    pub trainer: I,
    /// The same for all clusters of a job.
    pub settings: Settings,
    /// How updates are encoded; the same for all.
    pub codec: Arc<dyn Codec>,
    /// Identity of the job; the same for all.
    pub job: Hash,
}

#[derive(Debug)]
struct FragmentState {
    fragment: Fragment,
    residual: Residual,
    /// The span's last pseudo-gradient; empty before the first one, or without `correlation`.
    last: Vec<f32>,
}

impl<I: InnerTrainer> Cluster<I> {
    /// A cluster that is ready for [`Self::restart`].
    pub fn new(setup: ClusterSetup<I>) -> Self {
        let ClusterSetup { trainer, settings, codec, job } = setup;
        let part =
            |fragment| FragmentState { fragment, residual: Residual::default(), last: Vec::new() };
        Self {
            parts: trainer.fragments(settings.fragments).into_iter().map(part).collect(),
            span: SpanId { first: 0, author: PeerId([0; 32]) },
            assignment: StepAssignment::default(),
            schedule: SchedulePosition { batches_before: 0, batches_per_step: 0, total_batches: 1 },
            execution: Hasher::new(Domain::ExecutionKey),
            trainer,
            settings,
            codec,
            job,
        }
    }

    /// Begins `span` from the outer weights before its first exchange, with zero optimizer state
    /// and zero residuals. Nothing that the cluster did before affects it. Collective.
    pub fn restart(&mut self, span: SpanId, outer: &[Arc<OuterState>]) -> Result<(), Error> {
        self.span = span;
        self.trainer.restart(self.first_step())?;
        for (index, part) in self.parts.iter_mut().enumerate() {
            let weights = weights_of(outer, index);
            self.trainer.write_tensors(&part.fragment.tensors, weights)?;
            part.residual.reset(self.codec.as_ref(), weights.len());
            part.last.clear();
        }
        self.execution = Hasher::new(Domain::ExecutionKey);
        self.execution.update(self.job.as_bytes()).update(&span.first.to_le_bytes());
        self.execution.update(&span.author.0);
        Ok(())
    }

    /// Sets the data and the learning rates of the exchange that begins at `assignment.since`.
    pub fn assign(&mut self, assignment: StepAssignment, schedule: SchedulePosition) {
        (self.assignment, self.schedule) = (assignment, schedule);
    }

    /// The factor of AdamW's learning rate in the next step. A span at the very start of the run
    /// has no ramp, because the schedule's own warm-up covers it.
    pub fn ramp(&self) -> f64 {
        let (first, length) = (self.first_step(), self.settings.restart_ramp_steps);
        let step = self.steps_done().saturating_sub(first) + 1;
        if first == 0 || step >= length { 1.0 } else { step as f64 / length as f64 }
    }

    /// The pseudo-gradient of a fragment, flat: outer minus local weights. Collective, and empty on
    /// ranks other than 0.
    pub fn pseudo_gradient(
        &self,
        fragment: usize,
        outer: &[Arc<OuterState>],
    ) -> Result<Vec<f32>, Error> {
        let outer = weights_of(outer, fragment);
        let mut local = vec![0.0; outer.len()];
        self.trainer.read_tensors(&self.parts[fragment].fragment.tensors, &mut local)?;
        reduce::apply_elementwise(&mut local, outer, |local, outer| outer - local);
        Ok(local)
    }

    /// Encodes the update of `exchange` from the residual and `delta`, the pseudo-gradient of its
    /// fragment. For rank 0 only.
    pub fn contribute(
        &mut self,
        exchange: u64,
        delta: Vec<f32>,
    ) -> Result<(Arc<[u8]>, ContributionStats), Error> {
        let (id, decay) = (self.update_id(exchange), self.settings.residual_decay as f32);
        let (round, fragment) = (id.round, id.fragment as usize);
        let part = &mut self.parts[fragment];
        let (codec, layout) = (self.codec.as_ref(), &part.fragment.layout);
        let bytes = part.residual.encode(decay, &delta, codec, layout, &id);
        let bytes = bytes.map_err(|source| Error::Update { round, fragment, source })?;
        let squares = reduce::sum_of_squares(&delta);
        let lag1 = (!part.last.is_empty()).then(|| {
            let before = reduce::sum_of_squares(&part.last);
            reduce::cosine(squares, before, reduce::inner_product(&delta, &part.last))
        });
        let stats = ContributionStats {
            pseudo_gradient_norm: squares.sqrt(),
            pseudo_gradient_lag1: lag1.flatten(),
            residual_norm: reduce::sum_of_squares(part.residual.values()).sqrt(),
            update_bytes: bytes.len() as u64,
            bits_per_weight: bytes.len() as f64 * 8.0 / delta.len().max(1) as f64,
        };
        if self.settings.correlation {
            part.last = delta;
        }
        Ok((bytes.into(), stats))
    }

    /// Follows the outer step that a fragment has just taken: its local weights become
    /// `alpha·local + (1 - alpha)·outer`. Collective.
    pub fn follow(&mut self, fragment: usize, outer: &[Arc<OuterState>]) -> Result<(), Error> {
        let (tensors, outer) =
            (&self.parts[fragment].fragment.tensors, weights_of(outer, fragment));
        let (alpha, rest) = (self.settings.blend as f32, (1.0 - self.settings.blend) as f32);
        if alpha == 0.0 {
            return Ok(self.trainer.write_tensors(tensors, outer)?);
        }
        let mut local = vec![0.0; outer.len()];
        self.trainer.read_tensors(tensors, &mut local)?;
        reduce::apply_elementwise(&mut local, outer, |local, outer| alpha * local + rest * outer);
        Ok(self.trainer.write_tensors(tensors, &local)?)
    }

    /// Counts `steps` inner steps without computing them.
    pub fn skip(&mut self, steps: u64) {
        self.trainer.skip(steps);
    }

    /// Drops the residuals, as an attack.
    pub fn forget_residuals(&mut self) {
        for part in &mut self.parts {
            part.residual.reset(self.codec.as_ref(), part.residual.values().len());
        }
    }

    /// The identity of this cluster's update for `exchange`.
    pub fn update_id(&self, exchange: u64) -> UpdateId {
        let (job, fragments) = (self.job, self.parts.len() as u64);
        let (round, fragment) = (exchange / fragments, (exchange % fragments) as u32);
        UpdateId { job, round, fragment, author: self.span.author }
    }

    /// Inner steps of the run before the next one.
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

    /// The error-feedback residual of a fragment; empty if the codec has none.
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

    /// The current span.
    pub fn span(&self) -> SpanId {
        self.span
    }

    /// The current data assignment.
    pub fn assignment(&self) -> StepAssignment {
        self.assignment
    }

    /// The inner trainer.
    pub fn inner(&self) -> &I {
        &self.trainer
    }

    /// The inner trainer.
    pub fn inner_mut(&mut self) -> &mut I {
        &mut self.trainer
    }

    fn first_step(&self) -> u64 {
        self.settings.first_step(self.span.first)
    }
}

impl Cluster {
    /// One inner step on the assigned batches, which sends `stop` to all ranks. Collective.
    pub fn step(&mut self, loader: &Loader, stop: StopReasons) -> Result<StepOutcome, Error> {
        self.step_with(loader, stop, &|_| ())
    }

    /// Like [`Self::step`], for an attacker who changes every batch with `alter` first.
    pub fn step_with(
        &mut self,
        loader: &Loader,
        stop: StopReasons,
        alter: &dyn Fn(&mut Batch),
    ) -> Result<StepOutcome, Error> {
        let (step, assignment, mine) =
            (self.steps_done(), self.assignment, self.trainer.sequences());
        let unassigned = || Error::Unassigned { step, assignment: format!("{assignment:?}") };
        let first = assignment.loader_step(step).ok_or_else(unassigned)?;
        let read = |index: u64| {
            let mut batch =
                loader.sequences(first.saturating_add(index), mine.start, mine.len())?;
            alter(&mut batch);
            Ok(batch)
        };
        self.set_rate();
        let outcome = self.trainer.accumulated_step(assignment.batches, &read, stop)?;
        self.execution.update(self.trainer.gradient_digest().as_bytes());
        Ok(outcome)
    }

    /// One inner step of DP-SGD, which samples its own sequences of `loader`. Collective.
    pub fn private_step(
        &mut self,
        private: &PrivateTraining,
        loader: &Loader,
        stop: StopReasons,
    ) -> Result<StepOutcome, Error> {
        self.set_rate();
        Ok(private.step(loader, &mut self.trainer, stop)?)
    }

    /// The execution key after the span's steps so far. Only whoever has computed them can know it,
    /// because it derives from gradient norms that are never published.
    pub fn execution_key(&self) -> SigningKey {
        SigningKey::from_secret(self.execution.finish().as_bytes())
    }

    fn set_rate(&mut self) {
        let plan = self.trainer.plan();
        let step = self.steps_done().saturating_sub(self.assignment.since);
        let step = self.schedule.schedule_step(step, plan.train.steps);
        let lr = plan.optim.learning_rate(step, plan.train.steps);
        self.trainer.set_rate(SpanRate { lr, adamw_factor: self.ramp() });
    }
}

/// The outer weights of a fragment; empty on a rank that has none.
fn weights_of(outer: &[Arc<OuterState>], fragment: usize) -> &[f32] {
    outer.get(fragment).map_or(&[], |state| state.weights())
}
