//! The first pass over all inputs: finds unreadable records, and decides which documents to keep
//! and what to hold out. Chats are tokenized here, since only their template can judge them.
//!
//! Inputs are read in parallel, but the result depends only on their order.

use std::collections::HashSet;
use std::sync::{Mutex, PoisonError};

use neuroshard_base::crypto::{Domain, Hash};
use rayon::prelude::*;
use tracing::trace_span;

use super::cutting::{Cutter, Piece};
use super::left_out::LeftOut;
use super::packing::SpilledChat;
use super::spill::Spill;
use super::threshold::LowestKeys;
use crate::input::{BadRecord, ChatEncoder, FileKind, Input, Item, ReadOptions, max_records};
use crate::{DataError, InputEntry, InputFile, MASKED, NamedSplit, Options};

/// The result for one input.
#[derive(Debug)]
pub(super) struct ScannedInput {
    /// What the file must still be when it is read again.
    pub file: InputFile,
    /// Bytes of the text that is kept.
    pub text_bytes: u64,
    /// Whether each document is kept, in order.
    pub kept: Vec<bool>,
    /// The pieces of its text that are held out, in order.
    pub held_out: Vec<Piece>,
    /// One for each document, if they are chats.
    pub chats: Vec<SpilledChat>,
}

/// The result for all inputs.
#[derive(Debug, Default)]
pub(super) struct Scan {
    /// In the order of the inputs. `None` for a file that cannot be read.
    pub inputs: Vec<Option<ScannedInput>>,
    /// Number of records, including unreadable ones.
    pub records: u64,
    /// Number of documents without text.
    pub empty: u64,
    /// Number of documents that are equal to an earlier one.
    pub duplicates: u64,
    /// The threshold for the keys of the training files.
    pub heldout_below: u64,
    pub left_out: LeftOut,
}

/// How the inputs are read.
pub(super) struct Scanner<'a> {
    pub options: &'a Options,
    pub read_options: ReadOptions<'a>,
    /// Set if the inputs are chats, whose tokens then go to the file.
    pub chats: Option<(&'a ChatEncoder, &'a Spill)>,
    /// Receives the further bytes of files that are done.
    pub progress: &'a (dyn Fn(u64) + Sync),
}

