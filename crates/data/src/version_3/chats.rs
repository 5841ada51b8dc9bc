//! Turns records into tokens with a loss mask, and fits the length of their sequences.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rayon::prelude::*;

use super::read::{Record, Source};
use crate::chat::json::JsonExt;
use crate::input::null_padding::remove_null_padding;
use crate::input::{BadRecord, Item, Visit, chat_record};
use crate::{ChatTemplate, DataError, MASKED, Tokenizer};

/// Renders and tokenizes chats.
pub(super) struct ChatEncoder {
    tokenizer: Tokenizer,
    template: ChatTemplate,
    /// Longer chats lose their ends.
    seq_len: u64,
    counts: Mutex<Counts>,
}

/// Of the chats that have been read.
#[derive(Clone, Default)]
pub(super) struct Counts {
    pub has_split_chats: bool,
    pub truncated: u64,
    /// By the tokens of their longest example, after truncation.
    lengths: BTreeMap<u64, u64>,
}

/// The examples of a chat.
type Examples = Result<Vec<Vec<u32>>, BadRecord>;

impl ChatEncoder {
    /// `first` is the file that an error names.
    pub fn new(
        first: &Path,
        tokenizer: Option<&Tokenizer>,
        seq_len: Option<u64>,
    ) -> Result<Self, DataError> {
        let both = tokenizer.and_then(|it| Some((it.clone(), it.template()?.clone())));
        let (tokenizer, template) = both.ok_or_else(|| DataError::Input {
            path: first.into(),
            reason: "has chats, but the recipe has no chat template".into(),
        })?;
        let seq_len = seq_len.unwrap_or(MIN_SEQ_LEN);
        Ok(Self { tokenizer, template, seq_len, counts: Mutex::default() })
    }

    pub fn block_tokens(&self) -> u64 {
        self.seq_len + 1
    }

    pub fn counts(&self) -> Counts {
        self.lock().clone()
    }

    /// Shortens the sequences to the power of two that fits all chats but the outliers, and returns
    /// whether there are any. An outlier is among the longest 1%, or is the longest, and has more
    /// than twice the tokens of every chat below those.
    pub fn fit_seq_len(&mut self) -> bool {
        let lengths = self.counts().lengths;
        let most_outliers = (lengths.values().sum::<u64>() / 100).max(1);
        let mut longer = 0;
        let usual = lengths.iter().rev().find(|(_, count)| {
            longer += **count;
            longer > most_outliers
        });
        let limit = usual.map_or(u64::MAX, |(tokens, _)| 2 * tokens);
        let longest = lengths.range(..=limit).next_back().map_or(0, |(tokens, _)| *tokens);
        self.seq_len = self.seq_len.min(longest.next_power_of_two().max(MIN_SEQ_LEN));
        let has_outliers = lengths.keys().any(|&tokens| tokens > self.seq_len);
        if has_outliers {
            self.counts = Mutex::default();
        }
        has_outliers
    }

    /// Calls `visit` with one [`Item::Tokens`] and one [`Item::End`] for each example of `source`.
    pub fn read(&self, source: &Source, visit: Visit<'_>) -> Result<(), DataError> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        source.read_records(|record| {
            bytes += record.as_ref().map_or(0, |(_, chat)| chat.memory_bytes());
            batch.push(record);
            if batch.len() < BATCH_RECORDS && bytes < BATCH_BYTES {
                return Ok(());
            }
            bytes = 0;
            self.visit_batch(source, std::mem::take(&mut batch), visit)
        })?;
        self.visit_batch(source, batch, visit)
    }

    fn visit_batch(
        &self,
        source: &Source,
        batch: Vec<Record>,
        visit: Visit<'_>,
    ) -> Result<(), DataError> {
        let chats: Result<Vec<_>, _> =
            batch.into_par_iter().map(|record| self.encode(source, record)).collect();
        if self.template.has_lost_worker() {
            let reason = "the chat template's process died or could not start";
            return Err(DataError::read(&source.path)(io::Error::other(reason)));
        }
        for chat in chats? {
            match chat {
                Ok(examples) => {
                    self.lock().has_split_chats |= examples.len() > 1;
                    let items = examples.into_iter().flat_map(|it| [Item::Tokens(it), Item::End]);
                    items.map(Ok).try_for_each(&mut *visit)?;
                }
                Err(bad) => visit(Err(bad))?,
            }
        }
        Ok(())
    }

    /// A template that exceeds its limits loses the whole file.
    fn encode(&self, source: &Source, record: Record) -> Result<Examples, DataError> {
        let (number, record) = match record {
            Ok(record) => record,
            Err(bad) => return Ok(Err(bad)),
        };
        let bad = |reason: String| BadRecord::new("record", number, reason);
        let mut chat = match chat_record::parse(record, &source.chat_columns()) {
            Ok((chat, _)) => chat,
            Err(error) => return Ok(Err(bad(error.to_string()))),
        };
        remove_null_padding(&mut chat);
        match self.template.examples(&self.tokenizer, &chat, self.seq_len as usize) {
            Ok(examples) => {
                Ok(self.truncate(examples.sequences).ok_or_else(|| bad("a late answer".into())))
            }
            Err(error) if ChatTemplate::is_over_limits(&error) => {
                Err(bad(error.to_string()).into_error(&source.path))
            }
            Err(error) => Ok(Err(bad(error.to_string()))),
        }
    }

    /// `None` if no example keeps a target.
    fn truncate(&self, mut examples: Vec<Vec<u32>>) -> Option<Vec<Vec<u32>>> {
        let is_truncated = examples.iter().any(|tokens| tokens.len() as u64 > self.seq_len);
        examples.retain_mut(|tokens| {
            tokens.truncate(self.seq_len as usize);
            tokens.iter_mut().take(1).for_each(|first| *first |= MASKED);
            tokens.iter().any(|token| token & MASKED == 0)
        });
        let longest = examples.iter().map(Vec::len).max()?;
        let mut counts = self.lock();
        counts.truncated += u64::from(is_truncated);
        *counts.lengths.entry(longest as u64).or_default() += 1;
        Some(examples)
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

const MIN_SEQ_LEN: u64 = 256;
const BATCH_RECORDS: usize = 128;
const BATCH_BYTES: usize = 16 << 20;
