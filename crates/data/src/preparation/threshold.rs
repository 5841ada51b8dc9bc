//! The threshold below which the key of a piece or a conversation is held out.
//!
//! It is one in `heldout_one_in` of all keys, or higher for a small corpus. It follows from the set
//! of pieces alone, and more pieces can only lower it. The exception is a corpus so small that it
//! would lose more than half of its bytes.

use std::collections::BTreeMap;

use neuroshard_base::crypto::Hash;

use crate::SplitRule;

/// The key of the piece or conversation with this hash: a number below [`KEYS`].
pub(super) fn key_from_hash(hash: &Hash) -> u64 {
    hash.as_bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes)) % KEYS
}

/// The lowest keys of a corpus: as many as have [`ENOUGH_BYTES`] without their copies.
#[derive(Debug, Default)]
pub(super) struct LowestKeys {
    sizes: BTreeMap<u64, Size>,
    /// The sum of their largest sizes.
    distinct_bytes: u64,
    /// The bytes of the whole corpus.
    corpus_bytes: u64,
}

/// The bytes of what has one key.
#[derive(Clone, Copy, Debug, Default)]
struct Size {
    largest: u64,
    total: u64,
}

impl LowestKeys {
    pub fn add(&mut self, key: u64, bytes: u64) {
        self.corpus_bytes += bytes;
        self.insert(key, Size { largest: bytes, total: bytes });
    }

    /// Adds those of another part of the corpus. The order of the parts does not matter.
    pub fn merge(&mut self, other: Self) {
        self.corpus_bytes += other.corpus_bytes;
        for (key, size) in other.sizes {
            self.insert(key, size);
        }
    }

    /// The threshold of the corpus, or 0 if `one_in` is.
    pub fn threshold(&self, one_in: u64) -> u64 {
        let bound = self.upper_bound(one_in);
        let mut bytes = 0;
        let excess = self.sizes.range(..bound).find(|(_, size)| {
            bytes += size.total;
            bytes > self.corpus_bytes / 2
        });
        excess.map_or(bound, |(key, _)| *key)
    }

    /// No corpus that has these pieces has a higher threshold.
    pub fn upper_bound(&self, one_in: u64) -> u64 {
        let Some(usual) = KEYS.checked_div(one_in) else { return 0 };
        let for_any = self.sizes.first_key_value().map_or(KEYS, |(key, _)| key + 1);
        let for_enough = self.last_needed_key().map_or(KEYS, |key| key + 1);
        usual.max(for_enough.min(KEYS / MAX_RAISED_ONE_IN)).max(for_any)
    }

    /// `None` if all keys together do not have enough bytes.
    fn last_needed_key(&self) -> Option<u64> {
        let last = self.sizes.last_key_value().map(|(key, _)| *key);
        last.filter(|_| self.distinct_bytes >= ENOUGH_BYTES)
    }

    fn insert(&mut self, key: u64, added: Size) {
        if self.last_needed_key().is_some_and(|last| key > last) {
            return;
        }
        let size = self.sizes.entry(key).or_default();
        self.distinct_bytes += added.largest.saturating_sub(size.largest);
        *size = Size { largest: size.largest.max(added.largest), total: size.total + added.total };
        while let Some(last) = self.sizes.last_entry()
            && self.distinct_bytes - last.get().largest >= ENOUGH_BYTES
        {
            self.distinct_bytes -= last.remove().largest;
        }
    }
}

impl SplitRule {
    /// Whether the corpus has changed the threshold that the option `heldout_one_in` asks for.
    pub fn is_adapted(&self, heldout_one_in: u64) -> bool {
        self.heldout_below != 0 && Some(self.heldout_below) != KEYS.checked_div(heldout_one_in)
    }
}

/// The number of keys. Any reader of JSON keeps such a number exact.
const KEYS: u64 = 1 << 48;
/// A small corpus raises the threshold until it holds out this much: about 2,000 tokens.
const ENOUGH_BYTES: u64 = 8 << 10;
/// It stops at one in this many keys, unless that holds out nothing.
const MAX_RAISED_ONE_IN: u64 = 16;
