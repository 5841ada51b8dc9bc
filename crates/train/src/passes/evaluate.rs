//! Loss on held-out sequences.

use neuroshard_base::IGNORE_INDEX;
use neuroshard_base::metrics::{Samples, SourceEvalRecord, TextScore};
use neuroshard_collective::Communicator;
use neuroshard_data::{Batch, Corpus, Dataset, Loader, ValidationText};

use super::heldout::TokenMeasure;
use super::tally::{Evaluation, LossTally, TextEvaluation};
use crate::Error;
use crate::parallel::Mesh;
use crate::settings::setup::RunSetup;
use crate::signals::{StopReasons, StopSignal};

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
    Ok(evaluate_sources(loader, sequences, mesh, stop, &Corpus::label, losses)?.0)
}

/// Like [`evaluate`], and also returns a record for each corpus, at step 0 and under the `name`
/// that it gets. Each is evaluated on `sequences` of its own, and the overall loss is their
/// weighted mean.
pub fn evaluate_sources(
    loader: &Loader,
    sequences: u64,
    mesh: &Mesh,
    stop: &StopSignal,
    name: &dyn Fn(&Corpus) -> String,
    losses: &mut dyn FnMut(&Batch) -> Result<Vec<f32>, Error>,
) -> Result<(EvalOutcome, Vec<SourceEvalRecord>), Error> {
    let mut evaluator = Evaluator { mesh, stop, measure: &mut |batch, _| losses(batch) };
    let found = match evaluator.heldout(loader, sequences) {
        Err(Error::Interrupted(stop)) => return Ok((EvalOutcome::Stopped(stop), Vec::new())),
        found => found?,
    };
    let dataset = loader.dataset();
    let mut records = Vec::new();
    for source in dataset.sources() {
        let own = found.texts.iter().find(|(label, _)| *label == source.name);
        records.extend(own.map(|(_, own)| own.source_record(0, &name(source.dataset.corpus()))));
    }
    let only = found.heldout.as_ref().filter(|_| dataset.sources().is_empty());
    records.extend(only.map(|own| own.source_record(0, &name(dataset.corpus()))));
    let outcome = found.heldout.map(|all| EvalOutcome::Done(all.evaluation));
    Ok((outcome.unwrap_or(EvalOutcome::NoHeldout), records))
}

/// One evaluation of a run.
#[derive(Debug, Default)]
pub(crate) struct RunEvaluation {
    /// Of all its held-out text, if it has any.
    pub heldout: Option<TextEvaluation>,
    /// Of each dataset of a mixture, and each validation set, by name.
    pub texts: Vec<(String, TextEvaluation)>,
    /// Of each multiple-choice task, by name.
    pub tasks: Vec<(String, Samples)>,
}

/// Evaluates a run on all its texts. A stop request gives [`Error::Interrupted`]. Collective.
pub(crate) fn evaluate_run(
    setup: &RunSetup<'_>,
    measure: &mut Measure<'_>,
) -> Result<RunEvaluation, Error> {
    let RunSetup { loader, mesh, stop, .. } = setup;
    let sequences = setup.plan.train.eval_sequences;
    let mut evaluator = Evaluator { mesh, stop, measure };
    let mut found = evaluator.heldout(loader, sequences)?;
    for set in setup.validation {
        let name = label(&set.name, set.is_trained_text);
        match &set.text {
            ValidationText::Dataset(dataset) => {
                let own = evaluator.dataset(dataset, loader.seq_len(), sequences)?;
                found.texts.extend(own.map(|own| (name, own)));
            }
            ValidationText::Task(task, packed) if sequences > 0 => {
                let measure =
                    if task.is_greedy() { TokenMeasure::Miss } else { TokenMeasure::Loss };
                found.tasks.push((name, task.mark(&evaluator.choices(packed, measure)?)));
            }
            ValidationText::Task(..) => {}
        }
    }
    Ok(found)
}

fn label(name: &str, is_trained_text: bool) -> String {
    name.to_owned() + if is_trained_text { TextScore::TRAINED_TEXT } else { "" }
}

/// Shares sequences among the ranks. A stop request gives [`Error::Interrupted`] on all of them.
struct Evaluator<'a, 'm> {
    mesh: &'a Mesh,
    stop: &'a StopSignal,
    measure: &'a mut Measure<'m>,
}

