//! Loss on held-out sequences.

use neuroshard_base::metrics::SourceEvalRecord;
use neuroshard_data::{Batch, Loader};

use super::answer_endings::AnswerEndings;
use crate::collective::Communicator;
use crate::parallel::Mesh;
use crate::train::Error;
use crate::train::settings::setup::RunSetup;
use crate::train::signals::{StopReasons, StopSignal};

/// Result of an evaluation.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Evaluation {
    /// Mean loss in nats per token, accumulated in f64 in token order.
    pub loss: f64,
    /// The number of unmasked tokens.
    pub tokens: u64,
    /// The number of sequences.
    pub sequences: u64,
    /// Whether the model ends the answers of the chats among them.
    pub endings: AnswerEndings,
}

impl Evaluation {
    /// `exp(loss)`, computed in software so that it is bitwise identical everywhere.
    pub fn perplexity(&self) -> f64 {
        libm::exp(self.loss)
    }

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
    /// There are no held-out sequences, or all their targets are masked.
    NoHeldout,
    /// Interrupted by a stop request.
    Stopped(StopReasons),
}

/// Mean loss of the first `sequences` held-out sequences (all, if there are fewer). Collective.
///
/// The data-parallel ranks take sequences round-robin; `losses` returns the per-token losses of
/// one, on every pipeline stage. All ranks then add all losses in order, so the result equals that
/// of a single rank. For a mixture, see [`evaluate_sources`].
pub fn evaluate(
    loader: &Loader,
    sequences: u64,
    mesh: &Mesh,
    stop: &StopSignal,
    losses: &mut dyn FnMut(&Batch) -> Result<Vec<f32>, Error>,
) -> Result<EvalOutcome, Error> {
    Ok(evaluate_sources(loader, sequences, mesh, stop, losses)?.0)
}

/// Like [`evaluate`], and also returns a record for each source of a mixture, at step 0. Each
/// source is evaluated on `sequences` of its own, and the overall loss is their weighted mean.
pub fn evaluate_sources(
    loader: &Loader,
    sequences: u64,
    mesh: &Mesh,
    stop: &StopSignal,
    losses: &mut dyn FnMut(&Batch) -> Result<Vec<f32>, Error>,
) -> Result<(EvalOutcome, Vec<SourceEvalRecord>), Error> {
    let sources = loader.dataset().sources();
    let mut records = Vec::new();
    if sources.is_empty() {
        return Ok((evaluate_dataset(loader, sequences, mesh, stop, losses)?, records));
    }
    let mut all = Evaluation::default();
    let mut weights = 0.0;
    for source in sources {
        let own = Loader::new(source.dataset.clone(), 0, loader.seq_len(), 1)?;
        let found = match evaluate_dataset(&own, sequences, mesh, stop, losses)? {
            EvalOutcome::Done(found) => found,
            EvalOutcome::NoHeldout => continue,
            stopped @ EvalOutcome::Stopped(_) => return Ok((stopped, Vec::new())),
        };
        weights += f64::from(source.weight);
        all.loss += f64::from(source.weight) * found.loss;
        all.endings += found.endings;
        all.tokens += found.tokens;
        all.sequences += found.sequences;
        records.push(source_record(&source.name, &own, found)?);
    }
    all.loss /= weights;
    Ok((if records.is_empty() { EvalOutcome::NoHeldout } else { EvalOutcome::Done(all) }, records))
}

/// [`evaluate_sources`] of a run at `step`, with a further record for each validation set.
pub(crate) fn evaluate_run(
    setup: &RunSetup<'_>,
    step: u64,
    losses: &mut dyn FnMut(&Batch) -> Result<Vec<f32>, Error>,
) -> Result<(EvalOutcome, Vec<SourceEvalRecord>), Error> {
    let RunSetup { loader, mesh, stop, .. } = setup;
    let sequences = setup.plan.train.eval_sequences;
    let (outcome, mut records) = evaluate_sources(loader, sequences, mesh, stop, losses)?;
    for set in setup.validation {
        let own = Loader::new(set.dataset.clone(), 0, loader.seq_len(), 1)?;
        match evaluate_dataset(&own, sequences, mesh, stop, losses)? {
            EvalOutcome::Done(found) => records.push(source_record(&set.name, &own, found)?),
            EvalOutcome::NoHeldout => {}
            stopped @ EvalOutcome::Stopped(_) => return Ok((stopped, Vec::new())),
        }
    }
    for record in &mut records {
        record.step = step;
    }
    Ok((outcome, records))
}

fn source_record(name: &str, own: &Loader, found: Evaluation) -> Result<SourceEvalRecord, Error> {
    let text_bytes = own.dataset().heldout_bytes(found.sequences, own.seq_len())?;
    Ok(SourceEvalRecord {
        step: 0,
        source: name.to_owned(),
        loss: found.loss,
        bits_per_byte: found.bits_per_byte(text_bytes),
        eval_tokens: found.tokens,
    })
}

fn evaluate_dataset(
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
    let mut sum = 0.0;
    let mut tokens = 0;
    let mut endings = AnswerEndings::default();
    let has_chats = loader.dataset().corpus().manifest().is_masked();
    let stop_tokens = if has_chats { loader.dataset().stop_tokens() } else { Vec::new() };
    for first in (0..sequences).step_by(dp_size as usize) {
        // In the last pass some ranks have no sequence of their own, but must still take part.
        let index = (first + mesh.dp_group().rank() as u64).min(sequences - 1);
        let batch = loader.heldout(index)?;
        let request = stop.reasons();
        let mine =
            if request.is_empty() { losses(&batch)? } else { vec![0.0; batch.targets.len()] };
        let (reasons, all) = gather(mesh.world().as_ref(), request, &mine)?;
        if !reasons.is_empty() {
            return Ok(EvalOutcome::Stopped(reasons));
        }
        let count = (sequences - first).min(dp_size) as usize;
        for (index, losses) in (first..).zip(all.chunks_exact(mine.len()).take(count)) {
            sum = losses.iter().fold(sum, |sum, &l| sum + f64::from(l));
            let batch = loader.heldout(index)?;
            tokens += batch.unmasked_targets();
            endings.count(&batch, losses, &stop_tokens);
        }
    }
    if tokens == 0 {
        return Ok(EvalOutcome::NoHeldout);
    }
    Ok(EvalOutcome::Done(Evaluation { loss: sum / tokens as f64, tokens, sequences, endings }))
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
    let mut reasons = 0;
    let mut losses = Vec::with_capacity(mine.len() * world.size());
    for message in all.chunks_exact(message.len()) {
        let (head, rest) = message.split_at(8);
        reasons |= bytemuck::pod_read_unaligned::<u64>(head);
        losses.extend(rest.chunks_exact(4).map(bytemuck::pod_read_unaligned::<f32>));
    }
    Ok((StopReasons(reasons), losses))
}
