//! The training state of this rank, and how it is initialized. `step.rs` updates it, `resume.rs`
//! checkpoints it, and `weight_ranges.rs` exposes it to the DiLoCo outer loop.

use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use neuroshard_base::crypto::Hash;
use neuroshard_base::metrics::NormsRecord;
use neuroshard_collective as collective;
use neuroshard_data::Batch;
use neuroshard_formats::checkpoint::{SavedCheckpoint, TensorGroup, TensorSpec};
use neuroshard_kernels::ops;
use neuroshard_kernels::ops::{Kernels, elementwise};
use neuroshard_kernels::tensor::Tensor;
use neuroshard_model::{CachedLayers, NeuroLlm, Params, WeightCache, fill_initial_weight};

use super::communication::comm::Comm;
use super::communication::step_reduction::StepReduction;
use super::integrity::spot_check::SelfChecks;
use super::optimizer::loss_spike::LossSpikeDetector;
use super::optimizer::state::{StageLayout, State};
use super::passes::gradients::MicroBatches;
use super::passes::heldout::{ForwardOnly, Inspector, TokenMeasure};
use super::passes::model_stage::ModelStage;
use super::persistence::resume;
use super::schedule::Schedule;
use super::{Error, Plan, StopSignal};
use crate::parallel::{Mesh, RankPosition, ZeroLayout};

/// This rank's training state and buffers.
#[derive(Debug)]
pub struct Trainer {
    pub(crate) kernels: Arc<dyn Kernels>,
    pub(crate) plan: Plan,
    pub(crate) mesh: Mesh,
    /// The blocks of every stage.
    pub(crate) stages: Vec<Range<usize>>,
    /// Weights and moments: with the two below, what a checkpoint holds.
    pub(crate) state: State,
    /// The table of the state's tensors, made on first use.
    pub(crate) table: OnceLock<Vec<TensorSpec>>,
    pub(crate) guard: LossSpikeDetector,
    /// Optimizer steps done.
    pub(crate) done: u64,
    /// Activations, losses and gradients of a step.
    pub(crate) stage: ModelStage,
    /// The order in which a step fills them.
    pub(crate) schedule: Schedule,
    /// Buffers for forward-only passes, allocated on first use.
    heldout: Option<ForwardOnly>,
    pub(crate) comm: Comm,
    pub(crate) step_reduction: StepReduction,
    /// For the parts of weight ranges on their way between GPUs, allocated on first use.
    pub(crate) range_buffer: Mutex<Option<Tensor>>,
    /// Replaces the plan's schedule.
    pub(crate) span_lr: Option<f64>,
    /// Hash of the per-block gradient norms of the last step.
    pub(crate) gradient_digest: Hash,
    pub(crate) checks: SelfChecks,
    /// If it is set before a step, that step fills it.
    pub(crate) norms: Option<Vec<NormsRecord>>,
}

impl Trainer {
    /// A trainer with random weights and zero moments, whose pipeline stage has the blocks
    /// `layers`. If the plan names the base model of an adapter, call [`Self::load_base`] next, as
    /// after all other constructors. Collective.
    pub fn new(
        kernels: Arc<dyn Kernels>,
        plan: &Plan,
        mesh: &Mesh,
        layers: Range<usize>,
    ) -> Result<Self, Error> {
        let mut trainer = Self::with_zero_weights(kernels, plan, mesh, layers)?;
        trainer.state.initialize(trainer.kernels.as_ref(), plan, &mut trainer.comm.buckets)?;
        trainer.reset_checksum()?;
        if plan.dims.lora.is_some_and(|lora| lora.base.is_none()) {
            trainer.load_base(|name, first, values| {
                fill_initial_weight(
                    &plan.dims.without_lora(),
                    plan.initialization(),
                    name,
                    first,
                    values,
                );
                Ok::<_, Error>(())
            })?;
        }
        Ok(trainer)
    }

    /// Loads and fully verifies the checkpoint in `path`. Rejects one of another plan, naming what
    /// differs. Collective.
    pub fn from_checkpoint(
        kernels: Arc<dyn Kernels>,
        plan: &Plan,
        mesh: &Mesh,
        layers: Range<usize>,
        path: &Path,
    ) -> Result<Self, Error> {
        let saved = SavedCheckpoint::open_on_all_ranks(path, mesh.world().as_ref())?;
        Self::from_saved(kernels, plan, mesh, layers, &saved)
    }

