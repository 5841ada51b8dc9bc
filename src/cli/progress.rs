//! Prints a run's progress to stderr, as the timestamped lines of a log.

use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use neuroshard_base::plot::format_duration;
use neuroshard_data::Dataset;
use neuroshard_train::collective;
use neuroshard_train::train::{Observer, TrainEvent};

use super::events::utc_time;
use super::output::print_to_stderr;
use super::summary;
use super::terminal::{self, StatusLine};
use crate::job::Job;

#[derive(Debug)]
pub struct ProgressPrinter {
    clock: StepClock,
    checkpoint_bytes: u64,
    /// Whether evaluations read only some of the held-out sequences.
    is_loss_estimated: bool,
    started: Instant,
    last_line: Option<Instant>,
    /// The seconds of the first steps, until they have given a forecast.
    first_steps_s: Option<Vec<f64>>,
    /// The startup notice, which the first event cancels.
    starting: Option<SlowNotice>,
}

/// Estimates how long the remaining steps of a run will take.
#[derive(Debug)]
pub struct StepClock {
    /// The step at which the run began, and the one after which it ends.
    start: u64,
    pub steps: u64,
    /// When the run must end, with or without all steps.
    deadline: Option<Instant>,
    /// The first step of this process, and when it ended.
    first: Option<(u64, Instant)>,
    /// The last completed step.
    done: u64,
}

impl StepClock {
    pub fn new(job: &Job) -> Self {
        let start = job.plan().parent.map_or(0, |parent| parent.step);
        let steps = job.plan().train.stop_after;
        Self { start, steps, deadline: job.deadline, first: None, done: 0 }
    }

    pub fn note_step(&mut self, step: u64) {
        self.done = step;
        self.first.get_or_insert((step, Instant::now()));
    }

    /// The steps of the run, without those of the run that it started from.
    pub fn own_steps(&self) -> u64 {
        self.steps.saturating_sub(self.start)
    }

    /// The share of those that is done, from 0 to 1.
    pub fn share_done(&self) -> f64 {
        self.done.saturating_sub(self.start) as f64 / self.own_steps().max(1) as f64
    }

    /// Estimated from the steps of this process.
    pub fn seconds_left(&self) -> Option<f64> {
        let (first, since) = self.first?;
        let steps = self.done.checked_sub(first).filter(|steps| *steps > 0)?;
        let each = since.elapsed().as_secs_f64() / steps as f64;
        let left = each * self.steps.saturating_sub(self.done) as f64;
        let until_deadline = self.deadline.map_or(f64::INFINITY, |end| {
            end.saturating_duration_since(Instant::now()).as_secs_f64()
        });
        Some(left.min(until_deadline))
    }
}

impl ProgressPrinter {
    /// A printer for `job`, which is about to train.
    pub fn new(job: &Job) -> Self {
        let plan = job.plan();
        let dataset = job.loader.dataset();
        let has_more = |part: &Dataset| {
            part.num_heldout(plan.train.seq_len).is_ok_and(|all| all > plan.train.eval_sequences)
        };
        let is_loss_estimated = match dataset.sources() {
            [] => has_more(dataset),
            sources => sources.iter().any(|source| has_more(&source.dataset)),
        };
        Self {
            clock: StepClock::new(job),
            checkpoint_bytes: BYTES_PER_PARAMETER * plan.dims.trainable_parameters(),
            is_loss_estimated,
            started: Instant::now(),
            last_line: None,
            first_steps_s: Some(Vec::new()),
            starting: Some(SlowNotice::new(summary::first_task(job))),
        }
    }

    fn line(&self, text: &str) {
        print_to_stderr(format_args!("{}  {text}{}\n", utc_time(), self.times()));
    }

    /// Time since the start and to the end, for logs.
    fn times(&self) -> String {
        let elapsed = format_duration(self.started.elapsed().as_secs_f64().round());
        match self.clock.seconds_left() {
            Some(left) => format!("  ({elapsed} elapsed, {} left)", format_duration(left.round())),
            None => format!("  ({elapsed} elapsed)"),
        }
    }

    fn step(&mut self, step: u64, step_ms: f64, numbers: String) {
        let is_first = self.clock.first.is_none();
        self.clock.note_step(step);
        if step == self.clock.steps
            || self.last_line.is_none_or(|t| t.elapsed().as_secs() >= SECONDS_PER_LINE)
        {
            self.last_line = Some(Instant::now());
            self.line(&format!("step {step:>6}/{}  {numbers}", self.clock.steps));
        }
        if is_first {
            self.check_kill_timeout(step_ms / 1e3);
        }
        self.forecast_once(step_ms / 1e3);
    }

