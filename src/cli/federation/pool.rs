//! `neuroshard pool`, and the flags with which `train` and `serve` lead a pool.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::Hash;
use neuroshard_base::plot::{format_duration, format_si};
use neuroshard_node::node::{BindAddress, NetworkOptions, unix_time};
use neuroshard_node::pool::{
    MIN_MACHINE_BYTES, MachineId, OperatorRequest, PoolEvent, PoolRecords,
};

use crate::cli::output::{Stdout, print_to_stderr};
use crate::cli::progress::utc_time;
use crate::cli::values::parse_size;
use crate::cli::{CommandStatus, Failure};
use crate::job::federation::{LocalMachine, MachineOptions, PoolLeader};
use crate::job::{DeviceConfig, StopSignal, command_line};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Show a pool's machines: their layers, speed, incidents and backups.
    Status(StatusArgs),
    /// Move a machine's layers away, and refuse it from now on.
    Remove(RemoveArgs),
}

#[derive(Debug, clap::Args)]
pub struct StatusArgs {
    /// On the leader: the directory of the run, of the member's node, or that has the invitation.
    dir: PathBuf,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
pub struct RemoveArgs {
    /// On the leader: the directory of the run, of the member's node, or that has the invitation.
    dir: PathBuf,
    /// The machine's name or ID, as `pool status` shows them.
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

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Pool (docs/how-to/train-on-a-pool.md)")]
pub struct LeaderArgs {
    /// Lead a pool: write an invitation, and spread the layers over the machines that join with
    /// `neuroshard join`. They must reach this one; they need not reach each other. A new run
    /// defaults to model.cut_every=1.
    #[arg(long, conflicts_with = "ranks")]
    pool: bool,
    #[command(flatten)]
    machine: MachineArgs,
    #[command(flatten)]
    ports: PortArgs,
}

/// The flags with which `serve` leads a pool.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Pool (docs/how-to/serve-a-model.md)")]
pub struct ServingArgs {
    /// Lead a pool: write an invitation, and spread the layers and the KV cache that do not fit
    /// here over the machines that join with `neuroshard join`.
    #[arg(long)]
    pool: bool,
    /// This machine's memory budget, such as 6GiB. Default: all that is free.
    #[arg(long, value_name = "SIZE", value_parser = parse_memory, requires = "pool")]
    memory: Option<u64>,
    /// The directory for the pool's key and its invitation.
    #[arg(long, value_name = "DIR", default_value = "serving-pool", requires = "pool")]
    pool_dir: PathBuf,
    #[command(flatten)]
    ports: PortArgs,
}

#[derive(Debug, clap::Args)]
struct PortArgs {
    /// The pool's port, for UDP and for the TCP relay. Default: that of --advertise, or 4921.
    #[arg(long, value_name = "[ADDRESS:]PORT", requires = "pool")]
    listen: Option<BindAddress>,
    /// Where machines reach this one: a host name, or the public address of a gateway that forwards
    /// the port. Can be repeated. Default: the addresses of this machine.
    #[arg(long, value_name = "HOST:PORT", requires = "pool")]
    advertise: Vec<NodeAddress>,
}

impl LeaderArgs {
    /// Whether `--pool` is given. Its other flags are rejected without it.
    pub fn is_pool(&self) -> Result<bool, Failure> {
        if !self.pool && (self.machine.memory.is_some() || self.machine.name.is_some()) {
            return Err(
                "--memory and --name: only with --pool; for ranks, set parallel.memory_gib".into(),
            );
        }
        Ok(self.pool)
    }

