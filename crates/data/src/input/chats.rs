//! Inputs of chats: turns each record into tokens with a loss mask.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use neuroshard_base::naming::named;
use rayon::prelude::*;
use serde_json::Value;

use super::json_field::parse_record;
use super::{
    BadRecord, Columns, FileKind, Input, Query, RecordNotes, RowLimit, csv_file, json,
    parquet_file, tidy,
};
use crate::chat::json::JsonExt;
use crate::preparation::conversation::Conversation;
use crate::{Chat, ChatExamples, ChatTemplate, DataError, InvalidChat, MASKED, Tokenizer};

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

/// A record of chats.
pub(crate) struct EncodedChat<E = Vec<Vec<u32>>> {
    /// Its line or row.
    pub number: u64,
    /// `None` unless the record is a chat, whatever the template makes of it.
    pub conversation: Option<Conversation>,
    /// Its examples, at least one.
    pub examples: Result<E, BadRecord>,
}

/// Why a record yields no training tokens.
#[derive(Debug, thiserror::Error)]
enum ChatError {
    #[error(transparent)]
    Record(#[from] InvalidChat),
    #[error(transparent)]
    Template(#[from] DataError),
    #[error(
        "no answer begins within the first {0} tokens; raise {seq_len} (in a federation, \
         train.seq_len), or check that the template prints the answer",
        seq_len = named("seq_len")
    )]
    LateAnswer(u64),
    #[error("{0}")]
    Loss(&'static str),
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

    /// The most tokens that a chat keeps.
    pub fn seq_len(&self) -> u64 {
        self.seq_len
    }

    /// Shortens the sequences to the power of two that fits the chats read so far, other than
    /// outliers. The caller must truncate those.
    pub fn fit_seq_len(&mut self) {
        let notes = self.notes.get_mut().unwrap_or_else(PoisonError::into_inner);
        let fitting = notes.longest_usual_chat().next_power_of_two().max(MIN_CHAT_SEQ_LEN);
        if fitting < self.seq_len {
            self.seq_len = fitting;
            notes.truncated_chats = notes.lengths.range(fitting + 1..).map(|it| it.1).sum();
        }
    }

    /// The fault of a record of `input` that has no answer left once it is truncated.
    pub fn late_answer(&self, input: &Input, number: u64) -> BadRecord {
        BadRecord::new(input.row_name(), number, ChatError::LateAnswer(self.seq_len).to_string())
    }

    /// The notes on the chats read so far.
    pub fn notes(&self) -> RecordNotes {
        self.lock_notes().clone()
    }

    /// Calls `visit` with each record of `input`.
    pub fn read(
        &self,
        input: &Input,
        visit: &mut dyn FnMut(EncodedChat) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let mut flush = |records: Vec<Result<(u64, Value), BadRecord>>| {
            let encoded = records.into_par_iter().map(|record| self.encode_record(input, record));
            let chats: Result<Vec<_>, _> = encoded.collect();
            if self.template.has_lost_worker() {
                return Err(worker_lost(input, chats.err()));
            }
            for EncodedChat { number, conversation, examples } in chats? {
                let examples = match examples {
                    Ok(examples) => Ok(self.add_to_notes(input, examples)?),
                    Err(bad) => Err(bad),
                };
                visit(EncodedChat { number, conversation, examples })?;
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

    fn encode_record(
        &self,
        input: &Input,
        record: Result<(u64, Value), BadRecord>,
    ) -> Result<EncodedChat<ChatExamples>, DataError> {
        let (number, record) = match record {
            Ok(record) => record,
            Err(bad) => {
                return Ok(EncodedChat {
                    number: bad.number,
                    conversation: None,
                    examples: Err(bad),
                });
            }
        };
        let bad = |error: ChatError| BadRecord::new(input.row_name(), number, error.to_string());
        let mut conversation = None;
        match self.encode(record, input.chat_columns(), &mut conversation) {
            // Skipping such records would cost seconds each.
            Err(ChatError::Template(error)) if ChatTemplate::is_over_limits(&error) => {
                Err(bad(error.into()).into_error(&input.path))
            }
            examples => Ok(EncodedChat { number, conversation, examples: examples.map_err(bad) }),
        }
    }

    /// Returns the tokens of the examples.
    fn add_to_notes(
        &self,
        input: &Input,
        examples: ChatExamples,
    ) -> Result<Vec<Vec<u32>>, DataError> {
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
        Ok(sequences)
    }

    fn lock_notes(&self) -> MutexGuard<'_, RecordNotes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The examples of a record, at least one, each truncated to a sequence. Sets the
    /// `conversation` even if the template rejects it.
    fn encode(
        &self,
        record: Value,
        columns: &Columns,
        conversation: &mut Option<Conversation>,
    ) -> Result<ChatExamples, ChatError> {
        let (chat, unused_fields) = tidy::parse_chat(record, columns)?;
        *conversation = Some(Conversation::new(&chat));
        let limit = self.seq_len;
        let mut examples = self.template.examples(&self.tokenizer, &chat, limit as usize)?;
        if let Some(why) = examples.loss() {
            return Err(ChatError::Loss(why));
        }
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
    /// Calls `visit` with each chat. It skips bad records and the rest of a damaged file, which are
    /// reported when the chats are encoded.
    pub(crate) fn read_parsed_chats(&self, mut visit: impl FnMut(&Chat)) -> Result<(), DataError> {
        let read = self.read_records(|record| {
            let chat =
                record.ok().and_then(|(_, it)| tidy::parse_chat(it, self.chat_columns()).ok());
            if let Some((chat, _)) = &chat {
                visit(chat);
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

    pub(super) fn row_name(&self) -> &'static str {
        if self.kind == FileKind::Parquet { "row" } else { "line" }
    }

    fn chat_columns(&self) -> &Columns {
        self.columns.as_ref().unwrap_or(&Columns::Chats)
    }

    /// The error if its chats cannot be rendered.
    pub(crate) fn lacks_template(&self) -> DataError {
        let reason = format!(
            "has chats, but the tokenizer has no chat template; prepare them with {option}, or \
             with a Jinja file, or read one column as plain text with {field}",
            option = named("chat_template").with("chatml").in_command("prepare"),
            field = named("Columns::Text")
        );
        DataError::Input { path: self.path.clone(), reason }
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
