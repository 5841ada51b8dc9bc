//! The view of a run's events: it passes them on, and folds the frequent ones.

use std::path::PathBuf;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use neuroshard_base::event::{Event, Notice};
use neuroshard_base::metrics::StepRecord;
use neuroshard_base::units::{format_duration, format_si};
use neuroshard_collective as collective;
use neuroshard_page::SampleLog;
use neuroshard_run::job::Job;
use neuroshard_train::TrainEvent;

use super::events;
use super::terminal::{self, ScreenLine, StatusLine, StatusPart, Tone};
use crate::job::StopSignal;

/// Shows the progress of a job, until it is dropped.
#[derive(Debug)]
pub struct JobProgress {
    line: StatusLine,
    /// The step at which the run began, and the one after which it ends.
    start: u64,
    end: u64,
    /// When the run must end, with or without all steps.
    deadline: Option<Instant>,
    checkpoint_bytes: u64,
    /// The first step of this job, and when it ended.
    first: Option<(StepRecord, Instant)>,
    /// When a step was last logged.
    logged_at: Option<Instant>,
    /// The seconds of the first steps, until they have given a forecast.
    first_steps_s: Option<Vec<f64>>,
    /// The run's directory, until the sample of its start has been looked for.
    pub sample_dir: Option<PathBuf>,
    /// The step of the last evaluation that a terminal has shown.
    evaluated: Option<u64>,
    /// The skipped steps and spikes so far. A terminal shows ever fewer of them.
    irregular_steps: u64,
    /// The startup notice, which the first event cancels.
    starting: Option<SlowNotice>,
}

impl JobProgress {
    /// A view of `job`, which is about to train.
    pub fn new(job: &Job, stop: &StopSignal) -> Self {
        let plan = job.plan();
        let task = match job.resolved.is_from_scratch() {
            true => "initializing the weights and running the first step",
            false => "loading the checkpoint",
        };
        Self {
            line: StatusLine::until(stop),
            start: job.config().run.parent.as_ref().and(plan.parent).map_or(0, |it| it.step),
            end: plan.train.stop_after,
            deadline: job.deadline,
            checkpoint_bytes: BYTES_PER_PARAMETER * plan.dims.trainable_parameters(),
            first: None,
            logged_at: None,
            first_steps_s: Some(Vec::new()),
            // With `train.sample_every`, the job reports the first sample like the others.
            sample_dir: (plan.train.sample_every == 0).then(|| job.config().run.dir.clone()),
            evaluated: None,
            irregular_steps: 0,
            starting: Some(SlowNotice::new(task)),
        }
    }

    pub fn observe(&mut self, event: &TrainEvent<'_>) {
        if self.starting.take().is_some() {
            self.line.set(vec![StatusPart::new(0, "running the first step")]);
        }
        let is_shown = match event {
            TrainEvent::Step(record) => return self.step(record),
            TrainEvent::Evaluated(eval) => self.is_evaluation_due(eval.step),
            TrainEvent::Skipped { .. } | TrainEvent::SpikeReproduced { .. } => {
                self.irregular_steps += 1;
                self.irregular_steps.is_power_of_two()
            }
            _ => true,
        };
        if is_shown { events::report(event) } else { events::log(event) }
    }

    /// The ending has the last evaluation.
    fn is_evaluation_due(&mut self, step: u64) -> bool {
        let interval = self.end.saturating_sub(self.start) / SHOWN_EVALUATIONS;
        let is_due = self.evaluated.is_none_or(|last| step.abs_diff(last) >= interval);
        if is_due {
            self.evaluated = Some(step);
        }
        is_due && step < self.end
    }

