//! The results of each sequence or item of an evaluation, which a paired comparison needs.

use std::f64::consts::LN_2;

use serde::{Deserialize, Serialize};

use super::{Estimate, Metric};
use crate::crypto::Hash;

/// What a score is the mean of.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Samples {
    /// The sequences of a text, or of each dataset of a mixture.
    Sequences(Vec<SequenceLosses>),
    /// The items of a multiple-choice task.
    Items(ItemResults),
}

/// The sequences of one text that have a target.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SequenceLosses {
    /// The hash of their inputs and targets.
    pub id: Hash,
    /// The text's weight in a mixture.
    pub weight: f64,
    /// For each: the sum of its losses in nats, its targets, and the bytes of their text.
    pub sequences: Vec<(f64, u32, u32)>,
}

/// The items of one task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ItemResults {
    /// The hash of their texts and labels. It does not depend on the tokenizer.
    pub id: Hash,
    /// For each: 1 if `acc` counts it as right, plus 2 if `acc_norm` does.
    pub right: Vec<u8>,
}

/// The numerator and the denominator of a metric, for each sample of one text with its weight.
type Terms = (f64, Vec<(f64, f64)>);

impl Samples {
    /// The number of sequences or items.
    pub fn count(&self) -> u64 {
        self.identity().iter().map(|&(_, _, count)| count as u64).sum()
    }

    /// Whether `other` has the same sequences or items, with the same weights.
    pub fn is_paired_with(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }

    /// Their mean, if `metric` applies to them.
    pub fn estimate(&self, metric: Metric) -> Option<Estimate> {
        Some(mean(&self.terms(metric)?))
    }

    /// The mean of the differences to the same samples in `other`, if it has them.
    pub(super) fn paired_difference(&self, other: &Self, metric: Metric) -> Option<Estimate> {
        let mut terms = self.terms(metric).filter(|_| self.is_paired_with(other))?;
        for ((_, own), (_, others)) in terms.iter_mut().zip(other.terms(metric)?) {
            for (own, other) in own.iter_mut().zip(others) {
                own.0 -= other.0;
            }
        }
        Some(mean(&terms))
    }

    fn identity(&self) -> Vec<(Hash, f64, usize)> {
        match self {
            Self::Sequences(texts) => {
                texts.iter().map(|it| (it.id, it.weight, it.sequences.len())).collect()
            }
            Self::Items(items) => vec![(items.id, 1.0, items.right.len())],
        }
    }

    fn terms(&self, metric: Metric) -> Option<Vec<Terms>> {
        let marks = |items: &ItemResults, bit: u8| {
            let right = items.right.iter().map(|right| (f64::from((right >> bit) & 1), 1.0));
            vec![(1.0, right.collect())]
        };
        let losses = |text: &SequenceLosses| -> Terms {
            let term = |&(nats, tokens, bytes): &(f64, u32, u32)| match metric {
                Metric::BitsPerByte => (nats / LN_2, f64::from(bytes)),
                _ => (nats, f64::from(tokens)),
            };
            (text.weight, text.sequences.iter().map(term).collect())
        };
        match (self, metric) {
            (Self::Sequences(texts), Metric::Loss | Metric::BitsPerByte) => {
                Some(texts.iter().map(losses).collect())
            }
            (Self::Items(items), Metric::Accuracy) => Some(marks(items, 0)),
            (Self::Items(items), Metric::NormalizedAccuracy) => Some(marks(items, 1)),
            _ => None,
        }
    }
}

fn mean(texts: &[Terms]) -> Estimate {
    let ratio = |(weight, terms): &Terms| (*weight, Estimate::from_ratio(terms.iter().copied()));
    Estimate::from_weighted(texts.iter().map(ratio))
}
