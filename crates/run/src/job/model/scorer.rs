//! [`Scorer`]: the loss of one model on one text.

use std::path::Path;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::metrics::TextScore;
use neuroshard_base::naming::named;
use neuroshard_data as data;
use neuroshard_data::{Batch, DataError, Dataset, EvalData, NamedSplit, Overlap, SeenText};
use neuroshard_model::{MicroBatch, NeuroLlm};
use neuroshard_train::{LossTally, TextEvaluation};

use super::eval_text::RunData;
use super::{
    EvalObserver, EvalOptions, EvalReport, Model, ModelError, Scoring, check_tokenizer_of,
};
use crate::job::TrainedText;
use crate::job::data::{has_stories, scored_files};

/// What is scored of a dataset.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScoredPart {
    /// The held-out sequences, cut as during training.
    AsInRun,
    /// Every token of a split, or of all splits.
    Split(Option<NamedSplit>),
}

impl ScoredPart {
    fn select(self, dataset: &Dataset) -> EvalData<'_> {
        match self {
            Self::AsInRun => EvalData::from_heldout_sequences(dataset),
            Self::Split(split) => EvalData::from_dataset(dataset, split),
        }
    }
}

/// Whether the training text is still to be searched for what is scored.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Search {
    Needed,
    Done,
}

/// Scores sequences one at a time: larger batches are hardly faster and need more memory.
pub(super) struct Scorer<'a, 'o> {
    model: &'a Model,
    /// Loaded for the first sequence, after the data has been checked.
    weights: Option<NeuroLlm>,
    options: &'a EvalOptions,
    seq_len: usize,
    /// If chats decide the length, the most that it may be.
    chat_room: Option<usize>,
    /// The most sequences to score of each dataset.
    limit: u64,
    trained: &'a TrainedText,
    /// The run whose own sample is scored, with the passages that it has fixed.
    repeated: Option<&'a RunData>,
    pub observer: EvalObserver<'o>,
}

impl<'a, 'o> Scorer<'a, 'o> {
    pub fn new(
        model: &'a Model,
        Scoring { context, options, trained }: Scoring<'a>,
        seq_len: usize,
        observer: EvalObserver<'o>,
    ) -> Self {
        let limit = options.sequences.unwrap_or(u64::MAX);
        let chat_room = Some(context.max(MIN_ROOM_FOR_CHATS));
        let repeated = None;
        Self {
            model,
            weights: None,
            options,
            seq_len,
            chat_room,
            limit,
            trained,
            repeated,
            observer,
        }
    }

    pub fn score_run(
        &mut self,
        run: &'a RunData,
        context: usize,
    ) -> Result<EvalReport, ModelError> {
        let EvalOptions { split, seq_len, sequences, .. } = *self.options;
        let own_len = run.seq_len.min(context);
        let repeats_run =
            split.is_none() && seq_len.is_none() && run.dataset.num_heldout(own_len)? > 0;
        // Its chats were packed for its own length.
        let has_chats = run.dataset.corpora().any(|corpus| corpus.manifest().is_masked());
        if seq_len.is_none() && (repeats_run || has_chats) {
            self.seq_len = if has_chats { run.seq_len } else { own_len };
        }
        if repeats_run && run.sequences > 0 {
            self.limit = sequences.unwrap_or(run.sequences);
        }
        self.chat_room = None;
        let has_own_sample =
            repeats_run && self.seq_len == run.seq_len && self.limit <= run.sequences;
        self.repeated = (has_own_sample && run.keeps_passages).then_some(run);
        let split = split.or(Some(NamedSplit::Validation));
        self.score_dataset(&run.dataset, &run.dir, split, repeats_run)
    }

    pub fn score_dataset(
        &mut self,
        dataset: &Dataset,
        dir: &Path,
        split: Option<NamedSplit>,
        repeats_run: bool,
    ) -> Result<EvalReport, ModelError> {
        check_tokenizer_of(self.model.weights(), dataset, dir)?;
        // The start of held-out text is no fair sample of it, unlike that of shuffled chats.
        let is_sample = split == Some(NamedSplit::Validation)
            && dataset.corpora().all(|it| it.manifest().split.block_tokens == 0)
            && dataset.num_heldout(self.seq_len)? > self.limit;
        let part =
            if repeats_run || is_sample { ScoredPart::AsInRun } else { ScoredPart::Split(split) };
        if !dataset.sources().is_empty() {
            return self.score_mixture(dataset, part);
        }
        Ok(self.score_corpus(part, dataset)?.1)
    }

