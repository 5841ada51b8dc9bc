//! Remembers the tokens of short words, in a flat table of fixed size.
//!
//! A word can be in only two places, so the worst that a text can cause is a miss for every word.

use bytemuck::{Pod, Zeroable};

/// The memory of a [`Table`].
pub(super) struct WordCache(Vec<u64>);

impl std::fmt::Debug for WordCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WordCache")
    }
}

impl WordCache {
    /// Zeroed integers cost no memory until they are written, unlike values that need alignment.
    pub fn new() -> Self {
        Self(vec![0; (SETS + 1) * size_of::<Set>() / size_of::<u64>()])
    }

    pub fn table(&mut self) -> Table<'_> {
        Table(bytemuck::pod_align_to_mut(&mut self.0).1)
    }
}

/// The inverted bytes of a word, and then zeros. UTF-8 has no byte 0xff, so each word has its own.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
pub(super) struct Key([u64; KEY_BYTES / 8]);

impl Key {
    /// The key of the word in the first `len` bytes of `text`. `None` if that is too long.
    #[inline]
    pub fn new(text: &[u8], len: usize) -> Option<Self> {
        let mask: &[u8; KEY_BYTES] = MASKS[KEY_BYTES.checked_sub(len)?..].first_chunk()?;
        let mut padded = [0; KEY_BYTES];
        // Reading past the word is much faster than copying a variable length.
        let bytes = text.first_chunk().unwrap_or_else(|| {
            padded[..len].copy_from_slice(&text[..len]);
            &padded
        });
        let part = |bytes: &[u8; KEY_BYTES], at: usize| u64::from_ne_bytes(bytes.as_chunks().0[at]);
        let masked = |at| !part(bytes, at) & part(mask, at);
        Some(Self([masked(0), masked(1), masked(2), masked(3)]))
    }

    #[inline]
    fn set_index(&self) -> usize {
        let [a, b, c, d] = self.0;
        let sum = a
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .wrapping_add(b.wrapping_mul(0xbf58_476d_1ce4_e5b9))
            .wrapping_add(c.wrapping_mul(0x94d0_49bb_1331_11eb))
            .wrapping_add(d.wrapping_mul(0xd6e8_feb8_6659_fd93));
        (sum >> (u64::BITS - SETS.ilog2())) as usize
    }

    #[inline]
    fn equals(&self, other: &Self) -> bool {
        let differs = |at: usize| self.0[at] ^ other.0[at];
        differs(0) | differs(1) | differs(2) | differs(3) == 0
    }
}

/// One line of the CPU's cache.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C, align(64))]
struct Entry {
    key: Key,
    tokens: [u32; MAX_TOKENS],
    count: u32,
}

/// A new word enters the second place, and moves to the first when it occurs again. So rare words
/// do not displace a frequent one.
type Set = [Entry; 2];

pub(super) struct Table<'a>(&'a mut [Set]);

impl Table<'_> {
    /// Appends the tokens of a word, and returns whether it is known.
    #[inline]
    pub fn append_tokens(&mut self, key: &Key, tokens: &mut Vec<u32>) -> bool {
        let set = &mut self.0[key.set_index()];
        if !set[0].key.equals(key) {
            if !set[1].key.equals(key) {
                return false;
            }
            set.swap(0, 1);
        }
        let count = tokens.len() + set[0].count as usize;
        tokens.extend_from_slice(&set[0].tokens);
        tokens.truncate(count);
        true
    }

    /// Remembers a word, unless it has too many tokens.
    pub fn insert(&mut self, key: Key, tokens: &[u32]) {
        let mut entry = Entry { key, tokens: [0; MAX_TOKENS], count: tokens.len() as u32 };
        if let Some(place) = entry.tokens.get_mut(..tokens.len()) {
            place.copy_from_slice(tokens);
            self.0[key.set_index()][1] = entry;
        }
    }
}

const KEY_BYTES: usize = 32;
const MAX_TOKENS: usize = 7;
/// Together four megabytes, with room for the distinct words of several novels.
const SETS: usize = 1 << 15;
/// Ones and then zeros, so that a window of it selects the bytes of a word.
static MASKS: [u8; 2 * KEY_BYTES] = {
    let mut masks = [0; 2 * KEY_BYTES];
    let mut at = 0;
    while at < KEY_BYTES {
        masks[at] = 0xff;
        at += 1;
    }
    masks
};
