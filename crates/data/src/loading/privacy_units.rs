//! What DP-SGD samples and clips, and where each such unit is in a dataset.
//!
//! The index has one number for each chunk of tokens, whatever the number of units. The ranks of a
//! job each count a part of the chunks, so together they read the dataset once.

use std::ops::Range;

use neuroshard_base::naming::named;
use rayon::prelude::*;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Corpus, DataError, Dataset, MASKED};

/// What a privacy guarantee protects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PrivacyUnit {
    /// One record, file or chat.
    Document,
    /// One training sequence, or one chat. Only a stored file means this, by leaving the key out.
    Sequence,
}

/// The index of a dataset's units.
#[derive(Debug)]
pub struct PrivacyUnits {
    layout: Layout,
    seq_len: usize,
    count: u64,
    /// The number of units that have ended by the end of each chunk.
    ends: Vec<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    /// The training sequences, which need no index.
    Sequences,
    /// A chunk is a row of chats, with separators between them.
    Chats,
    /// A chunk has [`CHUNK_TOKENS`] of a stream in which an end-of-text token ends each document.
    Documents,
}

impl Dataset {
    /// The name of a `unit`, for messages: `document`, `chat` or `sequence`.
    pub fn privacy_unit_name(&self, unit: PrivacyUnit) -> &'static str {
        match self.layout(unit) {
            Layout::Sequences => "sequence",
            Layout::Chats => "chat",
            Layout::Documents => "document",
        }
    }

    /// The number of such units in the training data.
    ///
    /// # Errors
    /// If the chats were packed for another `seq_len`.
    pub fn num_privacy_units(&self, unit: PrivacyUnit, seq_len: usize) -> Result<u64, DataError> {
        self.num_chunks(unit, seq_len)?;
        match unit {
            PrivacyUnit::Document => Ok(self.corpus().manifest().training_documents),
            PrivacyUnit::Sequence => Ok(PrivacyUnits::new(self, unit, seq_len)?.count),
        }
    }

    fn layout(&self, unit: PrivacyUnit) -> Layout {
        match unit {
            _ if self.sources().is_empty() && self.corpus().manifest().is_masked() => Layout::Chats,
            PrivacyUnit::Document => Layout::Documents,
            PrivacyUnit::Sequence => Layout::Sequences,
        }
    }

    fn num_chunks(&self, unit: PrivacyUnit, seq_len: usize) -> Result<u64, DataError> {
        let corpus = self.corpus();
        let sequences = self.num_train_sequences(seq_len)?;
        match (self.layout(unit), corpus.manifest().cut_chats(seq_len)) {
            (Layout::Sequences, _) => Ok(0),
            (Layout::Documents, _) => {
                Ok(corpus.manifest().training_tokens().div_ceil(CHUNK_TOKENS))
            }
            (Layout::Chats, None) => Ok(sequences),
            (Layout::Chats, Some(problem)) => {
                let reason = format!("differential privacy needs each chat whole, but {problem}");
                Err(DataError::Input { path: corpus.dir().to_owned(), reason })
            }
        }
    }
}

impl PrivacyUnits {
    /// Reads all of `dataset`, for sequences of `seq_len` predictions.
    pub fn new(dataset: &Dataset, unit: PrivacyUnit, seq_len: usize) -> Result<Self, DataError> {
        Self::from_counts(dataset, unit, seq_len, &Self::count_part(dataset, unit, seq_len, 0, 1)?)
    }

    /// Counts the units in each chunk of one of several `parts`. All parts are equally long.
    pub fn count_part(
        dataset: &Dataset,
        unit: PrivacyUnit,
        seq_len: usize,
        part: usize,
        parts: usize,
    ) -> Result<Vec<u32>, DataError> {
        let corpus = dataset.corpus();
        let chunks = dataset.num_chunks(unit, seq_len)?;
        let per_part = chunks.div_ceil(parts as u64);
        let first = part as u64 * per_part;
        let count = |chunk| match dataset.layout(unit) {
            _ if chunk >= chunks => Ok(0),
            Layout::Chats => Ok(corpus.chats_in(chunk)?.len() as u32),
            _ => Ok(corpus.document_ends_in(chunk)?.len() as u32),
        };
        (first..first + per_part).into_par_iter().map(count).collect()
    }

    /// The index from the `counts` of all parts, in order.
    ///
    /// # Errors
    /// If the tokens have other documents than the manifest.
    pub fn from_counts(
        dataset: &Dataset,
        unit: PrivacyUnit,
        seq_len: usize,
        counts: &[u32],
    ) -> Result<Self, DataError> {
        let layout = dataset.layout(unit);
        let mut count = 0;
        let mut ends = Vec::with_capacity(counts.len());
        for &in_chunk in counts {
            count += u64::from(in_chunk);
            ends.push(count);
        }
        if layout == Layout::Sequences {
            count = dataset.num_train_sequences(seq_len)?;
        }
        if unit == PrivacyUnit::Document && count != dataset.num_privacy_units(unit, seq_len)? {
            let reason = format!(
                "an end-of-text token within a document divides it, so epsilon would not cover it \
                 whole; prepare it again with {}",
                named("private")
            );
            let path = dataset.corpus().dir().to_owned();
            return Err(DataError::Input { path, reason });
        }
        Ok(Self { layout, seq_len, count, ends })
    }

