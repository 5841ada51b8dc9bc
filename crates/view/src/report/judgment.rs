//! The one judgment of a run, which the terminal, `status` and the pages all show.
//!
//! It rests on the held-out loss, against the run's start and its parent. The training loss only
//! tells overfitting from divergence, and shows a divergence before the next evaluation does.
//! docs/internals/results.md lists the rules.

use std::fmt::{self, Display};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::metrics::EvalRecord;
use neuroshard_base::units::format_number;
use neuroshard_run::job::RunState;

use super::training::TrainingRun;

/// How a run is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Its held-out loss has fallen.
    Learning,
    /// It learns its text by heart, at the expense of the held-out loss.
    Overfitting,
    /// Its loss has risen, on the training text too.
    Diverged,
    /// Its loss has hardly moved.
    Stalled,
    /// An error has ended it.
    Failed,
    /// It has steps left, and nothing is training it.
    Stopped,
    /// Its losses do not tell yet.
    TooEarly,
    /// It has no held-out loss, or keeps it private.
    Unmeasured,
}

impl Verdict {
    /// Whether more of the same training would be harmful or useless.
    pub fn is_bad(self) -> bool {
        matches!(self, Self::Overfitting | Self::Diverged | Self::Stalled | Self::Failed)
    }
}

impl Display for Verdict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Learning => "learning",
            Self::Overfitting => "overfitting",
            Self::Diverged => "diverged",
            Self::Stalled => "stalled",
            Self::Failed => "failed",
            Self::Stopped => "stopped",
            Self::TooEarly => "too early",
            Self::Unmeasured => "unmeasured",
        })
    }
}

/// A verdict with its reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Judgment {
    /// How the run is doing.
    pub verdict: Verdict,
    /// Why, in a sentence or two.
    pub evidence: String,
}

impl Judgment {
    pub(super) fn new(run: &TrainingRun) -> Self {
        if let Some(failure) = &run.condition.failure {
            return judge(Verdict::Failed, describe_failure(run, failure));
        }
        let losses = Losses::new(run);
        if let Some(harm) = losses.as_ref().and_then(Losses::harm) {
            return harm;
        }
        let progress = match losses {
            _ if !run.shows_losses() => {
                let why = "Its losses are private: they have no noise, so no file records them.";
                judge(Verdict::Unmeasured, why.into())
            }
            Some(losses) => losses.progress(),
            None => judge(Verdict::TooEarly, "It has logged no loss yet.".into()),
        };
        if run.condition.state != Some(RunState::Stopped) {
            return progress;
        }
        let steps = run.number("train.steps").map(|steps| format!(" of {steps}"));
        let place = format!("step {}{}", run.step(), steps.unwrap_or_default());
        judge(
            Verdict::Stopped,
            format!("Nothing has trained it since {place}. {}", progress.evidence),
        )
    }
}

fn judge(verdict: Verdict, evidence: String) -> Judgment {
    Judgment { verdict, evidence }
}

fn describe_failure(run: &TrainingRun, failure: &Diagnostic) -> String {
    // An error without a section of the documentation may be about a file of the private text.
    match run.shows_losses() || failure.section().is_some() {
        true => format!("An error has ended it: {}.", failure.summary().trim_end_matches('.')),
        false => "An error has ended it, which failure.json in its directory describes.".into(),
    }
}

/// What a run's first loss says about the model that it began with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// Random weights have the same loss on any text, so the first step has measured it.
    Random,
    /// The run has evaluated its parent.
    Parent,
    /// The first step has measured a trained model, and on only one batch.
    Unknown,
}

/// The losses of a run that has logged some.
pub(super) struct Losses<'a> {
    run: &'a TrainingRun,
    origin: Origin,
    /// The loss before its first update.
    pub start: f64,
    /// The training loss of its first step, and that of its latest steps.
    first_training: f64,
    training: f64,
    /// Its evaluations, without that of its parent.
    evals: &'a [EvalRecord],
}

impl<'a> Losses<'a> {
    pub fn new(run: &'a TrainingRun) -> Option<Self> {
        let steps = &run.steps;
        let (first, _) = steps.steps.iter().find(|(step, _)| step.loss.is_finite())?;
        let parent = steps.parent_eval();
        let is_new = first.step <= 1 && run.parent.is_none() && !run.is_member;
        let (origin, start) = match parent.filter(|eval| eval.loss.is_finite()) {
            Some(eval) => (Origin::Parent, eval.loss),
            None => (if is_new { Origin::Random } else { Origin::Unknown }, first.loss),
        };
        Some(Self {
            run,
            origin,
            start,
            first_training: first.loss,
            training: training_at(run, u64::MAX),
            evals: &steps.evals[usize::from(parent.is_some())..],
        })
    }

