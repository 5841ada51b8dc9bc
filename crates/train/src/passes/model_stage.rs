//! The layers of this rank's pipeline stage. Each function advances one micro-batch by one piece,
//! forward or backward; `schedule/` calls them in order.

use std::ops::Range;
use std::sync::Arc;

use neuroshard_data::Batch;
use neuroshard_kernels::ops::{Kernels, OpError, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor};
use neuroshard_model as model;
use neuroshard_model::{
    ActivationSpec, BlockParams, Bucket, Dims, HeadParams, MicroBatchActivations, ModelContext,
    Scratch, WeightCache,
};

use super::gradients::{GradAccumulator, MicroBatches};
use crate::communication::pipeline_peers::StageBoundaries;
use crate::optimizer::state::State;
use crate::parallel::Wave;
use crate::{Checksums, Error, Plan, StopSignal};

/// The buffers of the forward and backward passes: activations, losses and gradients.
#[derive(Debug)]
pub(crate) struct ModelStage {
    kernels: Arc<dyn Kernels>,
    pub context: ModelContext,
    pub gradients: GradAccumulator,
    /// With LoRA, the kernels write the gradients of frozen vectors here. Its matrices are empty.
    discarded: Option<BlockParams<Tensor>>,
    /// Activations of the micro-batches in flight.
    activations: Vec<MicroBatchActivations>,
    /// The shape of each of these.
    spec: ActivationSpec,
    scratch: Scratch,
    /// `(N)` over all micro-batches: the step's per-token losses, if this stage has the head.
    losses: Option<Tensor>,
    pub micro_batches: MicroBatches,
    /// The unmasked targets in each slot of a private batch. With none, nothing is computed.
    pub private_targets: Vec<u64>,
    /// After an interruption nothing is computed, and the schedule only exchanges its messages.
    pub interrupt: StopSignal,
    /// Of the stage's outputs, forward and backward.
    checksums: Checksums<2>,
}

/// The checksums of all that a rank has computed in the passes of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, bytemuck::Pod, bytemuck::Zeroable)]
#[repr(C)]
pub(crate) struct PassSums {
    /// The activations for the next stage, or the losses.
    pub forward: u64,
    /// The gradients for the previous stage.
    pub backward: u64,
    /// The gradients of its weights.
    pub gradients: u64,
}

impl ModelStage {
    /// Allocates buffers for the layers whose weights `state` holds, with `under_way` micro-batches
    /// in flight.
    pub fn new(
        kernels: Arc<dyn Kernels>,
        plan: &Plan,
        state: &State,
        micro_batches: MicroBatches,
        wave: Wave,
        under_way: usize,
    ) -> Result<Self, Error> {
        let k = kernels.as_ref();
        let dims = &plan.dims;
        let train = &plan.train;
        let layout = state.layout;
        let spec = ActivationSpec {
            sequences: train.micro_batch_sequences,
            seq_len: train.seq_len,
            layers: layout.layers(),
            activation_mode: plan.job_shape().activation_mode,
            precision: plan.precision,
            fusions: model::Fusions::fastest(k.device_type(), plan.precision),
        };
        let activations = (0..under_way).map(|_| MicroBatchActivations::new(k, dims, &spec));
        let losses = layout.has_head().then(|| zero_losses(k, &spec, micro_batches));
        let vector = |_, shape: Vec<usize>| {
            k.zeros(DType::F32, if shape.len() == 1 { &shape } else { &[0] })
        };
        Ok(Self {
            discarded: dims
                .lora
                .map(|_| BlockParams::shapes(&dims.without_lora()).try_map(vector))
                .transpose()?,
            context: ModelContext::new(k, *dims, plan.precision, train.seq_len)?,
            gradients: GradAccumulator::new(kernels.clone(), dims, state, micro_batches, wave)?,
            activations: activations.collect::<Result<_, _>>()?,
            scratch: new_scratch(k, plan, &spec)?,
            losses: losses.transpose()?,
            micro_batches,
            private_targets: Vec::new(),
            interrupt: StopSignal::new(),
            checksums: Checksums::new(k)?,
            spec,
            kernels,
        })
    }

    /// Reallocates for other micro-batches, with `under_way` of them in flight. Contents are lost.
    pub fn resize(
        &mut self,
        dims: &Dims,
        micro_batches: MicroBatches,
        under_way: usize,
    ) -> Result<(), Error> {
        let k = self.kernels.as_ref();
        self.activations.truncate(under_way);
        while self.activations.len() < under_way {
            self.activations.push(MicroBatchActivations::new(k, dims, &self.spec)?);
        }
        if let Some(old) = &mut self.losses {
            *old = zero_losses(k, &self.spec, micro_batches)?;
        }
        self.micro_batches = micro_batches;
        self.gradients.micro_batches = micro_batches;
        self.private_targets.clear();
        Ok(())
    }

