//! The inputs and targets of some sequences.

use neuroshard_base::IGNORE_INDEX;

use crate::{MASKED, token_id};

/// The tokens of some sequences.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// `(B, T)`, with their [`crate::DOCUMENT_START`] flags.
    pub inputs: Vec<u32>,
    /// `(B, T)`: for each input, the next token, or [`IGNORE_INDEX`] if that is masked.
    pub targets: Vec<u32>,
}

impl Batch {
    /// Adds a sequence of `T + 1` tokens, with their flags.
    pub fn push(&mut self, sequence: &[u32]) {
        for pair in sequence.windows(2) {
            self.inputs.push(pair[0] & !MASKED);
            self.targets.push(if pair[1] & MASKED == 0 { token_id(pair[1]) } else { IGNORE_INDEX });
        }
    }

    /// The number of targets that count in the loss.
    pub fn unmasked_targets(&self) -> u64 {
        self.targets.iter().filter(|&&target| target != IGNORE_INDEX).count() as u64
    }
}
