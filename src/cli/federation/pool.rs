//! `neuroshard pool`: machines that hold one model together.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use neuroshard_base::plot::{format_duration, format_si};
use neuroshard_node::node::unix_time;
use neuroshard_node::pool::{
    MIN_MACHINE_BYTES, MachineEnding, OperatorRequest, PoolEvent, PoolInvitation,
};

use super::pool_start;
use crate::cli::output::{Stdout, print_to_stderr};
use crate::cli::progress::utc_time;
use crate::cli::values::parse_size;
use crate::cli::{CommandStatus, Failure};
use crate::config::RunConfig;
use crate::job::federation::{LocalMachine, MachineOptions};
use crate::job::{DeviceConfig, StopSignal};

#[derive(Debug, clap::Subcommand)]
#[command(after_help = EXAMPLES)]
pub enum Command {
    /// Train or serve on a pool that this machine leads.
    Start(pool_start::Args),
    /// Add this machine's memory and device to a pool.
    Join(JoinArgs),
    /// Move a machine's layers away, and refuse it from now on.
    Remove(RemoveArgs),
}

const EXAMPLES: &str = "\
Examples:
  neuroshard pool start --memory 12GiB train data/books --out runs/pooled

The other machines use `neuroshard join`, and `neuroshard status` shows them.";

const REMOVE_EXAMPLES: &str = "\
Examples:
  neuroshard pool remove runs/pooled laptop
  neuroshard pool remove runs/pooled laptop --undo";

#[derive(Debug, clap::Args)]
#[command(after_help = JOIN_HELP)]
pub struct JoinArgs {
    /// The invitation file that `neuroshard pool start` writes, or its text.
    invitation: String,
    #[command(flatten)]
    machine: MachineArgs,
    /// Shorthand for --set device.threads=N.
    #[arg(long, value_name = "N")]
    threads: Option<usize>,
    /// Override a setting of [device], such as device.kind=cpu. The leader decides all others.
    #[arg(long = "set", value_name = "device.KEY=VALUE")]
    overrides: Vec<String>,
    /// Where to keep a copy of the run's newest checkpoint, if the leader asks this machine to.
    #[arg(long, value_name = "DIR", default_value = "pool-backups")]
    backups: PathBuf,
    /// Keep no copy.
    #[arg(long, conflicts_with = "backups")]
    no_backup: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = REMOVE_EXAMPLES)]
pub struct RemoveArgs {
    /// On the leader: the directory of the run, of the member's node, or that has the invitation.
    dir: PathBuf,
    /// The machine's name or ID, as `neuroshard status` shows them.
    machine: String,
    /// Admit it again instead, and forget its incidents.
    #[arg(long)]
    undo: bool,
}

#[derive(Debug, clap::Args)]
struct MachineArgs {
    /// The memory budget by which layers are placed on this machine, such as 6GiB or 900MB; with a
    /// GPU, of its memory. Default: all that is free.
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    memory: Option<u64>,
    /// This machine's name, by which the pool knows it across restarts. Default: its host name.
    #[arg(long)]
    name: Option<String>,
}

const JOIN_HELP: &str = "\
The machine needs no open port, no dataset and no copy of the model. It reconnects whenever the
leader restarts or fails, and exits when the pool has finished. On Ctrl-C or SIGTERM it leaves in
good order, with code 85. docs/how-to/train-on-a-pool.md is the guide.";

impl MachineArgs {
    fn open(&self, device: DeviceConfig) -> Result<LocalMachine, Failure> {
        let name = self.name.clone();
        let memory_bytes = self.memory;
        Ok(LocalMachine::open(&MachineOptions { name, memory_bytes, device })?)
    }
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Start(args) => pool_start::run(args, out),
        Command::Join(args) => join(args, out),
        Command::Remove(args) => remove(args, out),
    }
}

fn remove(args: &RemoveArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let (request, effect) = match args.undo {
        true => (OperatorRequest::Readmit, "may join again"),
        false => (OperatorRequest::Remove, "will be refused, after handing over any layers"),
    };
    request.submit(&pool_dir(&args.dir), &args.machine)?;
    out.line(format_args!("{} {effect}", args.machine)).map(|()| CommandStatus::Done)
}

/// The pool's own directory, for that of a run or a node.
fn pool_dir(dir: &Path) -> PathBuf {
    let run = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let candidates =
        [run.with_added_extension("pool"), dir.join("trainer/pool"), dir.join("auditor/pool")];
    candidates.into_iter().find(|it| it.is_dir()).unwrap_or_else(|| dir.to_owned())
}

fn join(args: &JoinArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let stop = StopSignal::with_signal_handlers()?;
    let invitation = PoolInvitation::load(&args.invitation)?;
    if let Some(other) = args.overrides.iter().find(|it| !it.trim_start().starts_with("device.")) {
        return Err(format!("--set {other}: the pool's leader decides all but [device]").into());
    }
    let mut device = RunConfig::load(None, &args.overrides)?.device;
    device.threads = args.threads.unwrap_or(device.threads);
    let local = args.machine.open(device)?;
    out.line(format_args!("device    {}", local.device()))?;
    let backups = (!args.no_backup).then(|| args.backups.clone());
    let (line, status) = match local.join(invitation, backups, &stop, Arc::new(print_event))? {
        MachineEnding::Finished => ("the pool has finished".into(), CommandStatus::Done),
        MachineEnding::Stopped => {
            (format!("stopped by {}; left the pool", stop.reasons()), CommandStatus::Stopped)
        }
    };
    out.line(line).map(|()| status)
}

pub(super) fn print_event(event: PoolEvent) {
    let text = match event {
        PoolEvent::Joined(machine) => format!(
            "{} has joined: {} MiB for layers, {}, {}, round trip {:.0} ms",
            machine.offer.name,
            machine.profile.budget.bytes >> 20,
            format_si(machine.profile.flops_per_s, "FLOP/s"),
            format_si(8.0 * machine.profile.bytes_per_s, "bit/s"),
            2e3 * machine.profile.latency_s
        ),
        PoolEvent::Left(name, reason) => format!("{name} has left: {reason}"),
        PoolEvent::Refused(reason) => format!("refused {reason}"),
        PoolEvent::Admitted => "joined".to_owned(),
        PoolEvent::Reconnecting(reason) => format!("waiting for the leader at {reason}"),
        PoolEvent::Notice(text) => text,
        PoolEvent::BackedUp(dir, step) => format!("copied step {step} to {}", dir.display()),
    };
    // A progress bar may be on the last line.
    let clear = if std::io::stderr().is_terminal() { "\r\x1b[K" } else { "" };
    print_to_stderr(format_args!("{clear}{}  pool  {text}\n", utc_time()));
}

pub(super) fn parse_memory(text: &str) -> Result<u64, Failure> {
    let bytes = parse_size(text).filter(|bytes| (MIN_MACHINE_BYTES..1 << 50).contains(bytes));
    Ok(bytes.ok_or("expected a size of at least 48MiB, with MiB, GiB, MB or GB")?)
}
