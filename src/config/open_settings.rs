//! Defaults of a new run that are derived from its model size, token budget and batch size.

use std::collections::BTreeSet;

use neuroshard_base::validation::ValidationErrors;
use neuroshard_train::model::Dims;
use neuroshard_train::optim::{
    Schedule, best_batch_tokens, is_short_run, suits_query_key_lr_factor,
};
use neuroshard_train::train;
use neuroshard_train::train::MAX_STEPS;

use super::RunConfig;
use super::document::Document;

/// The inputs of derived settings, kept to derive them again when the world size changes the batch.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OpenSettings {
    /// `train.tokens`: decides the steps.
    tokens: Option<f64>,
    /// The keys that are set. The others of `[optim]` follow from model and batch. `None`: they are
    /// plain defaults.
    pub(super) optim_keys: Option<BTreeSet<String>>,
}

/// How unset keys of `[optim]` get their values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OptimizerDefaults {
    /// Fixed defaults.
    Plain,
    /// Defaults tuned to the run.
    Fitted,
    /// Tuned defaults for an already trained model, which keeps [`FROM_SCRATCH_KEYS`] even if its
    /// run does not set them.
    FittedToTrained,
}

/// Keys that only suit a model that has used them since its initialization.
pub(super) const FROM_SCRATCH_KEYS: [&str; 2] =
    ["optim.embedding_scale", "optim.query_key_lr_factor"];

impl RunConfig {
    /// Applies `train.tokens`, and derives a batch size from it unless `document` sets one.
    pub(super) fn take_tokens(
        &mut self,
        document: &Document,
        defaults: OptimizerDefaults,
    ) -> Result<(), ValidationErrors> {
        let invalid = |reason: &str| Err(ValidationErrors::single("train.tokens", reason));
        let Some(tokens) = self.train.tokens.take() else { return Ok(()) };
        if !(1.0..=MAX_TOKENS).contains(&tokens) {
            return invalid(&format!("{tokens} is not within 1..={MAX_TOKENS:e}"));
        }
        if self.given.contains("train.steps") {
            return invalid("train.steps also sets the length of the run; set only one of them");
        }
        if document.text("train", "batch_sequences").is_none() {
            let half = self.train.batch_sequences / 2;
            if defaults == OptimizerDefaults::Fitted
                && self.is_short(tokens)
                && half.saturating_mul(self.train.seq_len) >= SHORT_RUN_BATCH_TOKENS
            {
                self.train.batch_sequences = half;
            }
            self.train.batch_sequences =
                batch_sequences_near(best_batch_tokens(tokens), &self.train);
            self.fit_default_batch();
        }
        self.open.tokens = Some(tokens);
        self.fit_steps();
        if self.train.steps < MAX_STEPS {
            Ok(())
        } else {
            self.train.steps = 1;
            invalid(&format!("{tokens} tokens need too many steps at this batch size"))
        }
    }

    /// Whether a run of this many tokens gets the defaults of a short run.
    fn is_short(&self, tokens: f64) -> bool {
        let is_plain = self.optim.finetune_from.is_none()
            && !self.privacy.is_on()
            && !self.growth.is_planned();
        is_plain && self.model.dims().is_ok_and(|it| is_short_run(it.block_parameters(), tokens))
    }

    /// Derives the number of steps from `train.tokens`.
    pub fn fit_steps(&mut self) {
        if let Some(tokens) = self.open.tokens {
            let batch_tokens = self.train.batch_sequences as f64 * self.train.seq_len as f64;
            let steps = (tokens / batch_tokens.max(1.0)).ceil() as u64;
            self.train.steps = self.optim.first_step().saturating_add(steps);
        }
    }

    /// Whether neither `train.steps` nor `train.tokens` is set.
    pub fn is_length_open(&self) -> bool {
        !self.given.contains("train.steps") && self.open.tokens.is_none()
    }

