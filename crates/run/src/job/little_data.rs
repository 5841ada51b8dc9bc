//! Warns if a new run has too little data.

use neuroshard_base::naming::named;
use neuroshard_data::Loader;
use neuroshard_train::Plan;
use neuroshard_train::defaults::Explanation;

/// Warns if a large part of the data is held out, or if the default length of a fine-tuning is too
/// short to teach the model anything.
pub(super) fn warn_of_little_data(explanations: &[Explanation], plan: &Plan, loader: &Loader) {
    if !loader.dataset().sources().is_empty() {
        return;
    }
    let manifest = loader.dataset().corpus().manifest();
    let data = if manifest.is_masked() { "chats" } else { "text" };
    let heldout = loader.num_heldout();
    let all = heldout + loader.num_train();
    let split = manifest.split;
    // The only held-out sequence may be a short one.
    let is_short = split.has_streams() && split.validation_tokens <= plan.train.seq_len as u64;
    if !split.has_validation_files() && !is_short && heldout * 100 >= all * LARGE_HELDOUT_PERCENT {
        tracing::warn!(
            "about {}% of the {data} ({heldout} of {all} sequences of {} tokens) is held out to \
             measure the loss, and is not trained on; with more {data}, that part is smaller",
            heldout * 100 / all.max(1),
            plan.train.seq_len
        );
    }
    let steps = plan.train.steps.saturating_sub(plan.parent.map_or(0, |parent| parent.step));
    let is_default_length = explanations.iter().any(|it| it.key == "train.tokens");
    if is_default_length && plan.optim.finetune_from.is_some() && steps < MIN_FINE_TUNING_STEPS {
        tracing::warn!(
            "there is too little data to fine-tune on: reading it twice takes only {steps} step{}, \
             which may leave the model worse than it was. Add more {data}, or repeat the data with \
             {steps_option} {SUGGESTED_STEPS}, though the model may then learn it by heart",
            if steps == 1 { "" } else { "s" },
            steps_option = named("steps")
        );
    }
}

const LARGE_HELDOUT_PERCENT: u64 = 20;
const MIN_FINE_TUNING_STEPS: u64 = 20;
const SUGGESTED_STEPS: u64 = 30;
