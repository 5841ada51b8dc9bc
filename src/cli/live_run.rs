//! What `train` shows on a terminal: a short opening, events above a status line, and the result.

use std::path::{Path, PathBuf};
use std::time::Duration;

use neuroshard_base::plot::{format_duration, format_si};
use neuroshard_page::SampleLog;
use neuroshard_train::train::TrainEvent;

use super::output::Stdout;
use super::progress::StepClock;
use super::terminal::{
    self, ScreenLine, StatusLine, StatusPart, Tone, count, short_hash, stop_cause,
};
use super::{Failure, summary};
use crate::job::{Job, JobOutcome, RunEnding, StopSignal};
use crate::report::live_page_path;

/// Shows the progress of a job, until it is dropped.
#[derive(Debug)]
pub struct LiveRun {
    line: StatusLine,
    clock: StepClock,
    /// The training loss of the first step that this process has seen.
    pub first_loss: Option<f64>,
    /// The run's directory, until the sample of its start has been looked for.
    sample_dir: Option<PathBuf>,
    /// The step of the last evaluation that was shown.
    evaluated: Option<u64>,
    /// The skipped steps and spikes so far. Ever fewer of them are shown.
    irregular_steps: u64,
}

impl LiveRun {
    /// A display for `job`, which is about to train.
    pub fn new(job: &Job, stop: &StopSignal, first_loss: Option<f64>) -> Self {
        let line = StatusLine::until(stop);
        line.set(vec![StatusPart::new(0, summary::first_task(job))]);
        // With `train.sample_every`, the job reports the first sample like the others.
        let sample_dir = (job.plan().train.sample_every == 0).then(|| job.config().run.dir.clone());
        let clock = StepClock::new(job);
        Self { line, clock, first_loss, sample_dir, evaluated: None, irregular_steps: 0 }
    }

    pub fn observe(&mut self, event: &TrainEvent<'_>) {
        let line = match event {
            TrainEvent::Step(step) => return self.step(step.step, step.loss, step.tokens_per_s),
            TrainEvent::Resuming { step, .. } => {
                ScreenLine::note(format!("continuing from the checkpoint of step {step}"))
            }
            TrainEvent::Evaluated(eval) if self.is_evaluation_due(eval.step) => {
                self.evaluated = Some(eval.step);
                let epsilon = eval.epsilon.map(|epsilon| format!(", epsilon {epsilon:.3} so far"));
                ScreenLine::note(format!(
                    "step {}: loss {:.2} on held-out text{}",
                    eval.step,
                    eval.loss,
                    epsilon.unwrap_or_default()
                ))
            }
            TrainEvent::Skipped { step, what, deviations } => {
                return self.irregular_step(format!(
                    "step {step} is skipped: {what} is {deviations:.1} standard deviations above \
                     its mean"
                ));
            }
            TrainEvent::SpikeReproduced { step } => {
                return self.irregular_step(format!(
                    "step {step} has a spike. Repeating it gave the same bits, so the likely \
                     cause is the data or the optimizer"
                ));
            }
            TrainEvent::RolledBack { fault, step } => {
                ScreenLine::warning(format!("{fault}; rolling back to step {step}"))
            }
            TrainEvent::Exported { step, path } => {
                ScreenLine::note(format!("step {step}: exported {}", path.display()))
            }
            TrainEvent::Warning(text) => {
                return terminal::show(&ScreenLine::event_with_details(Tone::Warning, text));
            }
            TrainEvent::Evaluated(_)
            | TrainEvent::SourceEvaluated(_)
            | TrainEvent::Straggler(_)
            | TrainEvent::SampleDue(_)
            | TrainEvent::Saved { .. } => return,
        };
        terminal::show(&[line]);
    }

    /// Shows a sample that `train.sample_every` has asked for.
    pub fn sample(&self, step: u64, text: &str) {
        terminal::show(&[sample_after(step, text), ScreenLine::Blank]);
    }

    fn step(&mut self, step: u64, loss: f64, tokens_per_s: f64) {
        if let Some(sample) = self.sample_dir.take().and_then(|dir| SampleLog::read(&dir).pop()) {
            terminal::show(&[ScreenLine::sample(sample), ScreenLine::Blank]);
        }
        self.clock.note_step(step);
        let steps = self.clock.steps;
        let mut parts = vec![StatusPart::new(4, format!("step {step} of {steps}"))];
        if loss.is_finite() {
            parts.push(StatusPart::loss(0, *self.first_loss.get_or_insert(loss), loss));
        }
        parts.push(StatusPart::progress(1, self.clock.share_done()));
        parts.extend(self.clock.seconds_left().map(|seconds| StatusPart::time_left(2, seconds)));
        let speed = StatusPart::new(5, format_si(tokens_per_s, "") + " tokens/s");
        parts.push(speed.with_tone(Tone::Faint));
        self.line.set(parts);
    }

