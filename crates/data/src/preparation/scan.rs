//! The first pass over all inputs: finds unreadable records, and decides which documents to keep.
//!
//! Inputs are read in parallel, but the result depends only on their order.

use std::collections::HashSet;
use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use rayon::prelude::*;
use tracing::trace_span;

use super::left_out::LeftOut;
use crate::input::{BadRecord, FileKind, Input, Item, ReadOptions, max_records};
use crate::{DataError, InputEntry, InputFile, InputList, Recipe};

/// The result for one input.
#[derive(Debug)]
pub(crate) struct ScannedInput {
    /// Hash of all items in order. A second pass must reproduce it.
    pub contents: Hash,
    /// Bytes of text.
    pub text_bytes: u64,
    /// Whether each document is kept, in order.
    pub kept: Vec<bool>,
    /// Number of documents that are kept.
    pub documents: u64,
}

/// The result for all inputs.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    /// In the order of the inputs. `None` for a file that cannot be read.
    pub inputs: Vec<Option<ScannedInput>>,
    /// Number of records, including unreadable ones.
    pub records: u64,
    /// Number of documents without text.
    pub empty: u64,
    /// Number of documents that are equal to an earlier one.
    pub duplicates: u64,
}

/// Reads the `inputs` of a `recipe`, adding unreadable parts to `left_out`. `progress` receives the
/// bytes of files that are done.
pub(crate) fn scan_inputs(
    inputs: &[Input],
    list: &InputList,
    recipe: &Recipe,
    read_options: ReadOptions<'_>,
    left_out: &mut LeftOut,
    progress: &(dyn Fn(u64) + Sync),
) -> Result<Scan, DataError> {
    let read = read_all(inputs, list, read_options, progress);
    let mut scan = Scan::default();
    let mut seen = HashSet::<[u8; 16]>::new();
    let mut first_error = None;
    // Validation and test files stay complete: of their duplicates, those in training are dropped.
    let held_out = inputs.iter().zip(&read).filter(|(input, _)| !input.split.is_train());
    seen.extend(held_out.flat_map(|(_, read)| read).flat_map(|read| read.keys.iter().flatten()));
    let keeps_duplicates = recipe.options.text.keep_duplicates;
    let mut is_new = |key| if keeps_duplicates { !seen.contains(&key) } else { seen.insert(key) };
    for (Input { name, kind, split, .. }, read) in inputs.iter().zip(read) {
        let ReadInput { mut scanned, keys, bad_records, first_bad, loses_rest } = match read {
            Ok(read) => read,
            Err(error) => {
                let Some(fault) = error.file_fault() else { return Err(error) };
                left_out.add_place(name, &fault);
                match kind {
                    FileKind::Txt => left_out.bad_texts += 1,
                    _ => left_out.lost_parts += 1,
                }
                first_error.get_or_insert(error);
                scan.records += 1;
                scan.inputs.push(None);
                continue;
            }
        };
        scan.records += keys.len() as u64 + bad_records;
        left_out.bad_records += bad_records - u64::from(loses_rest);
        left_out.lost_parts += u64::from(loses_rest);
        for BadRecord { row, number, reason, .. } in first_bad {
            left_out.add_place(&format!("{name}, {row} {number}"), &reason);
        }
        for key in keys {
            let kept = key.is_some_and(|key| is_new(key) || !split.is_train());
            match key {
                None => scan.empty += 1,
                Some(_) => scan.duplicates += u64::from(!kept),
            }
            scanned.kept.push(kept);
            scanned.documents += u64::from(kept);
        }
        scan.inputs.push(Some(scanned));
    }
    // A wrong option, such as the name of a column, is the same error in every file.
    match first_error {
        Some(error) if scan.inputs.iter().all(Option::is_none) => Err(error),
        _ => Ok(scan),
    }
}

fn read_all(
    inputs: &[Input],
    list: &InputList,
    read_options: ReadOptions<'_>,
    progress: &(dyn Fn(u64) + Sync),
) -> Vec<Result<ReadInput, DataError>> {
    let done = AtomicU64::new(0);
    let add = |bytes| progress(done.fetch_add(bytes, Ordering::Relaxed) + bytes);
    let task = |(input, entry): (_, &InputEntry)| {
        trace_span!("task").in_scope(|| read(input, &entry.file, read_options, &add))
    };
    let _region = trace_span!("parallel_region").entered();
    inputs.par_iter().zip(list.entries()).map(task).collect()
}

