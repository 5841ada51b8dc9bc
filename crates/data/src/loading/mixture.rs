//! Weighted mixtures of prepared datasets.
//!
//! The source of a position is a pure function of that position (docs/internals/datasets.md,
//! section 7). Any window of as many positions as the weights add up to has each source exactly
//! `weight` times.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::corpus::Corpus;
use super::labels::Labels;
use crate::{Config, DataError, Dataset};

/// An element of `data.mixture`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WeightedDir {
    /// A prepared dataset.
    pub dir: PathBuf,
    /// Its share of the training sequences, relative to the others.
    pub weight: u32,
}

/// One dataset of a mixture.
#[derive(Clone, Debug)]
pub struct MixtureSource {
    /// Its [label](crate::Corpus::label), which no other source has.
    pub name: String,
    /// Its share of the training sequences, relative to the others; above 0.
    pub weight: u32,
    /// A prepared dataset.
    pub dataset: Arc<Dataset>,
}

/// Opens the prepared dataset in a directory.
pub(super) type CorpusOpener<'a> = &'a dyn Fn(&Path) -> Result<Corpus, DataError>;

/// Opens the datasets of a mixture, and checks that they have the same tokenizer.
pub(crate) fn open_sources(
    config: &Config,
    open: CorpusOpener<'_>,
) -> Result<Vec<MixtureSource>, DataError> {
    let mut sources: Vec<MixtureSource> = Vec::new();
    let mut labels = Labels::default();
    for WeightedDir { dir, weight } in &config.mixture {
        let invalid = |reason: String| Err(DataError::Input { path: dir.clone(), reason });
        if *weight == 0 {
            return invalid("its weight is 0; raise it, or remove it from data.mixture".into());
        }
        let mut corpus = open(dir)?;
        if let Some(first) = sources.first() {
            corpus.share_tokenizer_of(first.dataset.corpus())?;
        }
        let name = labels.take(&corpus.label());
        sources.push(MixtureSource { name, weight: *weight, dataset: Arc::new(corpus.into()) });
    }
    Ok(sources)
}

/// The identity of a mixture: the hashes of its datasets and their weights, in order.
pub fn mixture_hash(sources: impl Iterator<Item = (Hash, u32)>) -> Hash {
    let mut hasher = Hasher::new(Domain::Dataset);
    hasher.update(b"mixture");
    for (hash, weight) in sources {
        hasher.update(hash.as_bytes()).update(&weight.to_le_bytes());
    }
    hasher.finish()
}

/// The source that `position` reads, and how many earlier positions have read it.
///
/// The positions are dealt to the two halves of the list by Bresenham's algorithm, and so on within
/// each half. Every level rounds once, so a count never strays far from its exact share.
pub(crate) fn interleave(mut weights: &[u32], position: u64) -> (usize, u64) {
    let sum = |weights: &[u32]| weights.iter().copied().map(u128::from).sum::<u128>();
    let mut source = 0;
    let mut position = u128::from(position);
    while weights.len() > 1 {
        let (left, right) = weights.split_at(weights.len() / 2);
        let share = sum(left);
        let total = sum(weights);
        let dealt_left = |positions: u128| (2 * positions * share + total) / (2 * total);
        let before = dealt_left(position);
        if dealt_left(position + 1) > before {
            weights = left;
            position = before;
        } else {
            weights = right;
            position -= before;
            source += left.len();
        }
    }
    (source, position as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_window_has_the_proportions_and_every_source_is_read_in_order() {
        // One source, equal ones, coprime weights, a rare source, and an uneven tree.
        for weights in [&[5][..], &[1, 1], &[3, 2], &[1000, 1], &[7, 1, 30, 2, 2, 11, 5]] {
            let total: u32 = weights.iter().sum();
            let mut counts = vec![0; weights.len()];
            let mut order = Vec::new();
            for position in 0..3 * u64::from(total) {
                let (source, earlier) = interleave(weights, position);
                assert_eq!(earlier, counts[source]);
                counts[source] += 1;
                order.push(source);
                for (count, weight) in counts.iter().zip(weights) {
                    let exact = (position + 1) as f64 * f64::from(*weight) / f64::from(total);
                    assert!((*count as f64 - exact).abs() <= 1.5, "{weights:?} at {position}");
                }
            }
            for window in order.windows(total as usize).step_by(7) {
                let count = |source| window.iter().filter(|it| **it == source).count() as u32;
                assert!((0..weights.len()).map(count).eq(weights.iter().copied()));
            }
        }
        assert_eq!(interleave(&[u32::MAX; 2], u64::MAX), (1, u64::MAX / 2));
    }
}
