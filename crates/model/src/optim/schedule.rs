//! The learning rate of each step, in f64 with software arithmetic.

use std::ops::Range;

use neuroshard_base::validation::ValidationErrors;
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

/// The learning rates of some consecutive steps.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rates {
    pub first: f64,
    pub highest: f64,
    pub last: f64,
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
        self.finetune_from.max(self.schedule_from).unwrap_or(0)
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

    /// Whether the decay has ended after `step` of `steps`, or has left less than the eighth of the
    /// peak that a fine-tuning takes.
    pub fn has_decayed(&self, step: u64, steps: u64) -> bool {
        let least = if step >= steps { self.lr } else { self.lr / 8.0 };
        step >= self.warmup_end() && self.learning_rate(step, steps) < least
    }

    /// The rates of the steps `taken` of `steps`, if there are any.
    pub fn rates(&self, taken: Range<u64>, steps: u64) -> Option<Rates> {
        let first = taken.start;
        let last = taken.end.checked_sub(1).filter(|last| *last >= first)?;
        // The rate rises until the end of the warm-up, and never after it.
        let peak = self.warmup_end().saturating_sub(1).clamp(first, last);
        let [first, highest, last] = [first, peak, last].map(|it| self.learning_rate(it, steps));
        Some(Rates { first, highest, last })
    }

    /// Checks that a new schedule, which ends after `steps`, reaches its peak and completes its
    /// decay. A stored run may have one that does not, so [`Self::validate`] accepts those.
    pub fn check_schedule(&self, steps: u64) -> Result<(), ValidationErrors> {
        let length = steps.saturating_sub(self.first_step());
        let Self { warmup_steps: warmup, decay_steps: decay, schedule, .. } = *self;
        let (key, reason) = if warmup > length {
            let reason = format!(
                "a warm-up of {warmup} steps is longer than the schedule of {length}, so the rate \
                 would never reach its peak"
            );
            ("optim.warmup_steps", reason)
        } else if decay > 0 && schedule != Schedule::Wsd {
            let name = schedule.name();
            ("optim.decay_steps", format!("only wsd has a phase of decay, and not {name}"))
        } else if schedule == Schedule::Wsd && self.steps_of_decay(steps) > length - warmup {
            let reason = format!(
                "a warm-up of {warmup} steps and a decay of {} do not fit into the schedule of \
                 {length}",
                self.steps_of_decay(steps)
            );
            (if decay > 0 { "optim.decay_steps" } else { "optim.warmup_steps" }, reason)
        } else {
            return Ok(());
        };
        Err(ValidationErrors::single(key, reason))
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
    fn the_rates_are_those_of_the_steps_that_are_taken() {
        for schedule in [Schedule::Cosine, Schedule::Wsd, Schedule::Linear, Schedule::Constant] {
            let config = Config { schedule_from: Some(40), ..config(schedule) };
            for taken in [40..100, 40..45, 47..60, 90..95, 99..100] {
                let all = Vec::from_iter(taken.clone().map(|it| config.learning_rate(it, 100)));
                let highest = all.iter().copied().fold(0.0, f64::max);
                let rates = Rates { first: all[0], highest, last: all[all.len() - 1] };
                assert_eq!(config.rates(taken, 100), Some(rates));
            }
            assert_eq!(config.rates(40..40, 100), None);
        }
    }

    #[test]
    fn warm_up_and_decay_must_fit_into_their_own_stage() {
        let fits = |schedule, decay_steps, steps| {
            let config = Config { schedule_from: Some(100), decay_steps, ..config(schedule) };
            config.check_schedule(steps).is_ok()
        };
        assert!(fits(Schedule::Linear, 0, 110) && !fits(Schedule::Linear, 0, 109));
        assert!(fits(Schedule::Wsd, 20, 130) && !fits(Schedule::Wsd, 20, 129));
        assert!(fits(Schedule::Wsd, 0, 112) && !fits(Schedule::Wsd, 0, 111));
        assert!(!fits(Schedule::Cosine, 20, 1000));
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
