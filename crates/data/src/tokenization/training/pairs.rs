//! The BPE algorithm (Sennrich et al. 2016): merges the most frequent pair of tokens, again and
//! again. Each pair knows where it occurs, so a merge costs only as much as it changes.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use rustc_hash::FxHashMap;

use super::word_counts::WordCounts;

/// Tokens below 256 are bytes, and each merge makes the next.
type Pair = [u32; 2];

/// Up to `max_merges` pairs, in order. Of equally frequent ones, the lowest is merged. A pair must
/// be more frequent than the rarest word.
pub(super) fn learn(words: WordCounts, max_merges: usize) -> Vec<Pair> {
    let mut learner = Learner::new(words);
    let mut merges = Vec::new();
    while merges.len() < max_merges
        && let Some((pair, places)) = learner.take_most_frequent()
    {
        learner.merge(pair, &places);
        merges.push(pair);
    }
    merges
}

struct Learner {
    /// One for each byte of the words, and one between any two words.
    cells: Vec<Cell>,
    /// The bytes of each token.
    lengths: Vec<usize>,
    pairs: FxHashMap<Pair, Occurrences>,
    /// The pairs that are not in the queue yet.
    new_pairs: Vec<Pair>,
    /// A pair's count only falls after the merge that has created it, so these are upper bounds.
    queue: BinaryHeap<(u64, Reverse<Pair>)>,
    min_count: u64,
}

#[derive(Clone, Copy)]
struct Cell {
    /// In the first byte of a token, that token. In the last of several, it has [`INSIDE`] too.
    token: u32,
    /// The count of the word.
    weight: u32,
}

#[derive(Default)]
struct Occurrences {
    count: u64,
    /// The cells at which it begins or once began, ascending.
    places: Vec<u32>,
}

impl Learner {
    fn new(words: WordCounts) -> Self {
        let gap = Cell { token: GAP, weight: 0 };
        let mut cells =
            Vec::with_capacity(words.counts.keys().map(|it| it.len() + 1).sum::<usize>() + 1);
        cells.push(gap);
        for (word, weight) in words.counts {
            cells.extend(word.iter().map(|&byte| Cell { token: byte.into(), weight }));
            cells.push(gap);
        }
        let mut learner = Self {
            cells,
            lengths: vec![1; 256],
            pairs: FxHashMap::default(),
            new_pairs: Vec::new(),
            queue: BinaryHeap::new(),
            min_count: u64::from(words.threshold) + 1,
        };
        for at in 1..learner.cells.len() {
            let pair = [learner.cells[at - 1].token, learner.cells[at].token];
            if !pair.contains(&GAP) {
                learner.add(pair, at - 1);
            }
        }
        learner
    }

    fn take_most_frequent(&mut self) -> Option<(Pair, Vec<u32>)> {
        while let Some(pair) = self.new_pairs.pop() {
            self.enqueue(pair);
        }
        loop {
            let (count, Reverse(pair)) = self.queue.pop()?;
            if self.pairs[&pair].count == count {
                return self.pairs.remove(&pair).map(|found| (pair, found.places));
            }
            self.enqueue(pair);
        }
    }

    /// Queues a pair with its current count, or forgets it if that is too low.
    fn enqueue(&mut self, pair: Pair) {
        match self.pairs[&pair].count {
            count if count >= self.min_count => self.queue.push((count, Reverse(pair))),
            _ => _ = self.pairs.remove(&pair),
        }
    }

    fn merge(&mut self, [left, right]: Pair, places: &[u32]) {
        let token = self.lengths.len() as u32;
        let left_bytes = self.lengths[left as usize];
        let bytes = left_bytes + self.lengths[right as usize];
        self.lengths.push(bytes);
        for start in places.iter().map(|&start| start as usize) {
            if self.cells[start].token != left || self.cells[start + left_bytes].token != right {
                continue;
            }
            let weight = self.cells[start].weight;
            if self.cells[start - 1].token != GAP {
                let before = self.cells[start - 1].token & !INSIDE;
                self.subtract([before, left], weight);
                self.add([before, token], start - self.lengths[before as usize]);
            }
            let after = self.cells[start + bytes].token;
            if after != GAP {
                self.subtract([right, after], weight);
                self.add([token, after], start);
            }
            self.cells[start].token = token;
            self.cells[start + left_bytes].token = INSIDE;
            self.cells[start + bytes - 1].token = token | INSIDE;
        }
    }

    fn add(&mut self, pair: Pair, start: usize) {
        let found = self.pairs.entry(pair).or_default();
        if found.places.is_empty() {
            self.new_pairs.push(pair);
        }
        found.count += u64::from(self.cells[start].weight);
        found.places.push(start as u32);
    }

    fn subtract(&mut self, pair: Pair, weight: u32) {
        if let Some(found) = self.pairs.get_mut(&pair) {
            found.count -= u64::from(weight);
        }
    }
}

/// Marks a cell that is not the first of its token.
const INSIDE: u32 = 1 << 31;
const GAP: u32 = u32::MAX;
