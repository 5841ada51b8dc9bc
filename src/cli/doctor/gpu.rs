//! `neuroshard doctor --gpu`: prints the report of the GPUs' tests, and saves it.
//!
//! The report is meant to be published, so it names no host, user, path or serial number.

use std::path::Path;
use std::{env, fs};

use neuroshard_base::files;
use neuroshard_run::job::{EntryStatus, GpuReportEntry, diagnose_gpu};
use neuroshard_train::bench::MeasuredOn;
use serde_json::json;

use super::{kernels, machine};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure, keep_verdict};

/// Tests all visible GPUs. The exit code says whether they can train in both profiles.
pub fn run(as_json: bool, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let mut report = Report { entries: Vec::new(), text: TITLE.to_owned() };
    report.save(UNFINISHED).map_err(|error| {
        format!("{error}; run this command in a directory in which you can create files")
    })?;
    let mut printed = if as_json { Ok(()) } else { out.print(TITLE) };
    let mut add = |entry| {
        let text = report.push(entry);
        // A GPU can freeze the whole machine, so the file is always up to date.
        _ = report.save(UNFINISHED);
        if !as_json && printed.is_ok() {
            printed = out.print(&text);
        }
    };
    for (name, text) in describe_host() {
        add(GpuReportEntry::new("Software and host", name, EntryStatus::Info, &text));
    }
    let verdict = diagnose_gpu(&mut add);
    report.save("")?;
    let is_ready = matches!(verdict, Ok(true));
    if as_json {
        printed = out.json(&json!({ "ready": is_ready, "file": FILE, "entries": report.entries }));
    }
    if let Err(error) = verdict {
        let reason = error.reason;
        return Err(format!("cannot test a GPU: {reason}\n  {FILE} has the details\n{HELP}").into());
    }
    if !as_json && printed.is_ok() {
        printed = out.line(format_args!(
            "\nThe report is in {FILE}. Please attach it to an issue in NeuroShard's repository, \
             even if all is well."
        ));
    }
    keep_verdict(printed, if is_ready { CommandStatus::Done } else { CommandStatus::Failed })
}

struct Report {
    entries: Vec<GpuReportEntry>,
    text: String,
}

impl Report {
    /// Appends `entry`, under a heading if it begins a section. Returns the new text.
    fn push(&mut self, entry: GpuReportEntry) -> String {
        let text = match self.entries.last() {
            Some(last) if last.section == entry.section => entry.to_string(),
            _ => format!("\n{}\n{entry}", entry.section),
        };
        self.text.push_str(&text);
        self.entries.push(entry);
        text
    }

    fn save(&self, ending: &str) -> Result<(), files::Error> {
        files::replace(Path::new(FILE), format!("{}{ending}", self.text).as_bytes())
    }
}

fn describe_host() -> Vec<(&'static str, String)> {
    let MeasuredOn { version, commit, .. } = MeasuredOn::new(String::new());
    let commit = commit.map_or_else(String::new, |commit| format!(", commit {commit}"));
    let build = if cfg!(debug_assertions) { "debug" } else { "release" };
    let mut lines = vec![
        ("neuroshard", format!("{version}{commit}, {build} build")),
        ("kernels", kernels().detail),
        ("system", operating_system()),
    ];
    lines.extend(machine::describe());
    lines
}

/// The distribution and the kernel, and whether they run under WSL.
fn operating_system() -> String {
    let os_release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let name = os_release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    let name = name.map_or(env::consts::OS, |name| name.trim_matches('"'));
    let uname = rustix::system::uname();
    let release = uname.release().to_string_lossy();
    let is_wsl = release.to_lowercase().contains("microsoft") || Path::new("/dev/dxg").exists();
    let wsl = if is_wsl { ", under WSL" } else { "" };
    format!("{name}, kernel {release}, {}{wsl}", env::consts::ARCH)
}

const FILE: &str = "neuroshard-gpu-report.txt";
const TITLE: &str = "NeuroShard GPU report (the tests take up to ten minutes)\n";
const UNFINISHED: &str = "\nThe tests had not finished when this was written.\n";
const HELP: &str = "  see docs/start/test-a-gpu.md, which also covers Windows (WSL)";
