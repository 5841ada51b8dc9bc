//! The tokens that `neuroshard eval` scores, as a stream of sequences.
//!
//! Consecutive sequences share one token, so each token is a target exactly once, and the last
//! sequence may be shorter. The first token of a text is predicted from an end-of-text token. A
//! chat, or a block of packed chats, starts a new sequence, and its tokens keep their loss mask.

use std::collections::HashSet;
use std::ops::Range;
use std::path::PathBuf;

use neuroshard_base::crypto::Hash;

use crate::input::{
    ChatEncoder, FoundInputs, Input, Item, ReadOptions, assign_splits, check_foreign_tokens,
    choose_columns, find_inputs,
};
use crate::preparation::frame::Frame;
use crate::preparation::left_out::{LeftOut, MaxBadRecords, list_names};
use crate::storage::documents::mark_documents;
use crate::{
    AnswerMarkup, ChatTemplate, Columns, Corpus, DataError, Dataset, FilterEntry, NamedSplit,
    Options, ScoredTokens, SeenText, Subset, TextOptions, Tokenizer,
};

/// Text to score.
#[derive(Debug)]
pub struct EvalData<'a> {
    /// A description for the user.
    pub description: String,
    /// The parts of the files or dataset that are omitted, besides unreadable records.
    pub left_out: Vec<String>,
    /// Whether it consists of chats, which should not be truncated.
    pub has_chats: bool,
    /// What the model has read of it. Those passages are masked.
    pub seen: Option<SeenText>,
    source: Source<'a>,
}

