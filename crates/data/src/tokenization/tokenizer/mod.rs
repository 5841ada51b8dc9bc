//! Byte-level BPE tokenization, using the `tokenizers` crate and its file format.
//!
//! Any text can be encoded, and decoding restores the same bytes (after Unicode normalization, for
//! some tokenizers). Loading checks this on a sample, and encoding warns of dropped bytes.
//! [`Tokenizer::encode`] treats special tokens in the text as plain text;
//! [`Tokenizer::encode_special`] parses them.

mod warnings;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hash};
use rayon::prelude::*;
use serde_json::Value;
use tokenizers::{Encoding, Model, NormalizedString, Normalizer};

use self::warnings::DroppedText;
use super::special_tokens::{
    LocatedToken, SpecialTokens, leading_tokens, replace_rarest, replace_reserved,
};
use super::token_lengths::TokenLengths;
use super::unusable::Unusable;
use super::word_cache::WordCache;
use crate::preparation::text::Pieces;
use crate::storage::shard::read_bounded;
use crate::tokenization::{end_token, supported};
use crate::{ChatTemplate, DataError, MASKED};

/// The token between documents.
pub const END_OF_TEXT: &str = "<|endoftext|>";

/// A tokenizer and the bytes of its file.
#[derive(Clone, Debug)]
pub struct Tokenizer {
    inner: tokenizers::Tokenizer,
    json: Vec<u8>,
    hash: Hash,
    lengths: TokenLengths,
    end_of_text: u32,
    bos: Vec<u32>,
    special: SpecialTokens,
    split_special_tokens: bool,
    /// `None` unless it splits text like GPT-2.
    words: Option<Arc<WordCache<u32>>>,
    /// The template to save with it, and the `tokenizer_config.json` that does so.
    chat: Option<(ChatTemplate, Value)>,
    dropped: DroppedText,
}

impl Tokenizer {
    /// Reads a `tokenizer.json`.
    pub fn load(path: &Path) -> Result<Self, DataError> {
        Self::from_json(path, read_bounded(path, MAX_FILE_BYTES)?)
    }

    /// Reads a `tokenizer.json` whose token `end` ends a document.
    pub fn load_with_end(path: &Path, end: &str) -> Result<Self, DataError> {
        Self::build(path, read_bounded(path, MAX_FILE_BYTES)?, |inner| end_token::named(inner, end))
    }

    /// Parses the bytes of the `tokenizer.json` at `path`. The files next to it determine the
    /// end-of-document token.
    pub fn from_json(path: &Path, json: Vec<u8>) -> Result<Self, DataError> {
        Self::from_files(path, json, |name| end_token::read_side_file(path, name))
    }

    /// Like [`Self::from_json`], with the side files that `read` returns by name, such as the
    /// verified attachments of a checkpoint.
    pub fn from_files<E: From<DataError>>(
        path: &Path,
        json: Vec<u8>,
        read: impl Fn(&str) -> Result<Option<Vec<u8>>, E>,
    ) -> Result<Self, E> {
        let settings = end_token::collect_settings(read)?;
        Ok(Self::build(path, json, |inner| end_token::find(inner, &settings))?)
    }

    /// The result of [`Self::from_files`] for its own file, without parsing that again.
    pub fn with_side_files<E: From<DataError>>(
        self,
        path: &Path,
        read: impl Fn(&str) -> Result<Option<Vec<u8>>, E>,
    ) -> Result<Self, E> {
        let end = end_token::find(&self.inner, &end_token::collect_settings(read)?);
        Ok(Self { end_of_text: end.map_err(|why| why.in_file(path))?, ..self })
    }

    pub(crate) fn build(
        path: &Path,
        json: Vec<u8>,
        find_end: impl FnOnce(&tokenizers::Tokenizer) -> Result<u32, Unusable>,
    ) -> Result<Self, DataError> {
        Self::from_parsed(path, supported::parse(path, &json)?, json, find_end)
    }

