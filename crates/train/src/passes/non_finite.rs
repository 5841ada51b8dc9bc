//! Finds where the first NaN or infinity came from.
//!
//! Called once, on all ranks, after a step has diverged. It searches the weights; then runs every
//! sequence of the batch forward again, alone and layer by layer, searching the activations in
//! order; then the gradients. All ranks report their finding and agree on the first.

use neuroshard_collective::Communicator;
use neuroshard_data::Batch;
use neuroshard_kernels::ops::{Kernels, elementwise};
use neuroshard_kernels::tensor::Tensor;

use super::gradients::GradAccumulator;
use crate::optimizer::state::{StageLayout, State, slice};
use crate::{Error, Trainer};

/// A location, and its position in the search order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Found {
    key: u64,
    place: String,
}

/// Operation and layer of the first value that is not finite; the same on all ranks.
pub(crate) fn find_non_finite(trainer: &mut Trainer, batch: &Batch) -> Result<String, Error> {
    let kernels = trainer.kernels.clone();
    let mut found = search_weights(kernels.as_ref(), &trainer.state)?;
    let in_batch = search_batch(trainer, batch)?;
    found = found.or(in_batch);
    if found.is_none() {
        found = search_gradients(kernels.as_ref(), &trainer.state, &trainer.stage.gradients)?;
    }
    let nothing = "global norm: every gradient is finite, the sum of their squares is not";
    Ok(first_of_all(trainer.mesh.world().as_ref(), found)?.unwrap_or_else(|| nothing.into()))
}

fn search_weights(kernels: &dyn Kernels, state: &State) -> Result<Option<Found>, Error> {
    for (b, bucket) in state.weights.iter().enumerate() {
        for (nth, (name, weight)) in bucket.as_ref().into_named().into_iter().enumerate() {
            if elementwise::first_non_finite(kernels, weight.view())?.is_some() {
                let key = WEIGHTS + position(state.layout, b, nth);
                return Ok(Some(Found { key, place: format!("weight {name}") }));
            }
        }
    }
    Ok(None)
}

/// Searches every sequence, even after a hit, because other ranks may be waiting.
fn search_batch(trainer: &mut Trainer, batch: &Batch) -> Result<Option<Found>, Error> {
    let seq_len = trainer.plan.train.seq_len;
    // `batch` is this rank's part of the last sub-batch.
    let train = &trainer.plan.train;
    let first = train.batch_sequences - train.sub_batch_sequences() + trainer.sequences().start;
    let kernels = trainer.kernels.clone();
    let stage = trainer.mesh.stage() as u64;
    let mut found: Option<Found> = None;
    let pieces = batch.inputs.chunks(seq_len).zip(batch.targets.chunks(seq_len));
    for (sequence, (inputs, targets)) in (first..).zip(pieces) {
        let batch = Batch { inputs: inputs.to_vec(), targets: targets.to_vec() };
        let key = BATCH + ((sequence as u64) << 16) + stage;
        let mut look = |place: String, tensor: &Tensor| {
            let searched = found.is_some();
            let kernels = kernels.as_ref();
            if !searched && elementwise::first_non_finite(kernels, tensor.view())?.is_some() {
                let place = format!("{place} (sequence {sequence} of the batch)");
                found = Some(Found { key, place });
            }
            Ok(())
        };
        trainer.forward_only(&batch, super::heldout::TokenMeasure::Loss, Some(&mut look))?;
    }
    Ok(found)
}

/// Backward runs from the head down, so the last in canonical order was computed first.
fn search_gradients(
    kernels: &dyn Kernels,
    state: &State,
    gradients: &GradAccumulator,
) -> Result<Option<Found>, Error> {
    let division = state.division;
    for (b, (grads, shapes)) in gradients.total.iter().zip(&state.shapes).enumerate().rev() {
        let Some(grads) = grads else { continue };
        let all = shapes.as_ref().zip(grads.as_ref()).into_named();
        for (nth, (name, (shape, grad))) in all.into_iter().enumerate().rev() {
            let len = shape.iter().product();
            let view = slice(grad.view(), &division.gradient(len), &division.owned(len));
            if elementwise::first_non_finite(kernels, view)?.is_some() {
                let key = BEFORE_END - position(state.layout, b, nth);
                return Ok(Some(Found { key, place: format!("gradient of {name}") }));
            }
        }
    }
    Ok(None)
}

/// The model-wide index of tensor `nth` of bucket `b`.
fn position(layout: StageLayout, b: usize, nth: usize) -> u64 {
    let bucket = layout.layers().start + b + usize::from(!layout.has_embedding());
    (bucket * MOST_TENSORS + nth) as u64
}

/// The earliest finding of all ranks, in search order. Collective.
fn first_of_all(world: &dyn Communicator, mine: Option<Found>) -> Result<Option<String>, Error> {
    let mut note = [0u8; NOTE_BYTES];
    note[..8].fill(0xff);
    if let Some(Found { key, place }) = mine {
        note[..8].copy_from_slice(&key.to_be_bytes());
        let len = place.len().min(NOTE_BYTES - 9);
        note[8] = len as u8;
        note[9..9 + len].copy_from_slice(&place.as_bytes()[..len]);
    }
    let mut all = vec![0; NOTE_BYTES * world.size()];
    world.all_gather(&note, &mut all)?;
    let first = all.as_chunks::<NOTE_BYTES>().0.iter().min().filter(|note| note[8] > 0);
    let text = |note: &[u8]| {
        let len = usize::from(note[8]).min(NOTE_BYTES - 9);
        String::from_utf8_lossy(&note[9..9 + len]).into_owned()
    };
    Ok(first.map(|note| text(note)))
}

/// Keys of the three searches, in their order; gradients count down.
const WEIGHTS: u64 = 0;
const BATCH: u64 = 1 << 56;
const BEFORE_END: u64 = 3 << 56;

/// More tensors than a bucket has.
const MOST_TENSORS: usize = 8;

/// A key (8 bytes), a length (1 byte), a text.
const NOTE_BYTES: usize = 200;