    /// Takes the sequence length for which chats were packed and, if `may_set_steps`, enough steps
    /// for two epochs, unless they are set. Then derives steps and optimizer again.
    pub fn fit_to_chats(&mut self, may_set_steps: bool) {
        let smallest = self.data.chat_manifests().min_by_key(|chats| chats.split.block_tokens);
        if let Some(chats) = smallest {
            if !self.given.contains("train.seq_len") {
                self.train.seq_len = chats.split.block_tokens as usize - 1;
            }
            let problems = self.data.chat_manifests();
            for problem in problems.filter_map(|chats| chats.cut_chats(self.train.seq_len)) {
                tracing::warn!("{problem}");
            }
            if may_set_steps && self.is_length_open() && self.data.mixture.is_empty() {
                let batch_tokens = self.train.batch_sequences * (self.train.seq_len + 1);
                let steps = if self.privacy.is_on() {
                    chats.fine_tuning_chats().div_ceil(self.train.batch_sequences as u64)
                } else {
                    chats.fine_tuning_tokens().div_ceil(batch_tokens as u64)
                };
                self.train.steps = self.optim.first_step().saturating_add(steps);
            }
        }
        self.fit_steps();
        self.fit_optimizer();
    }

    /// Adapts the settings inherited from a smaller model to the grown model `dims`.
    pub fn fit_to_grown(&mut self, dims: &Dims) {
        // New layers need a long phase at a high learning rate.
        if self.optim.schedule == Schedule::Linear && !self.given.contains("optim.schedule") {
            self.optim.schedule = Schedule::Wsd;
        }
        if !suits_query_key_lr_factor(dims.block_parameters())
            && !self.given.contains("optim.query_key_lr_factor")
        {
            self.optim.query_key_lr_factor = None;
        }
        if !self.given.contains("optim.newton_schulz_steps") {
            self.optim.newton_schulz_steps = None;
        }
    }

    /// Tunes the unset optimizer settings to the run. A private run keeps the fixed defaults, which
    /// docs/how-to/differential-privacy.md evaluates, unless it trains a LoRA adapter.
    pub fn fit_optimizer(&mut self) {
        if let (Some(keys), Ok(dims)) = (&self.open.optim_keys, self.model.dims())
            && (!self.privacy.is_on() || dims.lora.is_some())
        {
            let is_open = |key: &str| !keys.contains(&format!("optim.{key}"));
            let grown = self
                .growth
                .is_planned()
                .then(|| self.growth.model(&self.model).and_then(|model| model.dims()));
            // Invalid sizes are rejected later.
            let grows_to = grown.map(|grown| grown.unwrap_or(dims));
            let mut extent = self.train.extent(&dims, grows_to);
            extent.is_short = self.is_short(extent.batch_tokens as f64 * extent.steps as f64);
            self.optim = self.optim.fitted(extent, is_open);
        }
    }
}

/// Returns a batch size of about this many tokens: a power of two, which divides among many ranks,
/// and at least the batch size of `train`.
pub(super) fn batch_sequences_near(tokens: f64, train: &train::Config) -> usize {
    let sequences = tokens / train.seq_len.max(1) as f64;
    ((sequences * 2.0 / 3.0) as usize).next_power_of_two().max(train.batch_sequences)
}

/// The smallest default batch of a short run. Smaller ones are better per token, but not per
/// second.
const SHORT_RUN_BATCH_TOKENS: usize = 2048;
/// No corpus is larger.
pub(super) const MAX_TOKENS: f64 = 1e15;

#[cfg(test)]
mod tests {
    use neuroshard_train::optim;
    use neuroshard_train::optim::InnerOptimizer;

    use super::super::Error;
    use super::*;

    fn new_run(sets: &[&str]) -> Result<RunConfig, Error> {
        let sets: Vec<_> = sets.iter().map(ToString::to_string).collect();
        RunConfig::load(None, &sets)
    }

    #[test]
    fn a_new_run_gets_a_suitable_default_optimizer() {
        let lr = |sets: &[&str]| new_run(sets).unwrap().optim.lr;
        let optim = new_run(&[]).unwrap().optim;
        assert_eq!((optim.kind, optim.schedule), (InnerOptimizer::Muon, Schedule::Linear));
        assert!(lr(&["model.preset=125m"]) < optim.lr);
        assert!(lr(&["train.batch_sequences=64"]) > optim.lr);
        assert_eq!(lr(&["optim.lr=0.01"]), 0.01);
        assert_eq!(new_run(&["optim.betas=[0.9, 0.9]"]).unwrap().optim.kind, InnerOptimizer::Muon);
        let stored = RunConfig::default().to_toml().unwrap();
        let is_open = |key: &str| !stored.contains(&format!("\n{key} = "));
        assert!(optim::Config::is_resolved(is_open));
        // The noise of a private run was measured with the fixed defaults.
        assert_eq!(new_run(&["privacy.noise=1"]).unwrap().optim, optim::Config::default());
    }