    /// The evaluation with the lowest loss, and its index.
    pub fn lowest(&self) -> Option<(usize, &'a EvalRecord)> {
        let finite = self.evals.iter().enumerate().filter(|(_, eval)| eval.loss.is_finite());
        finite.min_by(|a, b| a.1.loss.total_cmp(&b.1.loss))
    }

    /// Whether it has evaluated its parent, and has not become better than that.
    pub fn is_behind_parent(&self) -> bool {
        let is_better = |eval: &EvalRecord| eval.loss < self.start;
        self.origin == Origin::Parent && !self.evals.last().is_some_and(is_better)
    }

    /// Whether as many steps again are likely to lower the held-out loss: the model either has not
    /// seen its text often, or does little better on it than on the held-out text.
    pub fn has_room(&self) -> bool {
        let Some(last) = self.evals.last() else { return true };
        let is_lowest = self.lowest().is_some_and(|(_, lowest)| lowest.step == last.step);
        is_lowest && !(self.repeats_text() && self.training < ROOMY_SHARE * last.loss)
    }

    /// The ways in which training makes the model worse.
    fn harm(&self) -> Option<Judgment> {
        let last = self.evals.last();
        // A node does not know the loss of every round.
        let is_training_lost = self.training.is_nan() && !self.run.is_member;
        if is_training_lost || last.is_some_and(|eval| !eval.loss.is_finite()) {
            return Some(judge(Verdict::Diverged, "Its loss is no longer a finite number.".into()));
        }
        let by_held_out = last.and_then(|last| {
            let worse = self.worse_than_start(last).or_else(|| self.unrecovered(last));
            worse.or_else(|| self.risen(last)).or_else(|| self.gap(last))
        });
        self.exploded().or(by_held_out)
    }

    /// The training loss has risen, and no evaluation since then can tell.
    fn exploded(&self) -> Option<Judgment> {
        if self.evals.last().is_some_and(|eval| eval.step >= self.run.step()) {
            return None;
        }
        // Single batches of a trained model differ a lot.
        let is_smooth = self.run.steps.totals.steps >= SMOOTH_STEPS;
        let factor = if is_smooth || self.origin == Origin::Random { EXPLOSION } else { 2.0 };
        let lowest = self.lowest().map(|(_, eval)| training_at(self.run, eval.step));
        let start = self.start.max(self.first_training);
        let before = lowest.filter(|_| is_smooth).map_or(start, |lowest| lowest.min(start));
        (self.training > (factor * before).max(before + LEAST_EXPLOSION_NATS)).then(|| {
            let [before, now] = [before, self.training].map(format_nats);
            judge(Verdict::Diverged, format!("The training loss has risen from {before} to {now}."))
        })
    }

    fn worse_than_start(&self, last: &EvalRecord) -> Option<Judgment> {
        let has_exploded = |loss: f64| loss > EXPLOSION * self.start;
        let is_worse = has_exploded(last.loss)
            || match self.origin {
                Origin::Random => !self.is_short() && last.loss > RISE * self.start,
                // A rate that rises again makes a run fall behind its parent for a while.
                Origin::Parent => {
                    self.run.is_finished()
                        && last.loss > self.start
                        && self.differs_from_parent(last)
                }
                Origin::Unknown => false,
            };
        if !is_worse {
            return None;
        }
        let then = match self.origin {
            Origin::Parent => "for the model that this run started from",
            Origin::Random | Origin::Unknown => "at the start",
        };
        let [now, start] = [last.loss, self.start].map(format_nats);
        let text = format!("The held-out loss is {now}, and it was {start} {then}.");
        let has_fallen = self.training < self.first_training.min(self.start);
        Some(match has_fallen && self.training < GAP_SHARE * last.loss {
            true => judge(Verdict::Overfitting, format!("{text} {}", self.describe_training())),
            false => judge(Verdict::Diverged, text),
        })
    }