impl Evaluator<'_, '_> {
    fn heldout(&mut self, loader: &Loader, sequences: u64) -> Result<RunEvaluation, Error> {
        let whole = &**loader.dataset();
        let sources = whole.sources().iter().map(|it| (it.name.clone(), it.weight, &*it.dataset));
        let only = whole.sources().is_empty().then(|| (whole.corpus().label(), 1, whole));
        let mut texts = Vec::new();
        let mut parts = Vec::new();
        for (name, weight, dataset) in sources.chain(only) {
            let Some(own) = self.dataset(dataset, loader.seq_len(), sequences)? else { continue };
            let is_trained_text = dataset.corpus().is_trained_text();
            if !is_trained_text && whole.sources().is_empty() {
                return Ok(RunEvaluation { heldout: Some(own), ..RunEvaluation::default() });
            }
            parts.extend((!is_trained_text).then_some((f64::from(weight), texts.len())));
            texts.push((label(&name, is_trained_text), own));
        }
        let parts = parts.into_iter().map(|(weight, index)| (weight, &texts[index].1));
        Ok(RunEvaluation { heldout: TextEvaluation::from_mixture(parts), texts, tasks: Vec::new() })
    }

    fn dataset(
        &mut self,
        dataset: &Dataset,
        seq_len: usize,
        sequences: u64,
    ) -> Result<Option<TextEvaluation>, Error> {
        let corpus = dataset.corpus();
        let has_chats = corpus.manifest().is_masked();
        let mut tally = LossTally::new(if has_chats { dataset.stop_tokens() } else { Vec::new() });
        let count = sequences.min(dataset.num_heldout(seq_len)?);
        let read = |index| Ok(dataset.heldout_sequence(index, seq_len)?);
        self.share(count, &read, TokenMeasure::Loss, &mut |sequence, batch, losses| {
            tally.add(batch, losses, corpus.text_bytes(&sequence[1..]));
        })?;
        let is_checked = corpus.seen().is_none_or(|seen| seen.is_checked);
        tally.leave_out(corpus.left_out_tokens(count, seq_len)?, is_checked);
        Ok(tally.finish())
    }

    /// Minus the `measure` of each choice in the `packed` sequences, which is a run of targets.
    fn choices(&mut self, packed: &[Vec<u32>], measure: TokenMeasure) -> Result<Vec<f64>, Error> {
        let mut sums = Vec::new();
        let read = |index: u64| Ok(packed[index as usize].clone());
        self.share(packed.len() as u64, &read, measure, &mut |_, batch, losses| {
            let is_target = batch.targets.iter().map(|&target| target != IGNORE_INDEX);
            let scored = Vec::from_iter(is_target.zip(losses));
            for choice in scored.split(|(is_target, _)| !is_target).filter(|it| !it.is_empty()) {
                sums.push(choice.iter().fold(0.0, |sum, &(_, &loss)| sum - f64::from(loss)));
            }
        })?;
        Ok(sums)
    }

    /// Computes the losses of `count` sequences, and passes them to `take` in order, on all ranks.
    fn share(
        &mut self,
        count: u64,
        read: &dyn Fn(u64) -> Result<Vec<u32>, Error>,
        measure: TokenMeasure,
        take: &mut TakeLosses<'_>,
    ) -> Result<(), Error> {
        let group = self.mesh.dp_group();
        let to_batch = |sequence: &[u32]| {
            let mut batch = Batch::default();
            batch.push(sequence);
            batch
        };
        for first in (0..count).step_by(group.size()) {
            // In the last pass some ranks have no sequence of their own, but must still take part.
            let batch = to_batch(&read((first + group.rank() as u64).min(count - 1))?);
            let request = self.stop.reasons();
            let mine = match request.is_empty() {
                true => (self.measure)(&batch, measure)?,
                false => vec![0.0; batch.targets.len()],
            };
            let (reasons, all) = gather(self.mesh.world().as_ref(), request, &mine)?;
            if !reasons.is_empty() {
                return Err(Error::Interrupted(reasons));
            }
            let all = all.chunks_exact(mine.len()).take(group.size());
            for (index, losses) in (first..count).zip(all) {
                let sequence = read(index)?;
                take(&sequence, &to_batch(&sequence), losses);
            }
        }
        Ok(())
    }
}

/// Measures each target of a sequence.
type Measure<'a> = dyn FnMut(&Batch, TokenMeasure) -> Result<Vec<f32>, Error> + 'a;

/// Receives a sequence, the same as a batch, and the losses of its targets.
type TakeLosses<'a> = dyn FnMut(&[u32], &Batch, &[f32]) + 'a;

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
        losses.extend(rest.as_chunks().0.iter().copied().map(f32::from_ne_bytes));
    }
    Ok((StopReasons(reasons), losses))
}