    /// The weights that a GPU has rounded for the passes of the current batch.
    pub fn weight_cache(&mut self) -> &mut WeightCache {
        &mut self.scratch.weight_cache
    }

    fn is_empty(&self, micro: usize) -> bool {
        self.private_targets.get(micro) == Some(&0) || !self.interrupt.interruption().is_empty()
    }

    /// The checksums since the last call. Waits for the device.
    pub fn take_pass_sums(&mut self) -> Result<PassSums, OpError> {
        let [forward, backward] = self.checksums.take(self.kernels.as_ref())?;
        let [gradients] = self.gradients.checksum.take(self.kernels.as_ref())?;
        Ok(PassSums { forward, backward, gradients })
    }

    /// Adds [`Self::last_residual`] to the checksum of a direction.
    fn checksum_output(&mut self, micro: usize, direction: usize) -> Result<(), OpError> {
        let output = activations_of(&mut self.activations, micro).residuals.last();
        output.map_or(Ok(()), |it| self.checksums.add(self.kernels.as_ref(), direction, it.view()))
    }

    /// Copies the tokens of a micro-batch.
    pub fn load(&mut self, micro: usize, batch: &Batch) -> Result<(), Error> {
        if self.is_empty(micro) {
            return Ok(());
        }
        let acts = activations_of(&mut self.activations, micro);
        let rows = micro * acts.rows()..(micro + 1) * acts.rows();
        let tokens = &batch.inputs[rows.clone()];
        let targets = &batch.targets[rows];
        let pass = self.context.pass(self.kernels.as_ref(), acts)?;
        Ok(pass.load(model::MicroBatch { tokens, targets }, acts)?)
    }

    /// Embedding, forward.
    pub fn embed(&mut self, micro: usize, state: &mut State) -> Result<(), Error> {
        if self.is_empty(micro) {
            return Ok(());
        }
        let acts = activations_of(&mut self.activations, micro);
        let pass = self.context.pass(self.kernels.as_ref(), acts)?;
        state.apply_token_rows(self.kernels.as_ref(), 0)?;
        Ok(pass.embed(state.embedding(), acts)?)
    }

    /// The forward pass of the blocks `layers`, plus [`Self::head_forward`] if `head` is set.
    pub fn forward(
        &mut self,
        micro: usize,
        layers: Range<usize>,
        head: Option<HeadParams<&Tensor>>,
        state: &State,
    ) -> Result<(), Error> {
        if self.is_empty(micro) {
            return Ok(());
        }
        let acts = activations_of(&mut self.activations, micro);
        let blocks: Vec<_> = layers.clone().map(|layer| state.block_weights(layer)).collect();
        let pass = self.context.pass(self.kernels.as_ref(), acts)?;
        pass.forward(layers.clone(), &blocks, head, acts, &mut self.scratch)?;
        if layers.end == self.spec.layers.end && !state.layout.has_head() {
            self.checksum_output(micro, FORWARD)?;
        }
        Ok(())
    }

    /// The head up to the input of the LM head, if [`Self::forward`] has not run it.
    pub fn head_forward(&mut self, micro: usize, state: &State) -> Result<(), Error> {
        if self.is_empty(micro) {
            return Ok(());
        }
        let acts = activations_of(&mut self.activations, micro);
        let pass = self.context.pass(self.kernels.as_ref(), acts)?;
        Ok(pass.head_forward(state.head_weights(), acts, &mut self.scratch)?)
    }

    /// LM head and loss, forward and backward fused, because the logits are too large to keep.
    pub fn head(&mut self, micro: usize, state: &mut State) -> Result<(), Error> {
        if self.is_empty(micro) {
            return Ok(());
        }
        let (bucket, start) = self.gradients.current(state.layout.head())?;
        let grads = match (bucket, &mut self.discarded) {
            (Bucket::Head { final_norm: Some(final_norm), lm_head: Some(lm_head) }, _)
            | (
                Bucket::Head { lm_head: Some(lm_head), .. },
                Some(BlockParams { attn_norm: final_norm, .. }),
            )
            | (_, Some(BlockParams { attn_norm: final_norm, qkv: lm_head, .. })) => {
                HeadParams { final_norm, lm_head }
            }
            _ => unreachable!("a tied head has a gradient of its own"),
        };
        let acts = activations_of(&mut self.activations, micro);
        let pass = self.context.pass(self.kernels.as_ref(), acts)?;
        for b in state.layout.head_buckets() {
            state.apply_token_rows(self.kernels.as_ref(), b)?;
        }
        let weights = state.head_weights();
        // Gradients are of the mean loss over the step's tokens or, in a private run, over each
        // sequence's own targets.
        let own = self.private_targets.get(micro).copied();
        let scale = (1.0 / own.unwrap_or(self.micro_batches.tokens_per_gradient) as f64) as f32;
        pass.head_backward(weights, scale, acts, &mut self.scratch, grads, start)?;
        let Some(losses) = &mut self.losses else { unreachable!("this stage has the head") };
        let rows = micro * acts.rows()..(micro + 1) * acts.rows();
        let losses = losses.view_mut().rows(rows);
        elementwise::copy(self.kernels.as_ref(), losses, acts.losses.view())?;
        self.checksums.add(self.kernels.as_ref(), FORWARD, acts.losses.view())?;
        self.gradients.keep_head_rows(state.layout.head(), micro, acts, &mut self.scratch)
    }