    pub fn score_files(&mut self, mut data: EvalData<'_>) -> Result<EvalReport, ModelError> {
        if self.trained.has_any_file(|| Ok(data.file_hashes()?))? {
            data.seen = Some(SeenText::FILES);
        }
        Ok(self.score(data, Search::Needed)?.1)
    }

    fn score_corpus(
        &mut self,
        part: ScoredPart,
        dataset: &Dataset,
    ) -> Result<(TextEvaluation, EvalReport), ModelError> {
        let corpus = dataset.corpus();
        let mut data = part.select(dataset);
        if let Some(name) = self.corpus_name(dataset) {
            data.description = data.description.replace(&corpus.name(), &name);
        }
        // A run of an earlier release has fixed none, and keeps all.
        let is_fixed = self.repeated.is_some_and(|run| data.seen.is_some() || !run.has_passages);
        let is_heldout =
            matches!(part, ScoredPart::AsInRun | ScoredPart::Split(Some(NamedSplit::Validation)));
        if is_fixed || is_heldout && has_stories(corpus) {
            return self.score(data, Search::Done);
        }
        let has_files = match part {
            _ if is_heldout => self.trained.may_have_heldout(corpus.dir())?,
            ScoredPart::Split(Some(NamedSplit::Test)) => false,
            _ => self.trained.has_any_file(|| scored_files(corpus.dir()))?,
        };
        if has_files {
            data.seen = Some(SeenText::FILES);
        }
        self.score(data, Search::Needed)
    }

    /// The name of one of a federation's corpora, whose directory is named by a hash.
    fn corpus_name(&self, dataset: &Dataset) -> Option<String> {
        let is_own = self.model.config.data.dirs().any(|dir| dir == dataset.corpus().dir());
        is_own.then(|| self.model.store.corpus_name(dataset.corpus())).flatten()
    }

    fn score(
        &mut self,
        mut data: EvalData<'_>,
        search: Search,
    ) -> Result<(TextEvaluation, EvalReport), ModelError> {
        let model = self.model;
        let limit = self.limit;
        let mut left_out = data.left_out.clone();
        let seq_len = self.seq_len(&data, &mut left_out)?;
        if search == Search::Needed {
            let earlier = data.seen.take().unwrap_or(SeenText::NOTHING);
            let mut found = self.trained.search(&[&data.scored_tokens(seq_len, limit)?]);
            data.seen = found.pop().map(|found| found.with(&earlier));
        }
        let seen = data.seen.as_ref().unwrap_or(const { &SeenText::NOTHING });
        // A first pass finds faults in the data before hours are spent on it.
        let (count, bad) = data.read(seq_len, limit, |sequence, _| {
            model.check_tokens(&Vec::from_iter(sequence.iter().copied().map(data::token_id)))
        })?;
        let stop_tokens =
            if data.has_chats { model.stop_tokens().unwrap_or_default() } else { vec![] };
        let mut tally = LossTally::new(stop_tokens);
        data.read(seq_len, limit, |sequence, left_out_tokens| {
            tally.leave_out(left_out_tokens, seen.is_checked);
            let weights = self.weights.take().map_or_else(|| model.load(seq_len), Ok)?;
            let mut batch = Batch::default();
            batch.push(sequence);
            let input = MicroBatch { tokens: &batch.inputs, targets: &batch.targets };
            let losses =
                self.weights.insert(weights).token_losses(model.kernels.as_ref(), input)?;
            let so_far = tally.add(&batch, &losses, data.text_bytes(&sequence[1..]));
            (self.observer)(so_far, count.min(limit));
            Ok::<_, ModelError>(())
        })?;
        left_out.extend(bad.to_string().lines().map(str::to_owned));
        let is_trained_text = !matches!(seen.overlap, Overlap::Passages(_));
        let is_estimate = count > limit;
        let report =
            EvalReport { is_estimate, is_trained_text, left_out, seq_len, ..Default::default() };
        self.finish(tally, data.description, report)
    }

