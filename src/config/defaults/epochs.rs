//! The length of a run that is given in epochs.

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
        // A private run has one chat in each sequence.
        let sequences = if self.privacy.is_on() && text.is_masked() {
            text.training_documents
        } else {
            text.epoch_sequences(self.train.seq_len)?
        };
        let tokens = epochs * sequences as f64 * self.train.seq_len as f64;
        Some((tokens.round() as u64).max(1))
    }
}
