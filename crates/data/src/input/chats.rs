//! Inputs of chats: turns each record into tokens with a loss mask.
//!
//! Both passes of a preparation tokenize, because only the template can detect a bad record.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rayon::prelude::*;
use serde_json::Value;

use super::json_field::parse_record;
use super::{
    BadRecord, Columns, FileKind, Input, Item, Query, RecordNotes, RowLimit, Visit, csv_file, json,
    parquet_file, tidy,
};
use crate::chat::json::JsonExt;
use crate::{ChatExamples, ChatTemplate, DataError, InvalidChat, MASKED, Tokenizer};

/// Renders and tokenizes chats.
#[derive(Debug)]
pub struct ChatEncoder {
    tokenizer: Tokenizer,
    template: ChatTemplate,
    /// Longer chats lose their ends.
    seq_len: u64,
    /// The input whose first chat is shown.
    first_input: PathBuf,
    notes: Mutex<RecordNotes>,
}

/// Why a record yields no training tokens.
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
    /// The encoder for `inputs`, or `None` if they are not chats.
    pub fn for_inputs(
        inputs: &[Input],
        tokenizer: Option<&Tokenizer>,
        seq_len: u64,
    ) -> Result<Option<Self>, DataError> {
        let Some(first) = inputs.iter().find(|input| input.has_chats()) else { return Ok(None) };
        let Some((tokenizer, template)) = tokenizer.and_then(|it| Some((it, it.template()?)))
        else {
            return Err(first.lacks_template());
        };
        Ok(Some(Self {
            tokenizer: tokenizer.clone(),
            template: template.clone(),
            seq_len,
            first_input: first.path.clone(),
            notes: Mutex::default(),
        }))
    }

    /// The tokens of a block, which holds one sequence.
    pub fn block_tokens(&self) -> u64 {
        self.seq_len + 1
    }

    /// Shortens the sequences to the power of two that fits the chats read so far, other than
    /// outliers. Returns whether there are any, for then all chats must be read again.
    pub fn fit_seq_len(&mut self) -> bool {
        let notes = self.notes.get_mut().unwrap_or_else(PoisonError::into_inner);
        let fitting = notes.longest_usual_chat().next_power_of_two().max(MIN_CHAT_SEQ_LEN);
        self.seq_len = self.seq_len.min(fitting);
        let has_outliers = notes.lengths.keys().any(|&tokens| tokens > self.seq_len);
        if has_outliers {
            *notes = RecordNotes::default();
        }
        has_outliers
    }

    /// The notes on the chats read so far.
    pub fn notes(&self) -> RecordNotes {
        self.lock_notes().clone()
    }

    /// Calls `visit` with one [`Item::Tokens`] and one [`Item::End`] for each example of `input`.
    pub(super) fn read(&self, input: &Input, visit: Visit<'_>) -> Result<(), DataError> {
        let row = input.row_name();
        let mut flush = |records: Vec<Result<(u64, Value), BadRecord>>| {
            let encode = |record: Result<(u64, Value), BadRecord>| {
                let (number, record) = match record {
                    Ok(record) => record,
                    Err(bad) => return Ok(Err(bad)),
                };
                let bad = |error: ChatError| BadRecord::new(row, number, error.to_string());
                match self.encode(record, input.chat_columns()) {
                    // Skipping such records would cost seconds each.
                    Err(ChatError::Template(error)) if ChatTemplate::is_over_limits(&error) => {
                        Err(bad(error.into()).into_error(&input.path))
                    }
                    encoded => Ok(encoded.map_err(bad)),
                }
            };
            let chats: Result<Vec<_>, _> = records.into_par_iter().map(encode).collect();
            if self.template.has_lost_worker() {
                return Err(worker_lost(input, chats.err()));
            }
            for chat in chats? {
                match chat {
                    Ok(examples) => self.emit(input, examples, visit)?,
                    Err(bad) => visit(Err(bad))?,
                }
            }
            Ok(())
        };
        let mut records = Vec::new();
        let mut bytes = 0;
        let push = |record: Result<(u64, Value), BadRecord>| {
            bytes += record.as_ref().map_or(0, |(_, chat)| chat.memory_bytes());
            records.push(record);
            if records.len() < BATCH_RECORDS && bytes < BATCH_BYTES {
                return Ok(());
            }
            bytes = 0;
            flush(std::mem::take(&mut records))
        };
        if input.kind == FileKind::Parquet {
            let unused = input.unused_fields()?;
            self.lock_notes().add_unused(unused);
        }
        input.read_records(push)?;
        flush(records)
    }

    /// Adds a chat to the notes, and visits its examples.
    fn emit(
        &self,
        input: &Input,
        examples: ChatExamples,
        visit: Visit<'_>,
    ) -> Result<(), DataError> {
        let ChatExamples { sequences, unused_fields, warnings } = examples;
        let mut notes = self.lock_notes();
        notes.add_unused(unused_fields);
        notes.split_chats += u64::from(sequences.len() > 1);
        for warning in warnings {
            *notes.warnings.entry(warning).or_default() += 1;
        }
        if notes.first_chat.is_empty() && input.path == self.first_input {
            for run in sequences[0].chunk_by(|a, b| a & MASKED == b & MASKED) {
                let tokens: Vec<_> = run.iter().map(|token| token & !MASKED).collect();
                notes.add_to_first_chat(self.tokenizer.decode(&tokens)?, run[0] & MASKED == 0);
            }
            // Many templates end with a line break, which would show as an empty line.
            notes.first_chat.pop_if(|(text, is_target)| !*is_target && text.trim().is_empty());
        }
        drop(notes);
        for tokens in sequences {
            visit(Ok(Item::Tokens(tokens)))?;
            visit(Ok(Item::End))?;
        }
        Ok(())
    }

    fn lock_notes(&self) -> MutexGuard<'_, RecordNotes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The examples of a record, at least one, each truncated to a sequence.
    fn encode(&self, record: Value, columns: &Columns) -> Result<ChatExamples, ChatError> {
        let (chat, unused_fields) = tidy::parse_chat(record, columns)?;
        let limit = self.seq_len;
        let mut examples = self.template.examples(&self.tokenizer, &chat, limit as usize)?;
        examples.unused_fields.extend(unused_fields);
        let sequences = &mut examples.sequences;
        let is_truncated = sequences.iter().any(|tokens| tokens.len() as u64 > limit);
        for tokens in sequences.iter_mut() {
            tokens.truncate(limit as usize);
            // Nothing of the chat comes before its first token.
            if let Some(first) = tokens.first_mut() {
                *first |= MASKED;
            }
        }
        sequences.retain(|tokens| tokens.iter().any(|token| token & MASKED == 0));
        let longest = sequences.iter().map(Vec::len).max().ok_or(ChatError::LateAnswer(limit))?;
        let mut notes = self.lock_notes();
        notes.truncated_chats += u64::from(is_truncated);
        *notes.lengths.entry(longest as u64).or_default() += 1;
        Ok(examples)
    }
}