    /// The number of units.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The `seq_len + 1` tokens that unit `index` gives. They depend on no other unit. A longer
    /// document gives those at `place`, from 0 to 1, and a shorter one or a chat is padded.
    pub fn sequence(
        &self,
        dataset: &Dataset,
        index: u64,
        place: f64,
    ) -> Result<Vec<u32>, DataError> {
        let Self { layout, seq_len, count, .. } = *self;
        if index >= count {
            return Err(DataError::NoSuchSequence { part: "training", index, count });
        }
        let corpus = dataset.corpus();
        let mut tokens = match layout {
            Layout::Sequences => return dataset.train_sequence(index, seq_len),
            Layout::Chats => self.find(corpus, index, Corpus::chats_in)?,
            Layout::Documents => corpus.window(self.document(corpus, index)?, seq_len, place)?,
        };
        tokens.resize(seq_len + 1, dataset.tokenizer().end_of_text() | MASKED);
        Ok(tokens)
    }

    /// The tokens of a document, with its end-of-text token.
    fn document(&self, corpus: &Corpus, index: u64) -> Result<Range<u64>, DataError> {
        let end = |index| self.find(corpus, index, Corpus::document_ends_in);
        Ok(index.checked_sub(1).map_or(Ok(0), end)?..end(index)?)
    }

    /// The entry for unit `index` among those that `read` finds in its chunk.
    fn find<T>(
        &self,
        corpus: &Corpus,
        index: u64,
        read: fn(&Corpus, u64) -> Result<Vec<T>, DataError>,
    ) -> Result<T, DataError> {
        let chunk = self.ends.partition_point(|&end| end <= index);
        let first = self.ends[..chunk].last().copied().unwrap_or(0);
        let found = read(corpus, chunk as u64)?.into_iter().nth((index - first) as usize);
        found.ok_or(DataError::NoSuchSequence { part: "training", index, count: self.count })
    }
}

impl Corpus {
    /// The chats of a training row.
    fn chats_in(&self, row: u64) -> Result<Vec<Vec<u32>>, DataError> {
        let seq_len = self.split().max_seq_len();
        let mut tokens = vec![0; seq_len as usize + 1];
        self.read(self.split().train_start(row, seq_len), &mut tokens)?;
        let chats = tokens.split(|&token| Some(token) == self.manifest().separator);
        Ok(chats.filter(|chat| !chat.is_empty()).map(<[u32]>::to_vec).collect())
    }

    /// The position after each document that ends in a chunk.
    fn document_ends_in(&self, chunk: u64) -> Result<Vec<u64>, DataError> {
        let start = chunk * CHUNK_TOKENS;
        let len = (self.manifest().training_tokens() - start).min(CHUNK_TOKENS);
        let tokens = self.read_after_context(start, len, start > 0)?;
        let end = self.tokenizer().end_of_text();
        // Some tokenizers also begin each document with that token.
        let also_begins = self.tokenizer().bos().contains(&end);
        let is_end = |pair: &[u32]| pair[1] == end && !(also_begins && pair[0] == end);
        let pairs = (start + 1..).zip(tokens.windows(2));
        Ok(pairs.filter(|(_, pair)| is_end(pair)).map(|(after, _)| after).collect())
    }

    /// At most `seq_len` predictions of a `document`. As in any run, its first token is predicted
    /// from an end-of-text token.
    fn window(
        &self,
        document: Range<u64>,
        seq_len: usize,
        place: f64,
    ) -> Result<Vec<u32>, DataError> {
        let len = document.end - document.start;
        let predictions = len.min(seq_len as u64);
        let last = len - predictions;
        let skipped = ((place * (last + 1) as f64) as u64).min(last);
        self.read_after_context(document.start + skipped, predictions, skipped > 0)
    }

    /// `len` tokens from `start` on, after the one before them if it `has_context`, and else after
    /// an end-of-text token.
    fn read_after_context(
        &self,
        start: u64,
        len: u64,
        has_context: bool,
    ) -> Result<Vec<u32>, DataError> {
        let mut tokens = vec![self.tokenizer().end_of_text(); len as usize + 1];
        if has_context {
            self.read(start - 1, &mut tokens)?;
        } else {
            self.read(start, &mut tokens[1..])?;
        }
        Ok(tokens)
    }
}

/// Finding a document reads two of these. The index takes 1 MB for a billion tokens.
const CHUNK_TOKENS: u64 = 8192;