    /// What is left of an explosion may look like slow learning.
    fn unrecovered(&self, last: &EvalRecord) -> Option<Judgment> {
        let peak = self.explosion().filter(|_| last.loss > RECOVERY * self.start)?;
        let [start, peak, now] = [self.start, peak, last.loss].map(format_nats);
        let text =
            format!("Its loss rose from {start} to {peak}, and the held-out loss is still {now}.");
        Some(judge(Verdict::Diverged, text))
    }

    /// The held-out loss has risen from its lowest.
    fn risen(&self, last: &EvalRecord) -> Option<Judgment> {
        let (index, lowest) = self.lowest()?;
        // At a high learning rate, the held-out loss jitters. A rise must be larger, and must last
        // unless the training loss confirms it.
        let before = self.evals[index.saturating_sub(JITTER_EVALS)..=index].windows(2);
        let jitter = before.map(|pair| pair[1].loss - pair[0].loss).fold(0.0, f64::max);
        let limit = (RISE * lowest.loss).max(lowest.loss + 2.0 * jitter);
        let lasts = self.evals.iter().rev().take(2).all(|eval| eval.loss > limit);
        let then = training_at(self.run, lowest.step);
        let is_by_heart = self.training < then && self.training < GAP_SHARE * last.loss;
        let has_training_risen = self.training > TRAINING_RISE * then;
        if last.loss <= limit || !(lasts || is_by_heart || has_training_risen) {
            return None;
        }
        let [least, now] = [lowest.loss, last.loss].map(format_nats);
        let step = lowest.step;
        let text =
            format!("The held-out loss was lowest after step {step} ({least}), and is now {now}.");
        if self.training < then {
            return Some(judge(
                Verdict::Overfitting,
                format!("{text} {}", self.describe_training()),
            ));
        }
        let may_recover = self.origin == Origin::Parent
            && !self.run.is_finished()
            && last.loss < EXPLOSION * lowest.loss;
        (!may_recover)
            .then(|| judge(Verdict::Diverged, format!("{text} The training loss has risen too.")))
    }

    /// The model knows its text far better than the held-out text, and no earlier evaluation shows
    /// that it still improves. This needs only one evaluation.
    fn gap(&self, last: &EvalRecord) -> Option<Judgment> {
        let earlier = self.evals.iter().rev().nth(1).map(|eval| eval.loss);
        let earlier = earlier.or((self.origin == Origin::Parent).then_some(self.start));
        // A parent that has read the text already brings the gap along.
        let improves = earlier.is_some_and(|earlier| earlier > RISE * last.loss)
            || self.origin == Origin::Parent && self.has_fallen(last);
        let is_wide = training_at(self.run, last.step) < WIDE_GAP_SHARE * last.loss;
        (is_wide && self.repeats_text() && !improves && !self.is_short()).then(|| {
            let now = format_nats(last.loss);
            let text = format!("The held-out loss is {now}. {}", self.describe_training());
            judge(Verdict::Overfitting, text)
        })
    }

    /// The verdict on a run that does no harm.
    fn progress(&self) -> Judgment {
        let is_finished = self.run.is_finished();
        let start = format_nats(self.start);
        let Some(last) = self.evals.last() else {
            let [first, now] = [self.first_training, self.training].map(format_nats);
            let (verdict, yet) = match is_finished && !self.is_short() {
                false => (Verdict::TooEarly, if is_finished { "" } else { " yet" }),
                true if self.origin == Origin::Random && self.training > FALL * self.start => {
                    (Verdict::Stalled, "")
                }
                true => (Verdict::Unmeasured, ""),
            };
            let text = format!("The training loss has gone from {first} to {now}.");
            return judge(verdict, format!("It has no held-out loss{yet}. {text}"));
        };
        let now = format_nats(last.loss);
        let then = match self.origin {
            Origin::Parent => "its parent's",
            Origin::Random | Origin::Unknown => "a first training loss of",
        };
        let when = (last.step < self.run.step()).then(|| format!(" after step {}", last.step));
        let change = format!("from {then} {start} to {now}{}", when.unwrap_or_default());
        if self.has_fallen(last) {
            return judge(Verdict::Learning, format!("The held-out loss has fallen {change}."));
        }
        let is_halfway = self.run.number("train.steps").is_some_and(|it| last.step >= it / 2);
        let is_due = match self.origin {
            Origin::Random => is_finished || is_halfway,
            Origin::Parent => is_finished,
            Origin::Unknown => false,
        };
        let verdict = if is_due && !self.is_short() { Verdict::Stalled } else { Verdict::TooEarly };
        let is_noise = self.origin == Origin::Parent && !self.differs_from_parent(last);
        let noise = if is_noise { ", which is within the noise" } else { "" };
        judge(verdict, format!("The held-out loss has gone {change}{noise}."))
    }