    /// As [`Self::build`]. `whole` is the parsed `json`.
    pub(super) fn from_parsed(
        path: &Path,
        whole: Value,
        json: Vec<u8>,
        find_end: impl FnOnce(&tokenizers::Tokenizer) -> Result<u32, Unusable>,
    ) -> Result<Self, DataError> {
        let fail = |why: Unusable| why.in_file(path);
        let bos = leading_tokens(&whole["post_processor"]);
        let words = supported::splits_like_gpt2(&whole).then(Arc::default);
        let mut inner = supported::build(whole).map_err(fail)?;
        inner.set_encode_special_tokens(true);
        let end_of_text = find_end(&inner).map_err(fail)?;
        let lengths = TokenLengths::new(&inner).map_err(fail)?;
        if bos.len() > MAX_BOS_TOKENS
            || bos.iter().any(|&token| token as usize >= lengths.vocab_size())
        {
            return Err(fail(Unusable::PostProcessor));
        }
        let hash = Hash::digest(Domain::Tokenizer, &json);
        let special = SpecialTokens::new(&inner).map_err(|e| fail(Unusable::Parse(e.into())))?;
        let tokenizer = Self {
            inner,
            json,
            hash,
            lengths,
            end_of_text,
            bos,
            special,
            split_special_tokens: false,
            words,
            chat: None,
            dropped: DroppedText::default(),
        };
        let expected = tokenizer.normalized(PROBE).map_err(|e| fail(Unusable::Parse(e)))?;
        match tokenizer.encode(PROBE).and_then(|tokens| tokenizer.decode(&tokens)) {
            Ok(back) if back == expected => Ok(tokenizer),
            _ => Err(fail(Unusable::Lossy)),
        }
    }

    /// The text after the tokenizer's Unicode normalization (NFC in Qwen's), which preserves
    /// meaning.
    fn normalized(&self, text: &str) -> tokenizers::Result<String> {
        let mut text = NormalizedString::from(text);
        if let Some(normalizer) = self.inner.get_normalizer() {
            normalizer.normalize(&mut text)?;
        }
        Ok(text.get().to_owned())
    }

    /// The bytes of the tokenizer's file.
    pub fn json(&self) -> &[u8] {
        &self.json
    }

    /// The hash of the file.
    pub fn hash(&self) -> Hash {
        self.hash
    }

