//! `neuroshard status`: says what a path holds, and how it is doing.

mod listing;
mod model;
mod report;
mod run;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub(super) use model::describe_dims;
use neuroshard_audit::read_inclusion_proof;
use neuroshard_data::{DOCUMENT_START, MASKED, Manifest, check_proof, token_id};
use neuroshard_run::job::pool_directory;
use neuroshard_view::report::{ResultsTable, run_names};
use serde_json::{Value, json};

use self::run::ReadRun;
use super::next::next_commands;
use super::output::Stdout;
use super::volunteer_dir::{self, path_or_volunteer};
use super::{CommandStatus, Failure, federation, keep_verdict};
use crate::job::PathKind;

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub struct Args {
    /// A run, checkpoint, model (also by its name on the Hub), dataset, member's directory, pool,
    /// genesis file or invitation, or a directory of those. Default: the current directory, and
    /// `volunteer`, which names your volunteer's. Several runs get one table of results.
    #[arg(value_name = "PATH", value_parser = path_or_volunteer())]
    paths: Vec<PathBuf>,
    /// Save a web page instead, an SVG picture of the loss, or the table of results. A member or a
    /// demo gets its federation's page. It replaces only such a file.
    #[arg(long, value_name = "FILE.html|FILE.svg|FILE.csv")]
    out: Option<PathBuf>,
    /// Print JSON: an object with the key `kind`, or an array of those for several paths.
    #[arg(long)]
    json: bool,
}

const AFTER_HELP: &str = "\
Examples:
  neuroshard status runs/book
  neuroshard status
  neuroshard status runs --out report.html
  neuroshard status runs --out table.csv

Exit codes:
  0  shown; a member is healthy, also while it catches up or waits for trainers
  1  the path cannot be read, or no node has run in a member's directory
  3  a member is down: stopped, crashed or hung
  4  a member runs, but is unhealthy: no consensus quorum, a stalled round, a diverged model, work
     that is mostly thrown away, faulty hardware, abstaining, or suspended";

/// What has been read about a path. Its text is printed separately, because that may read more.
pub struct StatusView {
    /// An object. The caller adds `kind` and `path`.
    pub json: Value,
    /// Prints it for a person.
    pub print: Box<PrintStatus>,
    /// The result of a health check.
    pub status: CommandStatus,
}

type PrintStatus = dyn FnOnce(&mut Stdout) -> Result<(), Failure>;

impl StatusView {
    /// A view without a health check.
    pub fn new(
        json: Value,
        print: impl FnOnce(&mut Stdout) -> Result<(), Failure> + 'static,
    ) -> Self {
        Self { json, print: Box::new(print), status: CommandStatus::Done }
    }
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    if let Some(file) = &args.out {
        let here = [PathBuf::from(".")];
        let paths = if args.paths.is_empty() { &here } else { &args.paths[..] };
        return report::write(paths, file, args.json, out);
    }
    let is_run = |path: &PathBuf| PathKind::detect(path).is_ok_and(|kind| kind == PathKind::Run);
    if args.paths.len() > 1 && args.paths.iter().all(is_run) {
        return compare(&args.paths, args.json, out).map(|()| CommandStatus::Done);
    }
    let mut views = args.paths.iter().map(|path| read(path)).collect::<Result<Vec<_>, _>>()?;
    if views.is_empty() {
        let view = listing::current_view(volunteer_dir::default_dir());
        views.push(labelled(view, Path::new("."), PathKind::Runs));
    }
    let mut statuses = views.iter().map(|view| view.status);
    let status = statuses.find(|it| *it != CommandStatus::Done).unwrap_or(CommandStatus::Done);
    let printed = match &views[..] {
        [view] if args.json => out.json(&view.json),
        _ if args.json => out.json(&views.into_iter().map(|view| view.json).collect()),
        _ => print_all(views, out),
    };
    keep_verdict(printed, status)
}

/// Prints one table for the runs in `dirs`. In JSON, each of them has its own rows of it.
fn compare(dirs: &[PathBuf], is_json: bool, out: &mut Stdout) -> Result<(), Failure> {
    let names = run_names(dirs);
    let read = dirs.iter().zip(names).map(|(dir, name)| ReadRun::read(dir, name));
    let runs = read.collect::<Result<Vec<_>, _>>()?;
    let mut seen = BTreeSet::new();
    let distinct = runs.iter().map(|it| &it.run).filter(|run| seen.insert(run.name()));
    let table = ResultsTable::from_runs(distinct);
    if !is_json {
        return listing::print(&runs, &table, &[], out);
    }
    let results = table.to_json();
    let mut all = Vec::new();
    for run in &runs {
        let mut json = run.to_full_json(&results, pool_view(&run.dir)?.as_ref());
        label(&mut json, &run.dir, PathKind::Run);
        all.push(json);
    }
    out.json(&all.into())
}

