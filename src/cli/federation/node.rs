//! `neuroshard node`.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::PeerId;

use super::network::NetworkArgs;
use super::{join, node_status, steer};
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::job::federation::{Node, NodeConfig, NodeDir, NodeEntry, NodeEvent, NodeInfo};
use crate::job::{self, FederationError, StopSignal};

/// Arguments of `node`.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Examples:
  neuroshard node key --dir member
  neuroshard node --dir member --genesis federation.toml
  neuroshard train --node member
The first command generates the node's key and prints its public half. The last starts the trainer,
in another terminal or job. To join a running federation, ask a member for an invitation
(`neuroshard node invite`), and start with `--join FILE` instead of `--genesis`. An open
federation needs no invitation."
)]
pub struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// The node's directory: its key, its copy of the chain, and the spool for its trainer.
    #[arg(long, value_name = "DIR", required = true)]
    dir: Option<PathBuf>,
    /// The federation's genesis file; required for the first start. A node that is not listed in it
    /// joins if the federation is open.
    #[arg(long, value_name = "FILE")]
    genesis: Option<PathBuf>,
    /// Join a running federation with the invitation in this file, or `-` for standard input. Only
    /// for the first start.
    #[arg(long, value_name = "FILE", conflicts_with = "genesis")]
    join: Option<PathBuf>,
    /// Write an invitation for one newcomer to this file, unless the file exists. For more, use
    /// `node invite`.
    #[arg(long, value_name = "FILE")]
    invite: Option<PathBuf>,
    /// The name that others see, if this member is not in the genesis file.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// A copy of the federation's dataset on this machine, which saves its download. Default:
    /// data.dir of the genesis file, if that exists.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Vote immediately although this member's files were lost. Use it only if the others need this
    /// node's vote and no other node uses its key: conflicting votes are slashed.
    #[arg(long)]
    vote_at_once: bool,
    /// Keep every update, snapshot and block, so that `audit federation DIR` can check any span
    /// offline. The directory then grows with every round. Later starts remember it.
    #[arg(long)]
    archive: bool,
    #[command(flatten)]
    network: NetworkArgs,
}

/// Subcommands of `node`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Print the node's public key, generating a key if there is none.
    Key {
        /// The node's directory.
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
    },
    /// Write the federation's current model as a run, for generate, eval, export and train --from.
    Model {
        /// The node's directory; it may be running.
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// The run directory to create. It must be empty or not exist.
        #[arg(long, value_name = "RUN")]
        out: PathBuf,
    },
    /// Print a single-use invitation to join the federation. Treat it like a password.
    Invite {
        /// The node's directory; it must have run before.
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Validity period.
        #[arg(long, value_name = "HOURS", default_value_t = join::INVITATION_HOURS)]
        hours: u64,
        /// The newcomer's public key, from `neuroshard node key`. The invitation is then useless to
        /// anyone else.
        #[arg(value_name = "KEY")]
        key: Option<PeerId>,
    },
    /// Approve a newcomer that another member invited. Without KEY, list those who are waiting.
    Accept {
        /// The directory of the running node.
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// The public key of the newcomer.
        #[arg(value_name = "KEY")]
        key: Option<PeerId>,
    },
    /// Propose an amendment: new settings or stakes, a removal, or a rollback. It takes effect once
    /// members with more than two thirds of the stake back it.
    Propose(steer::ProposeArgs),
    /// Back a proposal. Without ID, list the open ones.
    Vote(steer::VoteArgs),
    /// Print the node's status, and exit with its health.
    #[command(after_help = node_status::EXIT_CODES)]
    Status {
        /// The node's directory.
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Print everything as JSON.
        #[arg(long)]
        json: bool,
    },
}

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let Some(command) = &args.command else {
        let dir = args.dir.as_ref().ok_or("--dir: name the directory of the node")?;
        return start(args, NodeDir::new(dir));
    };
    match command {
        Command::Key { dir } => out.line(NodeDir::new(dir).create_key()?)?,
        Command::Model { dir, out: run } => model(&NodeDir::new(dir), run, out)?,
        Command::Invite { dir, hours, key } => out.line(NodeDir::new(dir).invite(*hours, *key)?)?,
        Command::Accept { dir, key: None } => list_invitees(&NodeDir::new(dir), out)?,
        Command::Accept { dir, key: Some(key) } => {
            NodeDir::new(dir).accept(*key)?;
            out.line(format_args!("this member accepts {key}"))?;
        }
        Command::Propose(args) => steer::propose(args, out)?,
        Command::Vote(args) => steer::vote(args, out)?,
        Command::Status { dir, json } => return node_status::run(&NodeDir::new(dir), *json, out),
    }
    Ok(CommandStatus::Done)
}

