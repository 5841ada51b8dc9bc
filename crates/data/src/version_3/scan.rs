//! The first pass: counts what cannot be read, and decides which documents are kept.

use std::collections::HashSet;
use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};

use neuroshard_base::crypto::{Domain, Hasher};
use rayon::prelude::*;

use super::read::{Reader, Source};
use super::recipe::{MaxBadRecords, NamedSplit, Options};
use crate::input::{FileKind, Item, max_records};
use crate::preparation::prepare::ProgressFn;
use crate::{DataError, PrepareProgress, PrepareStage};

/// What became of all inputs.
#[derive(Default)]
pub(super) struct Scan<'a> {
    /// `None` for a file that cannot be read.
    pub inputs: Vec<Option<ScannedInput<'a>>>,
    pub empty: u64,
    pub duplicates: u64,
    records: u64,
    bad_records: u64,
    bad_texts: u64,
    /// Files of records that are unreadable from some place on.
    lost_parts: u64,
}

/// A file that can be read.
pub(super) struct ScannedInput<'a> {
    pub source: &'a Source,
    pub text_bytes: u64,
    /// For each document.
    kept: Vec<bool>,
}

/// The documents of one file.
#[derive(Default)]
struct Contents {
    /// The start of each one's hash, or `None` if it is empty.
    keys: Vec<Option<[u8; 16]>>,
    text_bytes: u64,
    bad_records: u64,
    loses_rest: bool,
}

pub(super) fn scan<'a>(
    sources: &'a [Source],
    reader: Reader<'_>,
    options: &Options,
    progress: ProgressFn<'_>,
) -> Result<Scan<'a>, DataError> {
    let total_bytes = sources.iter().map(|source| source.entry.file.bytes).sum();
    let done = AtomicU64::new(0);
    let read_one = |source: &Source| {
        let contents = read(source, reader);
        let bytes = source.entry.file.bytes;
        let done_bytes = done.fetch_add(bytes, Ordering::Relaxed) + bytes;
        progress(PrepareProgress { stage: PrepareStage::Check, done_bytes, total_bytes });
        contents
    };
    let all: Vec<_> = sources.par_iter().map(read_one).collect();
    let is_training = |source: &Source| source.entry.split == NamedSplit::Train;
    let held_out = sources.iter().zip(&all).filter(|it| !is_training(it.0)).flat_map(|it| it.1);
    let mut seen: HashSet<_> = held_out.flat_map(|it| it.keys.iter().flatten()).copied().collect();
    let keeps_duplicates = options.text.keep_duplicates;
    let mut is_new = |key| if keeps_duplicates { !seen.contains(&key) } else { seen.insert(key) };
    let mut scan = Scan::default();
    for (source, contents) in sources.iter().zip(all) {
        let Contents { keys, text_bytes, bad_records, loses_rest } = match contents {
            Ok(contents) => contents,
            Err(error) if error.file_fault().is_none() => return Err(error),
            Err(_) => {
                let is_text = source.kind == FileKind::Txt;
                *if is_text { &mut scan.bad_texts } else { &mut scan.lost_parts } += 1;
                scan.records += 1;
                scan.inputs.push(None);
                continue;
            }
        };
        scan.records += keys.len() as u64 + bad_records;
        scan.bad_records += bad_records - u64::from(loses_rest);
        scan.lost_parts += u64::from(loses_rest);
        let mut kept = Vec::with_capacity(keys.len());
        for key in keys {
            let is_kept = key.is_some_and(|key| is_new(key) || !is_training(source));
            scan.empty += u64::from(key.is_none());
            scan.duplicates += u64::from(key.is_some() && !is_kept);
            kept.push(is_kept);
        }
        scan.inputs.push(Some(ScannedInput { source, text_bytes, kept }));
    }
    Ok(scan)
}

/// A file fails as a whole if it has too many records, or begins with too many bad ones.
fn read(source: &Source, reader: Reader<'_>) -> Result<Contents, DataError> {
    const HOPELESS_RECORDS: u64 = 1000;
    let fail = |reason: &str| DataError::Input { path: source.path.clone(), reason: reason.into() };
    let mut found = Contents::default();
    let mut document = Hasher::new(Domain::Document);
    let mut bytes_before = 0;
    reader.read(source, &mut |item| {
        if found.keys.len() as u64 + found.bad_records >= max_records(source.entry.file.bytes) {
            return Err(fail("has too many records"));
        }
        found.text_bytes += item.as_ref().map_or(0, text_bytes);
        match item {
            Ok(Item::Text(text)) => _ = document.update(text.as_bytes()),
            Ok(Item::Tokens(tokens)) => _ = document.update(bytemuck::cast_slice(&tokens)),
            Ok(Item::End) => {
                let hash = mem::replace(&mut document, Hasher::new(Domain::Document)).finish();
                let has_text = mem::replace(&mut bytes_before, found.text_bytes) < found.text_bytes;
                found.keys.push(hash.as_bytes().first_chunk().copied().filter(|_| has_text));
            }
            Err(bad) => {
                found.bad_records += 1;
                found.loses_rest |= bad.loses_rest;
                if found.bad_records == HOPELESS_RECORDS && found.keys.is_empty() {
                    return Err(fail("begins with records that cannot be read"));
                }
            }
        }
        Ok(())
    })?;
    if found.bad_records > 0 && found.keys.is_empty() {
        return Err(fail("has no record that can be read"));
    }
    Ok(found)
}

/// A token counts as two bytes.
pub(super) fn text_bytes(item: &Item) -> u64 {
    match item {
        Item::Text(text) => text.len() as u64,
        Item::Tokens(tokens) => 2 * tokens.len() as u64,
        Item::End => 0,
    }
}

impl Scan<'_> {
    /// The number of records and files that cannot be read.
    pub fn bad(&self) -> u64 {
        self.bad_records + self.bad_texts + self.lost_parts
    }

    pub fn documents_by_input(&self) -> Vec<u64> {
        let count = |input: &ScannedInput<'_>| input.kept.iter().filter(|&&kept| kept).count();
        self.inputs.iter().map(|input| input.as_ref().map_or(0, count) as u64).collect()
    }

    /// An audit prints the recipe's limit as its author's choice, so the limit must hold.
    pub fn check(&self, max: MaxBadRecords) -> Result<(), DataError> {
        let (bad, records) = (self.bad(), self.records);
        let is_allowed = match max {
            MaxBadRecords::Few => bad == self.bad_records && bad <= (records / 100).max(10),
            MaxBadRecords::Count(count) => bad <= count,
            MaxBadRecords::PerMillion(part) => {
                let most = u128::from(records) * u128::from(part) / 1_000_000;
                u128::from(bad) <= most && self.lost_parts == 0
            }
        };
        let error = DataError::BadRecords { bad, records, places: String::new() };
        if is_allowed { Ok(()) } else { Err(error) }
    }
}

impl ScannedInput<'_> {
    /// Calls `visit` with the items of the documents that are kept.
    pub fn read_kept(
        &self,
        reader: Reader<'_>,
        visit: &mut dyn FnMut(Item) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let mut document = 0;
        reader.read(self.source, &mut |item| {
            let Ok(item) = item else { return Ok(()) };
            let is_kept = self.kept.get(document) == Some(&true);
            document += usize::from(item == Item::End);
            if is_kept { visit(item) } else { Ok(()) }
        })
    }
}
