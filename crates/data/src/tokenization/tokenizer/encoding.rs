//! Turns text into tokens: with the fast encoder, or with the `tokenizers` crate where it declines.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use rayon::prelude::*;
use tokenizers::Encoding;

use super::{Tokenizer, failed};
use crate::DataError;
use crate::preparation::text::Pieces;
use crate::tokenization::encoder::is_normalized;
use crate::tokenization::special_tokens::LocatedToken;

impl Tokenizer {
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

    /// Like [`Self::encode`], but special tokens in the text become those tokens.
    pub fn encode_special(&self, text: &str) -> Result<Vec<u32>, DataError> {
        self.encode_around(text, &self.special.find(text, &[], &|_| false))
    }

    /// The tokens of a piece of a document, on this thread.
    pub(crate) fn encode_piece(&self, piece: &str) -> Result<Vec<u32>, DataError> {
        if self.split_special_tokens {
            return self.encode_plain(piece);
        }
        let special = self.special.find(piece, &[], &|_| false);
        encode_between(piece, &special, |plain| self.encode_plain(plain))
    }

    /// The tokens of a text that is plain except for the `special` tokens.
    pub(crate) fn encode_around(
        &self,
        text: &str,
        special: &[LocatedToken],
    ) -> Result<Vec<u32>, DataError> {
        encode_between(text, special, |plain| self.encode(plain))
    }

    /// Like [`Self::encode_around`], with the bytes of each token, on this thread. A token with a
    /// part of a character may claim all of it. Stops soon after it has more than `max_tokens`.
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
                self.locate_tokens(&piece, from, &mut tokens)?;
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

    /// Appends the tokens of a plain `piece` that begins at byte `from` of its text.
    fn locate_tokens(
        &self,
        piece: &str,
        mut from: usize,
        located: &mut Vec<LocatedToken>,
    ) -> Result<(), DataError> {
        let mut tokens = Vec::with_capacity(piece.len() / 2);
        // Otherwise the lengths of the tokens do not tell where they are.
        if self.inner.get_normalizer().is_none_or(|it| is_normalized(it, piece))
            && self.encoder.encode(&self.inner, piece, &mut tokens)
            && self.lengths.text_bytes(&tokens) == piece.len()
        {
            located.reserve(tokens.len());
            for token in tokens {
                let end = from + self.lengths.bytes(token);
                located.push((token, from..end));
                from = end;
            }
            return Ok(());
        }
        let encoded = self.checked(piece, || self.inner.encode(piece, false))?;
        let ranges = encoded.get_offsets().iter().map(|(start, end)| from + start..from + end);
        located.extend(encoded.get_ids().iter().copied().zip(ranges));
        Ok(())
    }

    fn encode_plain(&self, piece: &str) -> Result<Vec<u32>, DataError> {
        let mut tokens = Vec::with_capacity(piece.len() / 3);
        if self.encoder.encode(&self.inner, piece, &mut tokens) {
            return Ok(tokens);
        }
        self.encode_with_crate(piece)
    }

    pub(super) fn encode_with_crate(&self, piece: &str) -> Result<Vec<u32>, DataError> {
        Ok(self.checked(piece, || self.inner.encode_fast(piece, false))?.get_ids().to_vec())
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
        if bytes == text.len() {
            return Ok(encoding);
        }
        let normalized = self.normalized(text).map_err(failed)?;
        if bytes != normalized.len() {
            let decoded = self.decode(encoding.get_ids()).unwrap_or_default();
            let same = text.chars().zip(decoded.chars()).take_while(|(a, b)| a == b).count();
            self.dropped.add(text.chars().nth(same).unwrap_or_default());
            self.dropped.add_lacking(normalized.chars().filter(|&it| self.encoder.lacks(it)));
        }
        Ok(encoding)
    }
}

/// The `special` tokens of a text, and between them the tokens that `encode` returns.
fn encode_between(
    text: &str,
    special: &[LocatedToken],
    encode: impl Fn(&str) -> Result<Vec<u32>, DataError>,
) -> Result<Vec<u32>, DataError> {
    let start = |index: usize| special.get(index).map_or(text.len(), |(_, range)| range.start);
    let mut tokens = encode(&text[..start(0)])?;
    for (index, (token, range)) in special.iter().enumerate() {
        tokens.push(*token);
        tokens.extend(encode(&text[range.end..start(index + 1)])?);
    }
    Ok(tokens)
}