    /// Says how long the run will take, as soon as its first steps tell.
    fn forecast_once(&mut self, step_s: f64) {
        let Some(steps_s) = &mut self.first_steps_s else { return };
        steps_s.push(step_s);
        let until_deadline = |end: Instant| end.saturating_duration_since(Instant::now());
        let left = self.clock.steps.saturating_sub(self.clock.done);
        if let Some(text) = forecast(steps_s, left, self.clock.deadline.map(until_deadline)) {
            self.first_steps_s = None;
            self.line(&text);
        }
    }

    /// Warns if `mpirun` would kill the ranks before they can write a checkpoint.
    fn check_kill_timeout(&self, step_s: f64) {
        let Some(timeout) = collective::open_mpi_kill_timeout() else { return };
        if let Some(words) = kill_timeout_advice(timeout, step_s, self.checkpoint_bytes) {
            self.line(&words);
        }
    }

    /// Prints a text sample from the current model.
    pub fn sample(&self, step: u64, text: &str) {
        self.line(&format!("step {step:>6}  sample:"));
        print_to_stderr(summary::indented_sample(text) + "\n");
    }
}

impl Observer for ProgressPrinter {
    fn observe(&mut self, event: &TrainEvent<'_>) {
        self.starting = None;
        match event {
            TrainEvent::Resuming { step, path } => {
                self.line(&format!("step {step:>6}  continuing from {}", path.display()));
            }
            TrainEvent::Step(step) => {
                let numbers = format!(
                    "loss {:.4}  lr {:.2e}  |g| {:.3}  {:.0} tokens/s",
                    step.loss, step.lr, step.grad_norm, step.tokens_per_s
                );
                self.step(step.step, step.step_ms, numbers);
            }
            TrainEvent::Skipped { step, what, deviations } => self.line(&format!(
                "step {step:>6}  skipped: {what} is {deviations:.1} standard deviations \
                 above its mean"
            )),
            TrainEvent::SpikeReproduced { step } => self.line(&format!(
                "step {step:>6}  loss or gradient spike: repeating it gave the same bits, so the \
                 likely cause is the data or the optimizer"
            )),
            TrainEvent::RolledBack { fault, step } => {
                self.line(&format!("warning: {fault}; rolling back to step {step}"));
            }
            TrainEvent::Straggler(_) => {}
            TrainEvent::Evaluated(eval) => {
                let epsilon = eval.epsilon.map(|epsilon| format!(", epsilon {epsilon:.3} so far"));
                let estimate = if self.is_loss_estimated { " (estimate)" } else { "" };
                self.line(&format!(
                    "step {:>6}  held-out loss {:.4}{estimate}, perplexity {:.2}{}",
                    eval.step,
                    eval.loss,
                    eval.perplexity,
                    epsilon.unwrap_or_default()
                ));
            }
            TrainEvent::SourceEvaluated(eval) => {
                self.line(&format!(
                    "step {:>6}  loss {:.4} on {}",
                    eval.step, eval.loss, eval.source
                ));
            }
            TrainEvent::SampleDue(_) => {}
            TrainEvent::Saved { step, path, hash } => {
                let short = &hash.to_string()[..16];
                self.line(&format!("step {step:>6}  saved {} (state {short})", path.display()));
            }
            TrainEvent::Exported { step, path } => {
                self.line(&format!("step {step:>6}  exported {}", path.display()));
            }
            TrainEvent::Warning(text) => self.line(&format!("warning: {text}")),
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
                print_to_stderr(format_args!("{}  {text}\n", utc_time()));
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
fn kill_timeout_advice(timeout: Duration, step_s: f64, checkpoint_bytes: u64) -> Option<String> {
    // It waits twice: before SIGTERM, and before SIGKILL.
    let given = 2.0 * timeout.as_secs_f64();
    let needed = step_s + checkpoint_bytes as f64 / SLOW_DISK_BYTES_PER_S;
    // No more than necessary, because mpirun also waits this long after every failure.
    let seconds = (needed.ceil() as u64).max(10);
    (needed > given).then(|| {
        format!(
            "warning: mpirun kills the ranks {} after Ctrl-C, but a step and a checkpoint can \
             take {}. To keep the run, set this before the next mpirun:\n    \
             export OMPI_MCA_odls_base_sigkill_timeout={seconds} \
             PRTE_MCA_odls_base_sigkill_timeout={seconds}\n   ",
            format_duration(given),
            format_duration(needed)
        )
    })
}

/// The shortest time between two plain lines.
const SECONDS_PER_LINE: u64 = 2;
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
        let words = kill_timeout_advice(second, 0.5, 10_000_000_000).unwrap();
        assert!(words.contains("export OMPI_MCA_odls_base_sigkill_timeout=101"), "{words}");
        assert!(kill_timeout_advice(second, 5.0, 0).unwrap().contains("timeout=10 "));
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