    /// As [`Self::from_checkpoint`], for a checkpoint that is already open. Groups of tensors that
    /// it lacks are zeros.
    pub fn from_saved(
        kernels: Arc<dyn Kernels>,
        plan: &Plan,
        mesh: &Mesh,
        layers: Range<usize>,
        saved: &SavedCheckpoint,
    ) -> Result<Self, Error> {
        // Check before allocating.
        resume::check(saved, plan)?;
        let mut trainer = Self::with_zero_weights(kernels, plan, mesh, layers)?;
        trainer.load(saved)?;
        Ok(trainer)
    }

    /// The trainer of a new run that begins with the state of another one. Collective.
    pub(crate) fn from_parent(
        kernels: Arc<dyn Kernels>,
        plan: &Plan,
        mesh: &Mesh,
        layers: Range<usize>,
        saved: &SavedCheckpoint,
    ) -> Result<Self, Error> {
        if plan.dims.lora.is_some() && resume::saved_dims(saved)?.lora.is_none() {
            // The parent becomes the base of a new adapter.
            let mut trainer = Self::new(kernels, plan, mesh, layers)?;
            trainer.skip(saved.manifest().progress.step);
            return Ok(trainer);
        }
        saved.check_tensors(&TensorGroup::ALL, &resume::expected_weights(&plan.dims))?;
        let mut trainer = Self::with_zero_weights(kernels, plan, mesh, layers)?;
        trainer.load_parent(saved)?;
        Ok(trainer)
    }

    /// Like [`Self::new`] with zero weights, for a caller that overwrites them.
    pub fn with_zero_weights(
        kernels: Arc<dyn Kernels>,
        plan: &Plan,
        mesh: &Mesh,
        layers: Range<usize>,
    ) -> Result<Self, Error> {
        let dims = &plan.dims;
        let train = &plan.train;
        let zero = plan.parallel.zero;
        let stages = all_stages(mesh, dims.layers, &layers)?;
        let division = ZeroLayout {
            zero,
            precision: plan.precision,
            ranks: mesh.dp_group().size(),
            rank: mesh.dp_group().rank(),
        };
        let micro_batches = MicroBatches::new(plan, mesh, 1);
        let stage = mesh.stage();
        let dp_size = division.ranks;
        let position = RankPosition { stages: stages.len(), stage, layers: layers.len(), dp_size };
        let wave = plan.job_shape().wave(&position);
        let schedule = Schedule::new(plan, mesh, wave);
        let under_way = schedule.micro_batches_under_way(micro_batches.count);
        let layout = StageLayout::new(dims, layers);
        let allocated = State::new(kernels.as_ref(), plan, layout, division).and_then(|state| {
            let stage =
                ModelStage::new(kernels.clone(), plan, &state, micro_batches, wave, under_way)?;
            let checks = SelfChecks::new(kernels.as_ref(), &stage.context)?;
            Ok((state, stage, checks))
        });
        // The others would wait in the next collective for a rank whose device has failed.
        let (state, stage, checks) = collective::agree(mesh.world().as_ref(), allocated)?;
        Ok(Self {
            checks,
            stage,
            comm: Comm::new(kernels.clone(), mesh, division)?,
            table: OnceLock::new(),
            step_reduction: StepReduction::new(dims, &stages, dp_size, micro_batches.shards()),
            guard: LossSpikeDetector::new(train.guard_deviations, train.guard_after),
            heldout: None,
            range_buffer: Mutex::default(),
            span_lr: None,
            norms: None,
            gradient_digest: Hash([0; 32]),
            done: 0,
            plan: plan.clone(),
            mesh: mesh.clone(),
            stages,
            schedule,
            state,
            kernels,
        })
    }