    fn has_fallen(&self, last: &EvalRecord) -> bool {
        match self.origin {
            Origin::Random => last.loss < FALL * self.start,
            Origin::Parent => last.loss < self.start && self.differs_from_parent(last),
            Origin::Unknown => last.loss < self.start,
        }
    }

    /// Whether the difference to the parent is more than noise. Without paired sequences, the
    /// standard errors would hide all but the largest ones.
    fn differs_from_parent(&self, last: &EvalRecord) -> bool {
        let paired = self.run.difference_to_parent(None).filter(|it| it.is_paired);
        let change = (last.loss / self.start - 1.0).abs();
        // A few sequences cannot prove even a large change.
        change > LARGE_CHANGE
            || paired.and_then(|it| it.exceeds_noise()).unwrap_or(change > VISIBLE_CHANGE)
    }

    /// The highest loss of a new model, if that was far worse than guessing, and not for one step.
    pub fn explosion(&self) -> Option<f64> {
        let pairs = self.run.steps.steps.windows(2);
        let training = pairs.map(|pair| pair[0].0.loss.min(pair[1].0.loss));
        let peak = training.chain(self.evals.iter().map(|eval| eval.loss)).fold(0.0, f64::max);
        (self.origin == Origin::Random && peak > EXPLOSION * self.start).then_some(peak)
    }

    /// Until a text repeats, its training loss is as honest as a held-out loss. If the two then
    /// differ, so do their texts.
    fn repeats_text(&self) -> bool {
        self.run.epochs().is_none_or(|epochs| epochs >= REPEATING_EPOCHS)
    }

    fn is_short(&self) -> bool {
        self.run.steps.totals.steps < LEAST_STEPS
    }

    fn describe_training(&self) -> String {
        let training = format_nats(self.training);
        format!("The training loss is {training}, so the model is learning its text by heart.")
    }
}

/// The median training loss of the steps just before and at `step`. NaN if none is finite.
fn training_at(run: &TrainingRun, step: u64) -> f64 {
    let all = &run.steps.steps;
    let window = (all.len() / 10).clamp(1, MAX_WINDOW);
    let recent = all.iter().rev().filter(|(it, _)| it.step <= step).take(window);
    median(recent.map(|(it, _)| it.loss))
}

/// The median of the finite values, or NaN.
pub(super) fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values.filter(|value| value.is_finite()));
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// A loss with the four decimals that the terminal prints.
pub(super) fn format_nats(loss: f64) -> String {
    if loss.abs() < 1e4 { format!("{loss:.4}") } else { format_number(loss, 4) }
}

/// A run of fewer steps is judged only if its loss has clearly moved.
const LEAST_STEPS: usize = 20;
/// From this many steps on, a window has enough of them to average over batches.
const SMOOTH_STEPS: usize = 100;
const MAX_WINDOW: usize = 50;
/// A new model has learned something once its loss is below this share of its first.
const FALL: f64 = 0.97;
/// Held-out losses are means over the same text each time, so a small rise counts.
const RISE: f64 = 1.01;
/// Windows of training losses differ by less than this by chance.
const TRAINING_RISE: f64 = 1.05;
const EXPLOSION: f64 = 1.25;
/// After an explosion, a new model must get below this share of its first loss.
const RECOVERY: f64 = 0.7;
/// A loss near zero can double by chance.
const LEAST_EXPLOSION_NATS: f64 = 0.25;
const JITTER_EVALS: usize = 10;
/// Shares of the held-out loss. Below the first, the training loss explains a worse held-out loss.
/// Below the second, it is a sign on its own. Above the third, more training is safe.
const GAP_SHARE: f64 = 0.9;
const WIDE_GAP_SHARE: f64 = 0.75;
const ROOMY_SHARE: f64 = 0.92;
const REPEATING_EPOCHS: f64 = 1.5;
/// Any less, and two losses may be printed alike.
const VISIBLE_CHANGE: f64 = 0.001;
const LARGE_CHANGE: f64 = 0.03;
