//! One cluster of the federation: its spans of inner training, and their updates.

use std::ops::Range;
use std::sync::Arc;

use rayon::prelude::*;

use super::fragment::SlabGroup;
use super::{
    Error, Fragment, InnerTrainer, OuterState, RankPlace, Settings, StepAssignment, scheduled_lr,
};
use crate::codec::{self, BLOCK, Codec, UpdateId};
use crate::crypto::{Domain, Hash, PeerId, ResumableHasher, SigningKey};
use crate::data::Loader;
use crate::protocol::{SchedulePosition, SpanId};
use crate::train::{self, PrivateTraining, SpanRate, StepOutcome, StopReasons, Trainer};

/// A DiLoCo worker, without network or clock.
///
/// A span is [`Self::restart`], and for each exchange [`Self::assign`], its inner steps and
/// [`Self::contribute`]. [`Self::follow`] takes in an exchange's outer step, `overlap_steps` into
/// the next one.
///
/// The caller owns the outer state, and passes this rank's slice of every fragment as `outer`.
#[derive(Debug)]
pub struct Cluster<I = Trainer> {
    trainer: I,
    settings: Settings,
    codec: Arc<dyn Codec>,
    job: Hash,
    parts: Vec<FragmentState>,
    span: SpanId,
    /// The inner steps before the span.
    first_step: u64,
    assignment: StepAssignment,
    schedule: SchedulePosition,
    /// The running hash behind the execution key.
    execution: ResumableHasher,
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
    /// This rank's slice of what has not been sent yet; empty without error feedback.
    residual: Vec<f32>,
}

impl<I: InnerTrainer> Cluster<I> {
    /// A cluster that is ready for [`Self::restart`].
    pub fn new(setup: ClusterSetup<I>) -> Self {
        let ClusterSetup { trainer, settings, codec, job } = setup;
        let part = |fragment| FragmentState { fragment, residual: Vec::new() };
        Self {
            parts: trainer.fragments(settings.fragments).into_iter().map(part).collect(),
            span: SpanId { first: 0, author: PeerId([0; 32]) },
            first_step: 0,
            assignment: StepAssignment::default(),
            schedule: SchedulePosition::default(),
            execution: ResumableHasher::new(Some(Domain::ExecutionKey)),
            trainer,
            settings,
            codec,
            job,
        }
    }

    /// Divides the slabs among the ranks as in these copies of its fragments.
    pub fn with_fragments(self, fragments: &[Fragment]) -> Self {
        let part = |it: &Fragment| FragmentState { fragment: it.clone(), residual: Vec::new() };
        Self { parts: fragments.iter().map(part).collect(), ..self }
    }

    /// Begins `span` after `first_step` inner steps, from the outer weights before its first
    /// exchange, with zero optimizer state and zero residuals. Nothing that the cluster did before
    /// affects it. Collective.
    pub fn restart(
        &mut self,
        span: SpanId,
        first_step: u64,
        outer: &[OuterState],
    ) -> Result<(), Error> {
        (self.span, self.first_step) = (span, first_step);
        self.trainer.restart(first_step)?;
        for (part, OuterState { weights, .. }) in self.parts.iter_mut().zip(outer) {
            part.fragment.write(&mut self.trainer, weights)?;
            part.residual
                .resize(if self.codec.uses_error_feedback() { weights.len() } else { 0 }, 0.0);
        }
        self.forget_residuals();
        self.execution = execution_hasher(self.job, span);
        Ok(())
    }

    /// Overwrites the local weights with the outer ones, outside of a span. Collective.
    pub fn load_weights(&mut self, outer: &[OuterState]) -> Result<(), Error> {
        let mut parts = self.parts.iter().zip(outer);
        Ok(parts.try_for_each(|(part, it)| part.fragment.write(&mut self.trainer, &it.weights))?)
    }

    /// Sets the data and the learning rates of the exchange that begins at `assignment.since`.
    pub fn assign(&mut self, assignment: StepAssignment, schedule: SchedulePosition) {
        (self.assignment, self.schedule) = (assignment, schedule);
    }

    /// The factor of AdamW's learning rate in the next step.
    pub fn ramp(&self) -> f64 {
        self.settings.ramp(self.first_step, self.steps_done())
    }