    /// Lets a GPU keep weights that it has rounded to the grid for all micro-batches of a batch, in
    /// at most `room_bytes`, as [`Placement::weight_cache`] forecasts. This never affects results.
    /// It does nothing on a CPU, in another profile, or if the memory is no longer free.
    ///
    /// [`Placement::weight_cache`]: crate::parallel::Placement::weight_cache
    pub fn cache_weights(&mut self, room_bytes: u64) -> Result<(), Error> {
        let kernels = self.kernels.as_ref();
        if !kernels.is_gpu() || !self.plan.precision.rounds_operands() {
            return Ok(());
        }
        let dims = &self.plan.dims;
        let layers = self.state.layout.layers();
        let order = self.plan.job_shape().block_order();
        let cached =
            CachedLayers::within(dims, self.plan.precision, layers.clone(), order, room_bytes);
        *self.stage.weight_cache() = match WeightCache::new(kernels, dims, layers.start, cached) {
            Err(ops::OpError::Memory { .. }) => WeightCache::default(),
            cache => cache?,
        };
        Ok(())
    }

    /// The sequences of a sub-batch that this rank reads: those of its shards.
    pub fn sequences(&self) -> Range<usize> {
        let each = self.plan.train.sub_batch_sequences() / self.mesh.shards();
        let shards = self.mesh.local_shards();
        shards.start * each..shards.end * each
    }

    /// Prepares for a step on `batches` sub-batches of the plan, one after the other.
    pub(crate) fn fit_to_batches(&mut self, batches: u64) -> Result<(), Error> {
        let micro_batches = MicroBatches::new(&self.plan, &self.mesh, batches);
        if micro_batches == self.stage.micro_batches {
            return Ok(());
        }
        let under_way = self.schedule.micro_batches_under_way(micro_batches.count);
        self.stage.resize(&self.plan.dims, micro_batches, under_way)
    }

    /// The per-token losses of one sequence per data-parallel rank, in nats, on every stage.
    /// Collective over the pipeline, and over the data-parallel ranks if weights are partitioned.
    pub fn losses(&mut self, batch: &Batch) -> Result<Vec<f32>, Error> {
        self.measure(batch, TokenMeasure::Loss)
    }

    /// [`Self::losses`], or another `measure`.
    pub(crate) fn measure(
        &mut self,
        batch: &Batch,
        measure: TokenMeasure,
    ) -> Result<Vec<f32>, Error> {
        let kernels = self.kernels.clone();
        ops::run_in_pool(kernels.as_ref(), || self.forward_only(batch, measure, None))
    }

    /// [`Self::losses`]; with `inspect` layer by layer.
    pub(crate) fn forward_only(
        &mut self,
        batch: &Batch,
        measure: TokenMeasure,
        inspect: Option<Inspector<'_>>,
    ) -> Result<Vec<f32>, Error> {
        let kernels = self.kernels.as_ref();
        let state = &mut self.state;
        let memory = match &mut self.heldout {
            Some(memory) => memory,
            None => self.heldout.insert(ForwardOnly::new(kernels, &self.plan, state.layout)?),
        };
        memory.measure = measure;
        memory.losses(kernels, batch, &self.stage.context, state, &mut self.comm, inspect)
    }

    /// Skips `steps` steps: the schedule advances, and they count as skipped updates.
    pub fn skip(&mut self, steps: u64) {
        self.done += steps;
        self.guard.add_skipped(steps);
    }

    /// Continues after `steps` steps with the optimizer of a new run: zero moments, no updates for
    /// Adam's bias correction, and no history of loss spikes.
    pub fn restart(&mut self, steps: u64) -> Result<(), Error> {
        let State { m, v, .. } = &mut self.state;
        for tensor in m.iter_mut().chain(v).flat_map(|bucket| bucket.as_mut().into_vec()) {
            elementwise::fill(self.kernels.as_ref(), tensor.view_mut(), 0.0)?;
        }
        let train = &self.plan.train;
        self.guard = LossSpikeDetector::new(train.guard_deviations, train.guard_after);
        self.done = 0;
        self.skip(steps);
        self.reset_checksum()
    }