    /// Folds a step into the status line or, without one, logs one every few seconds.
    fn step(&mut self, record: &StepRecord) {
        if let Some(sample) = self.sample_dir.take().and_then(|dir| SampleLog::read(&dir).pop()) {
            events::show(&[ScreenLine::sample(sample), ScreenLine::Blank]);
        }
        if self.first.is_none() {
            self.first = Some((*record, Instant::now()));
            let advice =
                |timeout| kill_timeout_advice(timeout, record.seconds(), self.checkpoint_bytes);
            if let Some(advice) = collective::open_mpi_kill_timeout().and_then(advice) {
                events::report(&advice);
            }
        }
        let left = self.seconds_left(record.step);
        if terminal::has_status_line() {
            return self.line.set(self.status_parts(record, left));
        }
        if record.step == self.end || self.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            self.logged_at = Some(Instant::now());
            let left = left.map(|seconds| format!(", {} left", format_duration(seconds.round())));
            let done = 100.0 * self.share_done(record.step);
            let progress = format!("{:.0}% done{}", done.floor(), left.unwrap_or_default());
            events::report(&TrainEvent::Step(record).notice().detail(progress));
        }
        self.forecast_once(record);
    }

    fn status_parts(&self, record: &StepRecord, seconds_left: Option<f64>) -> Vec<StatusPart> {
        let mut parts = vec![StatusPart::new(4, format!("step {} of {}", record.step, self.end))];
        if let Some((first, _)) = self.first.filter(|_| record.loss.is_finite()) {
            parts.push(StatusPart::loss(0, first.loss, record.loss));
        }
        parts.push(StatusPart::progress(1, self.share_done(record.step)));
        parts.extend(seconds_left.map(|seconds| StatusPart::time_left(2, seconds)));
        let speed = StatusPart::new(5, format_si(record.tokens_per_s, "") + " tokens/s");
        parts.push(speed.with_tone(Tone::Faint));
        parts
    }

    /// The share of the run's own steps that is done after `step`, from 0 to 1.
    fn share_done(&self, step: u64) -> f64 {
        step.saturating_sub(self.start) as f64 / self.end.saturating_sub(self.start).max(1) as f64
    }

    /// Estimated from the steps of this job, up to `step`.
    fn seconds_left(&self, step: u64) -> Option<f64> {
        let (first, since) = self.first?;
        let steps = step.checked_sub(first.step).filter(|steps| *steps > 0)?;
        let each = since.elapsed().as_secs_f64() / steps as f64;
        let left = each * self.end.saturating_sub(step) as f64;
        Some(self.until_deadline().map_or(left, |limit| left.min(limit.as_secs_f64())))
    }

    fn until_deadline(&self) -> Option<Duration> {
        self.deadline.map(|end| end.saturating_duration_since(Instant::now()))
    }

    /// Says how long the run will take, as soon as its first steps tell.
    fn forecast_once(&mut self, record: &StepRecord) {
        let time_limit = self.until_deadline();
        let Some(steps_s) = &mut self.first_steps_s else { return };
        steps_s.push(record.seconds());
        if let Some(text) = forecast(steps_s, self.end.saturating_sub(record.step), time_limit) {
            self.first_steps_s = None;
            events::report(&Notice::routine(text));
        }
    }
}

/// Prints what is happening if it takes longer than a second. Dropping it cancels that.
#[derive(Debug)]
pub struct SlowNotice {
    /// The thread exits when this is dropped.
    _under_way: mpsc::Sender<()>,
    /// On a terminal, this says it instead.
    _line: StatusLine,
}

impl SlowNotice {
    /// Starts the timer for the phase `what`.
    pub fn new(what: &str) -> Self {
        let (under_way, end) = mpsc::channel();
        let text = format!("{what} ...");
        let line = StatusLine::saying(&text);
        // If no thread can be started, nothing is printed.
        let _ = thread::Builder::new().name("notice".into()).spawn(move || {
            let is_slow = end.recv_timeout(NOTICE_DELAY) == Err(mpsc::RecvTimeoutError::Timeout);
            if is_slow && !terminal::has_status_line() {
                events::report(&Notice::routine(text));
            }
        });
        Self { _under_way: under_way, _line: line }
    }
}

