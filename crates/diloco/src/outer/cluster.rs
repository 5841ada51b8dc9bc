//! One cluster of the federation: its spans of inner training, and their updates.

use std::path::Path;
use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hash, PeerId, ResumableHasher, SigningKey};
use neuroshard_data::Loader;
use neuroshard_formats::checkpoint::{
    SavedCheckpoint, TensorGroup, TensorSlice, TensorSliceMut, TensorSpec,
};
use neuroshard_kernels::ops::elementwise;
use neuroshard_kernels::tensor::{DType, Shape, Tensor, ViewMut};
use neuroshard_protocol::{SchedulePosition, SpanId};
use neuroshard_train::{
    self as train, FaultKind, PrivateTraining, StepOutcome, StopReasons, Trainer,
};

use super::anchor::Anchor;
use super::{
    Error, InnerTrainer, OuterState, RankPlace, SlabPartition, StepAssignment, scheduled_lr,
};
use crate::codec::{self, Codec, UpdateId};

/// A DiLoCo worker, without network or clock.
///
/// A span is [`Self::restart`], and for each round [`Self::assign`], its inner steps and
/// [`Self::contribute`]. [`Self::follow`] takes in a round's outer step, `overlap_steps` into
/// the next one.
///
/// The *anchor* is the weights that the last update stands for: the local weights of that moment,
/// less what the codec has lost. Following replaces the anchor by the outer weights, and keeps the
/// difference to it. So neither the steps during the overlap nor the quantization error are lost;
/// the next update carries them. This is error feedback (Karimireddy et al. 2019,
/// arXiv:1901.09847), with the error kept in the local weights.
///
/// The caller owns the outer state, and passes this rank's slice of it as `outer`. An update must
/// get the same as the restart or follow before it, of which a GPU may have kept a copy.
#[derive(Debug)]
pub struct Cluster<I = Trainer> {
    trainer: I,
    codec: Arc<dyn Codec>,
    job: Hash,
    partition: SlabPartition,
    anchor: Anchor,
    /// The most batches that a step has had.
    most_batches: u64,
    span: SpanId,
    assignment: StepAssignment,
    schedule: SchedulePosition,
    /// The running hash behind the execution key.
    execution: ResumableHasher,
}

impl<I: InnerTrainer> Cluster<I> {
    /// A cluster that is ready for [`Self::restart`]. The weights of `trainer` do not matter.
    /// `codec` and the identity of the `job` must be the same for all clusters.
    pub fn new(trainer: I, codec: Arc<dyn Codec>, job: Hash) -> Self {
        Self {
            partition: SlabPartition::new(trainer.dims()),
            anchor: Anchor::zeros(0),
            most_batches: 0,
            span: SpanId { first: 0, author: PeerId([0; 32]) },
            assignment: StepAssignment::default(),
            schedule: SchedulePosition::default(),
            execution: ResumableHasher::new(Some(Domain::ExecutionKey)),
            trainer,
            codec,
            job,
        }
    }

    /// Divides the slabs among the ranks by `partition`, which must be for the trainer's model.
    pub fn with_partition(self, partition: SlabPartition) -> Self {
        Self { partition, ..self }
    }

    /// Begins `span` after `first_step` inner steps, from the outer weights before its first
    /// round, with zero optimizer state. Nothing that the cluster did before
    /// affects it. Collective.
    pub fn restart(
        &mut self,
        span: SpanId,
        first_step: u64,
        outer: &OuterState,
    ) -> Result<(), Error> {
        self.span = span;
        self.trainer.restart(first_step)?;
        self.load_weights(outer)?;
        self.execution = execution_hasher(self.job, span);
        Ok(())
    }

    /// Overwrites the local weights with the outer ones, outside of a span. Collective.
    pub fn load_weights(&mut self, outer: &OuterState) -> Result<(), Error> {
        Ok(self.anchor.restart(&mut self.trainer, &self.partition, &outer.weights)?)
    }

    /// Sets the data and the learning rates of the round that begins at `assignment.since`.
    pub fn assign(&mut self, assignment: StepAssignment, schedule: SchedulePosition) {
        self.assignment = assignment;
        self.schedule = schedule;
    }

