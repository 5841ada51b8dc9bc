//! Loss on held-out sequences.

use super::Error;
use super::signals::{StopReasons, StopSignal};
use crate::collective::Communicator;
use crate::data::{Batch, Loader};
use crate::model;
use crate::model::{ActivationMode, Activations, NeuroLlm};
use crate::ops::{Kernels, elementwise};
use crate::parallel::Mesh;
use crate::tensor::ViewMut;

/// Result of an evaluation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Evaluation {
    /// Mean loss in nats per token, accumulated in f64 in token order.
    pub loss: f64,
    /// The number of tokens.
    pub tokens: u64,
    /// The number of sequences.
    pub sequences: u64,
}

impl Evaluation {
    /// `exp(loss)`, computed in software so that it is bitwise identical everywhere.
    pub fn perplexity(&self) -> f64 {
        libm::exp(self.loss)
    }
}

impl Evaluation {
    /// The loss in bits per byte for a text of `text_bytes`, which does not depend on the
    /// vocabulary. `None` if the text is empty.
    pub fn bits_per_byte(&self, text_bytes: u64) -> Option<f64> {
        let bits = self.loss * self.tokens as f64 / std::f64::consts::LN_2;
        (text_bytes > 0).then(|| bits / text_bytes as f64)
    }
}

/// How an evaluation ended.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum EvalOutcome {
    /// It completed.
    Done(Evaluation),
    /// There are no held-out sequences.
    NoHeldout,
    /// Interrupted by a stop request.
    Stopped(StopReasons),
}

/// Mean loss of the first `sequences` held-out sequences (all, if there are fewer). Collective.
///
/// The data-parallel ranks take sequences round-robin; `losses` returns the per-token losses of
/// one, on every pipeline stage. All ranks then add all losses in order, so the result equals that
/// of a single rank.
pub fn evaluate(
    loader: &Loader,
    sequences: u64,
    mesh: &Mesh,
    stop: &StopSignal,
    losses: &mut dyn FnMut(&Batch) -> Result<Vec<f32>, Error>,
) -> Result<EvalOutcome, Error> {
    let sequences = sequences.min(loader.num_heldout());
    if sequences == 0 {
        return Ok(EvalOutcome::NoHeldout);
    }
    let dp_size = mesh.dp_group().size() as u64;
    let (mut sum, mut tokens) = (0.0, 0);
    for first in (0..sequences).step_by(dp_size as usize) {
        // In the last turn some ranks have no sequence of their own, but must still take part.
        let index = (first + mesh.dp_group().rank() as u64).min(sequences - 1);
        let (batch, request) = (loader.heldout(index)?, stop.reasons());
        let mine =
            if request.is_empty() { losses(&batch)? } else { vec![0.0; batch.targets.len()] };
        let (reasons, all) = gather(mesh.world().as_ref(), request, &mine)?;
        if !reasons.is_empty() {
            return Ok(EvalOutcome::Stopped(reasons));
        }
        let count = (sequences - first).min(dp_size) as usize;
        for losses in all.chunks_exact(mine.len()).take(count) {
            sum = losses.iter().fold(sum, |sum, &l| sum + f64::from(l));
            tokens += losses.len() as u64;
        }
    }
    Ok(EvalOutcome::Done(Evaluation { loss: sum / tokens as f64, tokens, sequences }))
}

/// The stop requests and losses of all ranks, in the order of world ranks, which begins
/// with the data-parallel ranks of the first stage.
fn gather(
    world: &dyn Communicator,
    request: StopReasons,
    mine: &[f32],
) -> Result<(StopReasons, Vec<f32>), Error> {
    if world.size() == 1 {
        return Ok((request, mine.to_vec()));
    }
    let mut message = request.0.to_ne_bytes().to_vec();
    message.extend_from_slice(bytemuck::cast_slice(mine));
    let mut all = vec![0; message.len() * world.size()];
    world.all_gather(&message, &mut all)?;
    let (mut reasons, mut losses) = (0, Vec::with_capacity(mine.len() * world.size()));
    for message in all.chunks_exact(message.len()) {
        let (head, rest) = message.split_at(8);
        reasons |= bytemuck::pod_read_unaligned::<u64>(head);
        losses.extend(rest.chunks_exact(4).map(bytemuck::pod_read_unaligned::<f32>));
    }
    Ok((StopReasons(reasons), losses))
}

/// [`evaluate`] of a whole model on one rank.
pub fn evaluate_model(
    kernels: &dyn Kernels,
    model: &NeuroLlm,
    loader: &Loader,
    sequences: u64,
    seq_len: usize,
    stop: &StopSignal,
) -> Result<Option<Evaluation>, Error> {
    // One sequence at a time: larger batches are hardly faster and need more memory.
    let (extent, activation_mode) = ((1, seq_len), ActivationMode::ForwardOnly);
    let mut acts =
        Activations::new(kernels, model.dims(), model.precision(), extent, activation_mode)?;
    let mut losses = |batch: &Batch| {
        let whole = model::MicroBatch { tokens: &batch.inputs, targets: &batch.targets };
        model.losses(kernels, whole, &mut acts)?;
        let (mut losses, shape) = (vec![0.0f32; whole.targets.len()], [whole.targets.len()]);
        elementwise::copy(kernels, ViewMut::from_slice(&mut losses, &shape), acts.losses().view())?;
        Ok(losses)
    };
    match evaluate(loader, sequences, &Mesh::single(1), stop, &mut losses)? {
        EvalOutcome::Done(found) => Ok(Some(found)),
        EvalOutcome::NoHeldout | EvalOutcome::Stopped(_) => Ok(None),
    }
}
