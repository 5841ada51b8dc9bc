//! Forward-only passes: for held-out losses, and to inspect a batch that diverged.
//!
//! Like inference, they ignore cuts.

use crate::data::Batch;
use crate::model;
use crate::model::{ActivationMode, ActivationSpec, MicroBatchActivations, ModelContext, Scratch};
use crate::ops::{Kernels, elementwise};
use crate::tensor::{Tensor, View, ViewMut};
use crate::train::communication::comm::Comm;
use crate::train::communication::pipeline_peers::MessageKind;
use crate::train::optimizer::state::{StageLayout, State};
use crate::train::{Error, Plan};

/// Visits every tensor of a forward pass in order, with the operation that produced it.
pub(crate) type Inspector<'a> = &'a mut (dyn FnMut(String, &Tensor) -> Result<(), Error> + Send);

/// Buffers for the forward pass of one sequence.
#[derive(Debug)]
pub(crate) struct ForwardOnly {
    acts: MicroBatchActivations,
    scratch: Scratch,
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
        };
        let acts = MicroBatchActivations::new(kernels, &plan.dims, &spec)?;
        Ok(Self { acts, scratch: Scratch::new(kernels, &plan.dims, &spec)? })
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
        let (Self { acts, scratch }, layout) = (&mut *self, state.layout);
        let pass = context.pass(kernels, acts)?;
        pass.load(model::MicroBatch { tokens: &batch.inputs, targets: &batch.targets }, acts)?;
        comm.set_gather_order(layout.forward_order());
        if layout.has_embedding() {
            comm.gather_weights(state, 0)?;
            pass.embed(state.compute_weights(0).embedding(), acts)?;
            comm.release_weights(state, 0);
        } else {
            let (stage, stream) = (comm.peers.stage().0, acts.residuals[0].view_mut());
            comm.peers.receive(stage - 1, MessageKind::Activations, stream)?;
        }
        if let Some(inspect) = &mut inspect {
            inspect("embedding".into(), &acts.residuals[0])?;
        }
        for layer in layout.layers() {
            let b = layout.block(layer);
            comm.gather_weights(state, b)?;
            let weights = [state.compute_weights(b).block()];
            pass.forward(layer..layer + 1, &weights, None, acts, scratch)?;
            comm.release_weights(state, b);
            if let Some(inspect) = &mut inspect {
                inspect_block(layer, acts, scratch, inspect)?;
            }
        }
        if layout.has_head() {
            for b in layout.head_buckets() {
                comm.gather_weights(state, b)?;
            }
            let head = state.head_weights();
            pass.final_norm(head.final_norm, acts, scratch)?;
            pass.losses(head.lm_head, acts, scratch)?;
            for b in layout.head_buckets() {
                comm.release_weights(state, b);
            }
        }
        if let (Some(inspect), Some(scratch)) = (&mut inspect, &scratch.head) {
            inspect("rmsnorm after the last layer (final_norm)".into(), &scratch.final_norm)?;
            inspect("cross_entropy (lm_head and loss)".into(), &acts.losses)?;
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
        let (acts, last_stage) = (&self.acts, comm.peers.stage().1 - 1);
        let (mut losses, shape) = (vec![0.0f32; acts.rows()], [acts.rows()]);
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

/// Shows what block `layer` has just computed.
fn inspect_block(
    layer: usize,
    acts: &MicroBatchActivations,
    scratch: &Scratch,
    inspect: &mut Inspector<'_>,
) -> Result<(), Error> {
    let place = |op: &str, weight: &str| format!("{op} of layer {layer} ({weight})");
    let (block, mid) = (&scratch.blocks[0], &scratch.residual_mid[0]);
    inspect(place("rmsnorm", "attn_norm"), &block.attn_norm)?;
    inspect(place("matmul and rope", "qkv"), &block.qkv)?;
    inspect(place("attention", "heads"), &block.heads)?;
    inspect(place("matmul and residual add", "attn_out"), mid)?;
    inspect(place("rmsnorm", "ffn_norm"), &block.ffn_norm)?;
    inspect(place("matmul", "ffn_in"), &block.ffn_in)?;
    inspect(place("swiglu", "swiglu"), &block.swiglu)?;
    let out = &acts.residuals[acts.residual_index(layer + 1)];
    inspect(place("matmul and residual add", "ffn_out"), out)
}
