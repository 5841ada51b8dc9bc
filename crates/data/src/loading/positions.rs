//! How far the stages of a run have read each dataset (docs/internals/datasets.md, section 7).
//!
//! A mixture deals its positions to its datasets, and each of those has a shuffled order of its
//! own. When the mixture changes, the dealing begins anew, but every dataset goes on in its order.

use std::collections::BTreeMap;
use std::fmt;

use neuroshard_base::crypto::Hash;
use serde::{Deserialize, Serialize};

use super::mixture::mixture_hash;
use crate::Dataset;

/// The datasets that a stage reads, by their hashes, with their weights.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MixtureIdentity(Vec<(Hash, u32)>);

/// Where a dataset stands in its shuffled order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReadPosition {
    /// The seed of its permutations.
    pub seed: u64,
    /// The sequences that have been read, in all epochs.
    pub sequences: u64,
}

/// The read position of every dataset that earlier mixtures have read. Another sequence length
/// cuts a dataset into other sequences, so each length has its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Entries", into = "Entries")]
pub struct ReadPositions(BTreeMap<(Hash, usize), ReadPosition>);

/// JSON has only strings as keys.
type Entries = Vec<((Hash, usize), ReadPosition)>;

impl MixtureIdentity {
    pub fn new(dataset: &Dataset) -> Self {
        let weights = dataset.sources().iter().map(|source| source.weight).chain([1]);
        Self(dataset.corpora().map(|it| it.manifest().dataset_hash()).zip(weights).collect())
    }

    /// The same as [`Dataset::hash`].
    pub fn hash(&self) -> Hash {
        match self.0[..] {
            [(only, _)] => only,
            _ => mixture_hash(self.0.iter().copied()),
        }
    }

    pub(crate) fn weights(&self) -> Vec<u32> {
        self.0.iter().map(|(_, weight)| *weight).collect()
    }
}

impl ReadPositions {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The positions once `mixture` has gone on from these for so many `sequences` of `seq_len`
    /// predictions, in a run with this `seed`.
    #[must_use]
    pub fn after(
        &self,
        mixture: &MixtureIdentity,
        seed: u64,
        seq_len: usize,
        sequences: u64,
    ) -> Self {
        let mut all = self.clone();
        let starts = self.starts(mixture, seed, seq_len);
        let counts = deal(&mixture.weights(), sequences);
        for ((&(hash, _), start), count) in mixture.0.iter().zip(starts).zip(counts) {
            if count > 0 {
                let sequences = start.sequences.saturating_add(count);
                all.0.insert((hash, seq_len), ReadPosition { sequences, ..start });
            }
        }
        all
    }

    /// How many sequences of `seq_len` predictions have been read of each dataset of `mixture`.
    pub fn sequences(&self, mixture: &MixtureIdentity, seq_len: usize) -> Vec<u64> {
        self.starts(mixture, 0, seq_len).iter().map(|start| start.sequences).collect()
    }

    /// Where each dataset of `mixture` begins.
    pub(crate) fn starts(
        &self,
        mixture: &MixtureIdentity,
        seed: u64,
        seq_len: usize,
    ) -> Vec<ReadPosition> {
        let unread = ReadPosition::unread(seed, mixture.0.len(), mixture.hash());
        let start = |&(hash, _): &(Hash, u32)| *self.0.get(&(hash, seq_len)).unwrap_or(&unread);
        mixture.0.iter().map(start).collect()
    }

    /// Reads what [`Display`](fmt::Display) writes.
    pub fn parse(text: &str) -> Option<Self> {
        let entry = |text: &str| {
            let [hash, seq_len, seed, sequences] = Vec::from_iter(text.split(':'))[..] else {
                return None;
            };
            let position =
                ReadPosition { seed: seed.parse().ok()?, sequences: sequences.parse().ok()? };
            Some(((hash.parse().ok()?, seq_len.parse().ok()?), position))
        };
        text.split_whitespace().map(entry).collect::<Option<_>>().map(Self)
    }
}

/// The hash of a job covers this text, so it never changes.
impl fmt::Display for ReadPositions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for ((hash, seq_len), ReadPosition { seed, sequences }) in &self.0 {
            write!(f, "{separator}{hash}:{seq_len}:{seed}:{sequences}")?;
            separator = " ";
        }
        Ok(())
    }
}

impl From<Entries> for ReadPositions {
    fn from(entries: Entries) -> Self {
        Self(entries.into_iter().collect())
    }
}

impl From<ReadPositions> for Entries {
    fn from(positions: ReadPositions) -> Self {
        positions.0.into_iter().collect()
    }
}

impl ReadPosition {
    /// That of a dataset that is first read as one of so many `sources`, whose mixture has `hash`.
    pub fn unread(mut seed: u64, sources: usize, hash: Hash) -> Self {
        if sources > 1 {
            // If a federation lowers a weight, that source's count falls back. With an unchanged
            // order it would reread what it has just read.
            seed ^= u64::from_le_bytes(std::array::from_fn(|i| hash.0[i]));
        }
        Self { seed, sequences: 0 }
    }
}

/// How many of the first `positions` read each source: the counts of
/// [`interleave`](super::mixture::interleave).
fn deal(weights: &[u32], positions: u64) -> Vec<u64> {
    if weights.len() < 2 {
        return vec![positions; weights.len()];
    }
    let sum = |weights: &[u32]| weights.iter().copied().map(u128::from).sum::<u128>();
    let (left, right) = weights.split_at(weights.len() / 2);
    // A stranger's record may have weights of zero.
    let total = sum(weights).max(1);
    let dealt_left = ((2 * u128::from(positions) * sum(left) + total) / (2 * total)) as u64;
    [deal(left, dealt_left), deal(right, positions - dealt_left)].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::loading::mixture::interleave;

    #[test]
    fn the_counts_are_those_of_the_interleaving() {
        for weights in [&[5][..], &[3, 2], &[100, 1], &[7, 1, 30, 2, 2, 11, 5], &[u32::MAX; 3]] {
            let mut counts = vec![0; weights.len()];
            for position in 0..300 {
                assert_eq!(deal(weights, position), counts, "{weights:?}");
                counts[interleave(weights, position).0] += 1;
            }
        }
    }

    #[test]
    fn a_dataset_keeps_its_seed_and_its_count_while_it_is_away() {
        let [a, b] = [Hash([1; 32]), Hash([2; 32])];
        let both = MixtureIdentity(vec![(a, 3), (b, 1)]);
        let first = ReadPositions::default().after(&both, 7, 16, 40);
        let later = first.after(&MixtureIdentity(vec![(a, 1)]), 7, 16, 5).after(&both, 7, 32, 8);
        let swapped = MixtureIdentity(vec![(b, 1), (a, 1)]);
        assert_eq!(later.sequences(&swapped, 16), [10, 35]);
        assert_eq!(later.sequences(&swapped, 32), [2, 6]);
        assert_eq!(later.starts(&swapped, 7, 16)[0], first.starts(&both, 7, 16)[1]);
        assert_eq!(ReadPositions::parse(&later.to_string()), Some(later));
        assert_eq!(ReadPositions::parse("1:2"), None);
    }
}
