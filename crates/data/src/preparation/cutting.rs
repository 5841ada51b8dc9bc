//! Cuts documents into pieces where their own bytes say, and gives each piece its key.
//!
//! A cut depends only on the bytes around it and on the cut before it. After an edit, the cuts fall
//! back into their old places within a few pieces. docs/internals/datasets.md, "Held-out text", is
//! the specification.

use std::ops::Range;

use neuroshard_base::crypto::{Domain, Hash, Hasher};

use super::threshold::key_from_hash;
use crate::input::Item;

/// What is held out or trained on as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub key: u64,
    /// Its place among the bytes of all documents of its input.
    pub bytes: Range<u64>,
}

/// Cuts the documents of one input.
pub(super) struct Cutter {
    /// The part of the document that is in no piece yet.
    pending: Vec<u8>,
    /// The place of `pending`.
    start: u64,
    /// The hashes of the document's pieces so far, if it has any.
    document: Option<Hasher>,
    /// Starting a hasher costs as much as a short piece, and copying one less.
    empty: Hasher,
}

impl Cutter {
    pub fn new() -> Self {
        Self { pending: Vec::new(), start: 0, document: None, empty: Hasher::new(Domain::Document) }
    }

    /// Adds the next text or tokens of a document, and visits the pieces that this completes.
    pub fn push(&mut self, item: &Item, visit: &mut impl FnMut(Piece)) {
        self.pending.extend_from_slice(item.hashed_bytes());
        let mut done = 0;
        while self.pending.len() - done > MAX_UNCUT_BYTES {
            let end = done + find_cut(&self.pending[done..], matches!(item, Item::Text(_)));
            let hash = self.emit(done..end, visit);
            self.document.get_or_insert_with(|| self.empty.clone()).update(hash.as_bytes());
            done = end;
        }
        self.pending.drain(..done);
    }

    /// Visits the last piece of the document. Returns a hash of all of it, unless it is empty.
    pub fn finish(&mut self, visit: &mut impl FnMut(Piece)) -> Option<Hash> {
        if self.pending.is_empty() {
            return None;
        }
        let last = self.emit(0..self.pending.len(), visit);
        self.pending.clear();
        Some(self.document.take().map_or(last, |mut all| all.update(last.as_bytes()).finish()))
    }

    fn emit(&mut self, range: Range<usize>, visit: &mut impl FnMut(Piece)) -> Hash {
        let bytes = self.start..self.start + range.len() as u64;
        self.start = bytes.end;
        let hash = self.empty.clone().update(&self.pending[range]).finish();
        visit(Piece { key: key_from_hash(&hash), bytes });
        hash
    }
}

/// The length of the first piece of `rest`, which is longer than [`MAX_UNCUT_BYTES`]. It ends with
/// a line if it can, or else with a word, a character or a token.
fn find_cut(rest: &[u8], is_text: bool) -> usize {
    let cut = if is_text {
        best_cut(rest, |at| rest[at - 1] == b'\n')
            .or_else(|| best_cut(rest, |at| rest[at] == b' '))
            .or_else(|| best_cut(rest, |at| rest[at] & 0xc0 != 0x80))
    } else {
        best_cut(rest, |at| at.is_multiple_of(size_of::<u32>()))
    };
    cut.unwrap_or(CUTS.start)
}

/// The first of the allowed places whose surroundings have the least hash.
fn best_cut(rest: &[u8], is_allowed: impl Fn(usize) -> bool) -> Option<usize> {
    CUTS.filter(|&at| is_allowed(at)).min_by_key(|&at| {
        let words = rest[at - 16..at + 16].as_chunks().0.iter().map(|&it| u64::from_le_bytes(it));
        words.fold(0, |hash: u64, word| (hash.rotate_left(32) ^ word).wrapping_mul(MULTIPLIER))
    })
}

/// The places where a piece can end. The rest then has at least 512 bytes, so it is not a scrap
/// that many documents share.
const CUTS: Range<usize> = 768..1536;
const MAX_UNCUT_BYTES: usize = 2048;
/// Odd, and without a pattern: the golden ratio.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn pieces(text: &str, item_chars: usize) -> Vec<Piece> {
        let mut cutter = Cutter::new();
        let mut all = Vec::new();
        for item in Vec::from_iter(text.chars()).chunks(item_chars) {
            cutter.push(&Item::Text(String::from_iter(item)), &mut |piece| all.push(piece));
        }
        assert!(cutter.finish(&mut |piece| all.push(piece)).is_some());
        all
    }

    #[test]
    fn an_edit_changes_only_nearby_pieces_in_any_script() {
        for separator in ["\n", " ", "\u{8a9e}"] {
            let words = (0..20_000u64).map(|i| (i * i * 7919 % 100_003).to_string() + separator);
            let text: String = words.collect();
            let before = pieces(&text, 100_000);
            assert_eq!(before, pieces(&text, 7));
            assert_eq!(before.last().unwrap().bytes.end, text.len() as u64);
            for Piece { bytes, .. } in &before {
                assert!((512..=2048).contains(&(bytes.end - bytes.start)));
                assert!(text.is_char_boundary(bytes.end as usize));
            }
            let keys = HashSet::<u64>::from_iter(before.iter().map(|piece| piece.key));
            let after = pieces(&("An edit. ".repeat(50) + &text), 100_000);
            let changed = after.iter().filter(|piece| !keys.contains(&piece.key)).count();
            assert!((1..after.len() / 8).contains(&changed), "{changed} of {}", after.len());
        }
    }
}