    /// Encodes this rank's part of the update of `round`, one slab at a time. The parts of all
    /// ranks, in order, are the update. Collective, but [`Error::NonFinite`] is this rank's alone.
    pub fn contribute(&mut self, round: u64, outer: &OuterState) -> Result<Vec<u8>, Error> {
        let id = self.update_id(round);
        let Self { anchor, trainer, partition, codec, .. } = self;
        let header = || codec::header(codec.as_ref(), &partition.layout, &id);
        // Becomes `None` after a value that is not finite.
        let mut update = Some(if trainer.place().rank == 0 { header() } else { Vec::new() });
        anchor.advance(trainer, partition, &outer.weights, |slab| {
            let Some(bytes) = &mut update else { return Ok(()) };
            match codec::encode_tensor(trainer.kernels(), codec.as_ref(), slab)? {
                Some(blocks) => bytes.extend(blocks),
                None => update = None,
            }
            Ok(())
        })?;
        update.ok_or(Error::NonFinite { round })
    }

    /// This rank's slice of the pseudo-gradient: outer minus local weights. It replaces
    /// [`Self::contribute`], for callers that change it.
    /// They get no error feedback: the anchor becomes the local weights. Collective.
    pub fn pseudo_gradient(&mut self, outer: &OuterState) -> Result<Vec<f32>, Error> {
        let mut slice = Vec::with_capacity(outer.weights.len());
        let kernels = self.trainer.kernels();
        self.anchor.advance(&self.trainer, &self.partition, &outer.weights, |delta| {
            slice.extend_from_slice(elementwise::to_host(kernels, delta.as_view())?.host());
            // Adding -0 changes no weight.
            elementwise::fill(kernels, delta, -0.0)
        })?;
        Ok(slice)
    }

    /// Follows the outer step that has just been taken: `local = outer + (local - anchor)`.
    /// Collective.
    pub fn follow(&mut self, outer: &OuterState) -> Result<(), Error> {
        Ok(self.anchor.follow(&mut self.trainer, &self.partition, &outer.weights)?)
    }

    /// Counts `steps` inner steps without computing them.
    pub fn skip(&mut self, steps: u64) {
        self.trainer.skip(steps);
    }

    /// The identity of this cluster's update for `round`.
    pub fn update_id(&self, round: u64) -> UpdateId {
        UpdateId { job: self.job, round, author: self.span.author }
    }

    /// Inner steps of the run before the next one.
    pub fn steps_done(&self) -> u64 {
        self.trainer.steps_done()
    }

    /// The layout of the weights, and the slice of each rank.
    pub fn partition(&self) -> &SlabPartition {
        &self.partition
    }

    /// A copy of this rank's slice of the anchor, within a span.
    pub fn anchor(&self) -> Result<Vec<f32>, Error> {
        let len = self.partition.owned_elements(self.trainer.place()).len();
        Ok(self.anchor.read(self.trainer.kernels(), 0..len)?)
    }

