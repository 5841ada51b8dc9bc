//! `neuroshard bench`: measures where the time goes, and compares it with an earlier result.

use std::io::{self, IsTerminal};
use std::path::Path;

use neuroshard_base::units::format_si;
use neuroshard_base::{files, format};
use neuroshard_kernels::cases::Case;
use neuroshard_train::bench::{Ceilings, Change, Effort, Report};

use super::subject::Subject;
use super::table;
use crate::cli::output::Stdout;
use crate::cli::terminal::{Appearance, ScreenLine};
use crate::cli::{CommandStatus, Failure};

/// Times `cases`, or else the steps of `subject`.
pub fn measure(
    subject: &Subject,
    cases: Option<&[Case]>,
    effort: Effort,
) -> Result<Report, Failure> {
    let kernels = &subject.kernels;
    let ceilings = &mut Ceilings::new(kernels.as_ref(), &effort)?;
    Ok(match cases {
        Some(cases) => Report::from_cases(kernels.as_ref(), cases, ceilings, effort)?,
        None => Report::from_steps(kernels, subject.workload()?.as_mut(), ceilings, effort)?,
    })
}

/// Compares two files that `--json` has written.
pub fn compare(earlier: &Path, later: &Path, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let earlier = read_report(earlier)?;
    let later = read_report(later)?;
    check_same_work(&later, &earlier)?;
    out.show(&[ScreenLine::field("device", &later.origin.device)])?;
    show(&later, Some(&earlier), out)
}

/// Fails unless the times of `report` can be divided by those of `earlier`.
pub fn check_same_work(report: &Report, earlier: &Report) -> Result<(), Failure> {
    let has_common_row = || report.rows.iter().any(|row| earlier.compare(row).is_some());
    let problem = if earlier.workload != report.workload || profile(earlier) != profile(report) {
        let [earlier, later] = [earlier, report].map(describe_work);
        format!("the earlier result is of other work ({earlier}) than the later one ({later})")
    } else if !has_common_row() {
        "the earlier result is of other work: it has none of these operations and shapes".into()
    } else {
        return Ok(());
    };
    Err(Failure::from(problem).with_remedy("measure both with the same arguments"))
}

/// That of its step. Single calls have several.
fn profile(report: &Report) -> Option<&str> {
    report.step.and(report.rows.first()).map(|row| row.dtype.as_str())
}

fn describe_work(report: &Report) -> String {
    let profile = profile(report).map_or(String::new(), |it| format!(", profile {it}"));
    format!("{}{profile}", report.workload)
}

/// Prints `report`. The command fails if anything is slower than in an `earlier` one.
pub fn show(
    report: &Report,
    earlier: Option<&Report>,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let mut lines = vec![ScreenLine::field("work", &report.workload)];
    if let Some(step) = report.step {
        let speed = format_si(step.tokens as f64 / step.seconds.value, "tokens/s");
        let profile = profile(report).unwrap_or_default();
        let error = 100.0 * step.seconds.error;
        lines.push(ScreenLine::field("speed", format!("{speed} +-{error:.1}%, profile {profile}")));
    }
    lines.extend(earlier.map(|it| ScreenLine::field("earlier", &it.origin.device)));
    lines.push(ScreenLine::Blank);
    out.show(&lines)?;
    let appearance =
        if io::stdout().is_terminal() { Appearance::detect() } else { Appearance::PLAIN };
    for line in table::lines(report, earlier, appearance.columns) {
        out.print(&(line + "\n"))?;
    }
    if report.is_busy {
        warn_of_busy_machine();
    }
    let Some(earlier) = earlier else { return Ok(CommandStatus::Done) };
    Ok(verdict(report, earlier))
}

pub fn warn_of_busy_machine() {
    tracing::warn!(
        "the machine was busy, so these times are unreliable. Stop other programs, or use fewer \
         threads with --set device.threads=N"
    );
}

fn verdict(report: &Report, earlier: &Report) -> CommandStatus {
    if !earlier.origin.is_same_machine(&report.origin) {
        tracing::warn!(
            "no verdict, because the results are of different machines: {} earlier, and {} later",
            earlier.origin.describe_machine(),
            report.origin.describe_machine()
        );
        return CommandStatus::Unusable;
    }
    if report.is_busy || earlier.is_busy {
        tracing::warn!("no verdict, because the machine was busy during a measurement; repeat it");
        return CommandStatus::Unusable;
    }
    if earlier.is_quick && !report.is_quick {
        tracing::warn!("no verdict, because the earlier result is of --quick; repeat it without");
        return CommandStatus::Unusable;
    }
    if !report.is_quick && !earlier.has_same_bandwidth(report) {
        tracing::warn!(
            "no verdict, because the memory bandwidth has changed since the earlier measurement. \
             If the device is the same, repeat both"
        );
        return CommandStatus::Unusable;
    }
    let rows = report.rows.iter().filter_map(|row| earlier.compare(row));
    let is_slower = rows.chain(earlier.compare_steps(report)).any(|it| it.change == Change::Slower);
    if is_slower { CommandStatus::Failed } else { CommandStatus::Done }
}

/// Reads what `--json` has written.
pub fn read_report(path: &Path) -> Result<Report, Failure> {
    let text = files::read_bounded(path, MAX_REPORT_BYTES);
    let text = text.map_err(|e| Failure::from(e).at(path.display()))?;
    Report::FORMAT.parse(&text).map_err(|error| match error {
        format::Error::Version(_) => error.in_file(path),
        format::Error::Damaged(why) => {
            Failure::from(format!("{} is not a result of `bench`: {why}", path.display()))
                .with_remedy("`neuroshard bench --json FILE` writes one")
        }
    })
}