fn start(args: &Args, dir: NodeDir) -> Result<CommandStatus, Failure> {
    let entry = match (&args.genesis, &args.join) {
        (Some(file), _) => Some(NodeEntry::Genesis(file.clone())),
        // A restart, after the used invitation was deleted.
        (None, Some(file)) if dir.has_genesis() && !file.exists() => None,
        (None, Some(file)) => Some(NodeEntry::Invitation(join::read_invitation(file)?)),
        (None, None) => None,
    };
    let config = NodeConfig {
        dir: dir.clone(),
        entry,
        name: args.name.clone(),
        data: args.data.clone(),
        vote_at_once: args.vote_at_once,
        archive: args.archive,
        network: args.network.choices(),
    };
    let stop = StopSignal::with_signal_handlers()?;
    let path = dir.path().to_owned();
    // A closed terminal must not stop the node.
    let print = move |event: NodeEvent<'_>| _ = print_event(event, &path, &mut Stdout::new());
    let node = match Node::start(&config, &stop, print) {
        Err(job::Error::Federation(FederationError::Stopped)) => return Ok(CommandStatus::Stopped),
        started => started?,
    };
    if let Some(file) = &args.invite {
        join::write_invitation(&dir, file);
    }
    node.wait()?;
    Ok(CommandStatus::Done)
}

fn print_event(event: NodeEvent<'_>, dir: &Path, out: &mut Stdout) -> Result<(), Failure> {
    match event {
        NodeEvent::SharedWithGroup(group) => out.line(format_args!(
            "shared      group {group} may run trainers; to end that: chmod -R go=,g-s {}",
            dir.display()
        )),
        NodeEvent::Joining(key_file) => out.line(format_args!(
            "key     {}: this member's identity; back it up",
            key_file.display()
        )),
        NodeEvent::Welcomed { name, federation, port, checks } => {
            out.line(format_args!("joins   {name} ({federation})"))?;
            join::print_checks(checks, port, out)
        }
        NodeEvent::Postponed(reason) => out.line(format_args!("waits   {}", reason.escape_debug())),
        NodeEvent::AwaitingApproval { key, approving, all } => out.line(format_args!(
            "waits   until members with more than a third of the stake accept this node; now \
             {approving} of {all} NEURO. Their operators run\n        neuroshard node accept --dir \
             DIR {key}"
        )),
        NodeEvent::Joined { height, members } => {
            out.line(format_args!("ledger  block {height}, {members} members"))
        }
        NodeEvent::Starting(info) => print_info(info, out),
        NodeEvent::Log(text) => {
            node_status::log_line(text);
            Ok(())
        }
    }
}

fn print_info(info: &NodeInfo, out: &mut Stdout) -> Result<(), Failure> {
    let name = info.name.as_ref().map(|name| format!("{name} ")).unwrap_or_default();
    out.line(format_args!("member      {name}{}", info.member))?;
    out.line(format_args!("federation  {} ({})", info.federation_name, info.federation))?;
    let relay = info.relay.map(|relay| format!(", TCP {relay} (relay)")).unwrap_or_default();
    out.line(format_args!("listens on  UDP {}{relay}", info.listen))?;
    if !info.advertised.is_empty() {
        out.line(format_args!("advertises  {}", NodeAddress::list(&info.advertised)))?;
    }
    if let Some(address) = info.dashboard {
        out.line(format_args!("dashboard   http://{address}"))?;
    }
    Ok(())
}

fn model(dir: &NodeDir, run: &Path, out: &mut Stdout) -> Result<(), Failure> {
    let rounds = dir.write_model(run)?;
    out.line(format_args!("{} has the model after {rounds} rounds", run.display()))?;
    let run = run.display().to_string();
    next_commands(out, &[("generate text", command_line(["generate", &run]))])
}

fn list_invitees(dir: &NodeDir, out: &mut Stdout) -> Result<(), Failure> {
    let waiting = dir.waiting_invitees()?;
    if waiting.is_empty() {
        return out.line("nobody is waiting");
    }
    for (key, name) in &waiting {
        match name {
            Some(name) => out.line(format_args!("{key}  calls itself {name}"))?,
            None => out.line(key)?,
        }
    }
    let dir = dir.path().display().to_string();
    next_commands(out, &[("accept one", command_line(["node", "accept", "--dir", &dir, "KEY"]))])
}
