//! Everything in a node's directory that a page needs.

use std::io;
use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_base::json_lines::LineCursor;
use neuroshard_base::metrics::{EvalRecord, MetricsRecord, RunDir};
use neuroshard_node::{
    Curves, Error, HELDOUT_LOSS, LEARNING_RATE, NodeStatus, PROOFS, SOURCE_LOSS, THROUGHPUT,
    TRAINING_LOSS, WORK_FILE, WorkHistory,
};
use neuroshard_page::{Axis, Chart, Sample, SampleLog, Scale, Series};

/// What a node has recorded about its federation, whether it is running or not.
///
/// [`Self::member_page`] is for the node's owner. The other methods return parts of a page that
/// suit any reader: they contain no addresses, codes or paths of this machine.
#[derive(Debug)]
pub struct FederationRecord {
    /// The node's last status.
    pub status: NodeStatus,
    pub(super) dir: PathBuf,
    pub(super) work: WorkHistory,
    curves: Curves,
    samples: Vec<Sample>,
    work_cursor: LineCursor,
    curves_cursor: LineCursor,
}

impl FederationRecord {
    /// Reads a node's directory.
    ///
    /// # Errors
    /// If no node has run there, or if its logs cannot be read.
    pub fn read(dir: &Path) -> Result<Self, Error> {
        let mut status = read_status(dir)?;
        // The node has noted absolute paths, which a saved page must not show.
        for proof in status.convictions.iter_mut().filter_map(|it| it.proof.as_mut()) {
            let name = Path::new(&proof.path).file_name().unwrap_or_default();
            proof.path = dir.join(PROOFS).join(name).display().to_string();
        }
        let mut record = Self::new(dir, status);
        record.read_logs()?;
        Ok(record)
    }

    /// Brings the record up to date. It reads only what the node has added to its logs.
    ///
    /// # Errors
    /// Those of [`Self::read`]. The record then stays usable.
    pub fn refresh(&mut self) -> Result<(), Error> {
        self.follow(read_status(&self.dir)?)
    }

    /// A record whose logs have not been read yet.
    pub(super) fn new(dir: &Path, status: NodeStatus) -> Self {
        Self {
            status,
            dir: dir.to_owned(),
            work: WorkHistory::default(),
            curves: Curves::default(),
            samples: Vec::new(),
            work_cursor: LineCursor::default(),
            curves_cursor: LineCursor::default(),
        }
    }

    /// Like [`Self::refresh`], with a status that comes from the running node.
    pub(super) fn follow(&mut self, status: NodeStatus) -> Result<(), Error> {
        // A node that starts may cut or replace its logs.
        let is_replaced = status.started != self.status.started
            || self.work_cursor.is_stale(&self.dir.join(WORK_FILE))
            || self.curves_cursor.is_stale(&RunDir::new(&self.dir).metrics());
        if is_replaced {
            *self = Self::new(&self.dir, status);
        } else {
            self.status = status;
        }
        self.read_logs()
    }

    fn read_logs(&mut self) -> Result<(), Error> {
        let path = self.dir.join(WORK_FILE);
        let read = self.work.read_new(&path, &mut self.work_cursor);
        read.map_err(files::Error::new("read", &path))?;
        let path = RunDir::new(&self.dir).metrics();
        let read = self.curves.read_new(&path, &mut self.curves_cursor);
        read.map_err(files::Error::new("read", &path))?;
        self.samples = SampleLog::read(&self.dir);
        Ok(())
    }

    /// Adds an evaluation that the node does not know, such as one after it has stopped.
    pub fn add_evaluation(&mut self, evaluation: EvalRecord) {
        self.curves.add(&MetricsRecord::Eval(evaluation));
        self.status.heldout.clone_from(&self.curves.heldout);
    }

    /// What the model wrote at the start and what it writes now, unless a rollback has undone that.
    pub fn samples(&self) -> Vec<Sample> {
        let history = self.status.model_history();
        // The log may be ahead of the status.
        let is_current = |it: &&Sample| {
            it.rounds() >= self.status.round
                || history.descends_from(self.status.round, it.rounds())
        };
        self.samples.iter().filter(is_current).cloned().collect()
    }

    /// The loss curves, by closed rounds.
    pub fn loss_chart(&self) -> Chart {
        let series = self.losses().into_iter().filter(|it| !it.points.is_empty()).collect();
        let rollbacks = self.work.model.rollbacks.iter().map(|undone| {
            (format!("rolled back to round {}", undone.start), undone.end as f64 + 1.0)
        });
        Chart { vertical_lines: rollbacks.collect(), ..loss_chart("Loss", series) }
    }

    /// The charts for an operator: every loss with the amendments, learning rate and throughput.
    pub(super) fn detailed_charts(&self) -> Vec<Chart> {
        let mut losses = Vec::from(self.losses());
        for tag in self.curves.series.keys() {
            if let Some(source) = tag.strip_prefix(SOURCE_LOSS) {
                losses.push(self.series(&format!("held-out loss on {source}"), tag));
            }
        }
        let amendments =
            self.curves.annotations.iter().map(|it| (it.label.clone(), it.step as f64));
        let losses = Chart {
            vertical_lines: amendments.collect(),
            note: LOSS_NOTE.to_owned(),
            ..loss_chart("Losses and amendments", losses)
        };
        let single = |title, unit, tag| {
            chart(title, Axis::new(unit, Scale::Linear), vec![self.series("", tag)])
        };
        vec![
            losses,
            single("Learning rate", "", LEARNING_RATE),
            single("Throughput", "tokens/s", THROUGHPUT),
        ]
    }

    fn losses(&self) -> [Series; 2] {
        [self.series("training loss", TRAINING_LOSS), self.series("held-out loss", HELDOUT_LOSS)]
    }

    fn series(&self, name: &str, tag: &str) -> Series {
        let points = self.curves.series.get(tag).cloned().unwrap_or_default();
        Series { name: name.to_owned(), points }
    }
}

fn read_status(dir: &Path) -> Result<NodeStatus, Error> {
    let missing = || io::Error::new(io::ErrorKind::NotFound, "no node has run in this directory");
    let status = NodeStatus::read(dir).ok_or_else(missing);
    Ok(status.map_err(files::Error::new("read the status in", dir))?)
}

fn loss_chart(title: &str, series: Vec<Series>) -> Chart {
    chart(title, Axis::new("cross-entropy", Scale::Auto), series)
}

fn chart(title: &str, y: Axis, series: Vec<Series>) -> Chart {
    Chart {
        title: title.to_owned(),
        x: Axis::new("rounds", Scale::Linear),
        y,
        series,
        ..Chart::default()
    }
}

const LOSS_NOTE: &str = "The training loss is what the members report for their own batches. The \
    held-out loss is what this member measures for the shared weights, on text that nobody trains \
    on, whenever it starts a span. That text may be harder or easier, so compare the trends.";
