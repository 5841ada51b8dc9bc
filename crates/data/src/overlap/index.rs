//! A set of n-grams, and the search for them in a corpus.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use neuroshard_base::crypto::{Domain, Hash};
use rayon::prelude::*;

use super::ngrams::Spelling;
use crate::{Corpus, DataError, NamedSplit};

/// The hashes of some n-grams.
#[derive(Debug)]
pub struct NgramIndex {
    sorted: Vec<u64>,
    /// A bit for the top bits of each. Most other hashes need only this test.
    filter: Vec<u64>,
    shift: u32,
}

impl NgramIndex {
    pub fn new(mut hashes: Vec<u64>) -> Self {
        hashes.sort_unstable();
        hashes.dedup();
        let words = hashes.len().next_power_of_two();
        let shift = u64::BITS - words.ilog2() - 6;
        let mut filter = vec![0; words];
        for bit in hashes.iter().map(|hash| hash >> shift) {
            filter[(bit / 64) as usize] |= 1 << (bit % 64);
        }
        Self { sorted: hashes, filter, shift }
    }

    /// The number of different n-grams.
    pub fn count(&self) -> usize {
        self.sorted.len()
    }

    /// Equal for the same n-grams.
    pub fn id(&self) -> Hash {
        let bytes = Vec::from_iter(self.sorted.iter().flat_map(|hash| hash.to_le_bytes()));
        Hash::digest(Domain::Evaluation, &bytes)
    }

    /// The place of `hash` among them.
    pub fn position(&self, hash: u64) -> Option<usize> {
        let bit = hash >> self.shift;
        let may_have = self.filter[(bit / 64) as usize] >> (bit % 64) & 1 == 1;
        may_have.then(|| self.sorted.binary_search(&hash).ok()).flatten()
    }

    /// For each of them, whether the training text of `corpus` has it, be it in a prompt. Reads
    /// that text once, in parallel.
    pub fn search(&self, corpus: &Corpus) -> Result<Vec<bool>, DataError> {
        self.search_in(corpus, corpus.split().ranges(NamedSplit::Train))
    }

    /// The same for these `ranges` of its tokens.
    pub(super) fn search_in(
        &self,
        corpus: &Corpus,
        ranges: Vec<Range<u64>>,
    ) -> Result<Vec<bool>, DataError> {
        let spelling = Spelling::new(corpus.tokenizer());
        let found = Vec::from_iter(self.sorted.iter().map(|_| AtomicBool::new(false)));
        // No chat reaches beyond its block.
        let block = corpus.manifest().split.block_tokens.max(1);
        let step = CHUNK_TOKENS.next_multiple_of(block);
        ranges.into_par_iter().try_for_each(|range| {
            (0..(range.end - range.start).div_ceil(step)).into_par_iter().try_for_each(|chunk| {
                let first = range.start + chunk * step;
                let start = first.saturating_sub(LEAD_IN_TOKENS).max(range.start);
                let mut tokens = vec![0; (range.end.min(first + step) - start) as usize];
                corpus.read(start, &mut tokens)?;
                spelling.read(start, &tokens, |ngram| {
                    if let Some(index) = self.position(ngram.hash) {
                        found[index].store(true, Ordering::Relaxed);
                    }
                });
                Ok::<_, DataError>(())
            })
        })?;
        Ok(found.into_iter().map(AtomicBool::into_inner).collect())
    }
}

const CHUNK_TOKENS: u64 = 1 << 18;
/// Enough for the n-grams and the short documents that begin in the chunk before.
const LEAD_IN_TOKENS: u64 = 512;
