//! Multiple-choice tasks: a kind of evaluation text, recognized by its columns.
//!
//! Prompts, tokens and scores are those of lm-evaluation-harness without examples in the prompt
//! (docs/internals/scores.md).

mod encode;
mod layout;
mod python_literal;
mod read;

pub use encode::{Continuations, EncodedTask};
use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::metrics::{ItemResults, Samples};
pub use read::TaskFiles;
use serde::{Deserialize, Serialize};

use crate::HubSource;

/// At least one item.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChoiceTask {
    /// What to call it in messages and results.
    pub name: String,
    /// Where it came from, if a run took it from the Hub.
    pub hub: Option<HubSource>,
    items: Vec<ChoiceItem>,
}

/// A text that ends in one of several ways.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChoiceItem {
    pub context: String,
    /// Each follows the context after a space.
    pub choices: Vec<String>,
    /// The index of the right one.
    pub label: usize,
}

impl ChoiceTask {
    pub fn items(&self) -> &[ChoiceItem] {
        &self.items
    }

    /// Keeps the first `count` items, and at least one.
    pub fn truncate(&mut self, count: usize) {
        self.items.truncate(count.max(1));
    }

    /// The hash of its items, whatever file they came from.
    pub fn id(&self) -> Hash {
        let mut hasher = Hasher::new(Domain::Evaluation);
        for ChoiceItem { context, choices, label } in &self.items {
            hasher.update(&(choices.len() as u64).to_le_bytes());
            hasher.update(&(*label as u64).to_le_bytes());
            for text in [context].into_iter().chain(choices) {
                hasher.update(&(text.len() as u64).to_le_bytes()).update(text.as_bytes());
            }
        }
        hasher.finish()
    }

    /// Divides the log-likelihoods of all choices among the items.
    pub fn by_item<'a>(&'a self, mut all: &'a [f64]) -> impl Iterator<Item = &'a [f64]> {
        self.items.iter().map_while(move |item| all.split_off(..item.choices.len()))
    }

    /// Which items a model gets right that gives all choices these log-likelihoods.
    pub fn mark(&self, log_likelihoods: &[f64]) -> Samples {
        let mark = |(item, plain): (&ChoiceItem, &[f64])| {
            let lengths = item.choices.iter().map(|choice| choice.chars().count() as f64);
            let normalized = Vec::from_iter(plain.iter().zip(lengths).map(|(sum, len)| sum / len));
            u8::from(wins(plain, item.label)) + 2 * u8::from(wins(&normalized, item.label))
        };
        let right = self.items.iter().zip(self.by_item(log_likelihoods)).map(mark).collect();
        Samples::Items(ItemResults { id: self.id(), right })
    }
}

/// Whether `scores[index]` is the first of the largest. Nothing wins against a NaN.
fn wins(scores: &[f64], index: usize) -> bool {
    let beats = |(other, score): (usize, &f64)| {
        if other < index { scores[index] > *score } else { scores[index] >= *score }
    };
    index < scores.len() && scores.iter().enumerate().all(beats)
}