    #[test]
    fn only_new_runs_of_large_models_get_long_sequences() {
        let batch = |run: RunConfig| (run.train.batch_sequences, run.train.seq_len);
        for (sets, want) in [
            (&["model.preset=tiny"][..], (16, 256)),
            (&["model.preset=125m"], (8, 2048)),
            (&["model.preset=125m", "model.vocab=512", "parallel.shards=16"], (16, 2048)),
            (&["model.preset=125m", "train.seq_len=512"], (16, 512)),
            (&["model.preset=1b", "train.batch_sequences=3"], (3, 2048)),
            (&["model.preset=125m", "train.tokens=1e9"], (32, 2048)),
        ] {
            assert_eq!(batch(new_run(sets).unwrap()), want, "{sets:?}");
        }
        let old = RunConfig::from_text("old", "[model]\npreset = \"125m\"\n", &[]).unwrap();
        let resumed = RunConfig::load_over("old", &old, |_| true, None, &[]).unwrap();
        assert_eq!(batch(resumed), (16, 256));
        let micro_batches = [256, 1024, 2048, 8192].map(train::default_micro_batch);
        assert_eq!(micro_batches, [4, 2, 1, 1]);
    }

    #[test]
    fn default_scales_apply_only_to_suitable_new_models() {
        let scales = |optim: optim::Config| {
            (optim.embedding_scale, optim.embedding_lr_factor(), optim.query_key_lr_factor)
        };
        for (set, want) in [
            ("model.preset=nano", (Some(7.0), 1.0, Some(2.0))),
            ("optim.lr=1e-3", (Some(7.0), 1.0, Some(2.0))),
            ("optim.kind=adamw", (Some(7.0), 4.0, None)),
            ("model.tied=true", (None, 2.0, Some(2.0))),
            ("optim.betas=[0.9, 0.95]", (Some(7.0), 1.0, Some(2.0))),
        ] {
            assert_eq!(scales(new_run(&[set]).unwrap().optim), want, "{set}");
        }
        let large = new_run(&["model.preset=125m", "train.tokens=2e9"]).unwrap();
        assert_eq!(scales(large.optim.clone()), (Some(10.0), 1.0, None));
        let to_large = new_run(&["growth.at_step=10", "growth.to_layers=200"]).unwrap();
        assert_eq!(scales(to_large.optim), (Some(7.0), 1.0, None));
        let mut grown = new_run(&[]).unwrap();
        grown.fit_to_grown(&large.model.dims().unwrap());
        assert_eq!(scales(grown.optim), (Some(7.0), 1.0, None));
        let imported = RunConfig::load_for_trained(None, &[]).unwrap();
        assert_eq!(scales(imported.optim), (None, 1.0, None));
        // Also with another optimizer, whose settings are all derived afresh.
        let old = RunConfig::from_text("old", "", &[]).unwrap();
        let takes = |key: &str| !key.starts_with("optim.");
        let later = RunConfig::load_over("old", &old, takes, None, &[]).unwrap();
        assert_eq!(scales(later.optim), (None, 2.0, None));
    }

