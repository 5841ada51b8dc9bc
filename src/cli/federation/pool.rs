//! `neuroshard pool`: machines that hold one model together.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use neuroshard_pool::network::{MIN_MACHINE_BYTES, OperatorRequest, PoolEvent, PoolObserver};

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
    /// Move a machine's layers away, refuse it from then on, and replace the invitation.
    #[command(after_help = REMOVE_EXAMPLES)]
    Remove(MachineArgs),
    /// Take back a machine's removal, and forget its failures.
    #[command(after_help = READMIT_EXAMPLES)]
    Readmit(MachineArgs),
}

const EXAMPLES: &str = "\
Examples:
  neuroshard pool start train books/ --out runs/pooled

The other machines use `neuroshard join`, and `neuroshard status` shows them.";

const REMOVE_EXAMPLES: &str = "\
Examples:
  neuroshard pool remove runs/pooled laptop";

const READMIT_EXAMPLES: &str = "\
Examples:
  neuroshard pool readmit runs/pooled laptop";

#[derive(Debug, clap::Args)]
pub struct MachineArgs {
    /// On the leader: the directory of the run, of the member's node, or that has the invitation.
    dir: PathBuf,
    /// The machine's name or ID, as `neuroshard status` shows them.
    machine: String,
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Start(args) => pool_start::run(args, out),
        Command::Remove(args) => submit(OperatorRequest::Remove, args, out),
        Command::Readmit(args) => submit(OperatorRequest::Readmit, args, out),
    }
}

fn submit(
    request: OperatorRequest,
    MachineArgs { dir, machine }: &MachineArgs,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let dir = pool_dir(dir);
    let is_applied = request.submit(&dir, machine)?;
    out.line(match request {
        OperatorRequest::Remove => format!(
            "{machine} is refused, after handing over any layers. The other machines stay, and new \
             ones need a new copy of {}",
            dir.join("invitation").display()
        ),
        OperatorRequest::Readmit => format!("{machine} can join again"),
    })?;
    if !is_applied {
        out.line("the leader has not answered; this takes effect as soon as it runs")?;
    }
    Ok(CommandStatus::Done)
}

/// The pool's own directory, for that of a run or a node.
fn pool_dir(dir: &Path) -> PathBuf {
    neuroshard_run::job::pool_directory(dir).unwrap_or_else(|| dir.to_owned())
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
