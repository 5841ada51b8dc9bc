//! The table of where the time goes, with its comparison to an earlier result.

use neuroshard_base::units::{format_number, format_si};
use neuroshard_train::bench::{Caller, Change, Comparison, Estimate, Report, Row};

/// The lines of the table of `report`, for a terminal with this many `columns`.
pub fn lines(report: &Report, earlier: Option<&Report>, columns: usize) -> Vec<String> {
    let calls_s: f64 = report.rows.iter().map(|row| row.seconds.value).sum();
    let has_collectives = report.rows.iter().any(|row| row.bytes_per_s.is_some());
    // A GPU's calls take longer one by one than in a whole step.
    let least_s = if has_collectives { 0.0 } else { calls_s };
    let total_s = report.step.map_or(calls_s, |step| step.seconds.value.max(least_s));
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
        let is_minor = !has_collectives && row.seconds.value < MIN_SHARE * total_s;
        if report.step.is_some() && is_minor && !has_changed {
            others.push(row.seconds.value);
            continue;
        }
        let caller = if row.kind.caller == Caller::Muon { "muon " } else { "" };
        let name = format!("{caller}{} {}", row.kind.op, row.kind.pass);
        let mut cells = time(name, row.seconds.value);
        if report.step.is_some() {
            cells[CALLS] = row.work.calls.to_string();
        } else {
            cells[PROFILE].clone_from(&row.dtype);
            cells[SHARE].clear();
        }
        fill_speed(&mut cells, row, report.is_busy);
        cells[RATIO] = comparison.map(describe).unwrap_or_default();
        table.push(cells);
    }
    if !others.is_empty() {
        table.push(time(format!("{} more, below 1%", others.len()), others.iter().sum()));
    }
    if let Some(step) = report.step {
        table.push(match has_collectives {
            true => time("all collectives".into(), calls_s),
            false => time("between the calls".into(), total_s - calls_s),
        });
        let mut cells = time("whole step".into(), step.seconds.value);
        cells[SHARE] = "100.0%".into();
        let comparison = earlier.and_then(|earlier| earlier.compare_steps(report));
        cells[RATIO] = comparison.map(describe).unwrap_or_default();
        table.push(cells);
    }
    lay_out(&table, columns)
}

/// The size and the bandwidths of a collective, or the shape and the roofline of a kernel.
fn fill_speed(cells: &mut Cells, row: &Row, is_busy: bool) {
    if let Some(bytes_per_s) = row.bytes_per_s {
        cells[SIZE] = format_si(row.work.bytes as f64 / row.work.calls as f64, "B");
        cells[ALGBW] = format_si(bytes_per_s.algorithm, "B/s");
        cells[BUSBW] = format_si(bytes_per_s.bus, "B/s");
        return;
    }
    cells[SHAPE].clone_from(&row.kind.shape);
    // Earlier releases counted Muon's symmetric products in full.
    let is_miscounted = row.kind.caller == Caller::Unknown && row.kind.op == "matmul";
    if !is_busy && !is_miscounted {
        cells[ROOFLINE] = roofline(row);
    }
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
    // A saved result can have any text, and `format!` panics at a very large width.
    let widths = Vec::from_iter((0..HEAD.len()).map(|column| width(column).min(MAX_WIDTH)));
    let is_used = |&column: &usize| table[1..].iter().any(|cells| !cells[column].is_empty());
    let mut shown = Vec::from_iter((0..HEAD.len()).filter(is_used));
    for optional in [CALLS, MILLISECONDS, ROOFLINE, ALGBW, SHAPE, BUSBW] {
        if shown.iter().map(|&column| widths[column] + GAP.len()).sum::<usize>() > columns {
            shown.retain(|&column| column != optional);
        }
    }
    let line = |cells: &Cells| {
        let aligned = shown.iter().map(|&column| match column {
            SIZE | CALLS | MILLISECONDS | SHARE | ALGBW | BUSBW => {
                format!("{:>1$}", cells[column], widths[column])
            }
            _ => format!("{:1$}", cells[column], widths[column]),
        });
        Vec::from_iter(aligned).join(GAP).trim_end().to_owned()
    };
    table.iter().map(line).collect()
}

type Cells = [String; HEAD.len()];

const HEAD: [&str; 11] = [
    "operation",
    "profile",
    "shape",
    "size",
    "calls",
    "ms",
    "share",
    "of roofline",
    "algbw",
    "busbw",
    "time / earlier",
];
const NAME: usize = 0;
const PROFILE: usize = 1;
const SHAPE: usize = 2;
const SIZE: usize = 3;
const CALLS: usize = 4;
const MILLISECONDS: usize = 5;
const SHARE: usize = 6;
const ROOFLINE: usize = 7;
const ALGBW: usize = 8;
const BUSBW: usize = 9;
const RATIO: usize = 10;
const MAX_WIDTH: usize = 200;
const GAP: &str = "  ";
/// Rows with a smaller share of a step are listed together.
const MIN_SHARE: f64 = 0.01;
