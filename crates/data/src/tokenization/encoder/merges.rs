//! Applies the merges of a BPE to one word: always the pair of the lowest rank, and of those the
//! leftmost. That takes O(n log n), and allocates nothing once its buffers have grown.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use rustc_hash::FxHashMap;
use serde_json::Value;

use crate::tokenization::byte_level;

/// The tokens of the bytes, and what each pair of tokens merges into.
#[derive(Debug)]
pub(in crate::tokenization) struct Merges {
    bytes: [Option<u32>; 256],
    /// The hash is weak, but no text can add a key.
    pairs: FxHashMap<u64, Merge>,
}

#[derive(Clone, Copy, Debug)]
struct Merge {
    rank: u32,
    token: u32,
}

/// The working memory of [`Merges::apply`].
#[derive(Debug, Default)]
pub(super) struct MergeBuffers {
    /// A linked list, in which a token has the place of its first byte.
    symbols: Vec<Symbol>,
    /// The rank and the place of each merge, including those that another has made impossible.
    queue: BinaryHeap<Reverse<u64>>,
}

#[derive(Clone, Copy, Debug)]
struct Symbol {
    token: u32,
    previous: u32,
    next: u32,
    /// The merge with the next symbol.
    merge: Option<Merge>,
}

impl Merges {
    /// Reads the `model` of a `tokenizer.json`. It skips what is malformed, because the crate
    /// rejects such a file with a better message.
    pub fn new(model: &Value) -> Self {
        let vocab = model["vocab"].as_object().into_iter().flatten();
        let mut ids = FxHashMap::default();
        ids.reserve(model["vocab"].as_object().map_or(0, |vocab| vocab.len()));
        ids.extend(vocab.filter_map(|(text, id)| Some((text.as_bytes(), id.as_u64()? as u32))));
        let id = |text: &str| ids.get(text.as_bytes()).copied();
        let bytes =
            std::array::from_fn(|it| id(byte_level::spell(it as u8).encode_utf8(&mut [0; 4])));
        let list = model["merges"].as_array().map_or(&[][..], Vec::as_slice);
        let mut pairs = FxHashMap::default();
        pairs.reserve(list.len());
        let mut joined = String::new();
        for ((left, right), rank) in list.iter().filter_map(parts).zip(0..) {
            left.clone_into(&mut joined);
            joined += right;
            if let (Some(left), Some(right), Some(token)) = (id(left), id(right), id(&joined)) {
                pairs.insert(pack(left, right), Merge { rank, token });
            }
        }
        Self { bytes, pairs }
    }

    pub fn is_empty(&self) -> bool {
        self.pairs.is_empty()
    }

    #[inline]
    pub(super) fn byte_token(&self, byte: u8) -> Option<u32> {
        self.bytes[usize::from(byte)]
    }

    /// Appends the tokens of `word`. `None` if the vocabulary lacks one of its bytes.
    pub(super) fn apply(
        &self,
        word: &[u8],
        buffers: &mut MergeBuffers,
        tokens: &mut Vec<u32>,
    ) -> Option<()> {
        buffers.symbols.clear();
        for (&byte, at) in word.iter().zip(0u32..) {
            let token = self.byte_token(byte)?;
            let previous = at.wrapping_sub(1);
            buffers.symbols.push(Symbol { token, previous, next: at + 1, merge: None });
        }
        for at in 0..word.len() as u32 {
            self.queue_merge(at, buffers);
        }
        while let Some(Reverse(queued)) = buffers.queue.pop() {
            let at = queued as u32;
            let symbols = &mut buffers.symbols;
            let left = symbols[at as usize];
            let Some(merge) = left.merge.filter(|it| pack(it.rank, at) == queued) else { continue };
            let right = &mut symbols[left.next as usize];
            right.merge = None;
            let next = right.next;
            symbols[at as usize] = Symbol { token: merge.token, next, merge: None, ..left };
            if let Some(after) = symbols.get_mut(next as usize) {
                after.previous = at;
            }
            self.queue_merge(left.previous, buffers);
            self.queue_merge(at, buffers);
        }
        let mut at = 0;
        while let Some(symbol) = buffers.symbols.get(at) {
            tokens.push(symbol.token);
            at = symbol.next as usize;
        }
        Some(())
    }

    /// Looks up the merge of the symbol `at` with the next, if both exist.
    #[inline]
    fn queue_merge(&self, at: u32, MergeBuffers { symbols, queue }: &mut MergeBuffers) {
        let Some(left) = symbols.get(at as usize) else { return };
        let Some(right) = symbols.get(left.next as usize) else { return };
        let merge = self.pairs.get(&pack(left.token, right.token)).copied();
        symbols[at as usize].merge = merge;
        if let Some(merge) = merge {
            queue.push(Reverse(pack(merge.rank, at)));
        }
    }
}

/// The two tokens of an entry of `merges`, which older files join with a space.
fn parts(merge: &Value) -> Option<(&str, &str)> {
    match merge.as_str() {
        Some(text) => text.split_once(' ').filter(|_| !text.starts_with("#version")),
        None => merge[0].as_str().zip(merge[1].as_str()),
    }
}

#[inline]
fn pack(high: u32, low: u32) -> u64 {
    u64::from(high) << 32 | u64::from(low)
}