    /// The result shows the last evaluation.
    fn is_evaluation_due(&self, step: u64) -> bool {
        let steps = self.clock.steps;
        let interval = self.clock.own_steps() / SHOWN_EVALUATIONS;
        step < steps && self.evaluated.is_none_or(|last| step.abs_diff(last) >= interval)
    }

    fn irregular_step(&mut self, text: String) {
        self.irregular_steps += 1;
        match self.irregular_steps {
            1 => terminal::show(&[ScreenLine::warning(text)]),
            all if all.is_power_of_two() => {
                terminal::show(&[ScreenLine::warning(format!("{text} ({all} such steps so far)"))]);
            }
            _ => {}
        }
    }
}

/// Says what a job is about to train, and on what.
pub fn show_opening(job: &Job) -> Result<(), Failure> {
    let plan = job.plan();
    let parameters = format_si(plan.dims.parameters() as f64, "");
    let model = match plan.dims.lora {
        Some(_) => format!("an adapter for a model of {parameters} parameters"),
        None => format!("a model of {parameters} parameters"),
    };
    let data = summary::data_name(job);
    let mut lines = vec![ScreenLine::Heading(format!("Training {model} on {data}."))];
    let origin = job.start.parent_checkpoint().and(job.config().run.parent.as_ref());
    lines.extend(origin.map(|origin| ScreenLine::field("from", origin)));
    if job.explanations().iter().any(|it| it.key == "model.rope_type") {
        let context = format!("extended to {} tokens with YaRN", plan.train.seq_len);
        lines.push(ScreenLine::field("context", context));
    }
    let length = format!(
        "{} of {} tokens{}",
        count(plan.own_steps(), "step"),
        plan.tokens_per_step,
        summary::repetitions(plan, &job.loader)?
    );
    lines.push(ScreenLine::field("length", length));
    let mut device = job.device.kernels.describe().to_string();
    if job.ranks.bindings.len() > 1 {
        device += &format!("; {} ranks", job.ranks.bindings.len());
    }
    lines.push(ScreenLine::field("device", device));
    let privacy = summary::privacy(plan, job.loader.dataset());
    lines.extend(privacy.map(|privacy| ScreenLine::field("privacy", privacy)));
    lines.push(ScreenLine::field("page", live_page_path(&job.config().run.dir).display()));
    lines.push(ScreenLine::field(
        "to stop",
        "Ctrl-C writes a checkpoint, from which you can resume",
    ));
    lines.push(ScreenLine::Blank);
    terminal::show(&lines);
    Ok(())
}

/// Says how the run in `dir` has ended after `time`, and what to do next.
pub fn show_ending(
    outcome: &JobOutcome,
    dir: &Path,
    first_loss: Option<f64>,
    time: Duration,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let step = outcome.step;
    let mut lines = vec![ScreenLine::Blank];
    if let Some(text) = outcome.sample.as_deref().filter(|text| !text.is_empty()) {
        lines.extend([sample_after(step, text), ScreenLine::Blank]);
    }
    let time = format_duration(time.as_secs_f64().round());
    let steps = outcome.plan.train.steps;
    lines.push(ScreenLine::Heading(match outcome.ending {
        RunEnding::Stopped(by) => {
            format!("Stopped by {} after step {step} of {steps}.", stop_cause(by))
        }
        _ if outcome.loss.is_none() => "Nothing was left to do.".to_owned(),
        _ => format!("Trained up to step {step} in {time}."),
    }));
    if let Some((first, last)) = first_loss.zip(outcome.loss) {
        lines.push(ScreenLine::field("loss", format!("{first:.2} → {last:.2} in training")));
    }
    if let Some(eval) = outcome.evaluation.as_ref().filter(|_| outcome.is_finished()) {
        let text = format!("{:.2} on text that it has not trained on", eval.loss);
        lines.push(ScreenLine::field("held-out", text));
        for source in &outcome.source_evaluations {
            lines.push(ScreenLine::field("", format!("{:.2} on {}", source.loss, source.source)));
        }
    }
    lines.extend(outcome.answer_endings().map(|it| ScreenLine::field("answers", it)));
    if let Some(path) = &outcome.checkpoint {
        let text = format!("{} (state {})", path.display(), short_hash(outcome.state_hash));
        lines.push(ScreenLine::field("checkpoint", text));
    }
    lines.push(ScreenLine::field("page", live_page_path(dir).display()));
    terminal::show(&lines);
    summary::print_next(outcome, dir, out)
}

fn sample_after(step: u64, text: &str) -> ScreenLine {
    let label = if step == 0 { "At the start".to_owned() } else { format!("After step {step}") };
    ScreenLine::sample(neuroshard_page::Sample { label, text: text.to_owned() })
}

/// A run shows about this many of its evaluations. Its page has all.
const SHOWN_EVALUATIONS: u64 = 10;