#[derive(Debug)]
enum Source<'a> {
    /// Each range is a first input and its targets. Position `i` is token `i - 1`, so that
    /// position 0 is the end-of-text token before the stream.
    Prepared(&'a Corpus, Vec<Range<u64>>),
    /// The sequences that a run evaluates while it trains.
    HeldOut(&'a Dataset),
    Files(Box<Files<'a>>),
}

#[derive(Debug)]
struct Files<'a> {
    inputs: Vec<Input>,
    options: ReadOptions<'a>,
    chats: Option<ChatEncoder>,
    markup: AnswerMarkup,
    tokenizer: &'a Tokenizer,
    max_bad_records: MaxBadRecords,
}

impl<'a> EvalData<'a> {
    /// The held-out sequences of a dataset that is not a mixture, exactly as a run evaluates them.
    pub fn from_heldout_sequences(dataset: &'a Dataset) -> Self {
        let corpus = dataset.corpus();
        let description = describe(&corpus.name(), Some(NamedSplit::Validation));
        let has_chats = corpus.manifest().is_masked();
        let left_out = Vec::from_iter(has_chats.then(|| ONLY_ANSWERS.into()));
        Self {
            description,
            left_out,
            has_chats,
            seen: corpus.seen().cloned(),
            source: Source::HeldOut(dataset),
        }
    }

    /// One split of a dataset that is not a mixture, or all of it.
    pub fn from_dataset(dataset: &'a Dataset, split: Option<NamedSplit>) -> Self {
        let corpus = dataset.corpus();
        let manifest = corpus.manifest();
        let mut left_out = Vec::new();
        let whole = 0..manifest.tokens;
        let mut ranges = split.map_or_else(|| vec![whole], |split| corpus.split().ranges(split));
        for other in NamedSplit::ALL.into_iter().filter(|it| split.is_some_and(|own| own != *it)) {
            let tokens: u64 = corpus.split().ranges(other).iter().map(|it| it.end - it.start).sum();
            if tokens > 0 {
                left_out.push(format!("the {other} split: {tokens} tokens"));
            }
        }
        for filter in manifest.filters.iter().filter(|it| it.dropped > 0) {
            if split.is_none() && filter.name != FilterEntry::EMPTY {
                left_out.push(format!("by `prepare`: {} ({})", filter.dropped, filter.name));
            }
        }
        // As in training, held-out blocks do not depend on the training text around them.
        let is_blocks = split == Some(NamedSplit::Validation)
            && manifest.split.validation_tokens == 0
            && !manifest.split.has_streams();
        if manifest.is_masked() {
            left_out.push(ONLY_ANSWERS.into());
            let block = manifest.split.block_tokens;
            let starts = ranges.into_iter().flat_map(|it| it.step_by(block as usize));
            ranges = starts.map(|start| start..(start + block).min(manifest.tokens)).collect();
        } else if is_blocks {
            let blocks = ranges.len();
            left_out.push(format!("the first token of each of {blocks} blocks: it has no context"));
        }
        let skip = u64::from(is_blocks || manifest.is_masked());
        let ranges = ranges.into_iter().map(|it| it.start + skip..it.end + 1);
        let description =
            describe(&corpus.name(), split) + if is_blocks { " (held-out blocks)" } else { "" };
        let source = Source::Prepared(corpus, ranges.collect());
        let seen = (!corpus.split().has_heldout).then_some(SeenText::FILES);
        Self { description, left_out, has_chats: manifest.is_masked(), seen, source }
    }

    /// The files of one split in `paths`, or all, as `prepare` reads them, but with their
    /// duplicates. `columns` are as in [`TextOptions`].
    pub fn from_files(
        paths: &[PathBuf],
        split: Option<NamedSplit>,
        tokenizer: &'a Tokenizer,
        template: Option<ChatTemplate>,
        columns: Option<&'a Columns>,
        max_bad_records: MaxBadRecords,
    ) -> Result<Self, DataError> {
        let tokens = Some((tokenizer.end_of_text(), tokenizer.vocab_size()));
        let options = ReadOptions { named: columns, tokens };
        let FoundInputs { mut inputs, passed_over } = find_inputs(paths, &options)?;
        assign_splits(&mut inputs);
        let (mut inputs, others): (Vec<_>, Vec<_>) =
            inputs.into_iter().partition(|input| split.is_none_or(|split| input.split == split));
        let names = |inputs: &[Input]| list_names(inputs.iter().map(|input| &input.name));
        let skipped = LeftOut { files: passed_over, ..LeftOut::default() }.to_string();
        let mut left_out: Vec<_> = skipped.lines().map(str::to_owned).collect();
        if !others.is_empty() {
            left_out.push(format!("other splits: {}", names(&others)));
        }
        let mut description = describe(&list_names(paths.iter().map(|it| it.display())), split);
        if paths.iter().any(|path| path.is_dir()) && !inputs.is_empty() {
            description += &format!(" ({})", names(&inputs));
        }
        let text = TextOptions { columns: columns.cloned(), ..TextOptions::default() };
        let has_template = template.is_some();
        let warning =
            choose_columns(&mut inputs, &Options { text, ..Options::default() }, has_template)?;
        warn(warning);
        check_foreign_tokens(&inputs, options, tokenizer)?;
        let template = template.filter(|_| inputs.iter().any(Input::has_chats));
        let markup = template.as_ref().map(|it| AnswerMarkup::new(it, tokenizer));
        let markup = markup.unwrap_or_default();
        let of_chats = template.map(|it| tokenizer.clone().with_template(it)).transpose()?;
        // No chat is truncated.
        let chats = ChatEncoder::for_inputs(&inputs, of_chats.as_ref(), u64::MAX - 1)?;
        let has_chats = chats.is_some();
        if has_chats {
            left_out.push(ONLY_ANSWERS.into());
        }
        let files = Files { inputs, options, chats, markup, tokenizer, max_bad_records };
        Ok(Self {
            description,
            left_out,
            has_chats,
            seen: None,
            source: Source::Files(Box::new(files)),
        })
    }

    /// Visits the first `limit` sequences: at most `seq_len` inputs each, and one more token. Each
    /// comes with the number of its targets that are left out as [`Self::seen`]. Returns their
    /// number, or `limit + 1` if there are more, and the records that were skipped.
    pub fn read<E: From<DataError>>(
        &self,
        seq_len: usize,
        limit: u64,
        mut visit: impl FnMut(&[u32], u64) -> Result<(), E>,
    ) -> Result<(u64, LeftOut), E> {
        self.read_whole(seq_len, limit, |start, sequence| {
            let mut sequence = sequence.to_vec();
            let left_out = self.seen.as_ref().map_or(0, |it| it.overlap.mask(start, &mut sequence));
            visit(&sequence, left_out)
        })
    }

    /// The tokens that [`Self::read`] visits, to search a model's training text for them.
    pub fn scored_tokens(&self, seq_len: usize, limit: u64) -> Result<ScoredTokens, DataError> {
        let mut tokens = match &self.source {
            Source::HeldOut(it) => return ScoredTokens::from_heldout(it.corpus(), seq_len, limit),
            Source::Prepared(corpus, _) => ScoredTokens::new(corpus.tokenizer()),
            Source::Files(files) => ScoredTokens::new(files.tokenizer),
        };
        let mut end = 0;
        self.read_whole(seq_len, limit, |start, sequence| {
            // A sequence may begin with the last token of the one before.
            let known = usize::from(start < end);
            tokens.push(start + known as u64, &sequence[known..]);
            end = start + sequence.len() as u64;
            Ok::<_, DataError>(())
        })?;
        Ok(tokens)
    }

    /// The hashes of its files, if it is not a dataset.
    pub fn file_hashes(&self) -> Result<HashSet<Hash>, DataError> {
        let mut hashes = HashSet::new();
        if let Source::Files(files) = &self.source {
            for input in &files.inputs {
                hashes.extend(input.identify_with_text()?.hashes());
            }
        }
        Ok(hashes)
    }

    /// Visits each sequence with nothing left out, after the position of its first token.
    fn read_whole<E: From<DataError>>(
        &self,
        seq_len: usize,
        limit: u64,
        mut visit: impl FnMut(u64, &[u32]) -> Result<(), E>,
    ) -> Result<(u64, LeftOut), E> {
        let mut count = 0;
        let mut failure = None;
        let mut bad = LeftOut::default();
        let visit = &mut |start, sequence: &[u32]| {
            count += 1;
            count <= limit && visit(start, sequence).map_err(|error| failure = Some(error)).is_ok()
        };
        let mut cutter = Cutter { seq_len, separator: None, start: 0, pending: Vec::new(), visit };
        let ended = match &self.source {
            Source::Prepared(corpus, ranges) => {
                cutter.separator = corpus.manifest().separator;
                ranges.iter().try_for_each(|range| cutter.read_range(corpus, range))
            }
            Source::HeldOut(dataset) => (0..dataset.num_heldout(seq_len)?).try_for_each(|i| {
                (cutter.start, cutter.pending) =
                    dataset.corpus().sequence(Subset::HeldOut, i, seq_len)?;
                cutter.finish()
            }),
            Source::Files(files) => {
                let ended = cutter.read_files(files, &mut bad);
                if let Some(chats) = &files.chats {
                    warn(chats.notes().chat_warnings());
                }
                ended
            }
        };
        match ended {
            Ok(()) | Err(DataError::Stopped) => failure.map_or(Ok((count, bad)), Err),
            Err(error) => Err(error.into()),
        }
    }

    /// The bytes of the records' own text among the targets of `tokens`.
    pub fn text_bytes(&self, tokens: &[u32]) -> u64 {
        match &self.source {
            Source::Prepared(corpus, _) => corpus.text_bytes(tokens),
            Source::HeldOut(dataset) => dataset.corpus().text_bytes(tokens),
            Source::Files(files) => files.markup.text_bytes(files.tokenizer, tokens),
        }
    }
}

/// Files that are only scored have no report that could keep their warnings.
fn warn(warnings: impl IntoIterator<Item = String>) {
    warnings.into_iter().for_each(|warning| tracing::warn!("{warning}"));
}

fn describe(name: &str, split: Option<NamedSplit>) -> String {
    let part = split.map_or_else(|| "all".into(), |split| format!("the {split} split"));
    format!("{part} of {name}")
}

/// Cuts a stream of tokens into sequences. Fails with [`DataError::Stopped`] if `visit` declines.
struct Cutter<'a> {
    seq_len: usize,
    separator: Option<u32>,
    /// The position of the first that is pending.
    start: u64,
    pending: Vec<u32>,
    visit: &'a mut dyn FnMut(u64, &[u32]) -> bool,
}