    #[test]
    fn only_short_runs_of_small_models_take_cheap_steps() {
        let recipe = |run: &RunConfig| {
            let optim = &run.optim;
            (run.train.batch_sequences, optim.kind, optim.newton_schulz_steps, optim.betas[0])
        };
        let muon = InnerOptimizer::Muon;
        let adamw = InnerOptimizer::AdamW;
        let short = (8, muon, Some(2), 0.5);
        let usual = (16, muon, None, 0.9);
        for (set, want) in [
            ("model.preset=nano", short),
            ("model.preset=tiny", short),
            ("train.tokens=3e6", usual),
            ("train.batch_sequences=16", usual),
            ("model.layers=1", usual),
            ("model.layers=30", usual),
            ("train.seq_len=128", (16, muon, Some(2), 0.5)),
            ("optim.newton_schulz_steps=5", (8, muon, Some(5), 0.5)),
            ("optim.kind=adamw", (8, adamw, None, 0.9)),
            ("optim.finetune_from=0", (16, adamw, None, 0.9)),
            ("privacy.noise=1", (16, adamw, None, 0.9)),
        ] {
            assert_eq!(recipe(&new_run(&["train.tokens=8e5", set]).unwrap()), want, "{set}");
        }
        let mut run = new_run(&["train.tokens=8e5"]).unwrap();
        assert_eq!(run.optim.lr, 5e-3);
        let mut grown = run.clone();
        grown.fit_to_grown(&run.model.dims().unwrap());
        assert_eq!(grown.optim.newton_schulz_steps, None);
        // With many ranks, the batch is large again.
        assert!(run.fit_to_ranks(16));
        assert_eq!(recipe(&run), usual);
    }

    #[test]
    fn a_growing_model_decays_its_learning_rate_late() {
        for sets in [&["growth.at_step=100", "growth.to_layers=8"][..], &["optim.decay_steps=9"]] {
            assert_eq!(new_run(sets).unwrap().optim.schedule, Schedule::Wsd, "{sets:?}");
        }
    }

    #[test]
    fn small_batches_get_a_larger_beta2() {
        for (sets, beta2) in [
            (&["train.batch_sequences=16"][..], 0.999),
            (&["train.batch_sequences=256"], 0.9938),
            (&["train.batch_sequences=4096"], 0.95),
            (&["optim.kind=adamw", "train.steps=150"], 0.95),
            (&["optim.kind=adamw", "train.steps=5000"], 0.99),
            (&["optim.kind=muon", "optim.betas=[0.9, 0.8]"], 0.8),
        ] {
            assert_eq!(new_run(sets).unwrap().optim.betas, [0.9, beta2], "{sets:?}");
        }
    }

    #[test]
    fn a_saved_config_resolves_to_the_same_settings() {
        for kind in ["adamw", "muon"] {
            let first = new_run(&[&format!("optim.kind={kind}"), "train.tokens=2e6"]).unwrap();
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), first.to_toml().unwrap()).unwrap();
            let second = RunConfig::load(Some(file.path()), &[]).unwrap();
            assert_eq!((second.optim, second.train), (first.optim, first.train), "{kind}");
        }
    }

    #[test]
    fn the_length_on_the_command_line_overrides_the_file() {
        let steps = |text: &str, set: &str| {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), text).unwrap();
            RunConfig::load(Some(file.path()), &[set.to_owned()]).unwrap().train.steps
        };
        assert_eq!(steps("[train]\nsteps = 7\n", "train.tokens=1e6"), 489);
        assert_eq!(steps("[train]\ntokens = 1e6\n", "train.steps=7"), 7);
    }

    #[test]
    fn a_token_budget_sets_the_steps_and_the_default_batch() {
        let of = |sets: &[&str]| {
            new_run(sets)
                .map(|run| (run.train.steps, run.train.batch_sequences))
                .map_err(|e| e.to_string())
        };
        assert_eq!(of(&["train.tokens=1e6"]), Ok((489, 8)));
        assert_eq!(of(&["train.tokens=1e9"]), Ok((15_259, 256)));
        assert_eq!(of(&["train.tokens=1000000", "train.batch_sequences=1"]), Ok((3907, 1)));
        for (wrong, why) in [
            (&["train.tokens=0"][..], "is not within 1..=1e15"),
            (&["train.tokens=nan"], "is not within"),
            (&["train.tokens=1e6", "train.steps=5"], "set only one"),
            (
                &["train.tokens=1e15", "train.batch_sequences=1"],
                "train.tokens: 1000000000000000 tokens need too many",
            ),
        ] {
            let error = of(wrong).unwrap_err();
            assert!(error.contains(why), "{wrong:?}: {error}");
        }
    }
}
