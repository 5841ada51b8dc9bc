//! The defaults of a differentially private run, other than those of its optimizer.

use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::PrivacyUnit;
use neuroshard_train::PrivacyConfig;
use neuroshard_train::defaults::Choice;
use neuroshard_train::privacy;
use neuroshard_train::privacy::DpSgd;

use super::{Derivation, RunConfig};

impl Derivation<'_> {
    pub(super) fn derive_privacy_unit(&mut self) {
        if self.config.privacy.is_on() {
            let unit = Choice::new(PrivacyUnit::Document, "A record or a file is protected whole.");
            self.choices.apply("privacy.unit", &mut self.config.privacy.unit, unit.some());
        }
    }

    pub(super) fn derive_privacy(&mut self) -> Result<(), ValidationErrors> {
        // In a federation, each private member calibrates the noise for its own dataset.
        if !self.config.privacy.is_on() || self.context.federation.is_some() {
            return Ok(());
        }
        let public_steps = self.parent().map_or(0, |parent| parent.step);
        let Self { config, choices, .. } = self;
        let reason = "Skipping loss spikes would reveal losses, which have no noise.";
        let guard = &mut config.train.guard_deviations;
        choices.apply("train.guard_deviations", guard, Choice::new(0.0, reason));
        config.privacy.clip = Some(config.privacy.clip());
        // The accountant needs valid settings, and validation reports the others.
        let Some(dataset) = self.context.dataset.filter(|_| config.parts().validate().is_ok())
        else {
            return Ok(());
        };
        let sequences = dataset.num_privacy_units(config.privacy.unit(), config.train.seq_len);
        let sequences = sequences.map_err(|error| ValidationErrors::single("data.dir", error))?;
        let delta = PrivacyConfig { delta: None, ..config.privacy }.delta(sequences);
        let unit = dataset.privacy_unit_name(config.privacy.unit());
        let size = config.privacy.public_size(sequences);
        let reason = format!("It is a tenth of 1 / {size}, the rounded number of {unit}s.");
        choices.apply("privacy.delta", &mut config.privacy.delta, Choice::new(Some(delta), reason));
        let is_noise_open = config.privacy.noise.is_none();
        config.calibrate_noise(sequences, public_steps)?;
        if is_noise_open {
            let reason = "It is the least that keeps the run within privacy.epsilon.";
            let noise = Choice::new(config.privacy.noise, reason);
            choices.apply("privacy.noise", &mut config.privacy.noise, noise);
        }
        Ok(())
    }
}

impl RunConfig {
    /// Calibrates the noise of a private run on a dataset of `sequences` units, whose first
    /// `public_steps` steps were not private. Fails if that is impossible, or if the configured
    /// noise is too small for the configured epsilon.
    #[doc(hidden)]
    pub fn calibrate_noise(
        &mut self,
        sequences: u64,
        public_steps: u64,
    ) -> Result<(), ValidationErrors> {
        let batch = self.train.batch_sequences as u64;
        let steps = self.train.steps.saturating_sub(public_steps);
        if !self.privacy.is_on() {
            return Ok(());
        }
        if batch > sequences {
            let mut reason = format!(
                "a batch reads {batch} units of privacy, but the text has only {sequences}; a \
                 private run needs far more than a batch"
            );
            if self.privacy.unit() == PrivacyUnit::Document {
                reason += ". Each file or record is one unit, so split the text into one file, or \
                           one line of a JSON Lines file, for each person";
            }
            return Err(ValidationErrors::single("train.batch_sequences", reason));
        }
        let rate = self.privacy.sampling_rate(self.train.batch_sequences, sequences);
        let delta = self.privacy.delta(sequences);
        let wrong = |error: privacy::Error| ValidationErrors::single("privacy", error);
        if let Some(target) = self.privacy.epsilon {
            let least = || privacy::least_noise(rate, steps, target, delta).map_err(wrong);
            let noise = self.privacy.noise.map_or_else(least, Ok)?;
            if noise == 0.0 {
                let reason = format!(
                    "{delta} allows a whole unit to be revealed; use less than 1 / {sequences}"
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
}
