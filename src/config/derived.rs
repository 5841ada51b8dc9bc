//! Defaults of a new run that are derived from its dataset and world size. They are saved in the
//! run's `config.toml`, so they stay fixed when it resumes.

use neuroshard_base::validation::ValidationErrors;
use neuroshard_data as data;
use neuroshard_train::parallel::can_divide_shards;
use neuroshard_train::privacy::DpSgd;
use neuroshard_train::train::Profile;
use neuroshard_train::{privacy, train};

use super::RunConfig;

impl RunConfig {
    /// Sets the model's vocabulary size to that of the prepared dataset.
    pub fn take_vocab_of_data(&mut self) -> Result<(), data::DataError> {
        if let (None, Some(dir)) = (self.model.vocab, self.data.first_dir()) {
            self.model.vocab = Some(data::Manifest::load(dir)?.vocab_size);
        }
        Ok(())
    }

    /// If the default batch shards cannot be divided among `ranks` ranks, uses one shard per
    /// data-parallel rank and rounds up the default batch size. Returns whether anything changed.
    pub fn fit_to_ranks(&mut self, ranks: usize) -> bool {
        let stages = self.parallel.stages;
        let is_open = |key: &str| !self.given.contains(key);
        if stages == 0 || !ranks.is_multiple_of(stages) || !is_open("parallel.shards") {
            return false;
        }
        let dp_size = ranks / stages;
        let shards = self.parallel.shards(self.train.batch_sequences);
        if can_divide_shards(dp_size, shards) || !(1..=MAX_SHARDS).contains(&dp_size) {
            return false;
        }
        let batch = if is_open("train.batch_sequences") {
            self.train.batch_sequences.next_multiple_of(dp_size)
        } else {
            self.train.batch_sequences
        };
        if !batch.is_multiple_of(dp_size) {
            return false;
        }
        self.parallel.shards = dp_size;
        self.train.batch_sequences = batch;
        self.fit_steps();
        self.fit_optimizer();
        true
    }

    /// These settings with the default micro-batch of GPUs, if the profile is `grid`. It does not
    /// affect results there, so it follows the device, and is not saved.
    pub fn with_gpu_micro_batch(&self) -> Self {
        let mut config = self.clone();
        if self.numerics.profile == Profile::Grid && self.train.micro_batch_sequences == 0 {
            config.train.micro_batch_sequences = train::gpu_micro_batch(self.train.seq_len);
        }
        config
    }

    /// The settings of this run after its planned growth.
    pub fn grown(&self) -> Result<Self, ValidationErrors> {
        let model = self.growth.model(&self.model)?;
        Ok(Self { model, growth: train::GrowthConfig::default(), ..self.clone() })
    }

    /// Lowers a default or inherited `optim.min_lr` to a tenth of the learning rate if it exceeds
    /// it.
    pub(super) fn fit_min_lr(&mut self) {
        let optim = &mut self.optim;
        if !self.given.contains("optim.min_lr") && optim.lr > 0.0 && optim.min_lr > optim.lr {
            optim.min_lr = optim.lr / 10.0;
        }
    }