    /// Encodes this rank's part of the update of `exchange`, one slab at a time. The parts of all
    /// ranks, in order, are the update. Collective, but [`Error::NonFinite`] is this rank's alone.
    pub fn contribute(&mut self, exchange: u64, outer: &[OuterState]) -> Result<Vec<u8>, Error> {
        let id = self.update_id(exchange);
        let (mut encoder, mut residual) = self.encoder(&id);
        self.for_each_delta(id.fragment as usize, outer, |own, delta| {
            encoder.add(delta, residual.get_mut(own));
        })?;
        self.parts[id.fragment as usize].residual = residual;
        encoder.bytes.ok_or(Error::NonFinite { round: id.round })
    }

    /// This rank's slice of the pseudo-gradient of a fragment: outer minus local weights. With
    /// [`Self::contribute_delta`] it replaces [`Self::contribute`], for callers that change it.
    /// Collective.
    pub fn pseudo_gradient(
        &self,
        fragment: usize,
        outer: &[OuterState],
    ) -> Result<Vec<f32>, Error> {
        let mut slice = Vec::with_capacity(outer[fragment].weights.len());
        self.for_each_delta(fragment, outer, |_, delta| slice.extend_from_slice(delta))?;
        Ok(slice)
    }

    /// Like [`Self::contribute`], from this rank's slice of a pseudo-gradient.
    pub fn contribute_delta(&mut self, exchange: u64, delta: &mut [f32]) -> Result<Vec<u8>, Error> {
        let id = self.update_id(exchange);
        let (mut encoder, mut residual) = self.encoder(&id);
        let part = &mut self.parts[id.fragment as usize];
        for (_, own) in part.fragment.owned_slabs(self.trainer.place()) {
            encoder.add(&mut delta[own.clone()], residual.get_mut(own));
        }
        part.residual = residual;
        encoder.bytes.ok_or(Error::NonFinite { round: id.round })
    }

    /// An encoder, and the residual that it needs, which the caller must put back.
    fn encoder(&mut self, id: &UpdateId) -> (Encoder, Vec<f32>) {
        let (part, codec) = (&mut self.parts[id.fragment as usize], self.codec.clone());
        let header = || codec::header(codec.as_ref(), &part.fragment.layout, id);
        let bytes = Some(if self.trainer.place().rank == 0 { header() } else { Vec::new() });
        let decay = self.settings.residual_decay as f32;
        (Encoder { codec, decay, bytes }, std::mem::take(&mut part.residual))
    }

    /// Calls `visit` with the range and the pseudo-gradient of each of this rank's slabs.
    fn for_each_delta(
        &self,
        fragment: usize,
        outer: &[OuterState],
        mut visit: impl FnMut(Range<usize>, &mut [f32]),
    ) -> Result<(), Error> {
        let (outer, mut slab) = (&outer[fragment].weights, Vec::new());
        for SlabGroup { ranges, own } in self.parts[fragment].fragment.groups(self.trainer.place())
        {
            slab.resize(own.len(), 0.0);
            self.trainer.read_ranges(&ranges, &mut slab)?;
            combine(&mut slab, &outer[own.clone()], |local, outer| outer - local);
            visit(own, &mut slab);
        }
        Ok(())
    }

    /// Follows the outer step that a fragment has just taken. Its local weights become the outer
    /// ones, or with overlap the mean of both (arXiv:2501.18512, with alpha = 1/2). Collective.
    pub fn follow(&mut self, fragment: usize, outer: &[OuterState]) -> Result<(), Error> {
        let (outer, fragment) = (&outer[fragment].weights, &self.parts[fragment].fragment);
        if self.settings.overlap_steps == 0 {
            return Ok(fragment.write(&mut self.trainer, outer)?);
        }
        let mut slab = Vec::new();
        for SlabGroup { ranges, own } in fragment.groups(self.trainer.place()) {
            slab.resize(own.len(), 0.0);
            self.trainer.read_ranges(&ranges, &mut slab)?;
            combine(&mut slab, &outer[own], |local, outer| 0.5 * local + 0.5 * outer);
            self.trainer.write_ranges(&ranges, &slab)?;
        }
        Ok(self.trainer.finish_writes()?)
    }

    /// Counts `steps` inner steps without computing them.
    pub fn skip(&mut self, steps: u64) {
        self.trainer.skip(steps);
    }

