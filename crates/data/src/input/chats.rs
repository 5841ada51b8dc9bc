//! Inputs of chats: recognizes them, and turns each record into tokens with a loss mask.
//!
//! Both passes of a preparation tokenize, because only the template can tell a bad record.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use rayon::prelude::*;
use serde_json::Value;

use super::chat_record::{self, InvalidChat, LISTS};
use super::json_field::{extract_field, parse_record};
use super::{BadRecord, DEFAULT_FIELD, FileKind, Input, Item, Visit, json, parquet_file};
use crate::data::storage::provenance::FilterEntry;
use crate::data::{ChatTemplate, DataError, MASKED, Options, Tokenizer};

/// Renders and tokenizes chats.
#[derive(Debug)]
pub struct ChatEncoder {
    tokenizer: Tokenizer,
    template: ChatTemplate,
    /// The size of a block, if the options determine it.
    block_tokens: Option<u64>,
    /// The tokens of the longest chat so far, after truncation.
    longest: AtomicU64,
    truncated: AtomicU64,
}

/// Why a record gives no tokens to train on.
#[derive(Debug, thiserror::Error)]
enum ChatError {
    #[error(transparent)]
    Record(#[from] InvalidChat),
    #[error(transparent)]
    Template(#[from] DataError),
    #[error(
        "no answer begins within the first {0} tokens; raise --seq-len (in a federation, \
         train.seq_len), or check that the template prints the answer"
    )]
    LateAnswer(u64),
}

impl ChatEncoder {
    /// The encoder for `inputs`, or `None` if they are not chats. A tokenizer without a template
    /// gets `template`, or else the one next to its file.
    pub fn for_inputs(
        inputs: &[Input],
        options: &Options,
        tokenizer: Option<&Tokenizer>,
        template: Option<ChatTemplate>,
    ) -> Result<Option<Self>, DataError> {
        let (chats, others): (Vec<_>, Vec<_>) =
            inputs.par_iter().partition(|input| input.has_chats(options));
        let fail = |input: &Input, reason: &str| {
            Err(DataError::Input { path: input.path.clone(), reason: reason.into() })
        };
        let first = match (chats.first(), others.first()) {
            (_, Some(other)) if options.chat => {
                return fail(other, "--chat reads only JSON and Parquet");
            }
            (Some(first), Some(other)) => {
                let reason = format!(
                    "has chats, but {} does not; prepare them separately, and combine the datasets \
                     with data.mixture",
                    other.path.display()
                );
                return fail(first, &reason);
            }
            (Some(first), None) => first,
            (None, _) => return Ok(None),
        };
        let Some(mut tokenizer) = tokenizer.cloned() else {
            let reason =
                "has chats; add --tokenizer with the tokenizer.json of the model to fine-tune";
            return fail(first, reason);
        };
        if tokenizer.template().is_none() {
            let beside = options.tokenizer.as_deref().map(ChatTemplate::next_to).transpose()?;
            if let Some(template) = template.or(beside.flatten()) {
                tokenizer = tokenizer.with_template(template)?;
            }
        }
        let Some(template) = tokenizer.template().cloned() else {
            let reason = "has chats, but the tokenizer has no chat template; prepare them with \
                          --chat-template chatml, or with a Jinja file";
            return fail(first, reason);
        };
        let of_seq_len = (options.seq_len > 0).then(|| options.seq_len.saturating_add(1));
        let block_tokens = options.block_tokens.or(of_seq_len);
        let (longest, truncated) = Default::default();
        Ok(Some(Self { tokenizer, template, block_tokens, longest, truncated }))
    }

    /// The tokenizer with the template, which a dataset passes on to the models trained on it.
    pub fn tokenizer(&self) -> &Tokenizer {
        &self.tokenizer
    }

    /// The tokens of a block. Unless the options give it, it fits the chats read so far.
    pub fn block_tokens(&self) -> u64 {
        let seq_len = self.longest.load(Relaxed).next_power_of_two();
        self.block_tokens.unwrap_or(seq_len.max(MIN_SEQ_LEN) + 1)
    }

    /// The manifest's entry for the chats truncated so far.
    pub fn truncation(&self) -> FilterEntry {
        let name = format!("ends of chats longer than --seq-len {}", self.block_tokens() - 1);
        FilterEntry { name, version: 1, dropped: self.truncated.load(Relaxed) }
    }

