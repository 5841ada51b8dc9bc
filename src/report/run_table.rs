//! The table of training runs: their final metrics, and the settings that differ.

use std::collections::BTreeSet;

use neuroshard_base::metrics::{EvalRecord, StepRecord};
use neuroshard_base::units::{format_duration, format_number, format_si};
use neuroshard_page::{PageBlock, Table};

use super::difference;
use super::training::TrainingRun;

/// A column: its heading, and the value of each run if it is known.
struct Column {
    head: String,
    values: Vec<Option<String>>,
}

/// Returns the table, losses first. Columns that are empty or identical for all runs are omitted,
/// so that it fits the page.
pub(super) fn blocks(runs: &[TrainingRun]) -> Vec<PageBlock> {
    let column = |head: &str, value: &dyn Fn(&TrainingRun) -> Option<String>| Column {
        head: head.to_owned(),
        values: runs.iter().map(value).collect(),
    };
    let of_loss = |x: f64| x.is_finite().then(|| format_number(x, 5));
    let held_out = |run: &TrainingRun| run.steps.evals.last().copied();
    let mut columns = vec![
        column("run", &|run| Some(run.name.clone())),
        column("held-out loss", &|run| of_loss(held_out(run)?.loss)),
        column("bits per byte", &|run| of_loss(held_out(run)?.bits_per_byte?)),
        column("epsilon", &|run| held_out(run)?.epsilon.map(|epsilon| format_number(epsilon, 3))),
        column("training loss", &|run| of_loss(last_step(run)?.loss)),
    ];
    columns.extend(settings(runs));
    let extents = column("held-out sequences", &|run| evaluated_on(run, held_out(run)?));
    let devices = column("device", &|run| Some(run.device.clone()));
    columns.extend([
        column("steps", &|run| Some(last_step(run)?.step.to_string())),
        column("tokens", &|run| Some(format_si(tokens(run)?, ""))),
        column("time", &|run| Some(format_duration(seconds(run)?))),
        column("tokens/s", &|run| {
            let seconds = seconds(run).filter(|seconds| *seconds > 0.0)?;
            let tokens = run.steps.totals.timed_tokens;
            (tokens > 0.0).then(|| format_si(tokens / seconds, ""))
        }),
        column("MFU", &|run| {
            let mean = run.steps.totals.mfu_sum / run.steps.totals.mfu_count as f64;
            mean.is_finite().then(|| format!("{}%", format_number(100.0 * mean, 3)))
        }),
        column("memory", &|run| {
            run.steps.totals.peak_memory_bytes.map(|bytes| format_si(bytes as f64, "B"))
        }),
        column("skipped steps", &|run| {
            let skipped = run.steps.totals.skipped;
            (skipped > 0).then(|| skipped.to_string())
        }),
    ]);
    let mut in_common = Vec::new();
    for (column, what) in [(extents, "Held-out losses are means over"), (devices, "Trained on")] {
        match column.common_value() {
            Some(value) => in_common.push(format!("{what} {value}.")),
            None => columns.push(column),
        }
    }
    columns.retain(|column| column.values.iter().any(Option::is_some));
    let head = columns.iter().map(|column| column.head.clone()).collect();
    let row = |run: usize| columns.iter().map(|column| column.cell(run)).collect();
    let mut blocks =
        vec![PageBlock::Table(Table { head, rows: (0..runs.len()).map(row).collect() })];
    blocks.extend((!in_common.is_empty()).then(|| PageBlock::Text(in_common.join(" "))));
    blocks
}

/// A column for each setting in which the runs differ, or one for all if there are many.
fn settings(runs: &[TrainingRun]) -> Vec<Column> {
    let mut varying = difference::varying(&Vec::from_iter(runs.iter().map(|run| &run.settings)));
    varying.retain(|key| key != "run.dir");
    let column = |head: &str, value: &dyn Fn(&TrainingRun) -> String| Column {
        head: head.to_owned(),
        values: runs.iter().map(|run| Some(value(run))).collect(),
    };
    if varying.len() <= MAX_COLUMNS {
        let value = |run: &TrainingRun, key| difference::value(&run.settings, key).to_owned();
        return varying.iter().map(|key| column(key, &|run| value(run, key))).collect();
    }
    let shown = &varying[..varying.len().min(MAX_SETTINGS)];
    let more = if shown.len() < varying.len() { " …" } else { "" };
    let all = |run: &TrainingRun| difference::label(&run.settings, shown) + more;
    vec![column(&format!("{} settings differ", varying.len()), &all)]
}

impl Column {
    /// The value that all runs have. `None` if they differ or it is unknown.
    fn common_value(&self) -> Option<&str> {
        let all: BTreeSet<_> = self.values.iter().collect();
        if all.len() == 1 { self.values.first()?.as_deref() } else { None }
    }

    fn cell(&self, run: usize) -> String {
        self.values.get(run).cloned().flatten().unwrap_or_else(|| difference::NONE.to_owned())
    }
}

fn last_step(run: &TrainingRun) -> Option<&StepRecord> {
    run.steps.steps.last().map(|step| &step.0)
}

fn tokens(run: &TrainingRun) -> Option<f64> {
    last_step(run).map(|step| step.tokens as f64).filter(|tokens| *tokens > 0.0)
}

fn seconds(run: &TrainingRun) -> Option<f64> {
    run.steps.steps.last().map(|step| step.1)
}

/// The evaluation set, such as `64 sequences of 256 tokens`.
fn evaluated_on(run: &TrainingRun, eval: EvalRecord) -> Option<String> {
    let seq_len: u64 = difference::value(&run.settings, "train.seq_len").parse().ok()?;
    let sequences = eval.eval_tokens.checked_div(seq_len).filter(|count| *count > 0)?;
    Some(format!("{sequences} sequences of {seq_len} tokens"))
}

/// More settings than this share a column.
const MAX_COLUMNS: usize = 4;

/// The maximum number of settings in that column.
const MAX_SETTINGS: usize = 12;
