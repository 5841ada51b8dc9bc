//! The tokens of a task, cut as lm-evaluation-harness cuts them.

use neuroshard_base::naming::named;
use rayon::prelude::*;

use super::layout::is_space;
use super::{ChoiceItem, ChoiceTask};
use crate::{DOCUMENT_START, DataError, MASKED, Tokenizer};

/// Some choices of an item that follow the same tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Continuations {
    /// At least one token.
    pub context: Vec<u32>,
    /// At least one token each.
    pub choices: Vec<Vec<u32>>,
}

impl Continuations {
    /// The most inputs that a choice has: all tokens but its last.
    pub fn inputs(&self) -> usize {
        self.context.len() + self.choices.iter().map(Vec::len).max().unwrap_or(1) - 1
    }
}

/// The tokens of all choices of a task, in order.
#[derive(Clone, Debug)]
pub struct EncodedTask {
    /// One for each item whose choices have the same context, and else one for each choice.
    pub groups: Vec<Continuations>,
    /// The items that have.
    pub truncated: usize,
}

impl ChoiceTask {
    /// Its tokens for a model that takes `seq_len` inputs. A longer item loses its start.
    ///
    /// # Errors
    /// If a choice alone is longer than that, or has no tokens.
    pub fn encode(&self, tokenizer: &Tokenizer, seq_len: usize) -> Result<EncodedTask, DataError> {
        let items: Vec<_> = self.items.par_iter().map(|item| item.encode(tokenizer)).collect();
        let items = items.into_iter().collect::<Result<Vec<_>, _>>()?;
        let fail = |reason| Err(DataError::Input { path: self.name.clone().into(), reason });
        let is_empty =
            |it: &Continuations| it.context.is_empty() || it.choices.iter().any(Vec::is_empty);
        if let Some(index) = items.iter().position(|item| item.iter().any(is_empty)) {
            return fail(format!("item {} has a context or a choice without tokens", index + 1));
        }
        let choices = items.iter().flatten().flat_map(|it| &it.choices);
        let longest = choices.map(Vec::len).max().unwrap_or(0);
        if longest > seq_len {
            return fail(format!(
                "its longest choice has {longest} tokens, and a sequence only {seq_len}; raise \
                 {}, or remove the items with such choices",
                named("seq_len")
            ));
        }
        let mut task = EncodedTask { groups: Vec::new(), truncated: 0 };
        for item in items {
            if item.iter().all(|group| group.inputs() <= seq_len) {
                task.groups.extend(item);
                continue;
            }
            task.truncated += 1;
            for Continuations { context, choices } in item {
                for choice in choices {
                    let lost = (context.len() + choice.len()).saturating_sub(seq_len + 1);
                    let context = context[lost..].to_vec();
                    task.groups.push(Continuations { context, choices: vec![choice] });
                }
            }
        }
        Ok(task)
    }
}

impl ChoiceItem {
    /// A choice is what the whole text has beyond the number of tokens in the context alone. White
    /// space at the end of the context belongs to the choices.
    fn encode(&self, tokenizer: &Tokenizer) -> Result<Vec<Continuations>, DataError> {
        let encode = |text: &str| {
            let tokens = tokenizer.encode_special(text)?;
            let bos = Some(tokenizer.bos()).filter(|bos| !tokens.starts_with(bos));
            Ok::<_, DataError>([bos.unwrap_or_default(), &tokens].concat())
        };
        let mut groups: Vec<Continuations> = Vec::new();
        for (context, choice) in (0..self.choices.len()).map(|choice| self.request(choice)) {
            let context = format!("{}{context}", self.preamble);
            if groups.is_empty() || self.ending.is_some() {
                let context = encode(context.trim_end_matches(is_space))?;
                groups.push(Continuations { context, choices: Vec::new() });
            }
            let whole = encode(&format!("{context} {choice}"))?;
            if let Some(Continuations { context, choices }) = groups.last_mut() {
                choices.push(whole.get(context.len()..).unwrap_or_default().to_vec());
            }
        }
        Ok(groups)
    }
}

impl EncodedTask {
    /// Sequences of `seq_len + 1` tokens with flags, for a pass without a KV cache. Each choice is
    /// a document with its context, and only its own tokens are targets.
    pub fn pack(&self, seq_len: usize) -> Vec<Vec<u32>> {
        let mut sequences: Vec<Vec<u32>> = Vec::new();
        for Continuations { context, choices } in &self.groups {
            for choice in choices {
                let mut document = Vec::from_iter(context.iter().map(|token| token | MASKED));
                document[0] |= DOCUMENT_START;
                document.extend(choice);
                match sequences.last_mut() {
                    Some(last) if last.len() + document.len() <= seq_len + 1 => {
                        last.extend(document);
                    }
                    _ => sequences.push(document),
                }
            }
        }
        for sequence in &mut sequences {
            sequence[0] &= !DOCUMENT_START;
            sequence.resize(seq_len + 1, MASKED);
        }
        sequences
    }
}