    /// Calibrates the noise of a private run on a dataset of `sequences` sequences, whose first
    /// `public_steps` steps were not private. Fails if that is impossible, or if the configured
    /// noise is too small for the configured epsilon.
    pub fn fit_noise(&mut self, sequences: u64, public_steps: u64) -> Result<(), ValidationErrors> {
        let batch = self.train.batch_sequences as u64;
        let steps = self.train.steps.saturating_sub(public_steps);
        if !self.privacy.is_on() {
            return Ok(());
        }
        if batch > sequences {
            let reason = format!(
                "the batch has {batch} sequences, but the dataset has only {sequences}; a private \
                 run needs a dataset far larger than its batch"
            );
            return Err(ValidationErrors::single("train.batch_sequences", reason));
        }
        let rate = batch as f64 / sequences as f64;
        let delta = self.privacy.delta(sequences);
        let wrong = |error: privacy::Error| ValidationErrors::single("privacy", error);
        if let Some(target) = self.privacy.epsilon {
            let least = || privacy::least_noise(rate, steps, target, delta).map_err(wrong);
            let noise = self.privacy.noise.map_or_else(least, Ok)?;
            if noise == 0.0 {
                let reason = format!(
                    "{delta} allows a whole sequence to be revealed; use less than 1 / {sequences}"
                );
                return Err(ValidationErrors::single("privacy.delta", reason));
            }
            let training = DpSgd::new(rate, noise, steps).map_err(wrong)?;
            if privacy::epsilon(&training, delta).map_err(wrong)?.epsilon > target {
                let reason = format!(
                    "{noise} is too little for an epsilon of {target} in {steps} steps; use at \
                     least {:.6}, or leave it unset",
                    least()?
                );
                return Err(ValidationErrors::single("privacy.noise", reason));
            }
            self.privacy.noise = Some(noise);
        }
        self.privacy.delta = Some(delta);
        Ok(())
    }

    /// Disables loss-spike skipping in a private run. Enabling it explicitly is a validation error.
    pub(super) fn fit_guard(&mut self) {
        if self.privacy.is_on() && !self.given.contains("train.guard_deviations") {
            self.train.guard_deviations = 0.0;
        }
    }

    /// Rounds the default batch size up to a multiple of the configured number of batch shards.
    pub(super) fn fit_default_batch(&mut self) {
        let shards = self.parallel.shards.clamp(1, MAX_SHARDS);
        self.train.batch_sequences = self.train.batch_sequences.next_multiple_of(shards);
    }
}

/// The most batch shards that are chosen automatically.
const MAX_SHARDS: usize = 1 << 16;

#[cfg(test)]
mod tests {
    use super::*;

    /// Batch shards and batch size of a run with these settings on `ranks` ranks.
    fn fitted(sets: &[&str], ranks: usize) -> (usize, usize) {
        let sets: Vec<_> = sets.iter().map(ToString::to_string).collect();
        let mut config = RunConfig::from_text("test", "", &sets).unwrap();
        config.fit_to_ranks(ranks);
        (config.parallel.shards, config.train.batch_sequences)
    }

    #[test]
    fn a_small_learning_rate_needs_no_other_key() {
        let rates = |sets: &[&str]| {
            let sets: Vec<_> = sets.iter().map(ToString::to_string).collect();
            RunConfig::from_text("test", "", &sets).map(|config| config.optim.min_lr).ok()
        };
        assert_eq!(rates(&["optim.lr=1e-4"]), Some(6e-5));
        assert_eq!(rates(&["optim.lr=1e-5"]), Some(1e-5 / 10.0));
        assert_eq!(rates(&["optim.lr=1e-5", "optim.min_lr=6e-5"]), None);
        assert_eq!(rates(&["optim.lr=0"]), None);
    }

    #[test]
    fn shards_are_derived_from_ranks_only_when_required() {
        for ranks in [1, 2, 4, 8] {
            assert_eq!(fitted(&[], ranks), (0, 16), "{ranks}");
        }
        assert_eq!(fitted(&[], 3), (3, 18));
        assert_eq!(fitted(&[], 24), (24, 24));
        assert_eq!(fitted(&[], 64), (64, 64));
        assert_eq!(fitted(&["parallel.stages=3"], 24), (0, 16));
        assert_eq!(fitted(&["train.batch_sequences=48"], 24), (24, 48));
        // Explicit settings are kept, even if these ranks cannot train with them.
        assert_eq!(fitted(&["train.batch_sequences=16"], 24), (0, 16));
        assert_eq!(fitted(&["parallel.shards=8"], 24), (8, 16));
        assert_eq!(fitted(&["parallel.shards=32"], 1), (32, 32));
    }
}
