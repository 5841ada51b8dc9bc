//! Wave by wave: each micro-batch forward through all layers, then all of them backward, layer by
//! layer. [`crate::parallel::Wave`] explains why; most waves are a single micro-batch.

use std::ops::Range;

use neuroshard_data::Batch;

use super::super::Error;
use super::super::communication::comm::Comm;
use super::super::optimizer::state::State;
use super::super::passes::model_stage::ModelStage;

/// Runs all micro-batches, `wave` at a time, without a pipeline.
pub(super) fn forward_backward(
    wave: usize,
    batch: &Batch,
    state: &mut State,
    stage: &mut ModelStage,
    comm: &mut Comm,
) -> Result<(), Error> {
    let count = stage.micro_batches.count;
    for first in (0..count).step_by(wave) {
        let wave = first..count.min(first + wave);
        for micro in wave.clone() {
            forward(micro, batch, state, stage, comm)?;
        }
        backward(wave, state, stage, comm)?;
    }
    Ok(())
}

/// One micro-batch forward through the stage: from the embedding or the previous stage, to the next
/// stage or the loss.
pub(super) fn forward(
    micro: usize,
    batch: &Batch,
    state: &mut State,
    stage: &mut ModelStage,
    comm: &mut Comm,
) -> Result<(), Error> {
    let layout = state.layout;
    stage.load(micro, batch)?;
    if layout.has_embedding() {
        stage.embed(micro, state)?;
    } else {
        comm.peers.receive_activations(stage.first_residual(micro))?;
    }
    if !layout.has_head() {
        stage.forward(micro, layout.layers(), None, state)?;
        return comm.peers.send_activations(stage.last_residual(micro));
    }
    stage.forward(micro, layout.layers(), Some(state.head_weights()), state)?;
    stage.head(micro, state)?;
    stage.gradients.finish_micro_batch(layout.head(), micro, &mut comm.buckets)
}

/// The micro-batches of `wave` backward.
pub(super) fn backward(
    wave: Range<usize>,
    state: &State,
    stage: &mut ModelStage,
    comm: &mut Comm,
) -> Result<(), Error> {
    let layout = state.layout;
    for micro in wave.clone().filter(|_| !layout.has_head()) {
        comm.peers.receive_gradient(stage.last_residual(micro))?;
    }
    for layer in layout.layers().rev() {
        for micro in wave.clone() {
            stage.backward(micro, layer, state)?;
            stage.gradients.finish_micro_batch(layout.block(layer), micro, &mut comm.buckets)?;
        }
    }
    for micro in wave {
        if layout.has_embedding() {
            stage.embed_backward(micro)?;
            stage.gradients.finish_micro_batch(0, micro, &mut comm.buckets)?;
        } else {
            comm.peers.send_gradient(stage.last_residual(micro))?;
        }
    }
    Ok(())
}
