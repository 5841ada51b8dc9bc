//! Validates the IDs of a vocabulary, and measures the text that tokens stand for.

use serde_json::Value;
use tokenizers::Model;

use super::tokenizer::MAX_VOCAB;
use super::unusable::Unusable;

/// The bytes of each token, by ID.
#[derive(Clone, Debug)]
pub(super) struct TokenLengths(Vec<u32>);

/// The ID and the bytes of each token in the `model` of a `tokenizer.json`. The crate would copy
/// the vocabulary twice to tell them.
pub(super) fn model_tokens(model: &Value) -> Vec<(u32, usize)> {
    let vocab = model["vocab"].as_object().into_iter().flatten();
    // Byte-level BPE spells each byte as one character.
    vocab.filter_map(|(text, id)| Some((id.as_u64()? as u32, text.chars().count()))).collect()
}

impl TokenLengths {
    /// `tokens` are the [`model_tokens`] of `tokenizer`. Fails if an ID is too large or ambiguous.
    /// The crate would decode the latter at random.
    pub fn new(
        tokenizer: &tokenizers::Tokenizer,
        mut tokens: Vec<(u32, usize)>,
    ) -> Result<Self, Unusable> {
        let added = tokenizer.get_added_vocabulary().get_vocab().iter();
        let new = added.filter(|(text, _)| tokenizer.get_model().token_to_id(text).is_none());
        tokens.extend(new.map(|(text, &id)| (id, text.len())));
        tokens.sort();
        if let Some(pair) = tokens.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(Unusable::DuplicateId(pair[0].0));
        }
        let added = tokenizer.get_added_tokens_decoder().into_iter();
        tokens.extend(added.map(|(id, token)| (id, token.content.len())));
        let largest = tokens.iter().map(|&(id, _)| id).max().unwrap_or(0);
        if largest as usize >= MAX_VOCAB {
            return Err(Unusable::TooLarge(largest));
        }
        let mut lengths = vec![0; largest as usize + 1];
        for (id, bytes) in tokens {
            lengths[id as usize] = bytes as u32;
        }
        Ok(Self(lengths))
    }

    /// One more than the largest ID.
    pub fn vocab_size(&self) -> usize {
        self.0.len()
    }

    /// The length of the text of `token`.
    #[inline]
    pub fn bytes(&self, token: u32) -> usize {
        self.0.get(token as usize).map_or(0, |&bytes| bytes as usize)
    }

    /// The length of the text of `tokens`.
    pub fn text_bytes(&self, tokens: &[u32]) -> usize {
        tokens.iter().map(|&token| self.bytes(token)).sum()
    }
}
