//! Trains a byte-level BPE tokenizer.

use std::path::Path;

use neuroshard_base::crypto::{Domain, Hash};
use tokenizers::models::bpe::{BPE, BpeTrainer};
use tokenizers::pre_tokenizers::byte_level::ByteLevel;
use tokenizers::{
    AddedToken, OffsetReferential, OffsetType, PreTokenizedString, PreTokenizer, Trainer,
};

use super::supported::BpeTokenizer;
use super::word_cache::WordCache;
use crate::tokenization::end_token;
use crate::{DataError, END_OF_TEXT, Tokenizer};

impl Tokenizer {
    /// Trains a byte-level BPE with at most `vocab_size` tokens on `pieces` of text. There are
    /// fewer tokens if too few pairs of tokens occur twice. Token 0 is [`END_OF_TEXT`], 1 to 256
    /// are the bytes. The same pieces give the same file, for any number of threads. `path` is for
    /// errors. Of the parts of very long words, one of `long_parts_one_in` is used. Calls
    /// `on_merging` when all pieces are read, and the merging of pairs begins.
    pub(crate) fn train(
        path: &Path,
        vocab_size: usize,
        pieces: impl Iterator<Item = String> + Send,
        long_parts_one_in: u64,
        on_merging: impl FnOnce(),
    ) -> Result<Self, DataError> {
        let fail = |e: tokenizers::Error| DataError::Tokenizer {
            path: path.to_path_buf(),
            reason: e.to_string(),
        };
        let byte_level = ByteLevel::new(false, false, true);
        let mut trainer = BpeTrainer::builder()
            .show_progress(false)
            .vocab_size(vocab_size)
            .min_frequency(2)
            .initial_alphabet(ByteLevel::alphabet().into_iter().collect())
            .special_tokens(vec![AddedToken::from(END_OF_TEXT, true)])
            .build();
        let words = WordCache::default();
        let split = |text: &str| split_words(byte_level, text, long_parts_one_in);
        trainer.feed(pieces, |piece| words.convert(piece, split)).map_err(fail)?;
        on_merging();
        let mut model = BPE::default();
        let special_tokens = trainer.train(&mut model).map_err(fail)?;
        let mut inner = BpeTokenizer::new(model);
        inner.with_pre_tokenizer(Some(byte_level)).with_decoder(Some(byte_level));
        inner.add_special_tokens(&special_tokens);
        let json = inner.to_string(true).map_err(fail)?;
        Self::build(path, json.into_bytes(), |inner| end_token::find(inner, &[]))
    }
}

/// The words of a piece, for the training of a tokenizer. Longer ones are split, and of their parts
/// one of `long_parts_one_in` is used.
///
/// The trainer's time is quadratic in word length, so text without whitespace would take hours. It
/// also needs over 100 bytes of memory per byte of distinct words, which those parts are. Encoding
/// does not split words: it takes linear time, and yields the same tokens as `tokenizer.json` does
/// in other programs.
fn split_words(
    byte_level: ByteLevel,
    piece: &str,
    long_parts_one_in: u64,
) -> tokenizers::Result<Vec<String>> {
    let mut words = PreTokenizedString::from(piece);
    byte_level.pre_tokenize(&mut words)?;
    // The contents decide, so the choice is the same for any number of threads.
    let is_used = |part: &str| {
        let hash = Hash::digest(Domain::Document, part.as_bytes());
        let number = hash.as_bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        long_parts_one_in < 2 || number.is_multiple_of(long_parts_one_in)
    };
    let mut cut = Vec::new();
    for (word, ..) in words.get_splits(OffsetReferential::Original, OffsetType::Byte) {
        if word.len() <= MAX_TRAINED_WORD_BYTES {
            cut.push(word.to_owned());
            continue;
        }
        let mut rest = word;
        while !rest.is_empty() {
            // Here a character represents one byte of the text, and itself takes one or two bytes.
            let mut end = rest.len().min(MAX_TRAINED_WORD_BYTES);
            end -= usize::from(!rest.is_char_boundary(end));
            let (part, later) = rest.split_at(end);
            if is_used(part) {
                cut.push(part.to_owned());
            }
            rest = later;
        }
    }
    Ok(cut)
}

/// The longest word passed to the BPE trainer. Ordinary words are much shorter, even in scripts
/// without whitespace, where a word is a run of letters between punctuation marks.
const MAX_TRAINED_WORD_BYTES: usize = 2048;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_long_words_can_be_sampled() {
        let byte_level = ByteLevel::new(false, false, true);
        let long: String =
            (0..400_000u64).map(|i| char::from(b'a' + (i * i * i / 1009 % 26) as u8)).collect();
        let text = format!("{long} some words");
        let split = |one_in| split_words(byte_level, &text, one_in).unwrap();
        let all = split(1);
        assert_eq!(all.concat().len(), text.len() + 2, "a space is \u{120} here");
        assert!(all.iter().all(|word| word.len() <= MAX_TRAINED_WORD_BYTES));
        let some = split(4);
        assert!((all.len() / 8..all.len() / 2).contains(&some.len()), "{}", some.len());
        assert!(some.ends_with(&["\u{120}some".into(), "\u{120}words".into()]));
    }
}
