//! `neuroshard pool start`: runs another command as the leader of a pool.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_node::{BindAddress, NetworkOptions};
use neuroshard_pool::network::PoolEvent;
use neuroshard_pool::{LocalMachine, MachineOptions, PoolLeader};
use neuroshard_run::job::command_line;

use super::pool::parse_memory;
use super::{MemberCommand, start};
use crate::cli::output::{Stdout, print_to_stderr};
use crate::cli::{Command, CommandStatus, Failure, events, parent, parse, serve, terminal, train};
use crate::job::{DeviceConfig, ResumeMode, StopSignal};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    leader: LeaderArgs,
    /// For `train`: grow the model when machines join, while enough of the run is left. --size and
    /// --lr then say where it begins. The same command resumes the run.
    #[arg(long)]
    grow: bool,
    /// What the pool does: `train ...`, `serve ...` or `federation start ...`, with their usual
    /// arguments.
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
}

/// What the leader of a pool offers, and where the other machines find it.
#[derive(Clone, Debug, clap::Args)]
pub struct LeaderArgs {
    /// How much of this machine's memory the pool may plan with, such as 6GiB or 900MB; with a GPU,
    /// of the GPU's memory. Default: all that is free.
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    memory: Option<u64>,
    /// Where the other machines reach this one: a host name, or the public address of a gateway
    /// that forwards the port. Can be repeated. Default: the addresses of this machine.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Vec<NodeAddress>,
    /// The pool's port, for UDP and for the TCP relay. Default: that of --advertise, or 4921.
    #[arg(long, value_name = "[ADDRESS:]PORT")]
    listen: Option<BindAddress>,
    /// The directory for the pool's key and its invitation. Default: RUN.pool for a run,
    /// serving-pool for a server, and trainer/pool in a member's directory.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard pool start train books/ --out runs/pooled
  neuroshard pool start --memory 256MiB --grow train books/ --out runs/growing --tokens 1B
  neuroshard pool start --memory 6GiB serve runs/book
  neuroshard pool start federation start member

This machine leads the pool. It writes an invitation, and spreads the model's layers over the
machines that accept it with `neuroshard join`. They must reach this machine, but not each other.
A new run defaults to model.cut_every=1. See docs/train/train-on-a-pool.md.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let line = [&["neuroshard".into()], &args.command[..]].concat();
    let cli = match parse(&line) {
        Ok(cli) => cli,
        // It has printed the command's help.
        Err(code) if code == ExitCode::SUCCESS => return Ok(CommandStatus::Done),
        Err(_) => {
            if let Some(flag) = misplaced_flag(&args.command) {
                print_to_stderr(format_args!(
                    "The pool's {flag} goes directly after `pool start`.\n"
                ));
            }
            return Ok(CommandStatus::Unusable);
        }
    };
    // Without a status line, `pool start` itself has --verbose, or there is no terminal.
    if terminal::has_status_line() {
        terminal::choose_mode(cli.output_mode());
    }
    if cli.with_parent {
        parent::stop_with_parent();
    }
    match cli.command {
        Command::Train(command) => {
            let mut config = command.run.job_config()?;
            config.grow = args.grow;
            if args.grow && config.resume == ResumeMode::Never {
                config = config.resume_or_start();
            }
            train::lead_pool(&command, &config, &args.leader, out)
        }
        _ if args.grow => {
            print_to_stderr("error: --grow is only for `train`; a federation grows by its votes\n");
            Ok(CommandStatus::Unusable)
        }
        Command::Serve(command) => serve::lead_pool(&command, &args.leader, out),
        Command::Federation(super::Command::Federation(MemberCommand::Start(command))) => {
            start::run(&command, Some(&args.leader), out)
        }
        _ => {
            print_to_stderr("error: a pool can run `train`, `serve` or `federation start`\n");
            Ok(CommandStatus::Unusable)
        }
    }
}

/// A flag of the pool among the arguments of its command.
fn misplaced_flag(command: &[OsString]) -> Option<&str> {
    let mut flags = command.iter().filter_map(|word| word.to_str()?.split('=').next());
    flags.find(|flag| ["--memory", "--advertise", "--listen", "--dir", "--grow"].contains(flag))
}

impl LeaderArgs {
    /// Opens the device and the ports, and says how to join. Without `--dir`, `default_dir` keeps
    /// the pool's key.
    pub fn start(
        &self,
        default_dir: &Path,
        device: DeviceConfig,
        stop: &StopSignal,
        out: &mut Stdout,
    ) -> Result<PoolLeader, Failure> {
        if self.dir.is_none() {
            // It may have come with a stranger's run.
            files::reject_link(default_dir).map_err(files::Error::new("use", default_dir))?;
        }
        let dir = self.dir.as_deref().unwrap_or(default_dir);
        let machine = MachineOptions { name: None, memory_bytes: self.memory, device };
        let local = LocalMachine::open(&machine)?;
        let is_direct = |address: &NodeAddress| !address.is_relay();
        let default = (!self.advertise.iter().any(is_direct)).then(|| DEFAULT_PORT.parse().ok());
        let options = NetworkOptions {
            listen: self.listen.or(default.flatten()),
            advertise: self.advertise.clone(),
            relay: Some(BindAddress::default()),
            ..NetworkOptions::default()
        };

        let network = options.config(Hash([0; 32]), &[]);
        let observer = Arc::new(|event: PoolEvent| events::report(&event));
        let leader = PoolLeader::start(local, dir, network, stop, observer)?;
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

/// After those of a node and its dashboard.
const DEFAULT_PORT: &str = "4921";
