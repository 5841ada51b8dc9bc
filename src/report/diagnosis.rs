//! Diagnoses common problems of a run and suggests remedies.
//!
//! Per-step losses are noisy, so the steps are divided into [`PARTS`] windows whose medians are
//! compared.

use std::ops::Range;
use std::path::Path;

use neuroshard_base::metrics::{RunDir, StepRecord};
use neuroshard_base::units::format_number;
use neuroshard_train::checkpoint::{CheckpointLosses, path_for_step};

use super::difference;
use super::difference::FlatSettings;
use super::steps::{StepTotals, Steps};

/// A suspected problem of a run.
#[derive(Debug)]
pub(super) struct Finding {
    /// What to do about it, in a few words.
    pub headline: &'static str,
    /// Its cause and its remedy.
    pub text: String,
}

impl Finding {
    /// Whether the model is getting worse, so that more of the same training would do harm.
    pub fn is_setback(&self) -> bool {
        [DIVERGING, OVERFITTING, WORSE_THAN_PARENT].contains(&self.headline)
    }
}

const DIVERGING: &str = "Lower the learning rate";
/// The headline for a held-out loss that rises while the training loss falls.
pub(super) const OVERFITTING: &str = "Use more data";
/// The headline for a run that ends with a higher held-out loss than it has inherited.
pub(super) const WORSE_THAN_PARENT: &str = "Keep the earlier model";

/// Returns all findings for the run in `dir` with these `settings`, most severe first.
pub(super) fn diagnose(dir: &Path, steps: &Steps, settings: &FlatSettings) -> Vec<Finding> {
    let run = Curve::new(steps, settings);
    [
        (DIVERGING, run.rising()),
        (OVERFITTING, run.by_heart().map(|text| text + &best_checkpoint(dir, steps))),
        (WORSE_THAN_PARENT, run.worse_than_parent()),
        ("Look into the skipped steps", run.left_out()),
        ("Look into the flat loss", run.flat()),
        ("Decay the learning rate", run.constant_rate()),
        ("Try another parallel layout", run.waiting()),
    ]
    .into_iter()
    .filter_map(|(headline, text)| Some(Finding { headline, text: text? }))
    .collect()
}

/// A sentence that names the best checkpoint, if it is better than the run's last evaluation.
fn best_checkpoint(dir: &Path, steps: &Steps) -> String {
    let run = RunDir::new(dir);
    let best = CheckpointLosses::read(&run).ok().and_then(|losses| losses.best());
    let is_better = |&(_, best): &(u64, f64)| steps.evals.last().is_some_and(|it| best < it.loss);
    best.filter(is_better).map_or_else(String::new, |(step, best)| {
        let path = path_for_step(&run.checkpoints(), step);
        format!(" The best checkpoint is {} ({}).", path.display(), loss(best))
    })
}

struct Curve<'a> {
    steps: &'a Steps,
    settings: &'a FlatSettings,
    /// Median loss of each part; empty if the run is too short.
    losses: Vec<f64>,
}

impl<'a> Curve<'a> {
    fn new(steps: &'a Steps, settings: &'a FlatSettings) -> Self {
        let mut curve = Self { steps, settings, losses: Vec::new() };
        if steps.steps.len() >= PARTS * LEAST_STEPS {
            curve.losses =
                (0..PARTS).map(|part| curve.median(part..part + 1, |s| s.loss)).collect();
        }
        curve
    }

    /// The median over the steps in `parts`.
    fn median(&self, parts: Range<usize>, of: impl Fn(&StepRecord) -> f64) -> f64 {
        let steps = &self.steps.steps;
        let at = |part: usize| part * steps.len() / PARTS;
        let mut values: Vec<f64> =
            steps[at(parts.start)..at(parts.end)].iter().map(|(step, _)| of(step)).collect();
        values.retain(|value| value.is_finite());
        values.sort_by(f64::total_cmp);
        values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
    }

    /// The first step of a part.
    fn step(&self, part: usize) -> u64 {
        self.steps.steps[part * self.steps.steps.len() / PARTS].0.step
    }

    fn setting(&self, key: &str) -> &str {
        difference::value(self.settings, key)
    }

    /// Divergence: the training loss rises and does not recover.
    fn rising(&self) -> Option<String> {
        let last = *self.losses.last()?;
        let (part, least) = least(self.losses.iter().copied())?;
        (last > RISE * least).then(|| {
            format!(
                "The training loss has risen from {} to {} since step {}. optim.lr = {} is \
                 probably too high: try half of it, or a longer optim.warmup_steps.",
                loss(least),
                loss(last),
                self.step(part),
                self.setting("optim.lr")
            )
        })
    }

