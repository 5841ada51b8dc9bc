//! The learning rate of each step, in f64 with software arithmetic.

use std::ops::Range;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Config;

/// The learning-rate schedule after warm-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Schedule {
    /// Cosine decay from `lr` to `min_lr` (Loshchilov and Hutter 2017, arXiv:1608.03983, eq. 5).
    Cosine,
    /// Warmup-stable-decay: `lr`, then linear to `min_lr` (Hu et al. 2024, arXiv:2404.06395).
    Wsd,
    /// Linear decay from `lr` to `min_lr` (Bergsma et al. 2025, arXiv:2502.15938).
    Linear,
    /// Always `lr`.
    Constant,
}

impl Schedule {
    /// Its name in a config file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Cosine => "cosine",
            Self::Wsd => "wsd",
            Self::Linear => "linear",
            Self::Constant => "constant",
        }
    }
}

impl Config {
    /// The learning rate of step `step` (0 is the first) of `steps`.
    ///
    /// Warm-up is `lr * (step + 1) / warmup_steps`, with steps counted from [`Self::first_step`].
    pub fn learning_rate(&self, step: u64, steps: u64) -> f64 {
        let step = step.max(self.first_step());
        if step < self.warmup_end() {
            return self.lr * (step - self.first_step() + 1) as f64 / self.warmup_steps as f64;
        }
        match self.schedule {
            Schedule::Constant => self.lr,
            Schedule::Cosine => {
                let decay_length = steps.saturating_sub(self.warmup_end()).max(1);
                let done =
                    (step - self.warmup_end()).min(decay_length) as f64 / decay_length as f64;
                let half = 0.5 * (1.0 + libm::cos(std::f64::consts::PI * done));
                self.min_lr + (self.lr - self.min_lr) * half
            }
            Schedule::Wsd | Schedule::Linear => {
                let start = self.constant_steps(steps).end;
                let decay = self.steps_of_decay(steps);
                if step < start || decay == 0 {
                    return self.lr;
                }
                let done = (step - start).min(decay) as f64 / decay as f64;
                self.lr + (self.min_lr - self.lr) * done
            }
        }
    }

    /// The steps that run at the peak `lr`, from 0. `cosine` and `linear` have none.
    pub fn constant_steps(&self, steps: u64) -> Range<u64> {
        let end = match self.schedule {
            Schedule::Constant => steps,
            Schedule::Cosine | Schedule::Linear => 0,
            Schedule::Wsd => steps.saturating_sub(self.steps_of_decay(steps)),
        };
        self.warmup_end()..end.max(self.warmup_end())
    }

    /// The step at which the schedule begins.
    pub fn first_step(&self) -> u64 {
        self.finetune_from.unwrap_or(0)
    }

    fn warmup_end(&self) -> u64 {
        self.first_step().saturating_add(self.warmup_steps)
    }

    /// Length of the decay of `wsd` or `linear`.
    fn steps_of_decay(&self, steps: u64) -> u64 {
        match (self.schedule, self.decay_steps) {
            (Schedule::Linear, _) => steps.saturating_sub(self.warmup_end()),
            (_, 0) => steps.saturating_sub(self.first_step()) / 5,
            (_, given) => given,
        }
    }

    /// Whether the decay has begun after `step` of `steps`.
    pub fn is_decaying(&self, step: u64, steps: u64) -> bool {
        step >= self.warmup_end() && self.learning_rate(step, steps) < self.lr
            || matches!(self.schedule, Schedule::Cosine | Schedule::Linear)
    }
}

/// The learning-rate multiplier of a layer added `updates` steps ago (arXiv:2602.02472, section on
/// the learning rate).
pub fn new_layer_factor(updates: u64) -> f64 {
    1.0 + 0.3 * updates.min(250) as f64 / 250.0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(schedule: Schedule) -> Config {
        let lr = 1.0;
        let min_lr = 0.1;
        let warmup_steps = 10;
        let decay_steps = 20;
        Config { lr, min_lr, warmup_steps, decay_steps, schedule, ..Config::default() }
    }

    #[test]
    fn warm_up_ends_at_the_peak() {
        for schedule in [Schedule::Cosine, Schedule::Wsd, Schedule::Linear, Schedule::Constant] {
            assert_eq!(config(schedule).learning_rate(0, 100), 0.1);
            assert_eq!(config(schedule).learning_rate(9, 100), 1.0);
            assert_eq!(config(schedule).learning_rate(10, 100), 1.0);
        }
    }

    #[test]
    fn each_schedule_ends_at_its_final_rate() {
        assert!((config(Schedule::Cosine).learning_rate(55, 100) - 0.55).abs() < 1e-12);
        assert!((config(Schedule::Cosine).learning_rate(100, 100) - 0.1).abs() < 1e-12);
        assert_eq!(config(Schedule::Wsd).learning_rate(79, 100), 1.0);
        assert!((config(Schedule::Wsd).learning_rate(90, 100) - 0.55).abs() < 1e-12);
        assert!((config(Schedule::Linear).learning_rate(40, 100) - 0.7).abs() < 1e-12);
        assert!((config(Schedule::Linear).learning_rate(100, 100) - 0.1).abs() < 1e-12);
        assert_eq!(config(Schedule::Constant).learning_rate(1_000, 100), 1.0);
    }

    #[test]
    fn no_schedule_divides_by_zero() {
        for schedule in [Schedule::Cosine, Schedule::Wsd, Schedule::Linear, Schedule::Constant] {
            let config = Config { warmup_steps: 0, decay_steps: 0, ..config(schedule) };
            for step in 0..3 {
                assert!(config.learning_rate(step, 1).is_finite());
            }
        }
    }
}