/// How long `left` more steps will take, if the first ones, which took `steps_s`, are enough to
/// tell. The very first also touches the memory for the first time, and counts only if it is long.
fn forecast(steps_s: &[f64], left: u64, time_limit: Option<Duration>) -> Option<String> {
    if left == 0 || steps_s.len() < FORECAST_STEPS && steps_s.iter().sum::<f64>() < FORECAST_S {
        return None;
    }
    let warm = &steps_s[usize::from(steps_s.len() > 1)..];
    let seconds = (warm.iter().sum::<f64>() / warm.len() as f64 * left as f64).ceil();
    let end = match time_limit.map(|limit| limit.as_secs_f64().round()) {
        Some(limit) if limit < seconds => {
            format!("the time limit stops it in {}, with a checkpoint", format_duration(limit))
        }
        _ => "Ctrl-C stops it with a checkpoint".to_owned(),
    };
    Some(format!("the remaining steps will take about {}; {end}", format_duration(seconds)))
}

/// Advice for the next start, if `mpirun` kills the ranks before a step and its checkpoint finish.
fn kill_timeout_advice(timeout: Duration, step_s: f64, checkpoint_bytes: u64) -> Option<Notice> {
    // It waits twice: before SIGTERM, and before SIGKILL.
    let given = 2.0 * timeout.as_secs_f64();
    let needed = step_s + checkpoint_bytes as f64 / SLOW_DISK_BYTES_PER_S;
    // No more than necessary, because mpirun also waits this long after every failure.
    let seconds = (needed.ceil() as u64).max(10);
    (needed > given).then(|| {
        let text = format!(
            "mpirun kills the ranks {} after Ctrl-C, but a step and a checkpoint can take {}",
            format_duration(given),
            format_duration(needed)
        );
        let command = format!(
            "export OMPI_MCA_odls_base_sigkill_timeout={seconds} \
             PRTE_MCA_odls_base_sigkill_timeout={seconds}"
        );
        Notice::warning(text).suggest("to keep the run, set this before the next mpirun", command)
    })
}

/// The shortest time between two steps in a log.
const LOG_INTERVAL: Duration = Duration::from_secs(2);
/// A terminal shows about this many of a run's evaluations. Its page has all.
const SHOWN_EVALUATIONS: u64 = 10;
/// The forecast comes after this many steps, or sooner once they have taken this many seconds.
const FORECAST_STEPS: usize = 4;
const FORECAST_S: f64 = 5.0;
/// Phases that take longer are announced.
const NOTICE_DELAY: Duration = Duration::from_secs(1);
/// A weight and its two moments, in f32.
const BYTES_PER_PARAMETER: u64 = 12;
/// The write throughput of a busy network file system.
const SLOW_DISK_BYTES_PER_S: f64 = 100e6;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_mpirun_kill_timeout_gets_advice() {
        let second = Duration::from_secs(1);
        assert_eq!(kill_timeout_advice(second, 0.5, 1 << 20), None);
        assert_eq!(kill_timeout_advice(60 * second, 10.0, 5 << 30), None);
        let words = kill_timeout_advice(second, 0.5, 10_000_000_000).unwrap().to_string();
        assert!(words.contains("export OMPI_MCA_odls_base_sigkill_timeout=101"), "{words}");
        assert!(kill_timeout_advice(second, 5.0, 0).unwrap().to_string().contains("timeout=10 "));
    }

    #[test]
    fn the_forecast_leaves_out_a_slow_first_step() {
        let about = |seconds| format!("about {};", format_duration(seconds));
        assert_eq!(forecast(&[2.0, 0.5], 100, None), None);
        assert!(forecast(&[2.0, 0.5, 0.5, 0.5], 100, None).unwrap().contains(&about(50.0)));
        let limited = forecast(&[30.0], 100, Some(Duration::from_secs(600))).unwrap();
        assert!(limited.contains(&about(3000.0)) && limited.contains("time limit"), "{limited}");
        assert_eq!(forecast(&[30.0], 0, None), None);
    }
}
