//! Problems of a run that do not decide its verdict, with their remedies.
//!
//! Per-step values are noisy, so the steps are divided into [`PARTS`] windows whose medians are
//! compared.

use std::ops::Range;

use neuroshard_base::metrics::StepRecord;
use neuroshard_base::units::format_number;

use super::judgment::{Losses, Verdict, format_nats, median};
use super::steps::StepTotals;
use super::training::TrainingRun;

/// A suspected problem of a run.
#[derive(Debug)]
pub(super) struct Finding {
    /// What to do about it, in a few words.
    pub headline: &'static str,
    /// Its cause and its remedy.
    pub text: String,
}

/// Returns all findings for a run with this `verdict`, most severe first.
pub(super) fn diagnose(run: &TrainingRun, verdict: Verdict) -> Vec<Finding> {
    // The remedies are settings of a run, which a member cannot change.
    if run.is_member {
        return Vec::new();
    }
    let is_long = run.steps.steps.len() >= PARTS * LEAST_STEPS;
    let may_improve = is_long && !verdict.is_bad() && verdict != Verdict::TooEarly;
    [
        ("Lower the learning rate", recovered(run).filter(|_| !verdict.is_bad())),
        ("Look into the skipped steps", left_out(run)),
        ("Look into the flat loss", plateau(run).filter(|_| may_improve)),
        ("Decay the learning rate", constant_rate(run).filter(|_| may_improve)),
        ("Try another parallel layout", waiting(run).filter(|_| is_long)),
    ]
    .into_iter()
    .filter_map(|(headline, text)| Some(Finding { headline, text: text? }))
    .collect()
}

/// The steps in `parts`.
fn steps_in(run: &TrainingRun, parts: Range<usize>) -> impl Iterator<Item = &StepRecord> {
    let steps = &run.steps.steps;
    let at = |part: usize| part * steps.len() / PARTS;
    steps[at(parts.start)..at(parts.end)].iter().map(|(step, _)| step)
}

/// A run that has diverged, and has then learned after all.
fn recovered(run: &TrainingRun) -> Option<String> {
    let peak = format_nats(Losses::new(run)?.explosion()?);
    Some(format!(
        "Its loss was as high as {peak} before it recovered. A lower optim.lr or a longer \
         optim.warmup_steps would probably give a better model."
    ))
}

/// Many steps skipped as loss spikes.
fn left_out(run: &TrainingRun) -> Option<String> {
    let StepTotals { steps, skipped, .. } = run.steps.totals;
    (skipped * MOST_SKIPPED > steps).then(|| {
        format!(
            "{skipped} of {steps} steps were skipped because their gradients were outliers. Try a \
             smaller optim.lr, and check the data for anomalies."
        )
    })
}

/// A run that no longer learns.
fn plateau(run: &TrainingRun) -> Option<String> {
    let loss = |part: usize| median(steps_in(run, part..part + 1).map(|step| step.loss));
    let rate = |part: usize| median(steps_in(run, part..part + 1).map(|step| step.lr));
    let last = loss(PARTS - 1);
    let since = steps_in(run, PARTS / 2..PARTS).next()?.step;
    let is_warming_up = rate(PARTS - 1) > rate(PARTS - 2);
    (!is_warming_up && (last / loss(PARTS / 2) - 1.0).abs() < FLAT).then(|| {
        format!(
            "The training loss has plateaued at {} since step {since}. A larger model could learn \
             more: docs/train/grow-a-model.md shows how to grow it.",
            format_nats(last)
        )
    })
}

/// A finished run whose learning rate never decayed.
fn constant_rate(run: &TrainingRun) -> Option<String> {
    let last = run.steps.steps.last()?.0;
    let highest = steps_in(run, 0..PARTS).map(|step| step.lr).fold(0.0, f64::max);
    (run.is_finished() && last.lr > 0.5 * highest).then(|| {
        "The learning rate was still high at the end. Decaying it with optim.schedule = \
         \"linear\" or \"wsd\" lowers the final loss."
            .to_owned()
    })
}

/// Ranks that wait for each other.
fn waiting(run: &TrainingRun) -> Option<String> {
    let share = median(steps_in(run, 0..PARTS).map(|step| step.exchange_ms / step.step_ms));
    (share > MOST_WAITING).then(|| {
        format!(
            "Rank 0 waits for other ranks {}% of the time. `neuroshard plan` compares other \
             parallel layouts.",
            format_number(100.0 * share, 2)
        )
    })
}

const PARTS: usize = 10;
/// Minimum steps per window. Shorter runs are not diagnosed.
const LEAST_STEPS: usize = 10;
/// Skipping more than one step in this many is reported.
const MOST_SKIPPED: usize = 50;
const FLAT: f64 = 0.003;
const MOST_WAITING: f64 = 0.3;
