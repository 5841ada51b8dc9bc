//! Learns a byte-level BPE tokenizer, in bounded memory.
//!
//! The same pieces of text in the same order give the same file, for any number of threads. Recipes
//! rely on that, so every rule and constant here is part of the dataset format.

mod pairs;
mod word_counts;

use std::path::Path;

use rayon::prelude::*;
use serde_json::{Value, json};

use self::word_counts::{WordCounts, count_words};
use super::splitter::Splitter;
use super::{byte_level, end_token};
use crate::{DataError, END_OF_TEXT, MIN_VOCAB, Tokenizer};

/// Receives text, and then makes a tokenizer. Token 0 is [`END_OF_TEXT`], and 1 to 256 are the
/// bytes. The merged tokens follow, and then any further special tokens.
pub(crate) struct TokenizerTrainer {
    /// One for each chunk of a batch.
    splitters: Vec<Splitter>,
    /// The pieces that have not been counted. Each chunk is the task of one thread.
    chunks: Vec<Vec<String>>,
    last_chunk_bytes: usize,
    words: WordCounts,
}

impl TokenizerTrainer {
    pub fn new() -> Self {
        let rule = serde_json::from_str(&pre_tokenizer().to_string()).ok();
        let splitter = rule.as_ref().and_then(Splitter::new).expect("the rule is a constant");
        Self {
            splitters: vec![splitter; (2 * rayon::current_num_threads()).min(MAX_CHUNKS)],
            chunks: Vec::new(),
            last_chunk_bytes: CHUNK_BYTES,
            words: WordCounts::new(BUDGET_BYTES),
        }
    }

    /// Adds a piece of text. No word reaches from one piece into the next.
    pub fn feed(&mut self, piece: String) {
        if self.last_chunk_bytes >= CHUNK_BYTES {
            if self.chunks.len() == self.splitters.len() {
                self.count_chunks();
            }
            self.chunks.push(Vec::new());
            self.last_chunk_bytes = 0;
        }
        // Empty pieces take memory too.
        self.last_chunk_bytes += piece.len() + 1;
        if let Some(chunk) = self.chunks.last_mut() {
            chunk.push(piece);
        }
    }

    fn count_chunks(&mut self) {
        let chunks = std::mem::take(&mut self.chunks);
        let tasks = chunks.par_iter().zip(&mut self.splitters);
        let counted: Vec<_> = tasks.map(|(chunk, splitter)| count_words(splitter, chunk)).collect();
        for counts in counted {
            self.words.add(counts);
        }
    }

    /// Builds a tokenizer of `vocab_size` tokens, or of fewer if too few pairs occur twice. With
    /// [`MIN_VOCAB`] it does not depend on the text, and the `special` tokens come on top. `path`
    /// is for errors.
    pub fn finish(
        mut self,
        path: &Path,
        vocab_size: usize,
        special: &[&str],
    ) -> Result<Tokenizer, DataError> {
        self.count_chunks();
        let mut bytes = Vec::from_iter(0..=u8::MAX);
        bytes.sort_by_key(|&byte| byte_level::spell(byte));
        let mut texts = Vec::from_iter((0..=u8::MAX).map(|it| byte_level::spell(it).to_string()));
        let mut merges = Vec::new();
        let room = vocab_size.saturating_sub(MIN_VOCAB + special.len());
        for pair in pairs::learn(self.words, room) {
            let parts = pair.map(|token| texts[token as usize].clone());
            texts.push(parts.concat());
            merges.push(parts);
        }
        let mut tokens = vec![END_OF_TEXT];
        tokens.extend(bytes.into_iter().map(|byte| &texts[usize::from(byte)][..]));
        tokens.extend(texts[256..].iter().map(String::as_str));
        let missing = merges.len()..room.min(MIN_REPLACEABLE);
        let reserved = Vec::from_iter(missing.map(|number| format!("<|reserved_{number}|>")));
        let special = Vec::from_iter(reserved.iter().map(String::as_str).chain(special.to_vec()));
        let json = format!("{:#}", tokenizer_json(tokens, &merges, &special));
        Tokenizer::build(path, json.into_bytes(), |inner| end_token::find(inner, &[]))
    }
}

/// The file for these `tokens`, which the `special` ones follow.
fn tokenizer_json<'a>(
    mut tokens: Vec<&'a str>,
    merges: &[[String; 2]],
    special: &[&'a str],
) -> Value {
    let special_ids = [0].into_iter().chain(tokens.len()..tokens.len() + special.len());
    tokens.extend(special);
    let added = special_ids.map(|id| {
        json!({
            "id": id, "content": tokens[id], "single_word": false, "lstrip": false,
            "rstrip": false, "normalized": false, "special": true,
        })
    });
    json!({
        "version": "1.0",
        "truncation": null,
        "padding": null,
        "added_tokens": Vec::from_iter(added),
        "normalizer": null,
        "pre_tokenizer": pre_tokenizer(),
        "post_processor": null,
        "decoder": byte_level_step(),
        "model": {
            "type": "BPE",
            "dropout": null,
            "unk_token": null,
            "continuing_subword_prefix": null,
            "end_of_word_suffix": null,
            "fuse_unk": false,
            "byte_fallback": false,
            "ignore_merges": false,
            "vocab": Value::from_iter(tokens.iter().copied().zip(0..)),
            "merges": merges,
        },
    })
}

fn pre_tokenizer() -> Value {
    let split = json!({
        "type": "Split", "pattern": { "Regex": RULE }, "behavior": "Isolated", "invert": false,
    });
    json!({ "type": "Sequence", "pretokenizers": [split, byte_level_step()] })
}

fn byte_level_step() -> Value {
    json!({
        "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": false,
    })
}

/// Qwen 3.5's rule, in which a word consists of letters and combining marks. Mistral Nemo's and
/// GPT-4o's keep marks too, but llama.cpp's versions of those two cut words at them.
const RULE: &str = concat!(
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}",
    r"| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
);
/// For the distinct words. Learning takes about 25 bytes of memory for each of these.
const BUDGET_BYTES: usize = 8 << 20;
/// The tokens of a later chat template take the place of merged ones. If a text has fewer than this
/// many, as one of numbers does, reserved tokens make up for them.
const MIN_REPLACEABLE: usize = 8;
const CHUNK_BYTES: usize = 256 << 10;
/// The most chunks that are counted at once. It does not affect the result.
const MAX_CHUNKS: usize = 32;

#[cfg(test)]
impl Tokenizer {
    /// Learns from one text.
    pub(crate) fn learn(text: &str, vocab_size: usize) -> Self {
        let mut trainer = TokenizerTrainer::new();
        trainer.feed(text.into());
        trainer.finish(Path::new("t"), vocab_size, &[]).unwrap()
    }
}

#[cfg(test)]
mod tests;
