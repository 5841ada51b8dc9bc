//! The whole model on one device.

use neuroshard_kernels::ops::{Kernels, Profile};
use neuroshard_kernels::tensor::Tensor;

use super::activations::ActivationMode;
use super::config::Dims;
use super::params::{HeadParams, Params, to_compute_dtype};
use super::pass::{ModelContext, Pass};
use super::{Activations, ModelError, WithContext};

/// The weights on a device, and the other data that forward needs.
#[derive(Debug)]
pub struct NeuroLlm {
    context: ModelContext,
    /// The weights, in the types that matmuls need.
    pub params: Params<Tensor>,
}

/// The tokens of a micro-batch and their targets.
#[derive(Clone, Copy, Debug)]
pub struct MicroBatch<'a> {
    /// `B·T` tokens, sequence by sequence, with their [`neuroshard_data::DOCUMENT_START`] flags.
    pub tokens: &'a [u32],
    /// `B·T`: the next token after each.
    pub targets: &'a [u32],
}

impl NeuroLlm {
    /// A model with the given f32 weights, for sequences of at most `positions` tokens. In mixed
    /// precision, weights for matmuls are stored as bf16. The tables must include an adapter's
    /// token rows.
    pub fn new(
        kernels: &dyn Kernels,
        dims: Dims,
        precision: Profile,
        params: Params<Tensor>,
        positions: usize,
    ) -> Result<Self, ModelError> {
        let to_compute_dtype = |name: &str, weight| {
            to_compute_dtype(kernels, precision, name, weight)
                .with_context(|| format!("weight {name}"))
        };
        let params = params.try_map(to_compute_dtype)?;
        Ok(Self { context: ModelContext::new(kernels, dims, precision, positions)?, params })
    }

    pub fn dims(&self) -> &Dims {
        self.context.dims()
    }

    /// The profile of matmuls.
    pub fn precision(&self) -> Profile {
        self.context.precision()
    }

    /// Maximum length of a sequence, in tokens.
    pub fn positions(&self) -> usize {
        self.context.positions()
    }

    pub(super) fn into_parts(self) -> (ModelContext, Params<Tensor>) {
        (self.context, self.params)
    }

    /// Writes the losses of one micro-batch to `acts`, without gradients.
    pub fn losses(
        &self,
        kernels: &dyn Kernels,
        batch: MicroBatch<'_>,
        acts: &mut Activations,
    ) -> Result<(), ModelError> {
        let pass = self.forward(kernels, batch, acts)?;
        pass.losses(self.head_weights(), &mut acts.micro_batch, &mut acts.scratch)
    }

    /// The loss of each target of one sequence, in nats.
    pub fn token_losses(
        &self,
        kernels: &dyn Kernels,
        batch: MicroBatch<'_>,
    ) -> Result<Vec<f32>, ModelError> {
        let mut acts = self.forward_only(kernels, batch.tokens.len())?;
        self.losses(kernels, batch, &mut acts)?;
        super::head::to_host(kernels, acts.losses().view()).with_context(|| "losses".into())
    }

    /// Activations for one sequence of `len` tokens, without backward pass.
    fn forward_only(&self, kernels: &dyn Kernels, len: usize) -> Result<Activations, ModelError> {
        let mode = ActivationMode::ForwardOnly;
        let new = Activations::new(kernels, self.dims(), self.precision(), (1, len), mode);
        new.with_context(|| "activations".into())
    }

    /// Logits `(T, V)` of one sequence.
    pub fn logits(&self, kernels: &dyn Kernels, tokens: &[u32]) -> Result<Vec<f32>, ModelError> {
        let mut acts = self.forward_only(kernels, tokens.len())?;
        let pass = self.forward(kernels, MicroBatch { tokens, targets: tokens }, &mut acts)?;
        let logits =
            pass.logits(self.head_weights().lm_head, &mut acts.micro_batch, &mut acts.scratch);
        logits.with_context(|| "logits".into())
    }

    /// The final norm and the LM head, which may be the embedding table.
    pub fn head_weights(&self) -> HeadParams<&Tensor> {
        let lm_head = self.params.lm_head.as_ref().unwrap_or(&self.params.embedding);
        HeadParams { final_norm: &self.params.final_norm, lm_head }
    }

    /// Runs the model from the tokens up to the input of the LM head, where the result continues.
    pub fn forward<'a>(
        &'a self,
        kernels: &'a dyn Kernels,
        batch: MicroBatch<'_>,
        acts: &mut Activations,
    ) -> Result<Pass<'a>, ModelError> {
        let Activations { micro_batch, scratch } = acts;
        let pass = self.context.pass(kernels, micro_batch)?;
        pass.load(batch, micro_batch)?;
        pass.embed(&self.params.embedding, micro_batch)?;
        let blocks: Vec<_> = self.params.blocks.iter().map(|it| it.as_ref().into_vec()).collect();
        pass.forward(0..blocks.len(), &blocks, Some(self.head_weights()), micro_batch, scratch)?;
        Ok(pass)
    }
}
