//! [`RunStatus`]: how a run is doing, from its small files and the ends of its metrics.

use std::io;
use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::files::DirLock;
use neuroshard_base::json_lines::JsonLines;
use neuroshard_base::metrics::{EvalRecord, MetricsRecord, RunDir, StepRecord};
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::{Manifest, SavedCheckpoint};
use neuroshard_model::Dims;
use serde::de::IgnoredAny;

use super::kind::checkpoints_directory;
use crate::config::RunConfig;
use crate::job::Error;
use crate::job::stored_config::{other_trained_config, read_stored_config};

/// How a run is doing. Reading it hashes nothing, and does not disturb the run.
#[derive(Debug)]
#[non_exhaustive]
pub struct RunStatus {
    /// Its settings.
    pub config: RunConfig,
    /// The sizes of its model.
    pub dims: Dims,
    /// Whether it is training.
    pub state: RunState,
    /// The error that has stopped it, with its remedy.
    pub failure: Option<Diagnostic>,
    /// The last step that it has taken, counting those of the run that it started from.
    pub step: u64,
    /// Its first step, if it has taken one.
    pub first_step: Option<StepRecord>,
    /// Its latest step.
    pub last_step: Option<StepRecord>,
    /// Its latest evaluation on held-out data.
    pub last_eval: Option<EvalRecord>,
    /// The steps of its checkpoints, in ascending order.
    pub checkpoints: Vec<u64>,
    /// The mean duration of its recent steps.
    seconds_per_step: Option<f64>,
    /// The newest checkpoint whose files are complete.
    #[doc(hidden)]
    pub latest: Option<SavedCheckpoint>,
}

/// Whether a run is training.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunState {
    /// This process, such as `process 4711 on node3`, is training it.
    Running(String),
    /// It has steps left, and nothing is training it.
    Stopped,
    /// It has a checkpoint of its last step.
    Finished,
}

impl RunStatus {
    /// Reads the status of the run directory `dir`.
    ///
    /// # Errors
    /// If its settings or its metrics cannot be read.
    pub fn read(dir: impl AsRef<Path>) -> Result<Self, Error> {
        let run = RunDir::new(dir.as_ref());
        // First, so that a run that ends meanwhile does not look stopped.
        let holder = DirLock::peek(run.path());
        let checkpoints_dir = checkpoints_directory(run.path())?;
        let checkpoints = checkpoint::list_steps(&checkpoints_dir)?;
        let open = |step: &u64| {
            let opened = SavedCheckpoint::open(&checkpoint::path_for_step(&checkpoints_dir, *step));
            opened.inspect_err(|error| tracing::warn!("{error}")).ok()
        };
        let latest = checkpoints.iter().rev().find_map(open);
        let config = read_config(&run, latest.as_ref().map(SavedCheckpoint::manifest))?;
        let path = run.metrics();
        let ends = MetricsEnds::read(&path).map_err(files::Error::new("read", &path))?;
        let saved_step = latest.as_ref().map(|saved| saved.manifest().progress.step);
        let state = match holder {
            Some(holder) => RunState::Running(holder.owner),
            None if saved_step >= Some(config.train.steps) => RunState::Finished,
            None => RunState::Stopped,
        };
        let last_step = ends.recent.last().copied();
        let seconds: f64 = ends.recent.iter().map(StepRecord::seconds).sum();
        Ok(Self {
            dims: config.model.dims()?,
            config,
            failure: (state == RunState::Stopped).then(|| run.read_failure()).flatten(),
            state,
            step: last_step.map(|last| last.step).max(saved_step).unwrap_or(0),
            first_step: ends.first,
            last_step,
            last_eval: ends.eval,
            checkpoints,
            seconds_per_step: (seconds > 0.0).then(|| seconds / ends.recent.len() as f64),
            latest,
        })
    }

