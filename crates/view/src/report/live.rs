//! [`LivePage`]: the page that a run keeps in its directory while it trains.
//!
//! A thread of its own reads only the new lines of `metrics.jsonl`, and keeps a bounded selection
//! of them, so the cost of a page does not grow with the run.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::json_lines::LineCursor;
use neuroshard_base::metrics::RunDir;
use neuroshard_base::{error_chain, files};
use neuroshard_formats::checkpoint::list_steps;
use neuroshard_page::{Fact, Page, Refresh};
use neuroshard_run::job;
use neuroshard_run::job::{JobEvent, JobOutcome, RunState, command_line};
use neuroshard_train::TrainEvent;

use super::condition::RunCondition;
use super::steps::Steps;
use super::training::TrainingRun;
use super::{find, page};

/// The path of the page that `neuroshard train` keeps in the run directory `dir`.
pub fn live_page_path(dir: &Path) -> PathBuf {
    dir.join("index.html")
}

/// Keeps [`live_page_path`] up to date. Show it the events of rank 0, and then the result.
///
/// It never blocks a step, and a page that cannot be written only causes a warning.
#[derive(Debug, Default)]
pub struct LivePage {
    /// The writer, until it has a thread.
    idle: Option<PageWriter>,
    running: Option<(Sender<Notice>, JoinHandle<()>)>,
    /// The run's last step. A job that ends earlier, at `train.stop_after`, leaves it unfinished.
    last_step: u64,
}

/// What the writer cannot learn from the run's files.
#[derive(Debug)]
enum Notice {
    Fault(String),
    Ended { state: RunState, failure: Option<Diagnostic> },
}

impl LivePage {
    /// Takes note of an event.
    pub fn observe(&mut self, event: JobEvent<'_>) {
        match event {
            // A pool starts a new job whenever its machines change.
            JobEvent::Started(job) if self.running.is_none() => {
                self.last_step = job.config().train.steps;
                let state = RunState::Running(format!("process {}", std::process::id()));
                let condition = RunCondition::new(job.config(), &job.plan().dims, state);
                self.idle = Some(PageWriter::new(&job.config().run.dir, condition));
            }
            // Before these, the directory may still be refused, or belong to another process.
            JobEvent::Train(TrainEvent::Step(_) | TrainEvent::Evaluated(_)) => self.start(),
            JobEvent::Train(TrainEvent::RolledBack { fault, .. }) => {
                self.start();
                if let Some((notices, _)) = &self.running {
                    _ = notices.send(Notice::Fault(fault.to_string()));
                }
            }
            _ => {}
        }
    }

    /// Writes the last page of this process. `Ok(None)` is a run that was stopped without an
    /// outcome.
    pub fn finish(self, result: Result<Option<&JobOutcome>, &job::Error>) {
        let Some((notices, thread)) = self.running else { return };
        let is_finished = matches!(result, Ok(Some(outcome)) if outcome.step >= self.last_step);
        let state = if is_finished { RunState::Finished } else { RunState::Stopped };
        let failure = result.err().map(Diagnose::diagnose);
        _ = notices.send(Notice::Ended { state, failure });
        // The file system may be down, which must not keep the process alive.
        let deadline = Instant::now() + MAX_FINAL_WAIT;
        while !thread.is_finished() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(2));
        }
    }

    fn start(&mut self) {
        let Some(writer) = self.idle.take() else { return };
        let (notices, receiver) = mpsc::channel();
        match thread::Builder::new().name("page".into()).spawn(move || writer.run(&receiver)) {
            Ok(thread) => self.running = Some((notices, thread)),
            Err(error) => tracing::warn!("cannot start the thread for the run's page: {error}"),
        }
    }
}

#[derive(Debug)]
struct PageWriter {
    run: TrainingRun,
    cursor: LineCursor,
    /// The latest evaluation whose scores were read, and when it is worth reading them again.
    scored: (Option<u64>, Instant),
    has_warned: bool,
}

impl PageWriter {
    fn new(dir: &Path, condition: RunCondition) -> Self {
        let name = find::run_names(&[dir.to_owned()]).concat();
        Self {
            run: TrainingRun::new(dir, name, condition),
            cursor: LineCursor::default(),
            scored: (None, Instant::now()),
            has_warned: false,
        }
    }