impl Scanner<'_> {
    /// Reads the `inputs`, which must still be the `entries` of the recipe.
    pub fn scan(&self, inputs: &[Input], entries: &[InputEntry]) -> Result<Scan, DataError> {
        let lowest = Mutex::new(LowestKeys::default());
        let task = |(input, entry): (&Input, &InputEntry)| {
            let _task = trace_span!("task").entered();
            let mut read = self.read(input, &entry.file)?;
            let own = std::mem::take(&mut read.lowest);
            let mut lowest = lowest.lock().unwrap_or_else(PoisonError::into_inner);
            lowest.merge(own);
            let bound = lowest.upper_bound(self.options.heldout_one_in);
            read.scanned.held_out.retain(|piece| piece.key < bound);
            read.scanned.held_out.shrink_to_fit();
            Ok(read)
        };
        let region = trace_span!("parallel_region");
        let read = region.in_scope(|| inputs.par_iter().zip(entries).map(task).collect());
        let mut scan = self.filter(inputs, read)?;
        let is_validation = |(input, found): (&Input, &Option<ScannedInput>)| {
            input.split == NamedSplit::Validation
                && found.as_ref().is_some_and(|found| found.text_bytes > 0)
        };
        if !inputs.iter().zip(&scan.inputs).any(is_validation) {
            let lowest = lowest.into_inner().unwrap_or_else(PoisonError::into_inner);
            scan.heldout_below = lowest.threshold(self.options.heldout_one_in);
        }
        for found in scan.inputs.iter_mut().flatten() {
            found.held_out.retain(|piece| piece.key < scan.heldout_below);
        }
        Ok(scan)
    }

    /// Counts what could not be `read`, and drops empty documents and duplicates.
    fn filter(
        &self,
        inputs: &[Input],
        read: Vec<Result<ReadInput, DataError>>,
    ) -> Result<Scan, DataError> {
        let mut scan = Scan::default();
        let mut first_error = None;
        // Validation and test files stay complete: of their duplicates, those in training go.
        let others = inputs.iter().zip(&read).filter(|(input, _)| !input.split.is_train());
        let others = others.flat_map(|(_, read)| read).flat_map(|read| &read.documents);
        let mut seen: HashSet<_> = others.map(|document| document.hash).collect();
        let keeps_copies = self.options.text.keep_duplicates;
        let mut is_new =
            |hash| if keeps_copies { !seen.contains(&hash) } else { seen.insert(hash) };
        for (input, read) in inputs.iter().zip(read) {
            let ReadInput { mut scanned, documents, bad, .. } = match read {
                Ok(read) => read,
                Err(error) => {
                    scan.add_unreadable(input, error, &mut first_error)?;
                    continue;
                }
            };
            scan.records += documents.len() as u64 + bad.count;
            bad.report(&input.name, &mut scan.left_out);
            for Document { hash, bytes } in documents {
                let is_kept = bytes > 0 && (is_new(hash) || !input.split.is_train());
                scan.empty += u64::from(bytes == 0);
                scan.duplicates += u64::from(bytes > 0 && !is_kept);
                scanned.text_bytes += if is_kept { bytes } else { 0 };
                scanned.kept.push(is_kept);
            }
            scan.inputs.push(Some(scanned));
        }
        // A wrong option, such as the name of a column, is the same error in every file.
        match first_error {
            Some(error) if scan.inputs.iter().all(Option::is_none) => Err(error),
            _ => Ok(scan),
        }
    }

    /// Reads one input, which must still be the `file` of the recipe.
    fn read(&self, input: &Input, file: &InputFile) -> Result<ReadInput, DataError> {
        let (kept, held_out, chats) = Default::default();
        let mut read = ReadInput {
            scanned: ScannedInput { file: file.clone(), text_bytes: 0, kept, held_out, chats },
            documents: Vec::new(),
            bad: BadRecords::default(),
            lowest: LowestKeys::default(),
        };
        let mut unreported = file.bytes;
        // The text may be longer than its compressed file.
        let mut advance = |bytes: u64| {
            (self.progress)(bytes.min(unreported));
            unreported = unreported.saturating_sub(bytes);
        };
        let ended = match self.chats {
            Some((encoder, spill)) => read.read_chats(input, encoder, spill, &mut advance),
            None => read.read_text(input, self, &mut advance),
        };
        if !input.is_unchanged(file)? {
            return Err(DataError::InputChanged { path: input.path.clone() });
        }
        ended?;
        read.check_any(input)?;
        advance(u64::MAX);
        Ok(read)
    }
}

impl Scan {
    /// Counts a file that cannot be read at all. Returns an `error` that is not the file's fault.
    fn add_unreadable(
        &mut self,
        input: &Input,
        error: DataError,
        first_error: &mut Option<DataError>,
    ) -> Result<(), DataError> {
        let Some(fault) = error.file_fault() else { return Err(error) };
        self.left_out.add_place(&input.name, &fault);
        match input.kind {
            FileKind::Txt => self.left_out.bad_texts += 1,
            _ => self.left_out.lost_parts += 1,
        }
        first_error.get_or_insert(error);
        self.records += 1;
        self.inputs.push(None);
        Ok(())
    }
}

/// The contents of an input.
struct ReadInput {
    /// Nothing is kept yet, and its held-out pieces are those that still may be.
    scanned: ScannedInput,
    documents: Vec<Document>,
    bad: BadRecords,
    /// Empty unless it is a training file.
    lowest: LowestKeys,
}

struct Document {
    /// The start of its hash, to find its duplicates.
    hash: [u8; 16],
    /// As in [`Item::bytes`].
    bytes: u64,
}

impl Document {
    fn new(hash: Option<Hash>, bytes: u64) -> Self {
        let hash = hash.and_then(|hash| hash.as_bytes().first_chunk().copied());
        Self { hash: hash.unwrap_or_default(), bytes }
    }
}

