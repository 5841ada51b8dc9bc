//! The curves of the whole run. The node logs them in its directory like a run's metrics, with one
//! step per round, so that `status --out` and TensorBoard can read them.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_base::json_lines::LineCursor;
use neuroshard_base::metrics::{EventFile, MetricsRecord, RunDir, StepLog};
use neuroshard_page::Points;
use serde::{Deserialize, Serialize};

/// The TensorBoard tags of the curves.
pub const TRAINING_LOSS: &str = "train/loss";
pub const HELDOUT_LOSS: &str = "eval/loss";
pub const LEARNING_RATE: &str = "train/learning_rate";
pub const THROUGHPUT: &str = "speed/tokens_per_s";
/// Followed by the name of a dataset of a mixture.
pub const SOURCE_LOSS: &str = "eval_loss/";

/// The log in bounded memory, for the dashboard.
#[derive(Debug, Default)]
pub struct Curves {
    /// By tag.
    pub series: BTreeMap<String, Points>,
    /// The newest annotations, in order.
    pub annotations: Vec<Annotation>,
    /// The last evaluation.
    pub heldout: Option<HeldoutLoss>,
    /// The losses of the sources, which precede their evaluation.
    sources: BTreeMap<String, f64>,
    /// The step of the last round: its number plus one.
    pub last_step: u64,
}

/// The loss of the outer weights on held-out data, as measured by this member's trainer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HeldoutLoss {
    /// The number of rounds behind these weights.
    pub rounds: u64,
    /// In nats per token; `None` if it is not finite.
    pub loss: Option<f64>,
    /// The same for each dataset of a mixture.
    pub sources: BTreeMap<String, f64>,
}

/// An amendment or a rollback: a line that other readers of the log skip.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename = "annotation")]
pub struct Annotation {
    pub step: u64,
    pub label: String,
}

/// Appends to the log. Failures only lose curves, so they do not stop the node.
pub(super) struct CurveLog {
    dir: PathBuf,
    log: Option<StepLog>,
    /// Created with the first record, so that a restart loop leaves no empty files.
    events: Option<EventFile>,
    pub curves: Curves,
}

impl CurveLog {
    /// Reads the log in a node's directory, and continues it.
    pub fn open(dir: &Path) -> Self {
        let path = RunDir::new(dir).metrics();
        let mut curves = Curves::default();
        let log = files::retry(&path, || -> io::Result<_> {
            let log = StepLog::resume(&path, u64::MAX)?;
            curves = Curves::default();
            curves.read_new(&path, &mut LineCursor::default())?;
            Ok(log)
        });
        let log = log.inspect_err(|error| warn(dir, error)).ok();
        Self { dir: dir.to_owned(), log, events: None, curves }
    }

    pub fn add(&mut self, record: &MetricsRecord) {
        let first_new = self.curves.last_step + 1;
        self.curves.add(record);
        _ = self.write(record, first_new).inspect_err(|error| warn(&self.dir, error));
    }

    fn write(&mut self, record: &MetricsRecord, first_new: u64) -> io::Result<()> {
        if let Some(log) = &mut self.log {
            log.append(record);
        }
        let events = match &mut self.events {
            Some(events) => events,
            None => self.events.insert(EventFile::create(&self.dir, first_new)?),
        };
        let mut scalars = record.scalars();
        scalars.retain(|(_, value)| value.is_finite());
        events.append(record.step(), &scalars);
        Ok(())
    }

    pub fn annotate(&mut self, step: u64, label: String) {
        let annotation = Annotation { step, label };
        if !self.curves.annotations.contains(&annotation) {
            if let Some(log) = &mut self.log {
                log.append(&annotation);
            }
            self.curves.annotate(annotation);
        }
    }
}

fn warn(dir: &Path, error: &io::Error) {
    tracing::warn!("cannot log metrics in {}: {error}", dir.display());
}

impl Curves {
    /// Adds the lines that the log at `path` has after the `cursor`.
    pub fn read_new(&mut self, path: &Path, cursor: &mut LineCursor) -> io::Result<()> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Line {
            Annotation(Annotation),
            Record(MetricsRecord),
        }
        cursor.read_new(path, |line| match line {
            Line::Annotation(annotation) => self.annotate(annotation),
            Line::Record(record) => self.add(&record),
        })
    }

    pub fn add(&mut self, record: &MetricsRecord) {
        let step = record.step();
        for (tag, value) in record.scalars().iter().filter(|(_, value)| value.is_finite()) {
            let source = tag.strip_prefix(SOURCE_LOSS);
            let tag: &str = tag;
            let has_room = self.series.len() < MAX_SERIES || self.series.contains_key(tag);
            let is_shown = [TRAINING_LOSS, HELDOUT_LOSS, LEARNING_RATE, THROUGHPUT].contains(&tag);
            if is_shown || (source.is_some() && has_room) {
                self.series.entry(tag.to_owned()).or_default().add([step as f64, *value]);
                self.sources.extend(source.map(|name| (name.to_owned(), *value)));
            }
        }
        match record {
            MetricsRecord::Step(_) => self.last_step = step,
            MetricsRecord::Eval(eval) => {
                let loss = Some(eval.loss).filter(|loss| loss.is_finite());
                let sources = std::mem::take(&mut self.sources);
                self.heldout = Some(HeldoutLoss { rounds: step, loss, sources });
            }
            _ => {}
        }
    }

    fn annotate(&mut self, annotation: Annotation) {
        self.annotations.push(annotation);
        self.annotations.drain(..self.annotations.len().saturating_sub(MAX_ANNOTATIONS));
    }
}

const MAX_SERIES: usize = 32;
const MAX_ANNOTATIONS: usize = 16;

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write;

    use neuroshard_base::metrics::{EvalRecord, StepRecord};

    use super::*;

    #[test]
    fn a_long_run_fits_in_memory_and_survives_a_kill() {
        let dir = tempfile::tempdir().unwrap();
        let step = |step| MetricsRecord::Step(StepRecord { step, loss: 2.0, ..Default::default() });
        let mut log = CurveLog::open(dir.path());
        (1..=5000).for_each(|number| log.add(&step(number)));
        log.add(&MetricsRecord::Eval(EvalRecord { step: 4990, loss: 3.0, ..Default::default() }));
        for _ in 0..2 {
            log.annotate(4000, "rollback".into());
        }
        drop(log);
        let file = File::options().append(true).open(dir.path().join("metrics.jsonl"));
        file.unwrap().write_all(b"{\"kind\":\"step\",\"st").unwrap();
        CurveLog::open(dir.path()).add(&step(5001));

        let log = CurveLog::open(dir.path());
        let curves = log.curves;
        let points = &curves.series[TRAINING_LOSS];
        assert_eq!((points.len(), points[1].x, points[1].y), (2502, 2.5, 2.0));
        assert_eq!(points[2501], [5001.0, 2.0].into());
        assert_eq!(curves.series[HELDOUT_LOSS][..], [[4990.0, 3.0].into()]);
        assert_eq!(curves.annotations, [Annotation { step: 4000, label: "rollback".into() }]);
        assert_eq!((curves.last_step, curves.heldout.as_ref().unwrap().loss), (5001, Some(3.0)));
    }
}
