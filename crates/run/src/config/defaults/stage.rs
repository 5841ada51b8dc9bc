//! Whether a run that starts from another continues its schedule, begins one, or fine-tunes
//! (docs/internals/default-hyperparameters.md).

use neuroshard_base::validation::ValidationErrors;
use neuroshard_train::defaults::Choice;

use super::{Derivation, Origin, ParentRun, RunConfig};

impl<'a> Derivation<'a> {
    /// Decides at which step the schedule begins.
    pub(super) fn derive_first_step(&mut self) -> Result<(), ValidationErrors> {
        match self.continued() {
            Some(parent) => {
                let choice = self.schedule_start(parent).some();
                let first_step = &mut self.config.optim.schedule_from;
                self.choices.apply("optim.schedule_from", first_step, choice);
            }
            None => {
                self.choices.clear("optim.schedule_from", &mut self.config.optim.schedule_from);
                self.derive_fine_tuning();
            }
        }
        let done = self.parent().map_or(0, |parent| parent.step);
        match self.config.optim.schedule_from.filter(|step| *step > done) {
            Some(step) => {
                let reason = format!("{step}, but this run begins after {done} steps; remove it");
                Err(ValidationErrors::single("optim.schedule_from", reason))
            }
            None => Ok(()),
        }
    }

    /// This is the one default that depends on which keys were given.
    fn schedule_start(&self, parent: &ParentRun) -> Choice<u64> {
        if self.config.is_schedule_given() || parent.has_ended() {
            Choice::new(parent.step, "The stage has a schedule of its own.")
        } else {
            let reason = "Without a length, a rate or a schedule, a stage continues its parent's.";
            Choice::new(parent.config.optim.first_step(), reason)
        }
    }

    /// Decides whether the run fine-tunes, and from which step on.
    fn derive_fine_tuning(&mut self) {
        let choice = match self.context.origin {
            Origin::Random => return,
            Origin::Import { .. } => Choice::new(Some(0), "An imported model is fine-tuned."),
            // New layers need the settings of pretraining, and so do random weights.
            Origin::Parent(parent) if self.grows() || !parent.is_trained() => {
                let first_step = &mut self.config.optim.finetune_from;
                return self.choices.clear("optim.finetune_from", first_step);
            }
            Origin::Parent(parent) => Choice::new(
                Some(parent.step),
                "The run fine-tunes its parent's model, with a new schedule and new rates.",
            ),
        };
        self.choices.apply("optim.finetune_from", &mut self.config.optim.finetune_from, choice);
    }

    /// The parent, if this run goes on with its optimizer instead of fine-tuning its model.
    pub(super) fn continued(&self) -> Option<&'a ParentRun> {
        self.parent().filter(|parent| {
            let begins_adapter = parent.dims.lora.is_none() && self.dims.lora.is_some();
            let ParentRun { config, step, .. } = parent;
            let is_done = parent.has_ended() && config.optim.has_decayed(*step, config.train.steps);
            let is_new_task = parent.has_other_data && (is_done || self.chats.is_some());
            let fine_tunes = is_new_task && !self.grows() && !self.config.privacy.is_on();
            parent.step > 0 && !begins_adapter && !fine_tunes
        })
    }
}

impl RunConfig {
    /// Whether its user has given a length, a rate or a schedule.
    pub(crate) fn is_schedule_given(&self) -> bool {
        self.epochs.is_some() || SCHEDULE_KEYS.iter().any(|key| self.given.contains(*key))
    }
}

impl ParentRun {
    /// Whether its schedule has no step left.
    fn has_ended(&self) -> bool {
        self.step >= self.config.train.steps
    }
}

const SCHEDULE_KEYS: [&str; 7] = [
    "train.steps",
    "train.tokens",
    "optim.lr",
    "optim.min_lr",
    "optim.schedule",
    "optim.warmup_steps",
    "optim.decay_steps",
];