const MAX_REPORT_BYTES: u64 = 1 << 24;

#[cfg(test)]
mod tests {
    use neuroshard_train::bench::{Bandwidth, Caller};
    use serde_json::json;

    use super::*;

    /// A step of 100 ms, of which RoPE takes `rope_s`.
    fn report(rope_s: f64) -> Report {
        let seconds = |value: f64| json!({ "value": value, "error": 0.01 });
        let row = |op, shape, time, memory_s: f64, compute_s: f64| {
            json!({
                "op": op, "pass": "forward", "shape": shape, "dtype": "grid", "calls": 6,
                "flops": 1, "bytes": 1, "seconds": seconds(time), "memory_s": memory_s,
                "compute_s": compute_s,
            })
        };
        let rows = [
            row("matmul", "1024x192x4096", 0.08, 0.01, 0.06),
            row("swiglu", "1024x512", 0.01, 0.016, 0.0),
            row("rope", "", rope_s, 0.0001, 0.0),
        ];
        let step = json!({ "tokens": 1024, "seconds": seconds(0.1) });
        let report = json!({
            "device": "cpu", "version": "1", "workload": "", "is_busy": false, "step": step,
            "is_quick": false, "rows": rows,
        });
        serde_json::from_value(report).unwrap()
    }

    #[test]
    fn the_table_has_shares_and_rooflines_but_none_on_a_busy_machine() {
        let lines = [
            "operation          shape          calls   ms   share  of roofline",
            "matmul forward     1024x192x4096      6   80   80.0%   75% compute",
            "swiglu forward     1024x512           6   10   10.0%       in cache",
            "1 more, below 1%                         0.5    0.5%",
            "between the calls                        9.5    9.5%",
            "whole step                               100  100.0%",
        ];
        assert_eq!(table::lines(&report(0.0005), None, 80), lines);
        let mut busy = report(0.0005);
        busy.is_busy = true;
        assert!(!table::lines(&busy, None, 80).concat().contains("roofline"));
    }

    #[test]
    fn muons_rows_are_named_and_compared_only_with_the_same_calls() {
        let before = report(0.008);
        let mut after = report(0.008);
        after.rows[0].kind.caller = Caller::Muon;
        assert!(table::lines(&after, None, 80)[1].starts_with("muon matmul forward "));
        assert!(before.compare(&after.rows[0]).is_none());
        assert!(after.compare(&after.rows[0]).is_some());

        // An earlier release did not tell them apart, and may have added them up.
        let mut old = serde_json::to_value(&before).unwrap();
        old["format_version"] = 1.into();
        old["workload"] = "muon on 4 x 256 tokens".into();
        let old: Report = Report::FORMAT.parse(old.to_string().as_bytes()).unwrap();
        assert!(old.compare(&after.rows[0]).is_some() && after.compare(&old.rows[0]).is_some());
        after.rows[0].work.calls = 5;
        assert!(old.compare(&after.rows[0]).is_none());
        assert!(!table::lines(&old, None, 80).concat().contains("compute"));
    }

    #[test]
    fn collectives_have_bandwidths_and_get_a_verdict() {
        let report = |all_gather_s| {
            let mut report = report(all_gather_s);
            report.rows.drain(..2);
            let row = &mut report.rows[0];
            row.kind.op = "all_gather".into();
            row.kind.pass = "host".into();
            row.kind.shape = "4000000".into();
            row.work.bytes = 24_000_000;
            row.memory_s = 0.0;
            row.bytes_per_s = Some(Bandwidth { algorithm: 3e9, bus: 1.5e9 });
            report
        };
        let lines = [
            "operation        size  calls   ms   share   algbw     busbw",
            "all_gather host  4 MB      6    8    8.0%  3 GB/s  1.5 GB/s",
            "all collectives                 8    8.0%",
            "whole step                    100  100.0%",
        ];
        assert_eq!(table::lines(&report(0.008), None, 80), lines);
        assert_eq!(verdict(&report(0.008), &report(0.008)), CommandStatus::Done);
        assert_eq!(verdict(&report(0.01), &report(0.008)), CommandStatus::Failed);
    }

    #[test]
    fn a_slower_row_fails_the_command_and_shows_in_any_terminal() {
        let [before, after] = [0.008, 0.0088].map(report);
        assert!(matches!(verdict(&after, &before), CommandStatus::Failed));
        assert!(matches!(verdict(&before, &after), CommandStatus::Done));
        for columns in [50, 60, 80, 100] {
            let lines = table::lines(&after, Some(&before), columns);
            assert!(lines.iter().all(|line| line.len() <= columns), "{lines:#?}");
            assert!(lines[3].starts_with("rope") && lines[3].ends_with("1.10 +-0.02 SLOWER"));
        }
        assert!(matches!(verdict(&report(0.0006), &report(0.0005)), CommandStatus::Done));
    }

    #[test]
    fn a_busy_or_changed_machine_gets_no_verdict() {
        let before = report(0.008);
        let mut busy = report(0.009);
        busy.is_busy = true;
        assert!(matches!(verdict(&busy, &before), CommandStatus::Unusable));
        let mut quick = report(0.008);
        quick.is_quick = true;
        assert!(matches!(verdict(&before, &quick), CommandStatus::Unusable));
        let mut moved = report(0.009);
        for row in &mut moved.rows {
            row.memory_s *= 1.5;
        }
        assert!(matches!(verdict(&moved, &before), CommandStatus::Unusable));
    }
}
