//! Remembers what a tokenizer makes of each word.
//!
//! The `tokenizers` crate spends most of its time on splitting text, and a text repeats its words.
//! GPT-2's rule never joins a visible character with the white space after it. So a text that is
//! cut there gives the same result word by word as it does as a whole.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

/// The results of a function of text that splits it like GPT-2.
#[derive(Debug, Default)]
pub(super) struct WordCache<T> {
    /// A thread takes one for a whole text, so that threads do not contend for every word.
    idle: Mutex<Vec<Words<T>>>,
}

type Words<T> = HashMap<Box<str>, Vec<T>>;

impl<T: Clone> WordCache<T> {
    /// The result of `convert(text)`. Every call must pass the same function.
    pub fn convert<E>(
        &self,
        text: &str,
        convert: impl Fn(&str) -> Result<Vec<T>, E>,
    ) -> Result<Vec<T>, E> {
        let idle = || self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let mut known = idle().pop().unwrap_or_default();
        let mut all = Vec::new();
        let mut rest = text;
        while !rest.is_empty() {
            let (word, after) = rest.split_at(first_word_bytes(rest));
            rest = after;
            if let Some(items) = known.get(word) {
                all.extend_from_slice(items);
                continue;
            }
            let items = convert(word)?;
            all.extend_from_slice(&items);
            if known.len() < MAX_WORDS && word.len() <= MAX_WORD_BYTES {
                known.insert(word.into(), items);
            }
        }
        idle().push(known);
        Ok(all)
    }
}

/// The length of the first word of `text`, with the white space before it and its punctuation.
fn first_word_bytes(text: &str) -> usize {
    let ends_word = |pair: &[u8]| pair[0].is_ascii_graphic() && matches!(pair[1], b' ' | b'\n');
    text.as_bytes().windows(2).position(ends_word).map_or(text.len(), |last| last + 1)
}

/// With these, a thread holds a few megabytes. The most frequent words come early in any text.
const MAX_WORDS: usize = 1 << 14;
const MAX_WORD_BYTES: usize = 32;
