//! The entries of a report about a GPU.

use std::fmt;

use serde::Serialize;

/// A fact about the machine, or the result of a check. It displays as lines of a table.
#[derive(Clone, Debug, Serialize)]
pub struct GpuReportEntry {
    /// The heading under which it belongs.
    pub section: &'static str,
    pub name: String,
    pub status: EntryStatus,
    pub lines: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum EntryStatus {
    /// A fact or a measurement, which cannot fail.
    Info,
    Passed,
    /// Only the simplest kernels have passed.
    Fallback,
    Failed,
    /// The check has no verdict.
    NotRun,
}

impl GpuReportEntry {
    /// An entry with the lines of `text`.
    pub fn new(section: &'static str, name: &str, status: EntryStatus, text: &str) -> Self {
        let lines = text.lines().map(str::to_owned).collect();
        Self { section, name: name.to_owned(), status, lines }
    }
}

impl fmt::Display for GpuReportEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = match self.status {
            EntryStatus::Info => "",
            EntryStatus::Passed => "ok",
            EntryStatus::Fallback => "FALLBACK",
            EntryStatus::Failed => "FAILED",
            EntryStatus::NotRun => "NOT RUN",
        };
        let separator = if status.is_empty() || self.lines.is_empty() { "" } else { ": " };
        let text = self.lines.join(&format!("\n{:1$}", "", NAME_COLUMNS + 3));
        writeln!(f, "  {:NAME_COLUMNS$} {status}{separator}{text}", self.name)
    }
}

const NAME_COLUMNS: usize = 18;
