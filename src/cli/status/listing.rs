//! The status of a directory: one line for each thing in it.

use std::path::{Path, PathBuf};

use neuroshard_base::units::format_si;
use neuroshard_data::Manifest;
use serde_json::json;

use super::{StatusView, run};
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::{Failure, volunteer_dir};
use crate::job::{PathKind, RunStatus, list_directory};

/// Also lists the directory of a `volunteer`, if that exists.
pub fn view(dir: &Path, volunteer: Option<PathBuf>) -> StatusView {
    let mut rows = Vec::new();
    let mut entries = Vec::new();
    let volunteer = volunteer.filter(|dir| dir.exists()).map(|dir| (dir, PathKind::Member));
    for (path, kind) in list_directory(dir).into_iter().chain(volunteer) {
        // One unreadable entry must not hide the others.
        let summary = summary(&path, kind).unwrap_or_else(|error| format!("{kind}: {error}"));
        let path = path.strip_prefix(".").unwrap_or(&path).to_owned();
        entries.push(json!({ "kind": kind, "path": path.to_string_lossy(), "summary": summary }));
        rows.push((volunteer_dir::name(&path).into(), summary));
    }
    StatusView::new(json!({ "entries": entries }), move |out| print(&rows, out))
}

fn summary(path: &Path, kind: PathKind) -> Result<String, Failure> {
    Ok(match kind {
        PathKind::Run => run::summary(&RunStatus::read(path)?),
        PathKind::Dataset => {
            format!("a dataset of {} tokens", format_si(Manifest::load(path)?.tokens as f64, ""))
        }
        PathKind::Member => crate::cli::federation::status::member_summary(path)?,
        _ => kind.to_string(),
    })
}

fn print(rows: &[(PathBuf, String)], out: &mut Stdout) -> Result<(), Failure> {
    let Some((first, _)) = rows.first() else {
        out.line("There is no run, model, dataset or member in this directory yet.")?;
        let mut commands = vec![("train on your text", command_line(["train", "FILE"]))];
        if crate::cli::HAS_FEDERATION {
            commands.push(("watch a federation catch a cheater", command_line(["demo"])));
            commands.push(("join a federation", command_line(["join", "INVITATION"])));
        }
        return next_commands(out, &commands);
    };
    let names = Vec::from_iter(rows.iter().map(|(path, _)| path.to_string_lossy()));
    let width = names.iter().map(|name| name.chars().count()).max().unwrap_or(0);
    for (name, (_, summary)) in names.iter().zip(rows) {
        out.line(format_args!("{name:width$}  {summary}"))?;
    }
    next_commands(out, &[("see one in full", command_line(["status", &first.to_string_lossy()]))])
}