fn print_all(views: Vec<StatusView>, out: &mut Stdout) -> Result<(), Failure> {
    for (index, view) in views.into_iter().enumerate() {
        if index > 0 {
            out.line("")?;
        }
        (view.print)(out)?;
    }
    Ok(())
}

fn read(path: &Path) -> Result<StatusView, Failure> {
    let kind = PathKind::resolve(path)?;
    if [PathKind::Runs, PathKind::Demo, PathKind::Directory].contains(&kind) {
        let contents = listing::contents(path);
        if !contents.is_empty() {
            let kind = if kind == PathKind::Demo { kind } else { PathKind::Runs };
            return Ok(labelled(listing::view(contents), path, kind));
        }
    }
    let view = match kind {
        PathKind::Run => {
            let name = run_names(&[path.to_owned()]).concat();
            run::view(ReadRun::read(path, name)?, pool_view(path)?)
        }
        PathKind::Checkpoint => model::checkpoint_view(path)?,
        PathKind::HuggingFaceModel | PathKind::Adapter => model::hugging_face_view(path)?,
        PathKind::Dataset => dataset_view(path)?,
        PathKind::InclusionProof => inclusion_proof_view(path)?,
        PathKind::Member
        | PathKind::Archive
        | PathKind::Pool
        | PathKind::Genesis
        | PathKind::Invitation => federation::status::view(path, kind)?,
        _ => {
            let path = path.to_owned();
            StatusView::new(json!({}), move |out| {
                out.line(format_args!("{} is {kind}.", path.display()))?;
                next_commands(out, &[kind.next_command(&path)])
            })
        }
    };
    Ok(labelled(view, path, kind))
}

fn labelled(mut view: StatusView, path: &Path, kind: PathKind) -> StatusView {
    label(&mut view.json, path, kind);
    view
}

fn label(json: &mut Value, path: &Path, kind: PathKind) {
    json["kind"] = json!(kind);
    json["path"] = json!(path.to_string_lossy());
}

/// The pool that trains for the run or the member in `dir`, if there is one.
pub fn pool_view(dir: &Path) -> Result<Option<StatusView>, Failure> {
    let pool = pool_directory(dir).filter(|_| super::HAS_FEDERATION);
    pool.map(|pool| federation::status::view(&pool, PathKind::Pool)).transpose()
}

fn dataset_view(dir: &Path) -> Result<StatusView, Failure> {
    let manifest = Manifest::load(dir)?;
    let mut json = serde_json::to_value(&manifest)?;
    json["dataset"] = json!(manifest.dataset_hash());
    let dir = dir.to_owned();
    Ok(StatusView::new(json, move |out| super::dataset_summary::print(&manifest, &dir, out)))
}

fn inclusion_proof_view(path: &Path) -> Result<StatusView, Failure> {
    let proven = check_proof(&read_inclusion_proof(path)?);
    let proven = proven.map_err(|error| format!("{}: {error}", path.display()))?;
    let flags = |flag: u32| Vec::from_iter(proven.tokens.iter().map(|token| token & flag != 0));
    let json = json!({
        "root": proven.root, "sequence": proven.index, "sequences": proven.count,
        "tokens": Vec::from_iter(proven.tokens.iter().map(|token| token_id(*token))),
        "is_masked": flags(MASKED), "starts_document": flags(DOCUMENT_START),
    });
    let show = |&token: &u32| {
        let boundary = if token & DOCUMENT_START == 0 { "" } else { "| " };
        match token & MASKED {
            0 => format!("{boundary}{}", token_id(token)),
            _ => format!("{boundary}({})", token_id(token)),
        }
    };
    let tokens = Vec::from_iter(proven.tokens.iter().map(show)).join(" ");
    Ok(StatusView::new(json, move |out| {
        out.line(format_args!("proof of     sequence {} of {}", proven.index, proven.count))?;
        out.line(format_args!("leads to     root {}", proven.root))?;
        out.line("tokens       masked ones are in parentheses, and | begins a document")?;
        out.line(tokens)
    }))
}