    fn run(mut self, notices: &Receiver<Notice>) {
        self.run.read_settings(None);
        loop {
            let pause = self.write();
            match notices.recv_timeout(pause) {
                Ok(Notice::Fault(fault)) => self.run.condition.faults.push(fault),
                Ok(Notice::Ended { state, failure }) => {
                    let checkpoints = list_steps(&RunDir::new(&self.run.dir).checkpoints());
                    self.run.condition.lacks_checkpoint = checkpoints.is_ok_and(|it| it.is_empty());
                    self.run.condition.state = Some(state);
                    self.run.condition.failure = failure;
                    self.scored = (None, Instant::now());
                    self.write();
                    return;
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Adds the new records. Starts over if a rollback has truncated the file.
    fn read_new_metrics(&mut self, path: &Path) -> io::Result<()> {
        if self.cursor.is_stale(path) {
            self.cursor = LineCursor::default();
            self.run.steps = Steps::default();
        }
        self.cursor.read_new(path, |record| self.run.steps.push(self.run.privacy.redact(record)))
    }

    /// Reads the scores after an evaluation. That reads whole files, so a long run does it rarely.
    fn read_new_scores(&mut self) {
        let step = self.run.steps.evals.last().map(|eval| eval.step);
        let begun = Instant::now();
        if (step != self.scored.0 || step.is_none()) && begun >= self.scored.1 {
            self.run.read_scores();
            self.scored = (step, begun + PAUSE_FACTOR * begun.elapsed());
        }
    }

    /// Writes the page, and returns how long to wait before the next one.
    fn write(&mut self) -> Duration {
        let metrics = RunDir::new(&self.run.dir).metrics();
        let read = self.read_new_metrics(&metrics);
        let grown_to = self.run.steps.curves.growths.last().map(|point| point.y as u64);
        if grown_to > self.run.condition.parameters {
            self.run.condition.parameters = grown_to;
            self.run.read_settings(None);
        }
        self.read_new_scores();
        let begun = Instant::now();
        let page = Page { refresh: refresh(&self.run), ..page::of_run(&self.run, &self.run.name) };
        let html = page.render();
        let pause = (PAUSE_FACTOR * begun.elapsed()).clamp(MIN_PAUSE, MAX_PAUSE);
        let path = live_page_path(&self.run.dir);
        let written = read
            .map_err(files::Error::new("read", &metrics))
            .and_then(|()| replace_once(&path, &html));
        if let Err(error) = written
            && !std::mem::replace(&mut self.has_warned, true)
        {
            tracing::warn!("the run's page is not up to date: {}", error_chain::one_line(&error));
        }
        pause
    }
}

/// Like [`files::replace`], but does not wait for a full disk: the next page is the retry.
fn replace_once(path: &Path, html: &str) -> Result<(), files::Error> {
    let draft = files::draft_path(path);
    let mut file = files::create_draft(path)?;
    let written = file.write_all(html.as_bytes()).map_err(files::Error::new("write", path));
    let published = written.and_then(|()| files::publish_file(&file, &draft, path));
    published.inspect_err(|_| _ = std::fs::remove_file(&draft))
}

/// A page that is open must follow a run that resumes, so only that of a finished run is final.
fn refresh(run: &TrainingRun) -> Refresh {
    if run.is_finished() {
        return Refresh::Never;
    }
    let if_stale = Fact::new("run", "Training may have been killed.")
        .detail("Check whether it is still running:")
        .fix_with(&command_line(["status", &run.dir.to_string_lossy()]));
    let stale_after = if run.condition.is_running() { 3 * MAX_PAUSE } else { Duration::MAX };
    Refresh::Every { period: MIN_PAUSE, stale_after, if_stale }
}

/// The thread rests this many times as long as a page took, and so uses 0.2% of one core.
const PAUSE_FACTOR: u32 = 500;
const MIN_PAUSE: Duration = Duration::from_secs(3);
const MAX_PAUSE: Duration = Duration::from_secs(30);
const MAX_FINAL_WAIT: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use std::fs;
    use std::ops::RangeInclusive;

    use super::*;

    fn running() -> RunCondition {
        RunCondition { state: Some(RunState::Running("a test".into())), ..RunCondition::default() }
    }

    fn lines(steps: RangeInclusive<u64>, loss: f64) -> String {
        let line = |step: u64| {
            let skipped = step % 1000 == 2;
            format!("{{\"kind\":\"step\",\"step\":{step},\"loss\":{loss},\"skipped\":{skipped}}}\n")
        };
        steps.map(line).collect()
    }

    #[test]
    fn the_log_is_followed_in_bounded_memory_and_through_a_rollback() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("metrics.jsonl");
        let mut writer = PageWriter::new(dir.path(), running());
        let mut read = |text: String| {
            fs::write(&path, text).unwrap();
            writer.read_new_metrics(&path).unwrap();
            let steps = &writer.run.steps;
            assert!(steps.steps.len().max(steps.curves.loss.len()) <= 4096);
            (steps.totals.steps, steps.totals.skipped, steps.steps.last().unwrap().0.loss)
        };
        assert_eq!(read(lines(1..=10, 5.0) + "{\"kind\":\"st"), (10, 1, 5.0));
        assert_eq!(read(lines(1..=5000, 5.0)), (5000, 5, 5.0));
        // The run was rolled back, and has already passed the step that was read last.
        assert_eq!(read(lines(1..=4000, 5.0) + &lines(4001..=5100, 4.0)), (5100, 6, 4.0));
        assert_eq!(read(lines(1..=7, 5.0)), (7, 1, 5.0));
    }

    #[test]
    fn a_page_is_live_until_the_run_finishes_and_replaces_a_planted_link() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::write(dir.join("metrics.jsonl"), lines(1..=10, 5.0)).unwrap();
        fs::write(dir.join("victim"), "untouched").unwrap();
        std::os::unix::fs::symlink("victim", live_page_path(dir)).unwrap();
        let html = || fs::read_to_string(live_page_path(dir)).unwrap();
        let mut writer = PageWriter::new(dir, running());
        writer.write();
        assert!(html().contains("data-period-ms"));
        assert_eq!(fs::read_to_string(dir.join("victim")).unwrap(), "untouched");

        let (notices, receiver) = mpsc::channel();
        notices.send(Notice::Fault("rank 1 miscomputed".into())).unwrap();
        let failure = Some("the disk is full".into());
        notices.send(Notice::Ended { state: RunState::Stopped, failure }).unwrap();
        writer.run(&receiver);
        assert!(html().contains("rank 1 miscomputed") && html().contains("the disk is full"));
        assert!(html().contains("data-period-ms") && !html().contains("data-stale-ms=\"90000\""));

        notices.send(Notice::Ended { state: RunState::Finished, failure: None }).unwrap();
        PageWriter::new(dir, running()).run(&receiver);
        assert!(!html().contains("<script"));
    }
}
