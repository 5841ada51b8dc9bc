//! The table of training runs: their final metrics, and the settings that differ.

use std::collections::BTreeSet;

use neuroshard_base::metrics::{EvalRecord, StepRecord};
use neuroshard_base::plot::{format_duration, format_number, format_si};

use super::difference;
use super::page::{Cell, Page};
use super::training::TrainingRun;

/// A column: its heading, and the value of each run if it is known.
struct Column {
    head: String,
    values: Vec<Option<String>>,
    is_number: bool,
}

/// Writes the table, losses first. Columns that are empty or identical for all runs are omitted, so
/// that it fits the page.
pub(super) fn show(runs: &[TrainingRun], varying: &[String], page: &mut Page) {
    let number = |head: &str, value: &dyn Fn(&TrainingRun) -> Option<String>| Column {
        head: head.to_owned(),
        values: runs.iter().map(value).collect(),
        is_number: true,
    };
    let words = |head: &str, value: &dyn Fn(&TrainingRun) -> Option<String>| Column {
        is_number: false,
        ..number(head, value)
    };
    let of_loss = |x: f64| x.is_finite().then(|| format_number(x, 5));
    let held_out = |run: &TrainingRun| run.steps.evals.last().map(|eval| eval.0);
    let mut columns = vec![
        words("run", &|run| Some(run.name.clone())),
        number("held-out loss", &|run| of_loss(held_out(run)?.loss)),
        number("bits per byte", &|run| of_loss(held_out(run)?.bits_per_byte?)),
        number("epsilon", &|run| held_out(run)?.epsilon.map(|epsilon| format_number(epsilon, 3))),
        number("training loss", &|run| of_loss(last_step(run)?.loss)),
    ];
    columns.extend(settings(runs, varying));
    let extents = words("held-out sequences", &|run| evaluated_on(run, held_out(run)?));
    let devices = words("device", &|run| Some(run.device.clone()));
    columns.extend([
        number("steps", &|run| Some(last_step(run)?.step.to_string())),
        number("tokens", &|run| Some(format_si(tokens(run)?, ""))),
        number("time", &|run| Some(format_duration(seconds(run)?))),
        number("tokens/s", &|run| {
            let seconds = seconds(run).filter(|seconds| *seconds > 0.0)?;
            Some(format_si(timed_tokens(run)? / seconds, ""))
        }),
        number("MFU", &|run| {
            let known: Vec<f64> = run.steps.steps.iter().filter_map(|step| step.0.mfu).collect();
            let mean = known.iter().sum::<f64>() / known.len() as f64;
            mean.is_finite().then(|| format!("{}%", format_number(100.0 * mean, 3)))
        }),
        number("memory", &|run| {
            let most = run.steps.steps.iter().filter_map(|step| step.0.memory_bytes).max();
            most.map(|bytes| format_si(bytes as f64, "B"))
        }),
        number("skipped steps", &|run| {
            let skipped = run.steps.steps.iter().filter(|step| step.0.skipped).count();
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
    let head: Vec<&str> = columns.iter().map(|column| &column.head[..]).collect();
    let row = |run: usize| columns.iter().map(|column| column.cell(run)).collect();
    page.table(&head, &(0..runs.len()).map(row).collect::<Vec<_>>());
    if !in_common.is_empty() {
        page.text(&in_common.join(" "));
    }
}

/// A column for each setting in which the runs differ, or one for all if there are many.
fn settings(runs: &[TrainingRun], varying: &[String]) -> Vec<Column> {
    let column = |head: &str, value: &dyn Fn(&TrainingRun) -> String| Column {
        head: head.to_owned(),
        values: runs.iter().map(|run| Some(value(run))).collect(),
        is_number: false,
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

    fn cell(&self, run: usize) -> Cell {
        let value = self.values.get(run).cloned().flatten();
        let value = value.unwrap_or_else(|| difference::NONE.to_owned());
        if self.is_number { Cell::number(value) } else { Cell::words(value) }
    }
}

fn last_step(run: &TrainingRun) -> Option<&StepRecord> {
    run.steps.steps.last().map(|step| &step.0)
}

fn tokens(run: &TrainingRun) -> Option<f64> {
    last_step(run).map(|step| step.tokens as f64).filter(|tokens| *tokens > 0.0)
}

/// The tokens of the steps with a duration. A node has none for rounds that it did not see live.
fn timed_tokens(run: &TrainingRun) -> Option<f64> {
    let mut before = 0;
    let mut timed = 0.0;
    for (step, _) in &run.steps.steps {
        if !step.step_ms.is_nan() {
            timed += step.tokens.saturating_sub(before) as f64;
        }
        before = step.tokens;
    }
    (timed > 0.0).then_some(timed)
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