    /// Calls `visit` with one [`Item::Tokens`] and one [`Item::End`] for each chat of `input`.
    pub(super) fn read(&self, input: &Input, visit: Visit<'_>) -> Result<(), DataError> {
        let row = if input.kind == FileKind::Parquet { "row" } else { "line" };
        let mut flush = |records: Vec<Result<(u64, Value), BadRecord>>| {
            let encode = |record: Result<(u64, Value), BadRecord>| {
                let (number, record) = match record {
                    Ok(record) => record,
                    Err(bad) => return Ok(Err(bad)),
                };
                let bad = |error: ChatError| BadRecord::new(row, number, error.to_string());
                match self.encode(&record) {
                    // Skipping such records would cost seconds each.
                    Err(ChatError::Template(error)) if ChatTemplate::is_over_limits(&error) => {
                        Err(bad(error.into()).into_error(&input.path))
                    }
                    encoded => Ok(encoded.map_err(bad)),
                }
            };
            for tokens in records.into_par_iter().map(encode).collect::<Result<Vec<_>, _>>()? {
                let is_chat = tokens.is_ok();
                visit(tokens.map(Item::Tokens))?;
                if is_chat {
                    visit(Ok(Item::End))?;
                }
            }
            Ok(())
        };
        let mut records = Vec::new();
        let mut push = |record| {
            records.push(record);
            if records.len() < BATCH_RECORDS { Ok(()) } else { flush(std::mem::take(&mut records)) }
        };
        if input.kind == FileKind::Parquet {
            let mut push_row = |number, record| push(Ok((number, record)));
            parquet_file::read_rows(&input.path, chat_record::is_chat_field, &mut push_row)?;
        } else {
            json::read_records(&input.path, input.open_text()?, &mut |record| {
                push(record.and_then(|(number, text)| match parse_record(text) {
                    Ok(record) => Ok((number, record)),
                    Err(error) => Err(BadRecord::new(row, number, error.to_string())),
                }))
            })?;
        }
        flush(records)
    }

    /// The tokens of a record with their [`MASKED`] flags, truncated to a sequence.
    fn encode(&self, record: &Value) -> Result<Vec<u32>, ChatError> {
        let messages = chat_record::parse(record)?;
        let (mut tokens, is_answer) = self.template.conversation(&self.tokenizer, &messages)?;
        for (i, (token, is_answer)) in tokens.iter_mut().zip(is_answer).enumerate() {
            // Another chat comes before the first token.
            *token |= if is_answer && i > 0 { 0 } else { MASKED };
        }
        let limit = self.block_tokens.map_or(MAX_SEQ_LEN, |block| block - 1);
        let is_truncated = tokens.len() as u64 > limit;
        tokens.truncate(limit as usize);
        if tokens.iter().all(|token| token & MASKED != 0) {
            return Err(ChatError::LateAnswer(limit));
        }
        self.truncated.fetch_add(u64::from(is_truncated), Relaxed);
        self.longest.fetch_max(tokens.len() as u64, Relaxed);
        Ok(tokens)
    }
}

impl Input {
    /// Whether its records are read as chats. Reading reports what makes it unreadable.
    fn has_chats(&self, options: &Options) -> bool {
        match self.kind {
            FileKind::Json | FileKind::Parquet if options.chat => true,
            FileKind::Json => {
                self.open_text().is_ok_and(|source| starts_with_chats(source, &options.field))
            }
            FileKind::Parquet if may_be_chat(&options.column) => {
                let columns = parquet_file::column_paths(&self.path).unwrap_or_default();
                let has = |name: &str| columns.iter().any(|it| it.split('.').next() == Some(name));
                !columns.contains(&options.column) && chat_record::is_chat(has)
            }
            _ => false,
        }
    }
}

/// Whether the first JSON records are chats, and none of them has a text in `field`.
pub(super) fn starts_with_chats(source: impl std::io::Read, field: &str) -> bool {
    if !may_be_chat(field) {
        return false;
    }
    let (mut seen, mut has_chat, mut has_text) = (0, false, false);
    let _ = json::read_records(Path::new(""), source, &mut |record| {
        if let Ok((_, text)) = record {
            has_text = extract_field(text, field).is_ok();
            let is_chat = |record: Value| chat_record::is_chat(|name| record.get(name).is_some());
            has_chat |= !has_text && parse_record(text).is_ok_and(is_chat);
        }
        seen += 1;
        if has_text || seen == FIRST_RECORDS { Err(DataError::Stopped) } else { Ok(()) }
    });
    has_chat && !has_text
}

/// Whether asking for this field or column allows for chats.
fn may_be_chat(name: &str) -> bool {
    name == DEFAULT_FIELD || LISTS.contains(&name)
}

/// The range of the sequence length that follows from the chats.
const MIN_SEQ_LEN: u64 = 256;
const MAX_SEQ_LEN: u64 = 2048;
/// Records that are tokenized in parallel.
const BATCH_RECORDS: usize = 128;
/// Records that decide whether a file has chats.
const FIRST_RECORDS: usize = 100;