    /// Overfitting: the held-out loss rises while the training loss falls.
    fn by_heart(&self) -> Option<String> {
        // A continued run raises the learning rate again, and so at first falls behind its parent.
        let inherited = usize::from(self.steps.parent_eval().is_some());
        let evals = &self.steps.evals[inherited..];
        let (best, held_out) = least(evals.iter().map(|eval| eval.loss))?;
        let last = evals.last()?;
        let falls = self.losses.last()? <= &least(self.losses.iter().copied())?.1;
        // At a high learning rate, the held-out loss jitters. A rise must last, and be larger.
        let before = evals[best.saturating_sub(PARTS)..=best].windows(2);
        let jitter = before.map(|pair| pair[1].loss - pair[0].loss).fold(0.0, f64::max);
        let limit = (HELD_OUT_RISE * held_out).max(held_out + 2.0 * jitter);
        let rises = evals.iter().rev().take(2).all(|eval| eval.loss > limit);
        (falls && rises).then(|| {
            format!(
                "The held-out loss was lowest after step {} ({}) and is now {}, while the \
                 training loss keeps falling: the model is overfitting. Add more text, or train \
                 for fewer steps.",
                evals[best].step,
                loss(held_out),
                loss(last.loss)
            )
        })
    }

    /// A continued run that has ended with a higher held-out loss than its parent.
    fn worse_than_parent(&self) -> Option<String> {
        let before = self.steps.parent_eval()?.loss;
        let last = self.steps.evals.last()?;
        let is_over = self.setting("train.steps").parse() == Ok(last.step);
        let training =
            self.losses.last().copied().or(self.steps.steps.last().map(|it| it.0.loss))?;
        let remedy = match RISE * training < before {
            true => "The training loss is much lower, so the model is overfitting: add more text.",
            false => "Add more text, or try a lower --lr.",
        };
        (is_over && last.loss > VISIBLE_RISE * before).then(|| {
            format!(
                "The held-out loss is {}, but it was {} for the model that this run started from. \
                 {remedy}",
                loss(last.loss),
                loss(before)
            )
        })
    }

    /// Many steps skipped as loss spikes.
    fn left_out(&self) -> Option<String> {
        let StepTotals { steps, skipped, .. } = self.steps.totals;
        (skipped * MOST_SKIPPED > steps).then(|| {
            format!(
                "{skipped} of {steps} steps were skipped because their gradients were outliers. \
                 Try a smaller optim.lr, and check the data for anomalies."
            )
        })
    }

    /// A plateau: the run does not learn, or no longer does.
    fn flat(&self) -> Option<String> {
        let first = self.losses.first()?;
        let middle = self.losses.get(PARTS / 2)?;
        let last = self.losses.last()?;
        // It is too early to judge a run whose learning rate is still warming up.
        let rate = |part: usize| self.median(part..part + 1, |step| step.lr);
        if rate(PARTS - 1) > rate(PARTS - 2) {
            return None;
        }
        let is_whole = self.step(0) == 1;
        if is_whole && *last > NOT_LEARNT * first && *last <= RISE * first {
            return Some(format!(
                "The training loss has hardly moved: from {} to {}. optim.lr = {} is probably too \
                 low.",
                loss(*first),
                loss(*last),
                self.setting("optim.lr")
            ));
        }
        ((last / middle - 1.0).abs() < FLAT).then(|| {
            format!(
                "The training loss has plateaued at {} since step {}. A larger model could learn \
                 more: docs/train/grow-a-model.md shows how to grow it.",
                loss(*last),
                self.step(PARTS / 2)
            )
        })
    }

    /// A finished run whose learning rate never decayed.
    fn constant_rate(&self) -> Option<String> {
        let last = self.steps.steps.last()?.0;
        let is_over = self.setting("train.steps").parse() == Ok(last.step);
        let highest = self.steps.steps.iter().map(|(step, _)| step.lr).fold(0.0, f64::max);
        (is_over && !self.losses.is_empty() && last.lr > 0.5 * highest).then(|| {
            "The learning rate was still high at the end. Decaying it with optim.schedule = \
             \"linear\" or \"wsd\" lowers the final loss."
                .to_owned()
        })
    }

    /// Ranks that wait for each other.
    fn waiting(&self) -> Option<String> {
        if self.losses.is_empty() {
            return None;
        }
        let share = self.median(0..PARTS, |step| step.exchange_ms / step.step_ms);
        (share > MOST_WAITING).then(|| {
            format!(
                "Rank 0 waits for other ranks {}% of the time. `neuroshard plan` compares other \
                 parallel layouts.",
                format_number(100.0 * share, 2)
            )
        })
    }
}

/// The minimum and its index.
fn least(values: impl Iterator<Item = f64>) -> Option<(usize, f64)> {
    values.enumerate().filter(|(_, x)| x.is_finite()).min_by(|a, b| a.1.total_cmp(&b.1))
}

fn loss(loss: f64) -> String {
    format_number(loss, 4)
}

const PARTS: usize = 10;
/// Minimum steps per window. Shorter runs are not diagnosed.
const LEAST_STEPS: usize = 10;
/// Losses of adjacent windows differ by less than this by chance.
const RISE: f64 = 1.05;
/// The noise of held-out losses is lower: they are means over the same text each time.
const HELD_OUT_RISE: f64 = 1.01;
/// Any less, and two losses may be printed alike.
const VISIBLE_RISE: f64 = 1.001;
/// Skipping more than one step in this many is reported.
const MOST_SKIPPED: usize = 50;
const NOT_LEARNT: f64 = 0.97;
const FLAT: f64 = 0.003;
const MOST_WAITING: f64 = 0.3;