    /// How long its remaining steps will take at its recent speed, up to a `train.stop_after` that
    /// is still ahead. `None` if it has failed.
    pub fn seconds_left(&self) -> Option<f64> {
        let train = &self.config.train;
        let is_ahead = train.stop_after > self.step
            || train.stop_after > 0 && matches!(self.state, RunState::Running(_));
        let end = if is_ahead { train.stop_after.min(train.steps) } else { train.steps };
        let steps = end.saturating_sub(self.step);
        self.seconds_per_step.filter(|_| self.failure.is_none()).map(|each| each * steps as f64)
    }

    /// Its newest checkpoint whose files are complete. Their bytes have not been hashed.
    pub fn latest_checkpoint(&self) -> Option<PathBuf> {
        self.latest.as_ref().map(|saved| saved.path().to_owned())
    }
}

/// The settings of a run, as far as its `newest` checkpoint does not contradict them.
fn read_config(run: &RunDir, newest: Option<&Manifest>) -> Result<RunConfig, Error> {
    let stored = read_stored_config(run, newest)?;
    let trained = newest.and_then(|newest| other_trained_config(run, &stored, newest));
    let mut config = trained.unwrap_or(stored);
    config.find_inputs(run.path());
    Ok(config)
}

/// The beginning and the end of `metrics.jsonl`, which may have millions of lines.
#[derive(Default)]
struct MetricsEnds {
    first: Option<StepRecord>,
    recent: Vec<StepRecord>,
    eval: Option<EvalRecord>,
}

impl MetricsEnds {
    fn read(path: &Path) -> io::Result<Self> {
        files::check_link(path)?;
        let size_bytes = match path.metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            metadata => metadata?.len(),
        };
        let records = |offset: u64, length: u64| -> io::Result<Vec<MetricsRecord>> {
            let mut lines = JsonLines::open(path, offset)?;
            let mut records = Vec::new();
            // A window may start within a line, which then does not parse.
            if offset > 0 {
                lines.read::<IgnoredAny>()?;
            }
            while lines.offset() < offset + length
                && let Some(record) = lines.read()?
            {
                match record {
                    Ok(record) => records.push(record),
                    Err(_) => tracing::warn!("{} has a damaged line", path.display()),
                }
            }
            Ok(records)
        };
        let mut window = FIRST_WINDOW_BYTES.min(size_bytes);
        let first = steps(&records(0, window)?).next();
        let mut last = records(size_bytes - window, window)?;
        let recent = steps(&last).collect();
        while last_eval(&last).is_none() && window < size_bytes.min(MAX_WINDOW_BYTES) {
            window = size_bytes.min(8 * window);
            last = records(size_bytes - window, window)?;
        }
        Ok(Self { first, recent, eval: last_eval(&last) })
    }
}

fn steps(records: &[MetricsRecord]) -> impl Iterator<Item = StepRecord> {
    records.iter().filter_map(|record| match record {
        MetricsRecord::Step(step) => Some(*step),
        _ => None,
    })
}

fn last_eval(records: &[MetricsRecord]) -> Option<EvalRecord> {
    records.iter().rev().find_map(|record| match record {
        MetricsRecord::Eval(eval) => Some(*eval),
        _ => None,
    })
}

/// About a hundred steps.
const FIRST_WINDOW_BYTES: u64 = 32 << 10;
/// About 60,000 steps, which is longer than any useful interval between evaluations.
const MAX_WINDOW_BYTES: u64 = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_distant_evaluation_is_found_and_a_torn_line_is_skipped() {
        let step = |n: u64| format!("{{\"kind\":\"step\",\"step\":{n},\"loss\":{n}}}\n");
        let mut text = String::from_iter((1..=5000).map(step));
        text += "{\"kind\":\"eval\",\"step\":5000,\"loss\":2.5}\n";
        text.extend((5001..=9000).map(step));
        text += "{\"kind\":\"step\",\"step\":9001,\"lo";
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("metrics.jsonl");
        std::fs::write(&path, text).unwrap();
        let ends = MetricsEnds::read(&path).unwrap();
        assert_eq!(ends.first.unwrap().step, 1);
        assert_eq!(ends.recent.last().unwrap().step, 9000);
        assert_eq!(ends.eval.unwrap().loss, 2.5);
    }
}