impl Cutter<'_> {
    fn push(&mut self, tokens: &[u32]) -> Result<(), DataError> {
        for &token in tokens {
            self.pending.push(token);
            if self.pending.len() > self.seq_len {
                self.finish()?;
                self.start -= 1;
                self.pending.push(token);
            }
        }
        Ok(())
    }

    /// Ends the sequence. The next token is a first input.
    fn finish(&mut self) -> Result<(), DataError> {
        mark_documents(&mut self.pending, self.separator);
        let goes_on = self.pending.len() < 2 || (self.visit)(self.start, &self.pending);
        self.start += self.pending.len() as u64;
        self.pending.clear();
        if goes_on { Ok(()) } else { Err(DataError::Stopped) }
    }

    fn read_range(&mut self, corpus: &Corpus, range: &Range<u64>) -> Result<(), DataError> {
        if range.start == 0 {
            self.push(&[corpus.tokenizer().end_of_text()])?;
        }
        for start in (range.start.max(1)..range.end).step_by(CHUNK_TOKENS) {
            let mut tokens = vec![0; (range.end - start).min(CHUNK_TOKENS as u64) as usize];
            corpus.read(start - 1, &mut tokens)?;
            self.push(&tokens)?;
        }
        self.finish()
    }

    /// Adds the unreadable records to `bad`.
    fn read_files(&mut self, files: &Files<'_>, bad: &mut LeftOut) -> Result<(), DataError> {
        let Files { inputs, tokenizer, .. } = files;
        let mut records = 0;
        let mut frame = Frame::new(tokenizer);
        if files.chats.is_none() {
            self.push(&[tokenizer.end_of_text()])?;
        }
        for input in inputs {
            if let Some(chats) = &files.chats {
                chats.read(input, &mut |chat| {
                    records += 1;
                    let examples = chat.examples.map_err(|it| bad.add_record(&input.name, it));
                    let mut examples = examples.into_iter().flatten();
                    examples.try_for_each(|tokens| self.push(&tokens).and_then(|()| self.finish()))
                })?;
                continue;
            }
            input.read(files.options, &mut |item| {
                records += u64::from(matches!(item, Ok(Item::End) | Err(_)));
                let item = item.map_err(|record| bad.add_record(&input.name, record));
                let mut items = item.into_iter().flat_map(|item| frame.wrap(item));
                items.try_for_each(|item| self.push(&item.encode(tokenizer)?))
            })?;
        }
        self.finish().and_then(|()| bad.check(files.max_bad_records, records))
    }
}

const ONLY_ANSWERS: &str = "masked tokens: only the assistant's are scored";
const CHUNK_TOKENS: usize = 1 << 16;
