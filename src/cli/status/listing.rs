//! The status of a directory: the table of its runs, and a line for each other thing in it.

use std::path::{Path, PathBuf};

use neuroshard_base::metrics::RunDir;
use neuroshard_base::units::format_si;
use neuroshard_data::Manifest;
use neuroshard_run::job::list_directory;
use neuroshard_view::report;
use neuroshard_view::report::ResultsTable;
use serde_json::{Value, json};

use super::StatusView;
use super::run::ReadRun;
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::{Failure, volunteer_dir};
use crate::job::PathKind;

/// What is in the current directory, and the directory of a `volunteer` if that exists. Unlike a
/// directory that the user names, it is not searched in depth: it may be a whole home.
pub fn current_view(volunteer: Option<PathBuf>) -> StatusView {
    let volunteer = volunteer.filter(|dir| dir.exists()).map(|dir| (dir, PathKind::Member));
    view(list_directory(Path::new(".")).into_iter().chain(volunteer).collect())
}

/// What is in `dir`, with the runs in its subdirectories.
pub fn contents(dir: &Path) -> Vec<(PathBuf, PathKind)> {
    let mut found = list_directory(dir);
    let runs = report::find_runs(&[dir.to_owned()]).unwrap_or_default().into_iter();
    found.extend(runs.filter(|run| !RunDir::new(run).is_member()).map(|run| (run, PathKind::Run)));
    found.sort_by(|a, b| a.0.cmp(&b.0));
    found.dedup_by(|a, b| a.0 == b.0);
    found
}

pub fn view(mut contents: Vec<(PathBuf, PathKind)>) -> StatusView {
    for (path, _) in &mut contents {
        *path = path.strip_prefix(".").unwrap_or(path).to_owned();
    }
    let is_run = |(_, kind): &&(PathBuf, PathKind)| *kind == PathKind::Run;
    let dirs = Vec::from_iter(contents.iter().filter(is_run).map(|(path, _)| path.clone()));
    let mut names = report::run_names(&dirs).into_iter();
    let mut runs = Vec::new();
    let mut others = Vec::new();
    let mut entries = Vec::new();
    for (path, kind) in contents {
        let mut entry = json!({});
        let summary = match kind {
            PathKind::Run => ReadRun::read(&path, names.next().unwrap_or_default()).map(|run| {
                entry = run.to_json();
                runs.push(run);
                None
            }),
            _ => summary(&path, kind).map(Some),
        };
        // One unreadable entry must not hide the others.
        if let Some(summary) = summary.unwrap_or_else(|error| Some(format!("{kind}: {error}"))) {
            entry["summary"] = json!(summary);
            others.push((volunteer_dir::name(&path).into(), summary));
        }
        entry["kind"] = json!(kind);
        entry["path"] = json!(path.to_string_lossy());
        entries.push(entry);
    }
    let table = ResultsTable::from_runs(runs.iter().map(|it| &it.run));
    let json = json!({ "results": table.to_json(), "entries": Value::Array(entries) });
    StatusView::new(json, move |out| print(&runs, &table, &others, out))
}

fn summary(path: &Path, kind: PathKind) -> Result<String, Failure> {
    Ok(match kind {
        PathKind::Dataset => {
            format!("a dataset of {} tokens", format_si(Manifest::load(path)?.tokens as f64, ""))
        }
        PathKind::Member => crate::cli::federation::status::member_summary(path)?,
        _ => kind.to_string(),
    })
}

/// Prints the `table` of `runs`, and a line for each of the `others`.
pub fn print(
    runs: &[ReadRun],
    table: &ResultsTable,
    others: &[(PathBuf, String)],
    out: &mut Stdout,
) -> Result<(), Failure> {
    if !runs.is_empty() {
        out.print(&(table.lines().join("\n") + if others.is_empty() { "\n" } else { "\n\n" }))?;
    }
    let names = Vec::from_iter(others.iter().map(|(path, _)| path.to_string_lossy()));
    let width = names.iter().map(|name| name.chars().count()).max().unwrap_or(0);
    for (name, (_, summary)) in names.iter().zip(others) {
        out.line(format_args!("{name:width$}  {summary}"))?;
    }
    let status = |path: &Path| command_line(["status", &path.to_string_lossy()]);
    let best = runs.iter().find(|it| Some(it.run.name()) == table.best_model());
    let troubled = runs.iter().find(|it| it.run.judgment().verdict.is_bad());
    let mut commands = Vec::from_iter(best.map(|it| ("see the best in full", status(&it.dir))));
    commands.extend(troubled.map(|it| ("see what went wrong", status(&it.dir))));
    commands.dedup_by(|a, b| a.1 == b.1);
    if commands.is_empty() {
        let first = runs.first().map(|it| &it.dir).or(others.first().map(|(path, _)| path));
        let Some(first) = first else { return print_nothing_yet(out) };
        commands.push(("see one in full", status(first)));
    }
    next_commands(out, &commands)
}

fn print_nothing_yet(out: &mut Stdout) -> Result<(), Failure> {
    out.line("There is no run, model, dataset or member in this directory yet.")?;
    let mut commands = vec![("train on your text", command_line(["train", "FILE"]))];
    if crate::cli::HAS_FEDERATION {
        commands.push(("watch a federation catch a cheater", command_line(["demo"])));
        commands.push(("join a federation", command_line(["join", "INVITATION"])));
    }
    next_commands(out, &commands)
}