    /// Whether both tokenize every text identically, even if their files differ in layout or in
    /// unused parts.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        let used = |tokenizer: &Self| tokenizer.inner.to_string(false).ok();
        self.hash == other.hash || used(self).is_some_and(|own| Some(own) == used(other))
    }

    /// Whether a model with the tokenizer `base` can be trained with this one: it is equivalent,
    /// or the result of [`Self::with_special_tokens`].
    pub fn extends(&self, base: &Self) -> bool {
        let added = self.inner.get_added_tokens_decoder().into_values();
        let mut texts: Vec<_> = added.map(|token| token.content).collect();
        texts.sort();
        let extended = || base.clone().with_special_tokens(Path::new(""), &texts);
        self.is_equivalent(base) || extended().is_ok_and(|other| self.is_equivalent(&other))
    }

    /// Adds those of the sorted `texts` that it lacks as special tokens. They replace reserved
    /// tokens that are not among `texts`, and then its rarest ones. The vocabulary keeps its size,
    /// so every model has rows for them, and all other tokens keep their IDs. `path` is for errors.
    pub fn with_special_tokens(self, path: &Path, texts: &[String]) -> Result<Self, DataError> {
        let new: Vec<_> = texts.iter().filter(|text| self.token_id(text).is_none()).collect();
        if new.is_empty() {
            return Ok(self);
        }
        let mut json = serde_json::from_slice(&self.json).unwrap_or_default();
        let left = replace_reserved(&mut json, &new, texts).filter(|_| new.len() <= MAX_NEW_TOKENS);
        if left.and_then(|left| replace_rarest(&mut json, left)).is_none() {
            let reason = format!(
                "no room for {} special tokens, such as {}: each replaces a reserved or a merged \
                 token, and at most {MAX_NEW_TOKENS} can; use a template with fewer, or a larger \
                 vocabulary",
                new.len(),
                new[0]
            );
            return Err(DataError::Tokenizer { path: path.into(), reason });
        }
        Self::build(path, format!("{json:#}").into_bytes(), |_| Ok(self.end_of_text))
    }

    /// Makes `template` part of [`Self::settings_json`], so that it is saved with a dataset.
    pub(crate) fn with_template(self, template: ChatTemplate) -> Result<Self, DataError> {
        let settings = template.settings(&self)?;
        Ok(Self { chat: Some((template, settings)), ..self })
    }

    /// The template attached during preparation.
    pub fn template(&self) -> Option<&ChatTemplate> {
        self.chat.as_ref().map(|(template, _)| template)
    }

    /// Sets whether the special tokens in documents are spelled out, as untrusted text requires.
    pub(crate) fn split_special_tokens(self, split_special_tokens: bool) -> Self {
        Self { split_special_tokens, ..self }
    }

    /// One more than the largest token.
    pub fn vocab_size(&self) -> usize {
        self.lengths.vocab_size()
    }

    /// The token that ends a document.
    pub fn end_of_text(&self) -> u32 {
        self.end_of_text
    }

    /// The tokens that transformers puts before every text: the BOS token, or none.
    pub fn bos(&self) -> &[u32] {
        &self.bos
    }

    pub(crate) fn special_tokens(&self) -> &SpecialTokens {
        &self.special
    }

    /// The `tokenizer_config.json` that [`Self::load`] needs next to the tokenizer to find the same
    /// end-of-document token, with the chat template. `None` if none is needed.
    pub fn settings_json(&self) -> Option<Vec<u8>> {
        let chat = self.chat.as_ref().map(|(_, settings)| format!("{settings:#}\n").into_bytes());
        chat.or_else(|| end_token::settings_json(&self.inner, self.end_of_text))
    }

    /// One more than the largest token in ordinary text. [`Self::vocab_size`] may be larger, with
    /// special tokens such as `[PAD]`.
    pub fn text_vocab_size(&self) -> usize {
        let added = self.inner.get_added_tokens_decoder().into_iter();
        let of_text = added.filter(|(_, token)| !token.special).map(|(id, _)| id);
        let model = self.inner.get_model();
        let last = (0..self.vocab_size() as u32).rfind(|&id| model.id_to_token(id).is_some());
        let largest = of_text.chain(last).chain(self.bos.clone()).max();
        largest.map_or(0, |largest| largest.max(self.end_of_text)) as usize + 1
    }

    /// The tokens that were added to the learned vocabulary, special or not, in no order.
    pub fn added_tokens(&self) -> Vec<u32> {
        self.inner.get_added_tokens_decoder().into_keys().collect()
    }

    /// The token with this text, as spelled in the file.
    pub fn token_id(&self, text: &str) -> Option<u32> {
        self.inner.token_to_id(text)
    }

    /// The text of a token as spelled in the file.
    pub fn token_text(&self, token: u32) -> Option<String> {
        self.inner.id_to_token(token)
    }

    /// The bytes that a token stands for, which may be part of a character.
    pub fn token_bytes(&self, token: u32) -> Vec<u8> {
        // Byte-level BPE spells the unprintable bytes as the characters from U+0100 on.
        let unprintable = || (0..=b' ').chain(0x7f..=0xa0).chain([0xad]);
        let byte = |c: char| u8::try_from(c).ok().or_else(|| unprintable().nth(c as usize - 0x100));
        let text = self.token_text(token).unwrap_or_default();
        text.chars().map(byte).collect::<Option<_>>().unwrap_or_else(|| text.into_bytes())
    }

    /// The bytes of text that `tokens` stand for. Special and masked tokens have none.
    pub(crate) fn text_bytes(&self, tokens: &[u32]) -> u64 {
        let is_text = |&token: &u32| {
            token & MASKED == 0 && token != self.end_of_text && !self.special.contains(token)
        };
        let tokens = tokens.iter().map(|token| token & !crate::DOCUMENT_START);
        tokens.filter(is_text).map(|token| self.token_bytes(token).len() as u64).sum()
    }

    /// The tokens of a plain text, without BOS. Its pieces are encoded on all threads.
    pub fn encode(&self, text: &str) -> Result<Vec<u32>, DataError> {
        let mut pieces = Pieces::from_text(Path::new("the text"), text);
        let mut all = Vec::new();
        while let Some(piece) = pieces.next_piece()? {
            all.push(piece);
        }
        let encoded: Result<Vec<_>, _> =
            all.par_iter().map(|piece| self.encode_plain(piece)).collect();
        Ok(encoded?.concat())
    }

    /// The tokens of a prompt, like `tokenizer(text)` in transformers: BOS comes first if the
    /// tokenizer adds it, and special tokens in the text become those tokens.
    pub fn encode_prompt(&self, text: &str) -> Result<Vec<u32>, DataError> {
        Ok([self.bos(), &self.encode_special(text)?].concat())
    }

    /// Like [`Self::encode_prompt`] for untrusted text, whose special tokens are spelled out.
    pub fn encode_plain_prompt(&self, text: &str) -> Result<Vec<u32>, DataError> {
        Ok([self.bos(), &self.encode(text)?].concat())
    }

    /// The tokens of a piece of a document, on this thread.
    pub(crate) fn encode_piece(&self, piece: &str) -> Result<Vec<u32>, DataError> {
        if self.split_special_tokens {
            return self.encode_plain(piece);
        }
        let special = self.special.find(piece, &[], &|_| false);
        encode_between(piece, &special, |plain| self.encode_plain(plain))
    }

    fn encode_plain(&self, piece: &str) -> Result<Vec<u32>, DataError> {
        let encode = |text: &str| {
            Ok(self.checked(text, || self.inner.encode_fast(text, false))?.get_ids().to_vec())
        };
        match &self.words {
            Some(words) => words.convert(piece, encode),
            None => encode(piece),
        }
    }

    /// Runs the crate's encoder on `text`. Some regular expressions make it panic, and it silently
    /// drops the bytes that a vocabulary lacks: in SmolLM2's, six control characters among others.
    fn checked(
        &self,
        text: &str,
        encode: impl FnOnce() -> tokenizers::Result<Encoding>,
    ) -> Result<Encoding, DataError> {
        let panicked = |_| Err("crashed on this text; check its regular expressions".into());
        let encoding =
            catch_unwind(AssertUnwindSafe(encode)).unwrap_or_else(panicked).map_err(failed)?;
        let bytes = self.lengths.text_bytes(encoding.get_ids());
        if bytes != text.len() && bytes != self.normalized(text).map_err(failed)?.len() {
            let decoded = self.decode(encoding.get_ids()).unwrap_or_default();
            let same = text.chars().zip(decoded.chars()).take_while(|(a, b)| a == b).count();
            self.dropped.add(text.chars().nth(same).unwrap_or_default());
        }
        Ok(encoding)
    }

    /// Like [`Self::encode`], but special tokens in the text become those tokens.
    pub fn encode_special(&self, text: &str) -> Result<Vec<u32>, DataError> {
        self.encode_around(text, &self.special.find(text, &[], &|_| false))
    }

    /// The tokens of a text that is plain except for the `special` tokens.
    pub(crate) fn encode_around(
        &self,
        text: &str,
        special: &[LocatedToken],
    ) -> Result<Vec<u32>, DataError> {
        encode_between(text, special, |plain| self.encode(plain))
    }

    /// Like [`Self::encode_around`], with the bytes of each token, on this thread. Stops soon after
    /// it has more than `max_tokens`, since encoding takes hundreds of bytes per byte of text.
    pub(crate) fn encode_with_offsets(
        &self,
        text: &str,
        special: &[LocatedToken],
        max_tokens: usize,
    ) -> Result<Vec<LocatedToken>, DataError> {
        let mut tokens = Vec::new();
        let mut from = 0;
        for next in special.iter().map(Some).chain([None]) {
            let plain = &text[from..next.map_or(text.len(), |(_, range)| range.start)];
            let mut pieces = Pieces::from_text(Path::new("the text"), plain);
            while tokens.len() <= max_tokens
                && let Some(piece) = pieces.next_piece()?
            {
                let encoded = self.checked(&piece, || self.inner.encode(&piece[..], false))?;
                let ranges =
                    encoded.get_offsets().iter().map(|(start, end)| from + start..from + end);
                tokens.extend(encoded.get_ids().iter().copied().zip(ranges));
                from += piece.len();
            }
            if tokens.len() > max_tokens {
                break;
            }
            tokens.extend(next.cloned());
            from = next.map_or(from, |(_, range)| range.end);
        }
        Ok(tokens)
    }

    /// Returns the tokenizer if its hash is `hash`. `path` is for errors.
    pub(crate) fn expect_hash(self, path: &Path, hash: Hash) -> Result<Self, DataError> {
        if self.hash == hash {
            return Ok(self);
        }
        let reason = "changed since the preparation started; remove its directory and start again";
        Err(DataError::Tokenizer { path: path.to_path_buf(), reason: reason.into() })
    }

    /// The text of `tokens`. Invalid UTF-8 (a truncated character) and tokens outside the
    /// vocabulary give U+FFFD or nothing.
    pub fn decode(&self, tokens: &[u32]) -> Result<String, DataError> {
        self.inner.decode(tokens, false).map_err(failed)
    }
}

