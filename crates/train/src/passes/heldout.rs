//! Forward-only passes: for held-out losses, and to inspect a batch that diverged.
//!
//! Like inference, they ignore cuts.

use neuroshard_data::Batch;
use neuroshard_kernels::ops::{Kernels, elementwise};
use neuroshard_kernels::tensor::{Tensor, View, ViewMut};
use neuroshard_model as model;
use neuroshard_model::{
    ActivationMode, ActivationSpec, MicroBatchActivations, ModelContext, Scratch,
};

use super::model_stage::new_scratch;
use crate::communication::comm::Comm;
use crate::communication::pipeline_peers::MessageKind;
use crate::optimizer::state::{StageLayout, State};
use crate::{Error, Plan};

/// Visits every tensor of a forward pass in order, with the operation that produced it.
pub(crate) type Inspector<'a> = &'a mut (dyn FnMut(String, &Tensor) -> Result<(), Error> + Send);

/// What a pass finds out about each target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenMeasure {
    Loss,
    /// 0 if it is the likeliest token, and otherwise 1.
    Miss,
}

/// Buffers for the forward pass of one sequence.
#[derive(Debug)]
pub(crate) struct ForwardOnly {
    acts: MicroBatchActivations,
    scratch: Scratch,
    /// What [`Self::losses`] returns.
    pub measure: TokenMeasure,
}

impl ForwardOnly {
    /// For the layers of one stage.
    pub fn new(kernels: &dyn Kernels, plan: &Plan, layout: StageLayout) -> Result<Self, Error> {
        let spec = ActivationSpec {
            sequences: 1,
            seq_len: plan.train.seq_len,
            layers: layout.layers(),
            activation_mode: ActivationMode::ForwardOnly,
            precision: plan.precision,
            fusions: model::Fusions::fastest(kernels.device_type(), plan.precision),
        };
        let acts = MicroBatchActivations::new(kernels, &plan.dims, &spec)?;
        Ok(Self { acts, scratch: new_scratch(kernels, plan, &spec)?, measure: TokenMeasure::Loss })
    }

    /// The per-token losses, on every stage. With `inspect`, runs layer by layer.
    pub fn losses(
        &mut self,
        kernels: &dyn Kernels,
        batch: &Batch,
        context: &ModelContext,
        state: &mut State,
        comm: &mut Comm,
        mut inspect: Option<Inspector<'_>>,
    ) -> Result<Vec<f32>, Error> {
        let Self { acts, scratch, measure } = &mut *self;
        let layout = state.layout;
        let pass = context.pass(kernels, acts)?;
        pass.load(model::MicroBatch { tokens: &batch.inputs, targets: &batch.targets }, acts)?;
        comm.set_gather_order(layout.forward_order());
        if layout.has_embedding() {
            comm.gather_weights(state, 0)?;
            state.apply_token_rows(kernels, 0)?;
            pass.embed(state.embedding(), acts)?;
            comm.release_weights(state, 0);
        } else {
            let stage = comm.peers.stage().0;
            let stream = acts.residuals[0].view_mut();
            comm.peers.receive(stage - 1, MessageKind::Activations, stream)?;
        }
        if let Some(inspect) = &mut inspect {
            inspect("embedding".into(), &acts.residuals[0])?;
        }
        for layer in layout.layers() {
            let b = layout.block(layer);
            comm.gather_weights(state, b)?;
            let weights = [state.block_weights(layer)];
            pass.forward(layer..layer + 1, &weights, None, acts, scratch)?;
            comm.release_weights(state, b);
            show(&mut inspect, || Vec::from_iter(pass.block_results(layer, acts, scratch)))?;
        }
        if layout.has_head() {
            for b in layout.head_buckets() {
                comm.gather_weights(state, b)?;
                state.apply_token_rows(kernels, b)?;
            }
            let head = state.head_weights();
            pass.head_forward(head, acts, scratch)?;
            match measure {
                TokenMeasure::Loss => pass.losses(head, acts, scratch)?,
                TokenMeasure::Miss => {
                    let likeliest = pass.likeliest_tokens(head.lm_head, acts, scratch)?;
                    write_misses(kernels, &likeliest, &batch.targets, &mut acts.losses)?;
                }
            }
            for b in layout.head_buckets() {
                comm.release_weights(state, b);
            }
            show(&mut inspect, || Vec::from_iter(pass.head_results(acts, scratch)))?;
        }
        self.share_losses(kernels, layout, comm)
    }

    /// Sends the losses from the last stage to all others.
    fn share_losses(
        &self,
        kernels: &dyn Kernels,
        layout: StageLayout,
        comm: &mut Comm,
    ) -> Result<Vec<f32>, Error> {
        let acts = &self.acts;
        let last_stage = comm.peers.stage().1 - 1;
        let mut losses = vec![0.0f32; acts.rows()];
        let shape = [acts.rows()];
        let here = ViewMut::from_slice(&mut losses, &shape);
        if layout.has_head() {
            elementwise::copy(kernels, here, acts.losses.view())?;
            for other in 0..last_stage {
                comm.peers.send(other, MessageKind::Losses, View::from_slice(&losses, &shape))?;
            }
        } else {
            let stream = acts.residuals[acts.residual_index(layout.layers().end)].view();
            comm.peers.send(comm.peers.stage().0 + 1, MessageKind::Activations, stream)?;
            comm.peers.receive(last_stage, MessageKind::Losses, here)?;
        }
        comm.peers.flush()?;
        Ok(losses)
    }
}

fn write_misses(
    kernels: &dyn Kernels,
    likeliest: &[u32],
    targets: &[u32],
    out: &mut Tensor,
) -> Result<(), Error> {
    let misses = Vec::from_iter(likeliest.iter().zip(targets).map(|(a, b)| f32::from(a != b)));
    Ok(elementwise::copy(kernels, out.view_mut(), View::from_slice(&misses, &[misses.len()]))?)
}

/// Shows `results` to the inspector, if there is one.
fn show<'a>(
    inspect: &mut Option<Inspector<'_>>,
    results: impl FnOnce() -> Vec<(String, &'a Tensor)>,
) -> Result<(), Error> {
    let Some(inspect) = inspect else { return Ok(()) };
    results().into_iter().try_for_each(|(place, tensor)| inspect(place, tensor))
}
