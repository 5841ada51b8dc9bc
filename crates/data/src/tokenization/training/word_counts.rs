//! Counts the words of a text, or a fair sample of them if the distinct ones exceed a budget.
//!
//! A word that is rarer than a threshold is kept with the probability count / threshold, and then
//! has the threshold as its count. So every count is right on average, frequent words are all kept,
//! and a script in which each clause is a new word keeps its share. The threshold begins at 1, and
//! doubles whenever the budget is exceeded.

use std::collections::HashMap;

use neuroshard_base::crypto::{Domain, Hasher};

use crate::tokenization::splitter::Splitter;

/// Exact counts. The hashes here have random keys, because the text chooses the words.
pub(super) type ChunkCounts<'a> = HashMap<&'a [u8], u32>;

pub(super) fn count_words<'a>(splitter: &mut Splitter, pieces: &'a [String]) -> ChunkCounts<'a> {
    let mut counts = ChunkCounts::new();
    let mut ends = Vec::new();
    for piece in pieces {
        splitter.split(piece, &mut ends).expect("the rule matches all text");
        let mut start = 0;
        for &end in &ends {
            for part in piece.as_bytes()[start..end].chunks(MAX_WORD_BYTES) {
                // A single byte has no pair.
                if part.len() > 1 {
                    *counts.entry(part).or_default() += 1;
                }
            }
            start = end;
        }
    }
    counts
}

pub(super) struct WordCounts {
    /// No result may depend on its order.
    pub counts: HashMap<Box<[u8]>, u32>,
    pub threshold: u32,
    /// The sum of [`cost`] over the words.
    bytes: usize,
    budget_bytes: usize,
    /// Makes each decision on a word independent of the earlier ones.
    draw: u64,
}

impl WordCounts {
    pub fn new(budget_bytes: usize) -> Self {
        Self { counts: HashMap::new(), threshold: 1, bytes: 0, budget_bytes, draw: 0 }
    }

    pub fn add(&mut self, chunk: ChunkCounts<'_>) {
        self.draw += 1;
        for (word, count) in chunk {
            if let Some(total) = self.counts.get_mut(word) {
                *total = total.saturating_add(count);
            } else if is_kept(word, count, self.threshold, self.draw) {
                self.counts.insert(word.into(), count.max(self.threshold));
                self.bytes += cost(word);
            }
        }
        while self.bytes > self.budget_bytes && self.threshold < u32::MAX {
            self.draw += 1;
            self.threshold = self.threshold.saturating_mul(2);
            self.counts.retain(|word, count| {
                let is_kept = is_kept(word, *count, self.threshold, self.draw);
                *count = self.threshold.max(*count);
                is_kept
            });
            self.bytes = self.counts.keys().map(|word| cost(word)).sum();
        }
    }
}

fn is_kept(word: &[u8], count: u32, threshold: u32, draw: u64) -> bool {
    if count >= threshold {
        return true;
    }
    let mut hasher = Hasher::new(Domain::Document);
    hasher.update(&draw.to_le_bytes()).update(word);
    let number = hasher.finish().as_bytes().first_chunk().map_or(0, |it| u32::from_le_bytes(*it));
    number % threshold < count
}

/// A word's share of the budget. A short one needs more memory per byte.
fn cost(word: &[u8]) -> usize {
    word.len() + 4
}

/// Longer words, such as DNA, count as several. That bounds a token, and the steps of the sample.
const MAX_WORD_BYTES: usize = 256;
