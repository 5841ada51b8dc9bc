//! What a manifest says about the length of a run's sequences and epochs.

use crate::Manifest;

impl Manifest {
    /// The longest sequences that a run takes by default: those that the dataset was prepared for,
    /// or else a power of two of which its text has a few.
    pub fn longest_default_seq_len(&self) -> u64 {
        let tokens = self.training_tokens();
        match (self.split.block_tokens, self.recipe.options.seq_len) {
            (0, 0) => 1 << (tokens / FEW_SEQUENCES).max(MIN_DEFAULT_SEQ_LEN).ilog2(),
            (0, seq_len) => seq_len,
            (block_tokens, _) => block_tokens - 1,
        }
    }

    /// The tokens that an epoch reads in the longest sequences, with their padding.
    pub fn epoch_tokens(&self) -> u64 {
        let seq_len = self.split.block_tokens.saturating_sub(1).max(1);
        self.epoch_sequences(seq_len as usize).unwrap_or(0) * seq_len
    }

    /// How many of these `tokens` of training sequences are no padding, on average.
    pub fn without_padding(&self, tokens: u64) -> u64 {
        (tokens as f64 * self.real_share()) as u64
    }

    /// The share of the training tokens that are no padding.
    pub fn real_share(&self) -> f64 {
        1.0 - self.split.padding_tokens as f64 / self.training_tokens().max(1) as f64
    }
}

/// A text that has no sequence of this length is too short to train on, unless a length is given.
pub(crate) const MIN_DEFAULT_SEQ_LEN: u64 = 16;
const FEW_SEQUENCES: u64 = 8;