    /// Zeroes the residuals. Within a span, that is an attack.
    pub fn forget_residuals(&mut self) {
        self.parts.iter_mut().for_each(|part| part.residual.fill(0.0));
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

    /// This rank's slice of a fragment's error-feedback residual; empty if the codec has none.
    pub fn residual(&self, fragment: usize) -> &[f32] {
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

    /// Frees everything but the inner trainer.
    pub fn into_inner(self) -> I {
        self.trainer
    }

    /// The inner trainer.
    pub fn inner_mut(&mut self) -> &mut I {
        &mut self.trainer
    }
}

impl Cluster {
    /// One inner step on the assigned batches, which sends `stop` to all ranks. Collective.
    pub fn step(&mut self, loader: &Loader, stop: StopReasons) -> Result<StepOutcome, Error> {
        let (step, assignment, mine) =
            (self.steps_done(), self.assignment, self.trainer.sequences());
        let unassigned = || Error::Unassigned { step, assignment: format!("{assignment:?}") };
        let first = assignment.loader_step(step).ok_or_else(unassigned)?;
        let read =
            |index: u64| loader.sequences(first.saturating_add(index), mine.start, mine.len());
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

    /// The running hash whose value is the secret of [`Self::execution_key`].
    pub fn execution_hasher(&self) -> &ResumableHasher {
        &self.execution
    }

    /// The whole error-feedback residual of the weight with the canonical index `tensor` on rank
    /// `owner`, and `None` on the others. Zeros if the codec has none. Collective.
    pub fn read_residual(&self, tensor: usize, owner: usize) -> Result<Option<Vec<f32>>, Error> {
        let (world, mut whole) = (self.trainer.mesh().world(), Vec::<f32>::new());
        let (me, ranks) = (world.rank(), world.size());
        let holders = self.parts.iter().flat_map(|part| (0..ranks).map(move |rank| (part, rank)));
        for (FragmentState { fragment, residual }, rank) in holders {
            let slabs = fragment.owned_slabs(RankPlace { rank, ranks });
            let tensor_of = |slab: usize| fragment.tensors[fragment.layout.slabs()[slab].tensor];
            for (_, own) in slabs.filter(|(slab, _)| tensor_of(*slab) == tensor) {
                let first = whole.len();
                whole.resize(if me == owner { first + own.len() } else { 0 }, 0.0);
                if !self.codec.uses_error_feedback() {
                    continue;
                }
                let held = || bytemuck::cast_slice::<f32, u8>(&residual[own.clone()]).to_vec();
                let bytes = match (me == rank, me == owner) {
                    (true, true) => Ok(held()),
                    (true, false) => world.send(owner, TAG, held()).wait(world.timeout()),
                    (false, true) => world.receive(rank, TAG, 4 * own.len()).wait(world.timeout()),
                    (false, false) => continue,
                };
                let bytes = bytes.map_err(train::Error::from)?;
                if me == owner {
                    bytemuck::cast_slice_mut(&mut whole[first..]).copy_from_slice(&bytes);
                }
            }
        }
        Ok((me == owner).then_some(whole))
    }

    fn set_rate(&mut self) {
        let step = self.steps_done().saturating_sub(self.assignment.since);
        let lr = scheduled_lr(self.trainer.plan(), &self.schedule, step);
        self.trainer.set_rate(SpanRate { lr, adamw_factor: self.ramp() });
    }
}

/// The hash behind a span's execution key, before its first step.
pub fn execution_hasher(job: Hash, span: SpanId) -> ResumableHasher {
    let mut hasher = ResumableHasher::new(Some(Domain::ExecutionKey));
    hasher.update(job.as_bytes()).update(&span.first.to_le_bytes()).update(&span.author.0);
    hasher
}

/// The tag of the messages with residuals.
const TAG: u32 = 3_992;

/// Appends slabs to an update.
struct Encoder {
    codec: Arc<dyn Codec>,
    decay: f32,
    /// `None` after a value that is not finite.
    bytes: Option<Vec<u8>>,
}

impl Encoder {
    /// Encodes `delta`, or with error feedback `decay * residual + delta`.
    fn add(&mut self, delta: &mut [f32], residual: Option<&mut [f32]>) {
        let decay = self.decay;
        let values = match residual {
            Some(residual) => {
                combine(residual, delta, |error, delta| decay * error + delta);
                residual
            }
            None => delta,
        };
        self.bytes.take_if(|_| codec::check_finite(values, 0).is_err());
        if let Some(bytes) = &mut self.bytes {
            codec::encode_slab(self.codec.as_ref(), values, bytes);
        }
    }
}

/// `x = f(x, y)`, element by element.
fn combine(x: &mut [f32], y: &[f32], f: impl Fn(f32, f32) -> f32 + Sync) {
    let blocks = x.par_chunks_mut(BLOCK).zip(y.par_chunks(BLOCK));
    blocks.for_each(|(x, y)| x.iter_mut().zip(y).for_each(|(x, y)| *x = f(*x, *y)));
}
