//! Multiple-choice tasks: a kind of evaluation text, recognized by its columns.
//!
//! Prompts, tokens and scores are those of lm-evaluation-harness (docs/internals/scores.md).

mod encode;
mod examples;
mod form;
mod layout;
mod python_literal;
mod read;

pub use encode::{Continuations, EncodedTask};
pub use form::TaskForm;
use std::collections::{BTreeSet, HashMap};

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::metrics::{ItemResults, Samples};
pub use read::TaskFiles;
use serde::{Deserialize, Serialize};

use crate::overlap::{is_mostly_trained, ngrams_of_text};
use crate::{HubSource, Overlap, ScoredText};

/// At least one item.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChoiceTask {
    /// What to call it in messages and results.
    pub name: String,
    /// Where it came from, if a run took it from the Hub.
    pub hub: Option<HubSource>,
    /// `None` in the copy of an earlier release.
    #[serde(default)]
    pub form: Option<TaskForm>,
    /// How many examples precede each item, in words. Empty for none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    examples: String,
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
    /// The instruction and the examples before the context.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub preamble: String,
    /// If it has one, each choice is a context, and this is what is scored after it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ending: Option<String>,
}

impl ChoiceItem {
    fn new(context: String, choices: Vec<String>, label: usize) -> Self {
        Self { context, choices, label, preamble: String::new(), ending: None }
    }

    /// The context and the continuation of one `choice`, without the preamble.
    fn request(&self, choice: usize) -> (&str, &str) {
        match &self.ending {
            Some(ending) => (&self.choices[choice], ending),
            None => (&self.context, &self.choices[choice]),
        }
    }

    /// Its right answer as it is scored, and as a training text may have it: without the words of
    /// its form, and without the other choices.
    fn wordings(&self) -> [String; 2] {
        let (context, continuation) = self.request(self.label);
        let asked = context.trim_start_matches("Question: ").trim_end_matches("Answer:");
        let lettered = || {
            let answer = asked.rsplit_once(&format!("\n{continuation}. "))?.1.lines().next()?;
            Some((asked.rsplit_once("\nA. ")?.0, answer))
        };
        let (question, answer) = lettered().unwrap_or((asked, continuation));
        [format!("{context} {continuation}"), format!("{question}\n{answer}")]
    }

    fn ngrams(&self) -> BTreeSet<u64> {
        self.wordings().iter().flat_map(|text| ngrams_of_text(text)).collect()
    }
}

/// No item is left out, because the score would be that of another task.
impl ScoredText for ChoiceTask {
    fn ngrams(&self) -> Vec<u64> {
        self.items.iter().flat_map(ChoiceItem::ngrams).collect()
    }

    fn overlap(&self, is_trained: &dyn Fn(u64) -> bool) -> Overlap {
        let mut repeats = HashMap::<u64, usize>::new();
        self.ngrams().into_iter().for_each(|hash| *repeats.entry(hash).or_default() += 1);
        let is_template = |hash| repeats[&hash] > (self.items.len() / 20).max(2);
        let is_known = |item: &&ChoiceItem| {
            item.wordings().iter().any(|text| is_mostly_trained(text, is_trained, &is_template))
        };
        match 20 * self.items.iter().filter(is_known).count() >= self.items.len() {
            true => Overlap::Most,
            false => Overlap::Passages(Vec::new()),
        }
    }
}

impl ChoiceTask {
    /// Its form and its examples, in words.
    pub fn describe_prompts(&self) -> String {
        let examples = if self.examples.is_empty() { "no examples" } else { &self.examples };
        match self.form {
            Some(TaskForm::Choices) => format!("as plain choices, with {examples}"),
            Some(form) => format!("in the form of {form}, with {examples}"),
            None => format!("with {examples}"),
        }
    }

    /// Whether an item is right if each token of its one choice is the likeliest.
    pub fn is_greedy(&self) -> bool {
        self.form == Some(TaskForm::Lambada)
    }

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
        for ChoiceItem { context, choices, label, preamble, ending } in &self.items {
            hasher.update(&(choices.len() as u64).to_le_bytes());
            hasher.update(&(*label as u64).to_le_bytes());
            for text in [&format!("{preamble}{context}")].into_iter().chain(choices).chain(ending) {
                hasher.update(&(text.len() as u64).to_le_bytes()).update(text.as_bytes());
            }
        }
        hasher.finish()
    }

    /// Divides the log-likelihoods of all choices among the items.
    pub fn by_item<'a>(&'a self, mut all: &'a [f64]) -> impl Iterator<Item = &'a [f64]> {
        self.items.iter().map_while(move |item| all.split_off(..item.choices.len()))
    }

    /// Which items a model gets right that gives all choices these log-likelihoods. If the task
    /// [is greedy](Self::is_greedy), they are minus the tokens that it does not rank first.
    pub fn mark(&self, log_likelihoods: &[f64]) -> Samples {
        let mark = |(item, plain): (&ChoiceItem, &[f64])| {
            if self.is_greedy() {
                return 3 * u8::from(plain == [0.0]);
            }
            if item.ending.is_some() {
                return 3 * u8::from(wins(plain, item.label));
            }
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
