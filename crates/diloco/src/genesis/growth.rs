//! The sequence of model sizes through which a federation can grow.

use neuroshard_base::validation::ValidationErrors;
use neuroshard_model as model;
use neuroshard_model::Dims;
use neuroshard_protocol::{GrowthRules, MAX_MODEL_SIZES, ModelSize};

use super::Genesis;

impl Genesis {
    /// How often the model may grow.
    pub fn max_growths(&self) -> usize {
        usize::from(self.federation.max_growths.unwrap_or(0))
    }

    /// The model's dimensions, initially and after each growth.
    pub fn model_sizes(&self) -> Result<Vec<Dims>, ValidationErrors> {
        let first = self.model.dims()?;
        let sizes = std::iter::successors(Some(first), |dims| Some(self.next_larger(dims)));
        // `validate` rejects more.
        Ok(sizes.take(1 + self.max_growths().min(MAX_MODEL_SIZES as usize)).collect())
    }

    /// `[model]` after `size` growths.
    pub fn model_at(&self, size: u8) -> Result<model::Config, ValidationErrors> {
        if size == 0 {
            return Ok(self.model.clone());
        }
        let exceeded =
            ValidationErrors::single("federation.max_growths", format!("is below {size}"));
        let dims = *self.model_sizes()?.get(usize::from(size)).ok_or(exceeded)?;
        Ok(model::Config { recompute: self.model.recompute, ..model::Config::of_dims(&dims) })
    }

    /// How many inner steps a member has done after a round.
    pub fn steps_after(&self, round: u64) -> u64 {
        round.saturating_add(1).saturating_mul(self.outer.inner_steps)
    }

    /// The ledger's growth rules. `max_update_bytes` has the largest update for each size.
    pub(super) fn growth_rules(&self, max_update_bytes: &[u64]) -> GrowthRules {
        let dims = self.model_sizes().unwrap_or_default();
        if dims.len() < 2 {
            return GrowthRules::default();
        }
        let size = |(dims, &max_update_bytes): (&Dims, &u64)| ModelSize {
            flops_per_token: dims.flops_per_token_strict(self.train.seq_len),
            max_update_bytes,
        };
        GrowthRules {
            sizes: dims.iter().zip(max_update_bytes).map(size).collect(),
            rounds: self.federation.growth_rounds.unwrap_or(GROWTH_ROUNDS),
            last_batches: self.batches_before_decay(),
        }
    }

    /// The counted batches after which the next round would reach the learning-rate decay.
    fn batches_before_decay(&self) -> u64 {
        let steps = u128::from(self.rounds_before_decay()) * u128::from(self.outer.inner_steps);
        (steps * u128::from(self.total_batches()) / u128::from(self.train.steps.max(1))) as u64
    }

    /// The round of the schedule in which learning-rate decay begins.
    fn rounds_before_decay(&self) -> u64 {
        let mut first = 0;
        let mut end = self.train.steps / self.outer.inner_steps.max(1);
        while first < end {
            let middle = first + (end - first) / 2;
            match self.optim.is_decaying(self.steps_after(middle), self.train.steps) {
                true => end = middle,
                false => first = middle + 1,
            }
        }
        first
    }

    pub(super) fn validate_growth(&self) -> Result<(), ValidationErrors> {
        if self.max_growths() == 0 {
            return Ok(());
        }
        let mut errors = ValidationErrors::new();
        let mut check =
            |holds, reason: &str| errors.require(holds, "federation.max_growths", reason);
        check(
            (self.max_growths() as u64) < MAX_MODEL_SIZES,
            &format!("at most {} are possible", MAX_MODEL_SIZES - 1),
        );
        check(
            self.rounds_before_decay() > 0,
            "new layers would learn little while the learning rate falls; set optim.schedule = \
             \"wsd\" or \"constant\"",
        );
        check(
            self.model.lora_rank.unwrap_or(0) == 0,
            "a model with LoRA is frozen, and cannot grow",
        );
        check(
            self.federation.growth_rounds != Some(0),
            "federation.growth_rounds must be 1 or more",
        );
        errors.into_result()
    }
}

const GROWTH_ROUNDS: u64 = 16;
