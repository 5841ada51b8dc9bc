//! `neuroshard pool`: machines that hold one model together.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use neuroshard_node::pool::{MIN_MACHINE_BYTES, PoolEvent, PoolObserver, request_removal};

use super::pool_start;
use crate::cli::output::Stdout;
use crate::cli::terminal::{StatusLine, StatusPart};
use crate::cli::values::parse_size;
use crate::cli::{CommandStatus, Failure, events};
use crate::job::StopSignal;

#[derive(Debug, clap::Subcommand)]
#[command(after_help = EXAMPLES)]
pub enum Command {
    /// Train or serve on a pool that this machine leads.
    Start(pool_start::Args),
    /// Move a machine's layers away, and refuse it until the leader is restarted.
    Remove(RemoveArgs),
}

const EXAMPLES: &str = "\
Examples:
  neuroshard pool start train books/ --out runs/pooled

The other machines use `neuroshard join`, and `neuroshard status` shows them.";

const REMOVE_EXAMPLES: &str = "\
Examples:
  neuroshard pool remove runs/pooled laptop";

#[derive(Debug, clap::Args)]
#[command(after_help = REMOVE_EXAMPLES)]
pub struct RemoveArgs {
    /// On the leader: the directory of the run, of the member's node, or that has the invitation.
    dir: PathBuf,
    /// The machine's name or ID, as `neuroshard status` shows them.
    machine: String,
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Start(args) => pool_start::run(args, out),
        Command::Remove(args) => remove(args, out),
    }
}

fn remove(args: &RemoveArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    request_removal(&pool_dir(&args.dir), &args.machine)?;
    out.line(format_args!("{} will be refused, after handing over any layers", args.machine))?;
    Ok(CommandStatus::Done)
}

/// The pool's own directory, for that of a run or a node.
fn pool_dir(dir: &Path) -> PathBuf {
    crate::job::pool_directory(dir).unwrap_or_else(|| dir.to_owned())
}

/// Prints the events of a machine that has joined a pool, and keeps its status line.
pub(super) fn machine_observer(stop: &StopSignal) -> PoolObserver {
    let line = StatusLine::until(stop);
    let say = move |text: &str| line.set(vec![StatusPart::new(0, text)]);
    say("connecting to the pool's leader");
    Arc::new(move |event| {
        match event {
            PoolEvent::Reconnecting(_) => say("waiting for the pool's leader"),
            PoolEvent::Admitted => say("in the pool"),
            _ => {}
        }
        events::report(&event);
    })
}

pub(super) fn parse_memory(text: &str) -> Result<u64, Failure> {
    let bytes = parse_size(text).filter(|bytes| (MIN_MACHINE_BYTES..1 << 50).contains(bytes));
    Ok(bytes.ok_or("expected a size of at least 48MiB, with MiB, GiB, MB or GB")?)
}