    /// This rank's slice of the anchor, for fault injection. A change counts as a hardware fault.
    pub fn resident_anchor(&mut self) -> &mut Tensor {
        &mut self.anchor.values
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
        let step = self.steps_done();
        let assignment = self.assignment;
        let mine = self.trainer.sequences();
        let unassigned = || Error::Unassigned { step, assignment: format!("{assignment:?}") };
        let first = assignment.loader_step(step).ok_or_else(unassigned)?;
        let read =
            |index: u64| loader.sequences(first.saturating_add(index), mine.start, mine.len());
        if assignment.batches > self.most_batches {
            // Accumulating gradients takes more memory, and training has precedence.
            self.most_batches = assignment.batches;
            self.anchor.offload(self.trainer.kernels())?;
        }
        self.set_lr();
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
        self.set_lr();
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

    /// The whole anchor of the weight with the canonical index `tensor` on rank
    /// `owner`, and `None` on the others. Collective.
    pub fn read_anchor(&self, tensor: usize, owner: usize) -> Result<Option<Vec<f32>>, Error> {
        let world = self.trainer.mesh().world();
        let mut whole = Vec::<f32>::new();
        let me = world.rank();
        let ranks = world.size();
        let Self { partition, anchor, .. } = self;
        for rank in 0..ranks {
            let slabs = partition.owned_slabs(RankPlace { rank, ranks });
            let tensor_of = |slab: usize| partition.layout.slabs()[slab].tensor;
            for (_, own) in slabs.filter(|(slab, _)| tensor_of(*slab) == tensor) {
                let first = whole.len();
                whole.resize(if me == owner { first + own.len() } else { 0 }, 0.0);
                let held = || {
                    let values = anchor.read(self.trainer.kernels(), own.clone());
                    values.map(|values| bytemuck::cast_slice::<f32, u8>(&values).to_vec())
                };
                let bytes = match (me == rank, me == owner) {
                    (true, true) => Ok(held()?),
                    (true, false) => world.send(owner, TAG, held()?).wait(world.timeout()),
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

    /// Fails with a hardware fault if a bit has flipped in the anchor, or in a GPU's copy of the
    /// outer weights. Call it between their use and their replacement. Collective.
    pub fn verify_anchor(&self) -> Result<(), train::Error> {
        let is_intact = self.anchor.is_intact(self.trainer.kernels())?;
        self.trainer.agree_on_fault(FaultKind::Memory, !is_intact)
    }

    /// Writes weights, moments and anchor as a checkpoint that any ranks can load, and returns its
    /// state hash. Collective.
    pub fn save(&self, checkpoints: &Path) -> Result<Hash, train::Error> {
        let group = TensorGroup::Weights;
        let table = self.partition.layout.slabs().iter().enumerate().map(|(index, slab)| {
            let shape = Shape::new(&[slab.range.len()]);
            TensorSpec { group, name: anchor_name(index), shape, zeros: None }
        });
        let slices = self.partition.owned_slabs(self.trainer.place()).map(|(index, own)| {
            TensorSlice::whole(group, anchor_name(index), self.anchor.values.view().rows(own))
        });
        self.trainer.write_checkpoint_with(checkpoints, table.collect(), slices.collect())
    }

    /// Continues `span` from a checkpoint of [`Self::save`], with the bytes that
    /// [`Self::execution_hasher`] had then. After an error it needs a restart. Collective.
    pub fn resume(
        &mut self,
        span: SpanId,
        saved: &SavedCheckpoint,
        execution: &[u8],
    ) -> Result<(), train::Error> {
        self.trainer.load(saved)?;
        // Frees the old anchor first.
        self.anchor = Anchor::zeros(0);
        let place = self.trainer.place();
        let mut values = Tensor::zeros(DType::F32, &[self.partition.owned_elements(place).len()]);
        let mut rest: &mut [f32] = values.host_mut();
        let mut targets = Vec::new();
        for (index, own) in self.partition.owned_slabs(place) {
            let (slab, later) = rest.split_at_mut(own.len());
            rest = later;
            let view = ViewMut::from_slice(slab, &[own.len()]);
            targets.push(TensorSliceMut::whole(TensorGroup::Weights, anchor_name(index), view));
        }
        saved.read_into(self.trainer.kernels(), targets, self.trainer.mesh().world().as_ref())?;
        self.anchor = Anchor::from_host(values);
        self.span = span;
        self.execution = ResumableHasher::from_bytes(Some(Domain::ExecutionKey), execution);
        Ok(())
    }

    fn set_lr(&mut self) {
        let step = self.steps_done().saturating_sub(self.assignment.since);
        let lr = scheduled_lr(self.trainer.plan(), &self.schedule, step);
        self.trainer.set_span_lr(lr);
    }
}

/// The hash behind a span's execution key, before its first step.
pub fn execution_hasher(job: Hash, span: SpanId) -> ResumableHasher {
    let mut hasher = ResumableHasher::new(Some(Domain::ExecutionKey));
    hasher.update(job.as_bytes()).update(&span.first.to_le_bytes()).update(&span.author.0);
    hasher
}

/// The tensor of a checkpoint that holds a slab of the anchor.
fn anchor_name(slab: usize) -> String {
    format!("anchor.{slab}")
}

/// The tag of the messages with anchors.
const TAG: u32 = 27;
