//! Layer by layer, each for all micro-batches.
//!
//! One bucket's gradient is complete before the next begins, so all blocks share one gradient
//! buffer (ZeRO-2). A bucket's weights serve all micro-batches at once, so they are gathered only
//! twice per step (ZeRO-3). The cost: activations are kept for all of the rank's micro-batches.

use neuroshard_data::Batch;

use super::super::Error;
use super::super::communication::comm::Comm;
use super::super::optimizer::state::State;
use super::super::passes::model_stage::ModelStage;

/// All micro-batches through this stage.
pub(super) fn forward_backward(
    batch: &Batch,
    state: &mut State,
    stage: &mut ModelStage,
    comm: &mut Comm,
) -> Result<(), Error> {
    let layout = state.layout;
    let mut order = layout.forward_order();
    order.extend(layout.layers().rev().map(|layer| layout.block(layer)));
    comm.set_gather_order(order);
    forward(batch, state, stage, comm)?;
    if layout.has_head() {
        head(state, stage, comm)?;
    }
    backward(state, stage, comm)
}

/// From the embedding or the previous stage, to the next stage.
fn forward(
    batch: &Batch,
    state: &mut State,
    stage: &mut ModelStage,
    comm: &mut Comm,
) -> Result<(), Error> {
    let layout = state.layout;
    let micro_batches = 0..stage.micro_batches.count;
    if layout.has_embedding() {
        comm.gather_weights(state, 0)?;
        for micro in micro_batches.clone() {
            stage.load(micro, batch)?;
            stage.embed(micro, state)?;
        }
        comm.release_weights(state, 0);
    } else {
        for micro in micro_batches.clone() {
            stage.load(micro, batch)?;
            comm.peers.receive_activations(stage.first_residual(micro))?;
        }
    }
    for layer in layout.layers() {
        let b = layout.block(layer);
        comm.gather_weights(state, b)?;
        for micro in micro_batches.clone() {
            stage.forward(micro, layer..layer + 1, None, state)?;
            if layer + 1 == layout.layers().end && !layout.has_head() {
                comm.peers.send_activations(stage.last_residual(micro))?;
            }
        }
        comm.release_weights(state, b);
    }
    Ok(())
}

/// The losses, and the gradient of the residual stream.
fn head(state: &mut State, stage: &mut ModelStage, comm: &mut Comm) -> Result<(), Error> {
    let layout = state.layout;
    for b in layout.head_buckets() {
        comm.gather_weights(state, b)?;
    }
    for micro in 0..stage.micro_batches.count {
        stage.head_forward(micro, state)?;
        stage.head(micro, state)?;
        stage.gradients.finish_micro_batch(layout.head(), micro, &mut comm.buckets)?;
    }
    for b in layout.head_buckets() {
        comm.release_weights(state, b);
    }
    Ok(())
}

/// From the head or the next stage, back to the embedding or the previous stage.
fn backward(state: &mut State, stage: &mut ModelStage, comm: &mut Comm) -> Result<(), Error> {
    let layout = state.layout;
    let micro_batches = 0..stage.micro_batches.count;
    for layer in layout.layers().rev() {
        let b = layout.block(layer);
        comm.gather_weights(state, b)?;
        for micro in micro_batches.clone() {
            if layer + 1 == layout.layers().end && !layout.has_head() {
                comm.peers.receive_gradient(stage.last_residual(micro))?;
            }
            stage.backward(micro, layer, state)?;
            stage.gradients.finish_micro_batch(b, micro, &mut comm.buckets)?;
            if layer == layout.layers().start && !layout.has_embedding() {
                comm.peers.send_gradient(stage.last_residual(micro))?;
            }
        }
        comm.release_weights(state, b);
    }
    if layout.has_embedding() {
        for micro in micro_batches {
            stage.embed_backward(micro)?;
            stage.gradients.finish_micro_batch(0, micro, &mut comm.buckets)?;
        }
    }
    Ok(())
}
