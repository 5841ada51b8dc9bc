//! The table of what runs have cost: time, speed and memory.

use neuroshard_base::units::{format_duration, format_number, format_si};
use neuroshard_page::{PageBlock, Table};

use super::judgment::format_nats;
use super::settings::NONE;
use super::training::TrainingRun;

/// Columns that are empty for all runs are omitted.
pub(super) fn block(runs: &[&TrainingRun]) -> PageBlock {
    let mut columns = Vec::from(COLUMNS);
    columns.retain(|(_, cell)| runs.iter().any(|run| cell(run).is_some()));
    let row = |run: &&TrainingRun| {
        columns.iter().map(|(_, cell)| cell(run).unwrap_or_else(|| NONE.to_owned())).collect()
    };
    let head = columns.iter().map(|(head, _)| (*head).to_owned()).collect();
    PageBlock::Table(Table { head, rows: runs.iter().map(row).collect() })
}

/// A heading, and the cell of a run if it is known.
type Column = (&'static str, fn(&TrainingRun) -> Option<String>);

const COLUMNS: [Column; 10] = [
    ("run", |run| Some(run.name.clone())),
    ("steps", |run| Some(run.steps.steps.last()?.0.step.to_string())),
    ("tokens", |run| Some(format_si(run.tokens()? as f64, ""))),
    ("training loss", |run| {
        Some(run.steps.steps.last()?.0.loss).filter(|loss| loss.is_finite()).map(format_nats)
    }),
    ("time", |run| Some(format_duration(run.steps.steps.last()?.1))),
    ("tokens/s", |run| {
        let seconds = run.steps.steps.last()?.1;
        let tokens = run.steps.totals.timed_tokens;
        (tokens > 0.0 && seconds > 0.0).then(|| format_si(tokens / seconds, ""))
    }),
    ("MFU", |run| {
        let mean = run.steps.totals.mfu_sum / run.steps.totals.mfu_count as f64;
        mean.is_finite().then(|| format!("{}%", format_number(100.0 * mean, 3)))
    }),
    ("memory", |run| run.steps.totals.peak_memory_bytes.map(|it| format_si(it as f64, "B"))),
    ("skipped steps", |run| {
        Some(run.steps.totals.skipped).filter(|it| *it > 0).map(|it| it.to_string())
    }),
    ("device", |run| run.device.clone()),
];
