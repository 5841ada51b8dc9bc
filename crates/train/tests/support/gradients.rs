//! The backward pass of a whole model on one device, without a trainer.

use neuroshard_kernels::ops::matmul::AccumulatorInit;
use neuroshard_kernels::ops::{Kernels, OpError, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor};
use neuroshard_model::{
    Activations, HeadParams, MicroBatch, ModelError, NeuroLlm, Params, is_table,
};

/// The gradients of one optimizer step. Every micro-batch adds to them.
pub struct Gradients {
    /// One per weight. Those of the tables have only the rows that are trained.
    pub params: Params<Tensor>,
    /// `(V, C)`: the gradient of a tied LM head. It is separate until [`Gradients::add_tied_head`].
    /// Otherwise the summation order would depend on the micro-batches.
    tied_head: Option<Tensor>,
}

pub trait Backward {
    /// Gradients for this model, all zero.
    fn gradients(&self, kernels: &dyn Kernels) -> Result<Gradients, OpError>;

    /// Writes the losses of one micro-batch to `acts`, and adds the gradients of `scale` times
    /// their sum to `grads`.
    fn forward_backward(
        &self,
        kernels: &dyn Kernels,
        batch: MicroBatch<'_>,
        scale: f32,
        acts: &mut Activations,
        grads: &mut Gradients,
    ) -> Result<(), ModelError>;
}

impl Backward for NeuroLlm {
    fn gradients(&self, kernels: &dyn Kernels) -> Result<Gradients, OpError> {
        let dims = self.dims();
        let table = [dims.trainable_rows(), dims.width];
        let zeros = |name: &str, shape: Vec<usize>| {
            kernels.zeros(DType::F32, if is_table(name) { &table } else { &shape })
        };
        let params = Params::shapes(dims).try_map(zeros)?;
        let tied_head = dims.tied.then(|| kernels.zeros(DType::F32, &table)).transpose()?;
        Ok(Gradients { params, tied_head })
    }

    fn forward_backward(
        &self,
        kernels: &dyn Kernels,
        batch: MicroBatch<'_>,
        scale: f32,
        acts: &mut Activations,
        grads: &mut Gradients,
    ) -> Result<(), ModelError> {
        let pass = self.forward(kernels, batch, acts)?;
        let Activations { micro_batch, scratch } = acts;
        let Gradients { params, tied_head } = grads;
        let lm_head = params.lm_head.as_mut().or(tied_head.as_mut()).expect("a model has a head");
        let dhead = HeadParams { final_norm: &mut params.final_norm, lm_head };
        let start = AccumulatorInit::Existing;
        pass.head_backward(self.head_weights(), scale, micro_batch, scratch, dhead, start)?;
        for (layer, weights) in self.params.blocks.iter().enumerate().rev() {
            let grads = params.blocks[layer].as_mut().into_vec();
            pass.backward(layer, &weights.as_ref().into_vec(), micro_batch, scratch, grads, start)?;
        }
        if params.embedding.shape().is_empty() {
            return Ok(());
        }
        pass.embed_backward(micro_batch, scratch, &mut params.embedding)
    }
}

impl Gradients {
    /// Sets all gradients to zero, before the first micro-batch of a step.
    pub fn clear(&mut self, kernels: &dyn Kernels) -> Result<(), OpError> {
        let fill = |grad: &mut Tensor| elementwise::fill(kernels, grad.view_mut(), 0.0);
        self.params.as_mut().try_map(|_, grad| fill(grad))?;
        self.tied_head.as_mut().map_or(Ok(()), fill)
    }

    /// `self = self + other` for each tensor, to sum the gradients of shards. That of a tied head
    /// stays separate.
    pub fn add(&mut self, kernels: &dyn Kernels, other: &Self) -> Result<(), OpError> {
        let add =
            |(sum, x): (&mut Tensor, &Tensor)| elementwise::add(kernels, sum.view_mut(), x.view());
        self.params.as_mut().zip(other.params.as_ref()).try_map(|_, pair| add(pair))?;
        self.tied_head.as_mut().zip(other.tied_head.as_ref()).map_or(Ok(()), add)
    }

    /// Adds the gradient of a tied head to that of the embedding, after the last micro-batch of a
    /// step.
    pub fn add_tied_head(&mut self, kernels: &dyn Kernels) -> Result<(), OpError> {
        let Some(head) = &self.tied_head else { return Ok(()) };
        elementwise::add(kernels, self.params.embedding.view_mut(), head.view())
    }
}
