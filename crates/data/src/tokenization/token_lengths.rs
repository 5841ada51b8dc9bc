//! Validates the IDs of a vocabulary, and measures the text that tokens stand for.

use super::tokenizer::MAX_VOCAB;
use super::unusable::Unusable;

/// The bytes of each token, by ID.
#[derive(Clone, Debug)]
pub(super) struct TokenLengths(Vec<u32>);

impl TokenLengths {
    /// Fails if an ID is too large or ambiguous. The crate would decode the latter at random.
    pub fn new(tokenizer: &tokenizers::Tokenizer) -> Result<Self, Unusable> {
        // Byte-level BPE spells each byte as one character.
        let vocab = tokenizer.get_vocab(true).into_iter();
        let mut tokens: Vec<_> = vocab.map(|(text, id)| (id, text.chars().count())).collect();
        tokens.sort_unstable();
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

    /// The length of the text of `tokens`.
    pub fn text_bytes(&self, tokens: &[u32]) -> usize {
        tokens.iter().filter_map(|&id| self.0.get(id as usize)).map(|&bytes| bytes as usize).sum()
    }
}
