//! The table of where the time goes, with its comparison to an earlier result.

use neuroshard_base::units::format_number;
use neuroshard_train::bench::{Change, Comparison, Estimate, Report, Row};

/// The lines of the table of `report`, for a terminal with this many `columns`.
pub fn lines(report: &Report, earlier: Option<&Report>, columns: usize) -> Vec<String> {
    let calls_s: f64 = report.rows.iter().map(|row| row.seconds.value).sum();
    // A GPU's calls take longer one by one than in a whole step.
    let total_s = report.step.map_or(calls_s, |step| step.seconds.value.max(calls_s));
    let time = |name: String, seconds: f64| {
        let mut cells = Cells::default();
        cells[NAME] = name;
        cells[MILLISECONDS] = format_number(1e3 * seconds, 3);
        cells[SHARE] = format!("{:.1}%", 100.0 * seconds / total_s);
        cells
    };
    let mut table = vec![HEAD.map(String::from)];
    let mut others = Vec::new();
    for row in &report.rows {
        let comparison = earlier.and_then(|earlier| earlier.compare(row));
        let has_changed = comparison.is_some_and(|it| it.change != Change::Unproven);
        if report.step.is_some() && row.seconds.value < MIN_SHARE * total_s && !has_changed {
            others.push(row.seconds.value);
            continue;
        }
        let mut cells = time(format!("{} {}", row.kind.op, row.kind.pass), row.seconds.value);
        if report.step.is_some() {
            cells[CALLS] = row.work.calls.to_string();
        } else {
            cells[PROFILE].clone_from(&row.dtype);
            cells[SHARE].clear();
        }
        cells[SHAPE].clone_from(&row.kind.shape);
        if !report.is_busy {
            cells[ROOFLINE] = roofline(row);
        }
        cells[RATIO] = comparison.map(describe).unwrap_or_default();
        table.push(cells);
    }
    if !others.is_empty() {
        table.push(time(format!("{} more, below 1%", others.len()), others.iter().sum()));
    }
    if let Some(step) = report.step {
        table.push(time("between the calls".into(), total_s - calls_s));
        let mut cells = time("whole step".into(), step.seconds.value);
        cells[SHARE] = "100.0%".into();
        let comparison = earlier.and_then(|earlier| earlier.compare_steps(report));
        cells[RATIO] = comparison.map(describe).unwrap_or_default();
        table.push(cells);
    }
    lay_out(&table, columns)
}

/// How much of the device's limit the calls reach, and which limit that is.
fn roofline(row: &Row) -> String {
    let percent = 100.0 * row.memory_s.max(row.compute_s) / row.seconds.value;
    if row.compute_s > row.memory_s {
        format!("{percent:3.0}% compute")
    } else if percent <= 100.0 {
        format!("{percent:3.0}% memory")
    } else {
        "     in cache".into()
    }
}

/// Such as `1.10 +-0.02`.
pub fn format_ratio(ratio: Estimate) -> String {
    format!("{:.2} +-{:.2}", ratio.value, ratio.value * ratio.error)
}

fn describe(Comparison { ratio, change }: Comparison) -> String {
    let verdict = match change {
        Change::Slower => " SLOWER",
        Change::Faster => " faster",
        Change::Unproven => "",
    };
    format_ratio(ratio) + verdict
}

/// Aligns the columns. It leaves out the empty ones, and the least important until the rest fit.
fn lay_out(table: &[Cells], columns: usize) -> Vec<String> {
    let width = |column: usize| table.iter().map(|cells| cells[column].len()).max().unwrap_or(0);
    let is_used = |&column: &usize| table[1..].iter().any(|cells| !cells[column].is_empty());
    let mut shown = Vec::from_iter((0..HEAD.len()).filter(is_used));
    for optional in [CALLS, MILLISECONDS, ROOFLINE, SHAPE] {
        if shown.iter().map(|&column| width(column) + GAP.len()).sum::<usize>() > columns {
            shown.retain(|&column| column != optional);
        }
    }
    let line = |cells: &Cells| {
        let aligned = shown.iter().map(|&column| match column {
            CALLS | MILLISECONDS | SHARE => format!("{:>1$}", cells[column], width(column)),
            _ => format!("{:1$}", cells[column], width(column)),
        });
        Vec::from_iter(aligned).join(GAP).trim_end().to_owned()
    };
    table.iter().map(line).collect()
}

type Cells = [String; HEAD.len()];

const HEAD: [&str; 8] =
    ["operation", "profile", "shape", "calls", "ms", "share", "of roofline", "time / earlier"];
const NAME: usize = 0;
const PROFILE: usize = 1;
const SHAPE: usize = 2;
const CALLS: usize = 3;
const MILLISECONDS: usize = 4;
const SHARE: usize = 5;
const ROOFLINE: usize = 6;
const RATIO: usize = 7;
const GAP: &str = "  ";
/// Rows with a smaller share of a step are listed together.
const MIN_SHARE: f64 = 0.01;