    /// Sets the timeout for waiting on other stages.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.comm.peers.set_timeout(timeout);
    }

    /// From now on, a signal to any rank ends a step early with [`Error::Interrupted`].
    pub fn abandon_steps_on(&mut self, stop: &StopSignal) {
        // Clipping with a tied head exchanges rows of every sequence, so it cannot skip any.
        if !(self.plan.privacy.is_on() && self.plan.dims.trains_tied_head()) {
            self.stage.interrupt = stop.clone();
        }
    }

    /// This rank's weights, rounded copies and moments by name, for fault injection. A change
    /// counts as a hardware fault.
    pub fn resident_tensors(&mut self) -> Vec<(String, &mut Tensor)> {
        let State { weights, rounded, m, v, frozen, .. } = &mut self.state;
        let buckets = weights.iter_mut().chain(rounded.iter_mut().flatten()).chain(m).chain(v);
        let buckets = buckets.chain(frozen.iter_mut().flatten());
        buckets.flat_map(|bucket| bucket.as_mut().into_named()).collect()
    }

    /// A copy of the model, if this rank holds all of it, and a GPU has memory to spare. Never
    /// with LoRA, whose purpose is to save that memory.
    pub fn model(&self) -> Result<Option<NeuroLlm>, Error> {
        let whole = self.mesh.stages() == 1 && self.state.division.has_whole_weights();
        if !whole || self.plan.dims.lora.is_some() {
            return Ok(None);
        }
        let k = self.kernels.as_ref();
        let plan = &self.plan;
        let buckets = (0..self.state.layout.len()).map(|b| self.state.compute_weights(b));
        let here: Vec<_> = buckets.flat_map(|bucket| bucket.as_ref().into_named()).collect();
        let bytes: usize = here.iter().map(|(_, weight)| weight.size_bytes()).sum();
        // Decoding also needs packed weights and a KV cache.
        if k.memory().is_some_and(|memory| memory.free_bytes < 2 * bytes as u64) {
            return Ok(None);
        }
        let mut params = Params::shapes(&plan.dims)
            .try_map(|name, shape| k.zeros(self.state.compute_dtype(name), &shape))?;
        for ((_, to), (_, from)) in params.as_mut().into_named().into_iter().zip(here) {
            elementwise::copy(k, to.view_mut(), from.view())?;
        }
        let precision = plan.precision;
        Ok(Some(NeuroLlm::new(k, plan.dims, precision, params, plan.train.seq_len)?))
    }

    pub fn kernels(&self) -> &dyn Kernels {
        self.kernels.as_ref()
    }

    /// Frees its memory, and returns the kernels.
    pub fn into_kernels(self) -> Arc<dyn Kernels> {
        self.kernels
    }

    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// The ranks it is spread over.
    pub fn mesh(&self) -> &Mesh {
        &self.mesh
    }

    /// The loss history that decides whether an update is skipped.
    pub fn spike_detector(&self) -> &LossSpikeDetector {
        &self.guard
    }

    /// Optimizer steps done.
    pub fn steps_done(&self) -> u64 {
        self.done
    }
}

/// Gathers the blocks of every stage; this rank's are `mine`. Fails on all ranks unless they
/// partition the `layers`. Collective.
fn all_stages(mesh: &Mesh, layers: usize, mine: &Range<usize>) -> Result<Vec<Range<usize>>, Error> {
    let world = mesh.world();
    let note = [mine.start as u64, mine.end as u64];
    let mut all = vec![[0u64; 2]; world.size()];
    world.all_gather(bytemuck::cast_slice(&note), bytemuck::cast_slice_mut(&mut all))?;
    let reported = all.chunks_exact(mesh.dp_group().size()).map(|ranks| {
        let alike = ranks.iter().all(|r| *r == ranks[0]);
        alike.then_some(ranks[0][0] as usize..ranks[0][1] as usize)
    });
    let stages: Option<Vec<_>> = reported.collect();
    let fits = |stages: &Vec<Range<usize>>| {
        let next = stages.iter().try_fold(0, |next, s| (s.start == next).then_some(s.end));
        next == Some(layers) && stages.iter().all(|s| !s.is_empty())
    };
    stages.filter(fits).ok_or_else(|| {
        let what = format!("the ranks' stages do not make up the {layers} layers: {all:?}");
        Error::Collective(collective::Error::Group { what })
    })
}
