//! Byte-level BPE tokenization, using the `tokenizers` crate and its file format.
//!
//! Any text can be encoded, and decoding restores the same bytes (after Unicode normalization, for
//! some tokenizers). Loading checks this on a sample, and encoding notes dropped bytes.
//! [`Tokenizer::encode`] treats special tokens in the text as plain text;
//! [`Tokenizer::encode_special`] parses them.

mod encoding;
mod warnings;

use std::path::Path;
use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hash};
use serde_json::Value;
use tokenizers::{Model, NormalizedString, Normalizer};

use self::warnings::DroppedText;
use super::encoder::{Encoder, Merges};
use super::special_tokens::{SpecialTokens, leading_tokens, replace_rarest, replace_reserved};
use super::token_lengths::{TokenLengths, model_tokens};
use super::unusable::Unusable;
use crate::storage::shard::read_bounded;
use crate::tokenization::{byte_level, end_token, supported};
use crate::{ChatTemplate, DataError, MASKED};

/// The token between documents.
pub const END_OF_TEXT: &str = "<|endoftext|>";

/// A tokenizer and the bytes of its file. Its clones share the vocabulary and the caches.
#[derive(Clone, Debug)]
pub struct Tokenizer {
    inner: Arc<tokenizers::Tokenizer>,
    encoder: Arc<Encoder>,
    json: Arc<Vec<u8>>,
    hash: Hash,
    lengths: TokenLengths,
    end_of_text: u32,
    bos: Vec<u32>,
    special: SpecialTokens,
    split_special_tokens: bool,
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
        let merges = Merges::new(&whole["model"]);
        let tokens = model_tokens(&whole["model"]);
        let mut inner = supported::build(whole).map_err(fail)?;
        inner.set_encode_special_tokens(true);
        let end_of_text = find_end(&inner).map_err(fail)?;
        let lengths = TokenLengths::new(&inner, tokens).map_err(fail)?;
        if bos.len() > MAX_BOS_TOKENS
            || bos.iter().any(|&token| token as usize >= lengths.vocab_size())
        {
            return Err(fail(Unusable::PostProcessor));
        }
        let hash = Hash::digest(Domain::Tokenizer, &json);
        let special = SpecialTokens::new(&inner).map_err(|e| fail(Unusable::Parse(e.into())))?;
        let encoder = Encoder::new(&inner, merges).map_err(|e| fail(Unusable::Parse(e.into())))?;
        let tokenizer = Self {
            inner: inner.into(),
            encoder: encoder.into(),
            json: json.into(),
            hash,
            lengths,
            end_of_text,
            bos,
            special,
            split_special_tokens: false,
            chat: None,
            dropped: DroppedText::default(),
        };
        let expected = tokenizer.normalized(PROBE).map_err(|e| fail(Unusable::Parse(e)))?;
        match tokenizer.encode_with_crate(PROBE).and_then(|tokens| tokenizer.decode(&tokens)) {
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

    /// Whether it merges bytes into longer tokens. A learned one that does not reveals no text.
    pub fn has_merges(&self) -> bool {
        self.encoder.has_merges()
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
        let text = self.token_text(token).unwrap_or_default();
        let bytes = text.chars().map(byte_level::byte).collect::<Option<_>>();
        bytes.unwrap_or_else(|| text.into_bytes())
    }

    /// The bytes of text that `tokens` stand for. Special and masked tokens have none.
    pub fn text_bytes(&self, tokens: &[u32]) -> u64 {
        let tokens = tokens.iter().map(|token| token & !crate::DOCUMENT_START);
        let tokens = tokens.filter(|token| self.is_text(*token));
        tokens.map(|token| self.token_bytes(token).len() as u64).sum()
    }

    /// Whether `token` is neither special nor masked.
    pub(crate) fn is_text(&self, token: u32) -> bool {
        token & MASKED == 0 && token != self.end_of_text && !self.special.contains(token)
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