impl Input {
    /// Calls `visit` with the text of each message, and of its role. It skips bad records and the
    /// rest of a damaged file, which are reported when the chats are encoded.
    pub(crate) fn read_messages(&self, mut visit: impl FnMut(&str)) -> Result<(), DataError> {
        let read = self.read_records(|record| {
            let chat =
                record.ok().and_then(|(_, it)| tidy::parse_chat(it, self.chat_columns()).ok());
            for message in chat.iter().flat_map(|(chat, _)| &chat.messages) {
                visit(&format!("{}\n{}", message.role, message.content_with_calls()));
            }
            Ok(())
        });
        match read {
            Err(DataError::Input { .. } | DataError::Row { .. }) => Ok(()),
            other => other,
        }
    }

    /// Calls `push` with each record and its line or row number.
    pub fn read_records(
        &self,
        mut push: impl FnMut(Result<(u64, Value), BadRecord>) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        RowLimit::apply(self.max_rows, |limit| {
            self.read_all_records(|record| match record {
                Ok((_, record)) if tidy::is_empty_row(&record) => Ok(()),
                record => push(record).and_then(|()| limit.count()),
            })
        })
    }

    fn read_all_records(
        &self,
        mut push: impl FnMut(Result<(u64, Value), BadRecord>) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let columns = self.chat_columns();
        match self.kind {
            FileKind::Parquet => {
                parquet_file::read_chats(&self.path, &Query::Parsed(columns.clone()), push)
            }
            FileKind::Csv => csv_file::read_rows(&self.path, self.open_text()?, columns, push),
            FileKind::Txt | FileKind::Bin(_) => Ok(()),
            FileKind::Json => json::read_records(&self.path, self.open_text()?, &mut |record| {
                push(record.and_then(|(number, text)| match parse_record(text) {
                    Ok(record) => Ok((number, record)),
                    Err(error) => Err(BadRecord::new(self.row_name(), number, error.to_string())),
                }))
            }),
        }
    }

    fn row_name(&self) -> &'static str {
        if self.kind == FileKind::Parquet { "row" } else { "line" }
    }

    fn chat_columns(&self) -> &Columns {
        self.columns.as_ref().unwrap_or(&Columns::Chats)
    }

    /// The error if its chats cannot be rendered.
    pub(crate) fn lacks_template(&self) -> DataError {
        let reason = "has chats, but the tokenizer has no chat template; prepare them with \
                      `prepare --chat-template chatml`, or with a Jinja file, or read \
                      one column as plain text with --field";
        DataError::Input { path: self.path.clone(), reason: reason.into() }
    }
}

/// A read error, which `--max-bad-records` cannot skip: a dataset must not depend on the speed of
/// the machine or on its OOM killer.
fn worker_lost(input: &Input, cause: Option<DataError>) -> DataError {
    let cause = match cause {
        Some(DataError::Row { row, number, reason, .. }) => format!("{row} {number}: {reason}"),
        _ => "check the template, and the machine's limits on memory and processes".into(),
    };
    let reason = format!("the chat template's process died or could not start; {cause}");
    DataError::read(&input.path)(std::io::Error::other(reason))
}

/// Unless a length is given, shorter chats are packed into sequences of this many tokens.
pub const MIN_CHAT_SEQ_LEN: u64 = 256;
/// Records that are tokenized in parallel.
const BATCH_RECORDS: usize = 128;
/// The memory at which a batch of large records ends early.
const BATCH_BYTES: usize = 16 << 20;
