//! Prints the report of a dataset's preparation: for `prepare`, for `status`, and for a new run.

use neuroshard_base::event::Level;
use neuroshard_run::progress;

use super::Failure;
use super::events::print_message;
use super::output::Stdout;
use crate::job::{DatasetReport, NamedReport};

/// Prints the reports of a run's datasets. Those of a mixture have a heading each.
pub fn print_all(reports: &[NamedReport], out: &mut Stdout) -> Result<(), Failure> {
    for NamedReport { name, report } in reports {
        let is_empty = report.first_chat.is_empty()
            && report.remarks.is_empty()
            && report.unused_fields.is_empty()
            && report.warnings.is_empty();
        if reports.len() > 1 && !is_empty {
            out.line(format_args!("{:LABEL_COLUMNS$}{}", "dataset", indented(name)))?;
        }
        print(report, out)?;
    }
    Ok(())
}

/// Prints the remarks and warnings of these reports to standard error, for a command that does not
/// start the run.
pub fn print_warnings(reports: &[NamedReport]) -> Result<(), Failure> {
    for remark in reports.iter().flat_map(|named| &named.report.remarks) {
        progress::note(format_args!("{}: {}", indented(&remark.label), indented(&remark.text)));
    }
    print_all(reports, &mut Stdout::quiet())
}

/// Prints the first chat with its loss mask, what was left out, and the warnings.
pub fn print(report: &DatasetReport, out: &mut Stdout) -> Result<(), Failure> {
    if !report.first_chat.is_empty() {
        out.print(&format!("{:LABEL_COLUMNS$}only ", "first chat"))?;
        out.print_highlighted("this")?;
        out.print(" counts in the loss:\n    ")?;
        for (text, is_target) in &report.first_chat {
            let text = indented(text);
            if *is_target { out.print_highlighted(&text)? } else { out.print(&text)? }
        }
        out.print("\n")?;
    }
    for remark in &report.remarks {
        let label = indented(&remark.label);
        out.line(format_args!("{label:LABEL_COLUMNS$}{}", indented(&remark.text)))?;
    }
    if !report.unused_fields.is_empty() {
        let names = Vec::from_iter(report.unused_fields.iter().map(|name| format!("{name:?}")));
        out.line(format_args!("{:LABEL_COLUMNS$}{}", "not used", names.join(", ")))?;
    }
    for warning in &report.warnings {
        print_message(Level::Warning, &indented(warning));
    }
    Ok(())
}

/// A stranger's text, which cannot pass for a line of the program.
fn indented(text: &str) -> String {
    text.replace('\n', "\n    ")
}

const LABEL_COLUMNS: usize = 13;