    /// Completes the `report` on the text that is called `scored`.
    fn finish(
        &self,
        tally: LossTally,
        mut scored: String,
        mut report: EvalReport,
    ) -> Result<(TextEvaluation, EvalReport), ModelError> {
        if report.is_estimate {
            let all = scored.trim_start_matches("all of ");
            scored = format!("the first {} sequences of {all}", self.limit);
            let remedy = match self.options.sequences {
                Some(_) => format!("raise {} to score them", named("sequences")),
                None => {
                    format!("as during training; {} scores them", named("split").with("validation"))
                }
            };
            report.left_out.insert(0, format!("all later sequences; {remedy}"));
        }
        let Some(found) = tally.finish() else {
            let notes = report.left_out.iter().map(|it| format!("\n  left out: {it}"));
            let mut remedy = format!("choose other data or another {}", named("split"));
            if self.model.is_hugging_face() && self.options.split == Some(NamedSplit::Validation) {
                let reproduce = named("reproduce_heldout_loss");
                remedy += &format!("; for the held-out loss of an export, use {reproduce}");
            }
            let problem = Diagnostic::new(format!("nothing to score in {scored}"));
            return Err(problem.with_remedy(remedy + &String::from_iter(notes)).into());
        };
        let EvalReport { evaluation, scores, text_bytes, bits_per_byte, .. } =
            EvalReport::new(self.model.step(), &found);
        let scored = vec![scored];
        Ok((found, EvalReport { evaluation, scores, text_bytes, bits_per_byte, scored, ..report }))
    }

    /// The length of the sequences to score. Notes in `left_out` if chats must be cut to it.
    fn seq_len(
        &self,
        data: &EvalData<'_>,
        left_out: &mut Vec<String>,
    ) -> Result<usize, ModelError> {
        let Some(room) = self.chat_room.filter(|_| data.has_chats) else { return Ok(self.seq_len) };
        let mut longest = 1;
        data.read(usize::MAX, self.limit, |chat, _| {
            longest = longest.max(chat.len() - 1);
            Ok::<_, DataError>(())
        })?;
        let seq_len = self.options.seq_len.unwrap_or(longest.min(room));
        let cut =
            format!("the context of chats beyond {}: they are cut", named("seq_len").with(seq_len));
        left_out.extend((longest > seq_len).then_some(cut));
        Ok(seq_len)
    }

    fn score_mixture(
        &mut self,
        mixture: &Dataset,
        part: ScoredPart,
    ) -> Result<EvalReport, ModelError> {
        let step = self.model.step();
        let mut all = EvalReport { seq_len: self.seq_len, ..EvalReport::default() };
        let mut parts = Vec::new();
        for source in mixture.sources() {
            let name = &self.corpus_name(&source.dataset).unwrap_or_else(|| source.name.clone());
            if part == ScoredPart::AsInRun && source.dataset.num_heldout(self.seq_len)? == 0 {
                all.left_out.push(format!("{name}: it has no complete held-out sequence"));
                continue;
            }
            let (found, own) = self.score_corpus(part, &source.dataset)?;
            let name = &format!(
                "{name}{}",
                if own.is_trained_text { TextScore::TRAINED_TEXT } else { "" }
            );
            all.is_estimate |= own.is_estimate;
            all.scored.extend(own.scored);
            all.left_out.extend(own.left_out.iter().map(|what| format!("{name}: {what}")));
            all.sources.push(found.source_record(step, name));
            let with_name = |score| TextScore { text: Some(name.clone()), ..score };
            all.scores.extend(own.scores.into_iter().map(with_name));
            parts.push((f64::from(source.weight), found, own.is_trained_text));
        }
        all.is_trained_text = parts.iter().all(|(.., is_trained_text)| *is_trained_text);
        parts.retain(|(.., is_trained_text)| *is_trained_text == all.is_trained_text);
        let found = TextEvaluation::from_mixture(parts.iter().map(|(weight, it, _)| (*weight, it)));
        let found = found.ok_or_else(|| Diagnostic::new("nothing to score in the mixture"))?;
        let EvalReport { evaluation, scores, text_bytes, .. } = EvalReport::new(step, &found);
        all.scores.splice(0..0, scores);
        Ok(EvalReport { evaluation, text_bytes, ..all })
    }
}

/// Chats of this length are scored whole, as `prepare` would keep them.
const MIN_ROOM_FOR_CHATS: usize = 2048;