    /// Block `layer`, backward.
    pub fn backward(&mut self, micro: usize, layer: usize, state: &State) -> Result<(), Error> {
        if self.is_empty(micro) {
            return Ok(());
        }
        let b = state.layout.block(layer);
        let (bucket, start) = self.gradients.current(b)?;
        let mut grads = self.discarded.as_mut().map_or_else(Vec::new, |it| it.as_mut().into_vec());
        grads.extend(bucket.as_mut().into_vec());
        let acts = activations_of(&mut self.activations, micro);
        let pass = self.context.pass(self.kernels.as_ref(), acts)?;
        let weights = &state.block_weights(layer);
        pass.backward(layer, weights, acts, &mut self.scratch, grads, start)?;
        if layer == self.spec.layers.start && !state.layout.has_embedding() {
            self.checksum_output(micro, BACKWARD)?;
        }
        Ok(())
    }

    /// Embedding, backward.
    pub fn embed_backward(&mut self, micro: usize) -> Result<(), Error> {
        if self.is_empty(micro) {
            return Ok(());
        }
        let Bucket::Embedding(dtable) = self.gradients.current(0)?.0 else {
            // It is frozen.
            return Ok(());
        };
        let acts = activations_of(&mut self.activations, micro);
        let pass = self.context.pass(self.kernels.as_ref(), acts)?;
        pass.embed_backward(acts, &mut self.scratch, dtable)?;
        match acts.residuals.last() {
            Some(gradient) => self.gradients.keep_embedding_rows(micro, gradient),
            None => Ok(()),
        }
    }

    /// The boundaries before and after this stage.
    pub fn boundaries(&self) -> StageBoundaries {
        let ActivationSpec { sequences, seq_len, ref layers, precision, .. } = self.spec;
        let dims = self.context.dims();
        let shape = [sequences * seq_len, dims.width];
        let dtype = precision.stream_dtype();
        let is_cut = [layers.start, layers.end].map(|at| dims.is_cut(at));
        StageBoundaries { dtype, shape, is_cut }
    }

    /// The residual stream before the first block.
    pub fn first_residual(&mut self, micro: usize) -> &mut Tensor {
        &mut activations_of(&mut self.activations, micro).residuals[0]
    }

    /// The residual stream after the last block. In backward, the gradient of the stream: after
    /// the last block at first, before the first block in the end.
    pub fn last_residual(&mut self, micro: usize) -> &mut Tensor {
        match activations_of(&mut self.activations, micro).residuals.last_mut() {
            Some(last) => last,
            None => unreachable!("a micro-batch has a residual stream"),
        }
    }

    /// The summed loss of each of this rank's batch shards, in token order; zeros if the head is on
    /// another stage.
    pub fn shard_losses(&self) -> Result<Vec<f64>, Error> {
        let shards = self.micro_batches.shards();
        let Some(losses) = &self.losses else { return Ok(vec![0.0; shards]) };
        let losses = elementwise::to_host(self.kernels.as_ref(), losses.view())?;
        let all: &[f32] = losses.host();
        let chain = |shard: &[f32]| shard.iter().fold(0.0, |sum, &l| sum + f64::from(l));
        Ok(all.chunks_exact(all.len() / shards).map(chain).collect())
    }
}

/// Scratch memory for the passes of `plan`. A private run computes its masked rows too, so that its
/// time does not reveal how long its documents and answers are.
pub(super) fn new_scratch(
    kernels: &dyn Kernels,
    plan: &Plan,
    spec: &ActivationSpec,
) -> Result<Scratch, OpError> {
    let mut scratch = Scratch::new(kernels, &plan.dims, spec)?;
    scratch.skips_masked_rows = !plan.privacy.is_on();
    Ok(scratch)
}

/// Memory for the losses of a rank's tokens, `(N)` of all micro-batches.
fn zero_losses(
    kernels: &dyn Kernels,
    spec: &ActivationSpec,
    micro_batches: MicroBatches,
) -> Result<Tensor, OpError> {
    kernels.zeros(DType::F32, &[micro_batches.count * spec.sequences * spec.seq_len])
}

/// The activation slot of micro-batch `micro`. Later micro-batches reuse finished slots.
fn activations_of(all: &mut [MicroBatchActivations], micro: usize) -> &mut MicroBatchActivations {
    let places = all.len();
    &mut all[micro % places]
}

/// Indices of [`ModelStage::checksums`].
const FORWARD: usize = 0;
const BACKWARD: usize = 1;