impl ReadInput {
    fn read_text(
        &mut self,
        input: &Input,
        scanner: &Scanner<'_>,
        advance: &mut dyn FnMut(u64),
    ) -> Result<(), DataError> {
        let mut cutter = Cutter::new();
        let mut bytes = 0;
        input.read(scanner.read_options, &mut |item| {
            self.check_count(input)?;
            let item = match item {
                Ok(item) => item,
                Err(record) => return self.add_bad(input, record),
            };
            let add_piece = &mut |piece: Piece| {
                if input.split.is_train() {
                    self.lowest.add(piece.key, piece.bytes.end - piece.bytes.start);
                    if piece.key < self.lowest.upper_bound(scanner.options.heldout_one_in) {
                        self.scanned.held_out.push(piece);
                    }
                }
            };
            if item == Item::End {
                let hash = cutter.finish(add_piece);
                self.documents.push(Document::new(hash, std::mem::take(&mut bytes)));
            } else {
                cutter.push(&item, add_piece);
                bytes += item.bytes();
                advance(item.bytes());
            }
            Ok(())
        })
    }

    fn read_chats(
        &mut self,
        input: &Input,
        encoder: &ChatEncoder,
        spill: &Spill,
        advance: &mut dyn FnMut(u64),
    ) -> Result<(), DataError> {
        encoder.read(input, &mut |chat| {
            self.check_count(input)?;
            // Also of a chat that the template rejects, so that no tokenizer changes the threshold.
            let conversation = chat.conversation.unwrap_or_default();
            if chat.conversation.is_some() && input.split.is_train() {
                self.lowest.add(conversation.key, conversation.bytes);
            }
            advance(conversation.bytes);
            let examples = match chat.examples {
                Ok(examples) => examples,
                Err(record) => return self.add_bad(input, record),
            };
            let first_target = |it: &Vec<u32>| it.iter().take_while(|&it| it & MASKED != 0).count();
            let mut earliest = examples.iter().map(first_target).min();
            for tokens in &examples {
                let hash = Hash::digest(Domain::Document, bytemuck::cast_slice(tokens));
                self.documents.push(Document::new(Some(hash), 2 * tokens.len() as u64));
                let first_target = first_target(tokens);
                self.scanned.chats.push(SpilledChat {
                    tokens: spill.append(tokens)?,
                    key: conversation.key,
                    number: chat.number,
                    first_target: first_target as u32,
                    is_earliest: earliest.take_if(|it| *it == first_target).is_some(),
                });
            }
            Ok(())
        })
    }

    fn add_bad(&mut self, input: &Input, record: BadRecord) -> Result<(), DataError> {
        self.bad.add(record);
        if self.bad.count == HOPELESS_RECORDS { self.check_any(input) } else { Ok(()) }
    }

    /// Fails if the file may not have more records than it has had.
    fn check_count(&self, input: &Input) -> Result<(), DataError> {
        let records = self.documents.len() as u64 + self.bad.count;
        let file_bytes = self.scanned.file.bytes;
        if records < max_records(file_bytes) {
            return Ok(());
        }
        let reason = format!(
            "has more than {records} records in {file_bytes} bytes; if it is not a decompression \
             bomb, unpack it first"
        );
        Err(DataError::Input { path: input.path.clone(), reason })
    }

    /// Fails if there are only bad records.
    fn check_any(&self, input: &Input) -> Result<(), DataError> {
        match self.bad.first.first() {
            Some(first) if self.documents.is_empty() => {
                let reason = format!("{}; no other record can be read either", first.reason);
                Err(BadRecord { reason, ..first.clone() }.into_error(&input.path))
            }
            _ => Ok(()),
        }
    }
}

/// The records of an input that cannot be read.
#[derive(Default)]
struct BadRecords {
    count: u64,
    first: Vec<BadRecord>,
    /// Whether one of them represents an unknown number of records.
    loses_rest: bool,
}

impl BadRecords {
    fn add(&mut self, record: BadRecord) {
        self.count += 1;
        self.loses_rest |= record.loses_rest;
        // The largest loss is always reported.
        self.first.truncate(MAX_FIRST_BAD - usize::from(record.loses_rest));
        if self.first.len() < MAX_FIRST_BAD {
            self.first.push(record);
        }
    }

    fn report(self, name: &str, left_out: &mut LeftOut) {
        left_out.bad_records += self.count - u64::from(self.loses_rest);
        left_out.lost_parts += u64::from(self.loses_rest);
        for BadRecord { row, number, reason, .. } in self.first {
            left_out.add_place(&format!("{name}, {row} {number}"), &reason);
        }
    }
}

/// A file is abandoned after this many bad records without a good one.
const HOPELESS_RECORDS: u64 = 1000;
/// The most of these records that are remembered for an input.
const MAX_FIRST_BAD: usize = 10;
