//! The length of a run that is given in epochs or tokens, which do not count padding.

use neuroshard_data::Manifest;

use super::{Derivation, RunConfig};

impl Derivation<'_> {
    /// Converts the epochs to `train.tokens`, once the sequence length is known.
    pub(super) fn derive_tokens_for_epochs(&mut self) {
        if let Some(epochs) = self.config.epochs {
            self.config.train.tokens = self.config.tokens_for_epochs(epochs).map(|it| it as f64);
        }
    }
}

impl RunConfig {
    /// The tokens that a run reads in so many `epochs`. `None` if its dataset is not here, which
    /// the job reports.
    pub(crate) fn tokens_for_epochs(&self, epochs: f64) -> Option<u64> {
        let text = Manifest::load(self.data.first_dir()?).ok()?;
        // A private run has one chat or document in each sequence.
        let has_units = text.is_masked() || self.privacy.unit.is_some();
        let sequences = if self.privacy.is_on() && has_units {
            self.privacy.public_size(text.training_documents)
        } else {
            text.epoch_sequences(self.train.seq_len)?
        };
        let tokens = epochs * sequences as f64 * self.train.seq_len as f64;
        Some(((tokens.round() * self.real_share()) as u64).max(1))
    }

    /// The mean tokens of a step, without the padding of chats.
    #[doc(hidden)]
    pub fn step_tokens(&self) -> f64 {
        (self.train.batch_tokens() as f64 * self.real_share()).max(1.0)
    }

    /// The share of its tokens that are no padding. A private run does not read packed chats.
    fn real_share(&self) -> f64 {
        if self.privacy.is_on() { 1.0 } else { self.data.real_share() }
    }
}
