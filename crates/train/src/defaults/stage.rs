//! The defaults of a stage that begins a schedule of its own, with the optimizer of its parent
//! (docs/internals/default-hyperparameters.md).

use neuroshard_model::optim::{Config, Schedule};

use super::optimizer::{DECAYS_AT_END, GROWS};
use super::{Choice, Choices, Continued, OptimizerRules, Weights};

impl OptimizerRules<'_> {
    /// Derives the schedule and its rates.
    pub(super) fn begin_schedule(
        &self,
        parent: Continued<'_>,
        optim: &mut Config,
        choices: &mut Choices,
    ) {
        choices.clear("optim.decay_steps", &mut optim.decay_steps);
        let schedule = self.stage_schedule(parent, optim);
        choices.apply("optim.schedule", &mut optim.schedule, schedule);
        let lr = self.stage_lr(parent, optim);
        choices.apply("optim.lr", &mut optim.lr, lr);
        let has_same_optimizer = optim.kind == parent.optim.kind;
        let warmup = if has_same_optimizer && optim.lr <= parent.current_lr() {
            Choice::new(0, "The parent's rate is already as high.")
        } else {
            self.without_parent().warmup_steps(optim)
        };
        choices.apply("optim.warmup_steps", &mut optim.warmup_steps, warmup);
        // A final rate suits only the kind of decay for which it was chosen.
        let decay = |it: Schedule| if it == Schedule::Wsd { Schedule::Linear } else { it };
        let min_lr = if decay(optim.schedule) == decay(parent.optim.schedule) {
            self.min_lr(optim)
        } else {
            self.without_parent().min_lr(optim)
        };
        choices.apply("optim.min_lr", &mut optim.min_lr, min_lr);
    }

    fn stage_schedule(&self, parent: Continued<'_>, optim: &Config) -> Choice<Schedule> {
        match parent.optim.schedule {
            _ if optim.decay_steps > 0 => Choice::new(Schedule::Wsd, DECAYS_AT_END),
            Schedule::Wsd | Schedule::Linear if self.grows_to.is_some() => {
                Choice::announced(Schedule::Wsd, GROWS)
            }
            Schedule::Wsd => {
                Choice::announced(Schedule::Linear, "The stage is a cooldown of its parent.")
            }
            same => Choice::new(same, "It is the parent's."),
        }
    }

    fn stage_lr(&self, parent: Continued<'_>, optim: &Config) -> Choice<f64> {
        let Continued { step, steps, .. } = parent;
        let has_decayed = parent.optim.has_decayed(step, steps);
        let fine_tuning = || {
            let optim = Config { finetune_from: Some(step), ..optim.clone() };
            self.without_parent().lr(&optim)
        };
        if self.grows_to.is_some() && parent.current_lr() < parent.optim.lr {
            // New layers need the rate of pretraining.
            self.lr(optim)
        } else if optim.kind != parent.optim.kind {
            if has_decayed { fine_tuning() } else { self.lr(optim) }
        } else if has_decayed {
            let reason = "The parent's rate has decayed, so the stage takes that of a fine-tuning, \
                          and at most the parent's peak.";
            Choice::announced(fine_tuning().value.min(parent.optim.lr), reason)
        } else {
            Choice::announced(parent.current_lr(), "It is the rate that the parent has reached.")
        }
    }

    fn without_parent(&self) -> Self {
        Self { weights: Weights::Loaded, ..*self }
    }
}

impl Continued<'_> {
    /// The rate of the step that it would take next.
    fn current_lr(&self) -> f64 {
        self.optim.learning_rate(self.step, self.steps)
    }
}
