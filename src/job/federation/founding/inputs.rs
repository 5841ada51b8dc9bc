//! Checks the text and the model of a new federation, before anything is prepared.

use std::path::{Path, PathBuf};

use super::genesis::GenesisConfig;
use crate::job::data::check_text_options;
use crate::job::{Error, JobConfig, PreparationLevel};

impl GenesisConfig {
    /// Resolves the text and the model as `train` does, with its warnings and refusals. Returns the
    /// name of the model, which is pinned if it is on the Hub.
    pub(super) fn resolve_inputs(&self, path: &Path) -> Result<Option<PathBuf>, Error> {
        let from = self.founder.as_ref().and_then(|founder| founder.model.clone());
        if self.data.is_empty() || self.predecessor.is_some() {
            if self.epochs.is_some() {
                return Err(Error::invalid("--epochs", "needs DATA, and no --continue"));
            }
            if self.data.is_empty() {
                check_text_options(&self.text, None)?;
            }
            return Ok(from);
        }
        // The other settings mean something else here. An adapter of `from` is merged, for example.
        let applies = |set: &&String| {
            from.is_none() && set.starts_with("model.lora_rank")
                || self.epochs.is_some()
                    && ["train.steps", "train.tokens"].iter().any(|it| set.starts_with(it))
        };
        let job = JobConfig {
            // Nothing is written there.
            dir: Some(path.join("unused")),
            data: self.data.clone(),
            hub: self.hub.clone(),
            text: self.text.clone(),
            epochs: self.epochs,
            overrides: self.overrides.iter().filter(applies).cloned().collect(),
            flags: vec![("--lora", "model.lora_rank".into())],
            from,
            member_weights: self.member_weights,
            ..JobConfig::default()
        };
        Ok(job.find_inputs(PreparationLevel::Nothing)?.pinned.from)
    }
}