    /// Opens the device and the ports, and says how to join. `dir` keeps the pool's key.
    pub fn start(
        &self,
        dir: &Path,
        device: DeviceConfig,
        stop: &StopSignal,
        out: &mut Stdout,
    ) -> Result<PoolLeader, Failure> {
        self.ports.lead(self.machine.open(device)?, dir, stop, out)
    }
}

impl ServingArgs {
    /// As [`LeaderArgs::start`]. `None` without `--pool`.
    pub fn start(
        &self,
        device: DeviceConfig,
        stop: &StopSignal,
        out: &mut Stdout,
    ) -> Result<Option<PoolLeader>, Failure> {
        let machine = MachineArgs { memory: self.memory, name: None };
        self.pool
            .then(|| self.ports.lead(machine.open(device)?, &self.pool_dir, stop, out))
            .transpose()
    }
}

impl PortArgs {
    fn lead(
        &self,
        local: LocalMachine,
        dir: &Path,
        stop: &StopSignal,
        out: &mut Stdout,
    ) -> Result<PoolLeader, Failure> {
        let is_direct = |address: &NodeAddress| !address.is_relay();
        let default = (!self.advertise.iter().any(is_direct)).then(|| DEFAULT_PORT.parse().ok());
        let options = NetworkOptions {
            listen: self.listen.or(default.flatten()),
            advertise: self.advertise.clone(),
            relay: Some(BindAddress::default()),
            ..NetworkOptions::default()
        };

        let network = options.config(Hash([0; 32]), &[]);
        let leader = PoolLeader::start(local, dir, network, stop, Arc::new(print_event))?;
        let addresses = NodeAddress::list(&leader.invitation().leader.addresses);
        let file = dir.join("invitation").display().to_string();
        out.line(format_args!(
            "pool      at {addresses}; copy {file} to each other machine, and run"
        ))?;
        out.line(format_args!("\n  {}\n", command_line(["join", "invitation"])))?;
        out.line("          keep the invitation secret: it admits anyone who has it")?;
        Ok(leader)
    }
}

impl MachineArgs {
    fn open(&self, device: DeviceConfig) -> Result<LocalMachine, Failure> {
        let name = self.name.clone();
        let memory_bytes = self.memory;
        Ok(LocalMachine::open(&MachineOptions { name, memory_bytes, device })?)
    }
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Status(args) => status(args, out),
        Command::Remove(args) => remove(args, out),
    }
}

fn status(args: &StatusArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let pool = PoolRecords::read(&pool_dir(&args.dir))?;
    if args.json {
        return out.line(serde_json::to_string(&pool)?).map(|()| CommandStatus::Done);
    }
    let now = unix_time();
    if !pool.is_live() {
        let age = format_duration(now.saturating_sub(pool.updated) as f64);
        out.line(format_args!("the leader is not running; this was the pool {age} ago"))?;
    }
    out.line(format_args!("{}\n", pool.placement))?;
    let width = pool.machines.values().map(|it| it.name.chars().count()).max().unwrap_or(0);
    for (&id, machine) in &pool.machines {
        let mut facts = vec![match id {
            MachineId::LEADER => "leader".to_owned(),
            _ if machine.is_connected => machine.standing(now),
            _ => format!("not connected; {}", machine.standing(now)),
        }];
        if let Some(factor) = machine.slowdown {
            facts.push(format!("{factor:.1} times as slow as it was"));
        }
        match &machine.backup {
            Some(Ok(step)) => facts.push(format!("has a backup of step {step}")),
            Some(Err(why)) => facts.push(format!("its backup failed: {why}")),
            None => {}
        }
        if let Some(last) = &machine.last_incident {
            facts.push(format!("incident {}: {last}", machine.incidents));
        }
        out.line(format_args!("{id}  {:width$}  {}", machine.name, facts.join("; ")))?;
    }
    Ok(CommandStatus::Done)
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

pub fn print_event(event: PoolEvent) {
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

fn parse_memory(text: &str) -> Result<u64, Failure> {
    let bytes = parse_size(text).filter(|bytes| (MIN_MACHINE_BYTES..1 << 50).contains(bytes));
    Ok(bytes.ok_or("expected a size of at least 48MiB, with MiB, GiB, MB or GB")?)
}

/// After those of a node and its dashboard.
const DEFAULT_PORT: &str = "4921";
