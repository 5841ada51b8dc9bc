//! A model's `generation_config.json`, and whether generation can follow it.

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_formats::export::GENERATION_CONFIG;
use neuroshard_formats::generation::GenerationConfig;
use neuroshard_model::Sampling;

use super::{Model, ModelError, TextKind};

impl Model {
    /// Checks that a server can follow the model's settings, for a request that changes none.
    #[doc(hidden)]
    pub fn check_can_serve(&self) -> Result<(), ModelError> {
        self.check_text_settings(TextKind::Prompt)?;
        let config = self.generation_config()?;
        self.check_can_follow(&config, &config.sampling.unwrap_or_default())
    }

    /// The model's `generation_config.json`. As in transformers, a model without that file may have
    /// its settings in `config.json`.
    #[doc(hidden)]
    pub fn generation_config(&self) -> Result<GenerationConfig, ModelError> {
        let Some(json) = self.weights().generation_file()? else {
            return Ok(GenerationConfig::default());
        };
        GenerationConfig::parse(&json).map_err(|why| {
            let path = self.path().display();
            Diagnostic::new(format!("{path}: {GENERATION_CONFIG}: {why}"))
                .with_remedy("correct that file in the Hugging Face model")
                .into()
        })
    }

    /// Fails if its `config` has a setting that a completion with `sampling` would not follow.
    pub(super) fn check_can_follow(
        &self,
        config: &GenerationConfig,
        sampling: &Sampling,
    ) -> Result<(), ModelError> {
        let Some(name) = config.find_unsupported(sampling) else { return Ok(()) };
        let path = self.path().display();
        let copy = if self.is_hugging_face() { "a copy" } else { "an export" };
        Err(Diagnostic::new(format!("{path}: {GENERATION_CONFIG}: this `{name}` is not supported"))
            .with_remedy(format!("to generate without it, remove it from {copy} of the model"))
            .into())
    }
}
