//! The length of a run that is given in epochs.

use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::Manifest;

use super::{Derivation, RunConfig};

impl Derivation<'_> {
    /// Converts the epochs to `train.tokens`, once the sequence length is known.
    pub(super) fn derive_tokens_for_epochs(&mut self) -> Result<(), ValidationErrors> {
        if let Some(epochs) = self.config.epochs {
            self.config.train.tokens = self.config.tokens_for_epochs(epochs)?.map(|it| it as f64);
        }
        Ok(())
    }
}

impl RunConfig {
    /// The tokens that a run reads in so many `epochs`. `None` if its dataset is not here, which
    /// the job reports.
    pub(crate) fn tokens_for_epochs(&self, epochs: f64) -> Result<Option<u64>, ValidationErrors> {
        if self.data.dirs().count() > 1 {
            let reason = "each dataset of a mixture has its own epochs; use --tokens or --steps";
            return Err(ValidationErrors::single("--epochs", reason));
        }
        let Some(Ok(text)) = self.data.first_dir().map(Manifest::load) else { return Ok(None) };
        // A private run has one chat in each sequence.
        let sequences = if self.privacy.is_on() && text.is_masked() {
            Some(text.training_documents())
        } else {
            text.epoch_sequences(self.train.seq_len)
        };
        let tokens = |sequences| epochs * sequences as f64 * self.train.seq_len as f64;
        Ok(sequences.map(|sequences| (tokens(sequences).round() as u64).max(1)))
    }
}