/// The `special` tokens of a text, and between them the tokens that `encode` returns.
fn encode_between(
    text: &str,
    special: &[LocatedToken],
    encode: impl Fn(&str) -> Result<Vec<u32>, DataError>,
) -> Result<Vec<u32>, DataError> {
    let mut tokens = Vec::new();
    let mut from = 0;
    for (token, range) in special {
        tokens.extend(encode(&text[from..range.start])?.into_iter().chain([*token]));
        from = range.end;
    }
    tokens.extend(encode(&text[from..])?);
    Ok(tokens)
}

fn failed(error: tokenizers::Error) -> DataError {
    DataError::Tokenizer { path: "tokenizer.json".into(), reason: error.to_string() }
}

/// White space of all kinds, several scripts, combining and four-byte characters.
const PROBE: &str =
    "A  b\tc\n\nd \u{e9}e\u{301} \u{65e5}\u{672c} \u{1f600}\u{200d} it's 12,345.\r\n ";
/// The smallest vocabulary that can be trained: one token per byte, and the end of text.
pub const MIN_VOCAB: usize = 257;
/// The maximum number of tokens a vocabulary may have.
pub(crate) const MAX_VOCAB: usize = 1 << 24;
const MAX_NEW_TOKENS: usize = 64;
pub(super) const MAX_BOS_TOKENS: usize = 8;
pub(super) const MAX_FILE_BYTES: u64 = 256 << 20;

#[cfg(test)]
mod tests;
