//! `neuroshard audit receipts show|verify`.

use std::path::Path;
use std::path::PathBuf;

use clap::Subcommand;

use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::checkpoint;
use crate::checkpoint::SavedCheckpoint;
use crate::collective;
use crate::crypto::Hash;
use crate::metrics::RunFolder;
use crate::train::Parent;
use crate::train::Receipts;

/// What to do with receipts.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Prints the job, and a line for each segment of the training.
    Show {
        /// The folder of a run, or its `receipts.jsonl`.
        #[arg(value_name = "RUN")]
        run: PathBuf,
        /// Prints JSON: the file as one object.
        #[arg(long)]
        json: bool,
    },
    /// Checks all that needs no computing again: that the lines belong together, and that the run's
    /// checkpoints have the states that the receipts say. Reads every byte of them.
    Verify {
        /// The folder of a run, or its `receipts.jsonl`.
        #[arg(value_name = "RUN")]
        run: PathBuf,
        /// The last hash of the chain, as it was published.
        #[arg(long, value_name = "HASH")]
        chain: Option<Hash>,
    },
}

/// Runs the command.
pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Show { run, json: true } => {
            let Receipts { head, segments } = read(run, None)?;
            out.json(&serde_json::json!({ "head": head, "segments": segments }))?;
            Ok(CommandStatus::Done)
        }
        Command::Show { run, .. } => show(&read(run, None)?, out),
        Command::Verify { run, chain } => verify(run, &read(run, *chain)?, out),
    }
}

/// The file of receipts in a run folder, or the file that `path` is.
pub fn file_of(path: &Path) -> PathBuf {
    if path.is_dir() { RunFolder::new(path).receipts() } else { path.to_owned() }
}

/// Reads the receipts of a run, whose chain is `published`, if that is given.
pub fn read(run: &Path, published: Option<Hash>) -> Result<Receipts, Failure> {
    let place = file_of(run);
    if !place.exists() {
        let place = place.display();
        return Err(format!("there is no {place}; train with --receipts to get one").into());
    }
    let receipts = Receipts::read(&place)?;
    match published {
        Some(published) if published != receipts.chain() => Err(format!(
            "{}: not the published receipts: their chain is {}",
            place.display(),
            receipts.chain()
        )
        .into()),
        _ => Ok(receipts),
    }
}

/// What the receipts say nothing about: the steps before them, if there were any.
pub fn before(receipts: &Receipts) -> Option<String> {
    let head = &receipts.head;
    match (Parent::from_settings(&head.plan), head.step) {
        (Some(parent), _) => Some(format!(
            "another training, up to step {}, which these receipts do not prove; its state was {}",
            head.step, parent.state
        )),
        (None, 0) => None,
        (None, step) => Some(format!("{step} steps that have no receipts")),
    }
}

fn show(receipts: &Receipts, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let head = &receipts.head;
    out.line(format_args!("plan     {}", head.plan_hash))?;
    for (key, value) in &head.plan {
        out.line(format_args!("         {key} = {value}"))?;
    }
    out.line(format_args!("begins   after step {}, state {}", head.step, head.state.root()))?;
    out.line(format_args!("\n{:>9} {:>14} {:>9}  state", "step", "tokens", "loss"))?;
    for segment in &receipts.segments {
        let (step, tokens, loss) = (segment.step, segment.tokens, segment.loss);
        out.line(format_args!("{step:9} {tokens:14} {loss:9.4}  {}", segment.state.root()))?;
    }
    out.line(format_args!("\nchain    {}", receipts.chain()))?;
    Ok(CommandStatus::Done)
}

fn verify(run: &Path, receipts: &Receipts, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let segments = receipts.segments.len();
    let (first, last) = (receipts.head.step + 1, receipts.before(segments).0);
    let all = receipts.head.plan.get("train.steps").map_or("?", String::as_str);
    out.line(format_args!("whole: {segments} segments, steps {first} to {last} of {all}"))?;
    if let Some(before) = before(receipts) {
        out.line(format_args!("before {before}"))?;
    }
    out.line(format_args!("chain  {}", receipts.chain()))?;
    let folder = RunFolder::new(run).checkpoints();
    let steps = if folder.is_dir() { checkpoint::list_steps(&folder)? } else { Vec::new() };
    let (mut status, alone) = (CommandStatus::Done, collective::single_rank());
    let newest = steps.iter().copied().max();
    for step in steps {
        let path = checkpoint::path_for_step(&folder, step);
        let claimed = (0..=segments).map(|i| receipts.before(i)).find(|(end, _)| *end == step);
        let found = SavedCheckpoint::open(&path).and_then(|saved| {
            saved.verify(alone.as_ref())?;
            Ok(saved.state_roots())
        });
        let words = match (claimed, found) {
            (_, Err(error)) => format!("DAMAGED: {error}"),
            (None, _) if step < last && newest != Some(step) => {
                out.line(format_args!("{}: {BETWEEN}", path.display()))?;
                continue;
            }
            // This is the model that people use.
            (None, _) if step < last => format!("NOT CHECKED: {BETWEEN}"),
            (None, _) => "NOT in the receipts".to_owned(),
            (Some((_, claimed)), Ok(found)) if claimed == found => {
                out.line(format_args!("{}: the state of the receipts", path.display()))?;
                continue;
            }
            (Some((_, claimed)), Ok(found)) => {
                format!("NOT the state of the receipts: {}", found.differences(&claimed).join(", "))
            }
        };
        out.line(format_args!("{}: {words}", path.display()))?;
        status = CommandStatus::Failed;
    }
    Ok(status)
}

const BETWEEN: &str = "between two receipts; `neuroshard audit --step` with its step compares it";