/// The key of a document is the first 16 bytes of its hash. `None` if it has no text.
type DocumentKeys = Vec<Option<[u8; 16]>>;

/// The contents of an input.
struct ReadInput {
    /// `kept` is still empty.
    scanned: ScannedInput,
    keys: DocumentKeys,
    /// Number of records that cannot be read.
    bad_records: u64,
    first_bad: Vec<BadRecord>,
    /// Whether one of them represents an unknown number of records.
    loses_rest: bool,
}

/// Reads one input, which must still be the `file` of the recipe.
fn read(
    input: &Input,
    file: &InputFile,
    read_options: ReadOptions<'_>,
    progress: &(dyn Fn(u64) + Sync),
) -> Result<ReadInput, DataError> {
    let file_bytes = file.bytes;
    let mut contents = Hasher::new(Domain::Document);
    let mut keys = Vec::new();
    let mut text_bytes = 0;
    let mut document = DocumentHasher::new();
    let mut reported = 0;
    let mut bad_records = 0;
    let mut first_bad = Vec::new();
    let mut loses_rest = false;
    let ended = input.read(read_options, &mut |item| {
        check_record_count(input, keys.len() as u64 + bad_records, file_bytes)?;
        let item = match item {
            Ok(item) => item,
            Err(record) => {
                bad_records += 1;
                loses_rest |= record.loses_rest;
                // The largest loss is always reported.
                first_bad.truncate(MAX_FIRST_BAD - usize::from(record.loses_rest));
                if first_bad.len() < MAX_FIRST_BAD {
                    first_bad.push(record);
                }
                return check_any(input, &keys, bad_records == HOPELESS_RECORDS, &first_bad);
            }
        };
        contents.update(item.hashed_bytes());
        text_bytes += item.bytes();
        if item == Item::End {
            keys.push(mem::replace(&mut document, DocumentHasher::new()).key());
        } else {
            document.add(item.hashed_bytes());
        }
        // The text may be longer than its compressed file.
        let now = (item.bytes()).min(file_bytes - reported);
        reported += now;
        progress(now);
        Ok(())
    });
    if input.identify()? != *file {
        return Err(DataError::InputChanged { path: input.path.clone() });
    }
    ended?;
    check_any(input, &keys, bad_records > 0, &first_bad)?;
    progress(file_bytes - reported);
    let contents = contents.finish();
    let kept = Vec::with_capacity(keys.len());
    let scanned = ScannedInput { contents, text_bytes, kept, documents: 0 };
    Ok(ReadInput { scanned, keys, bad_records, first_bad, loses_rest })
}

/// Hashes one document, to find its duplicates.
struct DocumentHasher {
    hasher: Hasher,
    is_empty: bool,
}

impl DocumentHasher {
    fn new() -> Self {
        Self { hasher: Hasher::new(Domain::Document), is_empty: true }
    }

    fn add(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
        self.is_empty &= bytes.is_empty();
    }

    /// The start of the hash, or `None` for an empty document.
    fn key(self) -> Option<[u8; 16]> {
        let key = self.hasher.finish().as_bytes().first_chunk().copied();
        key.filter(|_| !self.is_empty)
    }
}

/// Fails if the file may not have more records than it has had.
fn check_record_count(input: &Input, records: u64, file_bytes: u64) -> Result<(), DataError> {
    if records < max_records(file_bytes) {
        return Ok(());
    }
    let reason = format!(
        "has more than {records} records in {file_bytes} bytes; if it is not a decompression \
         bomb, unpack it first"
    );
    Err(DataError::Input { path: input.path.clone(), reason })
}

/// Fails if a document is due (`is_time`) and there is none.
fn check_any(
    input: &Input,
    keys: &DocumentKeys,
    is_time: bool,
    first_bad: &[BadRecord],
) -> Result<(), DataError> {
    match first_bad.first() {
        Some(first) if is_time && keys.is_empty() => {
            let reason = format!("{}; no other record can be read either", first.reason);
            Err(BadRecord { reason, ..first.clone() }.into_error(&input.path))
        }
        _ => Ok(()),
    }
}

/// A file is abandoned after this many bad records without a good one.
const HOPELESS_RECORDS: u64 = 1000;
/// The most of these records that are remembered for an input.
const MAX_FIRST_BAD: usize = 10;
