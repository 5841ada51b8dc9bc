//! Reads the scanned inputs of text again: the documents that are kept, each part with its split.

use std::mem::take;
use std::ops::Range;

use super::frame::Frame;
use super::in_order::Sink;
use super::scan::ScannedInput;
use crate::DataError;
use crate::input::{Input, Item, NamedSplit, ReadOptions};

/// Some of a document, or its end, for the stream of one split. Held-out pieces are validation.
pub(super) struct Part {
    pub split: NamedSplit,
    pub item: Item,
    /// Whether it begins a document in that stream.
    pub is_first: bool,
}

/// Calls `visit` with the parts of `input`. What a stream gets of a document is one document
/// there, in its `frame`. An error if the file has changed since its scan.
pub(super) fn read_parts(
    input: &Input,
    found: &ScannedInput,
    options: ReadOptions<'_>,
    frame: &Frame,
    visit: Sink<'_, Part>,
) -> Result<(), DataError> {
    let changed = || DataError::InputChanged { path: input.path.clone() };
    let mut kept = found.kept.iter().copied();
    let mut is_kept = kept.next() == Some(true);
    let mut frames = [(); 3].map(|()| frame.clone());
    let mut add = |split: NamedSplit, item: Item| {
        let frame = &mut frames[split as usize];
        let mut is_first = !frame.is_open();
        let mut items = frame.wrap(item);
        items.try_for_each(|item| visit(Part { split, item, is_first: take(&mut is_first) }))
    };
    let mut position = 0;
    input.read(options, &mut |item| {
        // The scan has already counted unreadable items.
        let Ok(item) = item else { return Ok(()) };
        if item == Item::End {
            is_kept = kept.next() == Some(true);
            return NamedSplit::ALL.into_iter().try_for_each(|split| add(split, Item::End));
        }
        let bytes = position..position + item.hashed_bytes().len() as u64;
        position = bytes.end;
        if !is_kept || bytes.is_empty() {
            return Ok(());
        }
        for (is_held_out, item) in divide(item, bytes, found).ok_or_else(changed)? {
            add(if is_held_out { NamedSplit::Validation } else { input.split }, item)?;
        }
        Ok(())
    })?;
    if input.is_unchanged(&found.file)? { Ok(()) } else { Err(changed()) }
}

/// Divides the `item` at these `bytes` of its input into runs, each with whether it is held out.
/// `None` if a piece ends within a character or a token, so that the input must have changed.
fn divide(item: Item, bytes: Range<u64>, found: &ScannedInput) -> Option<Vec<(bool, Item)>> {
    let first = found.held_out.partition_point(|piece| piece.bytes.end <= bytes.start);
    let pieces = found.held_out[first..].iter().take_while(|piece| piece.bytes.start < bytes.end);
    // The runs end here, and every second one is held out.
    let mut ends = Vec::new();
    for piece in pieces {
        if ends.pop_if(|end| *end == piece.bytes.start).is_none() {
            ends.push(piece.bytes.start.max(bytes.start));
        }
        ends.push(piece.bytes.end.min(bytes.end));
    }
    if ends.is_empty() {
        return Some(vec![(false, item)]);
    }
    let mut runs = Vec::new();
    let mut start = 0;
    for (index, end) in ends.into_iter().chain([bytes.end]).enumerate() {
        let end = (end - bytes.start) as usize;
        if start < end {
            runs.push((index % 2 == 1, slice(&item, start..end)?));
        }
        start = end;
    }
    Some(runs)
}

fn slice(item: &Item, bytes: Range<usize>) -> Option<Item> {
    match item {
        Item::Text(text) => Some(Item::Text(text.get(bytes)?.to_owned())),
        _ => {
            let tokens = bytemuck::try_cast_slice(item.hashed_bytes().get(bytes)?).ok()?;
            Some(Item::Tokens(tokens.to_vec()))
        }
    }
}

/// Divides inputs into the ranges that one thread reads each: a large file, or many small ones.
pub(super) fn group_inputs(found: &[ScannedInput]) -> Vec<Range<usize>> {
    let mut groups = Vec::new();
    let mut start = 0;
    let mut bytes = 0;
    for (index, input) in found.iter().enumerate() {
        bytes += input.text_bytes + OPENING_BYTES;
        if bytes >= GROUP_BYTES || index + 1 == found.len() {
            groups.push(start..index + 1);
            start = index + 1;
            bytes = 0;
        }
    }
    groups
}

const GROUP_BYTES: u64 = 2 << 20;
/// Opening a file takes about as long as reading this much of it.
const OPENING_BYTES: u64 = 8 << 10;
