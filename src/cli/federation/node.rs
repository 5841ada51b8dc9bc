//! `neuroshard node`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Subcommand;

use super::network::{NetworkArgs, print_ports};
use super::{genesis, join, node_status, steer};
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::crypto::PeerId;
use crate::genesis::{Admission, Genesis};
use crate::history::OuterSetup;
use crate::job::federation::{
    AgreedModel, FederatedJob, node_history, verifier_kernels, with_local_data,
};
use crate::node::{MemberList, NetworkOptions, NodeSetup, PageServer, StartCommands};
use crate::protocol::replica::Pace;
use crate::train::StopSignal;
use crate::{files, node};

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

pub(super) const GENESIS_FILE: &str = "genesis.toml";
const ARCHIVE_MARKER: &str = "archive";

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    node::access::deny_writes_by_others();
    match (&args.command, &args.dir) {
        (Some(Command::Key { dir }), _) => {
            node::access::create(dir)?;
            out.line(node::load_or_create_key(dir)?.public_key())?;
            Ok(CommandStatus::Done)
        }
        (Some(Command::Model { dir, out: run }), _) => model(dir, run, out),
        (Some(Command::Status { dir, json }), _) => node_status::run(dir, *json, out),
        (Some(Command::Invite { dir, hours, key }), _) => {
            out.line(join::invite(dir, *hours, *key)?)?;
            Ok(CommandStatus::Done)
        }
        (Some(Command::Accept { dir, key }), _) => accept(dir, *key, out),
        (Some(Command::Propose(args)), _) => steer::propose(args, out),
        (Some(Command::Vote(args)), _) => steer::vote(args, out),
        (None, Some(dir)) => start(args, dir, out),
        (None, None) => Err("--dir: name the directory of the node".into()),
    }
}

/// Whether the node in `dir` has a genesis file.
pub fn has_genesis(dir: &Path) -> bool {
    dir.join(GENESIS_FILE).exists()
}

/// The genesis file of the node in `dir`.
pub fn genesis_of(dir: &Path) -> Result<Genesis, Failure> {
    let path = dir.join(GENESIS_FILE);
    if !path.try_exists().map_err(files::Error::new("read", &path))? {
        let dir = dir.display();
        return Err(format!(
            "{dir} has no node; start one with `neuroshard node --dir {dir} --genesis FILE`, or \
             with `--join FILE` (an invitation) in place of `--genesis`"
        )
        .into());
    }
    genesis::load(&path)
}

/// Writes the genesis file to `dir`. Fails if a different one is there.
pub fn set_genesis(dir: &Path, genesis: &Genesis) -> Result<(), Failure> {
    if has_genesis(dir) && genesis_of(dir)?.hash() != genesis.hash() {
        return Err(other_federation(dir));
    }
    Ok(files::replace(&dir.join(GENESIS_FILE), genesis.to_toml().as_bytes())?)
}

/// The error for a directory whose node has a different genesis file.
pub fn other_federation(dir: &Path) -> Failure {
    format!("{} belongs to another federation; use another directory", dir.display()).into()
}

/// What defines the outer states of a federation.
pub fn outer_setup(genesis: &Genesis) -> Result<OuterSetup, Failure> {
    Ok(OuterSetup::new(genesis, &genesis.member_plan(genesis.arithmetic(), 0)?)?)
}

/// Sets the local dataset directory: `--data`, else that of `genesis` if it exists, else the one
/// the node used before. The path is absolute, because jobs start in other directories.
fn with_data(mut genesis: Genesis, args: &Args, dir: &Path) -> Result<Genesis, Failure> {
    let named = genesis.data.dir.take();
    let found = args.data.clone().or(named.clone().filter(|dir| dir.is_dir()));
    let found = found.map(std::path::absolute).transpose()?;
    genesis.data.dir = found.or_else(|| genesis_of(dir).ok()?.data.dir).or(named);
    Ok(genesis)
}

/// The genesis file with which the node starts, after joining if necessary. `None` if the user
/// stops the join.
fn find_genesis(
    args: &Args,
    dir: &Path,
    network: &NetworkOptions,
    stop: &StopSignal,
    out: &mut Stdout,
) -> Result<Option<Genesis>, Failure> {
    let mut join = |way| {
        let (name, data) = (args.name.as_deref(), args.data.as_deref());
        join::join(dir, &join::Choices { way, network, name, data }, stop, out)
    };
    match (&args.genesis, &args.join) {
        (Some(file), _) => {
            let genesis = with_data(genesis::load(file)?, args, dir)?;
            // Before a missing key is replaced by a new one.
            node::check_directory(dir, None)?;
            let id = node::load_or_create_key(dir)?.public_key();
            let is_founder = genesis.members.iter().any(|member| member.key == id);
            if genesis.federation.admission == Admission::Open && !is_founder {
                return join(join::Way::Open(&genesis));
            }
            if !is_founder {
                return Err(format!(
                    "the genesis file has no member with the key {id} of {}; add it with `genesis \
                     new`, or ask a member for an invitation if the federation is already running",
                    dir.display()
                )
                .into());
            }
            Ok(Some(genesis))
        }
        (None, Some(invitation)) => join(join::Way::Invited(invitation)),
        (None, None) => Ok(Some(genesis_of(dir)?)),
    }
}

/// Locks the node's directory, and says if a group may use it.
fn claim(args: &Args, dir: &Path, out: &mut Stdout) -> Result<files::DirLock, Failure> {
    if args.genesis.is_none() && args.join.is_none() {
        // A mistyped path must not become a directory.
        genesis_of(dir)?;
    }
    let lock = node::access::claim(dir)?;
    if files::is_group_shared(dir) {
        let (group, dir) = (dir.metadata()?.gid(), dir.display());
        out.line(format_args!(
            "shared      group {group} may run trainers; to end that: chmod -R go=,g-s {dir}"
        ))?;
    }
    Ok(lock)
}

fn start(args: &Args, dir: &Path, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let stop = StopSignal::with_signal_handlers()?;
    let _lock = claim(args, dir, out)?;
    let network = args.network.options(dir)?;
    let Some(genesis) = find_genesis(args, dir, &network, &stop, out)? else {
        return Ok(CommandStatus::Stopped);
    };
    let genesis = with_data(genesis, args, dir)?;
    if args.data.is_some() {
        // Fail now, not after the trainer's job has waited in its queue.
        FederatedJob::open(&genesis)?;
    }
    node::check_directory(dir, args.genesis.is_none().then(|| genesis.hash()))?;
    let key = Arc::new(node::load_or_create_key(dir)?);
    if args.vote_at_once {
        node::NodeStatus::read(dir).ok_or(SYNC_FIRST)?;
        node::vote_at_once(dir)?;
    }
    let id = key.public_key();
    let member = genesis.members.iter().find(|member| member.key == id);
    if args.genesis.is_some() || args.data.is_some() {
        set_genesis(dir, &genesis)?;
    }
    let outer = outer_setup(&genesis)?;
    let name = member.map(|member| member.name.clone()).or_else(|| args.name.clone());
    out.line(format_args!(
        "member      {}{id}",
        name.iter().map(|n| format!("{n} ")).collect::<String>()
    ))?;
    out.line(format_args!("federation  {} ({})", genesis.federation.name, genesis.hash()))?;
    let page = open_page(&network, dir);
    let (pace, archive) = (Pace::default(), is_archive(args, dir)?);
    let report: node::Report = Arc::new(node_status::log_line);
    let (node_dir, commands) = (dir.to_owned(), start_commands(dir));
    let setup = NodeSetup {
        dir: node_dir,
        genesis,
        outer,
        cpu: verifier_kernels()?,
        key,
        network,
        pace,
        name,
        report,
        commands,
        page,
        archive,
    };
    print_ports(&setup.network_config(), out)?;
    if let Some(page) = &setup.page {
        out.line(format_args!("dashboard   http://{}", page.address()))?;
    }
    let invite = || args.invite.iter().for_each(|file| join::write_invitation(dir, file));
    node::run(setup, invite, || stop.is_requested())?;
    Ok(CommandStatus::Done)
}

/// Whether the node keeps everything. One start without the flag must not delete an archive.
fn is_archive(args: &Args, dir: &Path) -> Result<bool, Failure> {
    let marker = dir.join(ARCHIVE_MARKER);
    if args.archive {
        files::replace(&marker, b"Remove this file to let the node delete old rounds.\n")?;
    }
    Ok(marker.exists())
}

/// Writes the current model of the node in `dir` as a run. Returns the number of its rounds.
pub fn write_model(dir: &Path, run: &Path) -> Result<u64, Failure> {
    let genesis = with_local_data(&genesis_of(dir)?, &node_history(dir))?;
    let mut model = AgreedModel::new(&genesis)?;
    model.read(dir)?;
    model.write_run(run)?;
    Ok(model.rounds())
}

fn model(dir: &Path, run: &Path, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let rounds = write_model(dir, run)?;
    out.line(format_args!("{} has the model after {rounds} rounds", run.display()))?;
    let run = run.display().to_string();
    next_commands(out, &[("generate text", command_line(["generate", &run]))])?;
    Ok(CommandStatus::Done)
}

/// Binds the dashboard's port. The node also runs without it.
fn open_page(args: &NetworkOptions, dir: &Path) -> Option<PageServer> {
    let bind = |address| PageServer::bind(address, start_commands(dir));
    let opened = match args.page {
        _ if args.no_page => return None,
        Some(address) => bind(address),
        None => bind(PAGE_ADDRESS).or_else(|_| bind(SocketAddr::new(PAGE_ADDRESS.ip(), 0))),
    };
    let address = args.page.unwrap_or(PAGE_ADDRESS);
    let warn =
        |error| tracing::warn!("the dashboard is unavailable: cannot listen on {address}: {error}");
    opened.map_err(warn).ok()
}

/// The commands that the status suggests, for any working directory.
pub(super) fn start_commands(dir: &Path) -> StartCommands {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned()).display().to_string();
    StartCommands {
        node: command_line(["node", "--dir", &dir]),
        trainer: command_line(["train", "--node", &dir]),
        vote: command_line(["node", "vote", "--dir", &dir]),
    }
}

fn accept(dir: &Path, key: Option<PeerId>, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let waiting = MemberList::read(dir).ok_or(node::Error::NotStarted)?.invited;
    match key {
        Some(key) if !waiting.contains_key(&key) => {
            return Err(format!("{key} is not waiting; omit the key to list who is").into());
        }
        Some(key) => {
            node::accept_newcomer(dir, &key)?;
            out.line(format_args!("this member accepts {key}"))?;
        }
        None if waiting.is_empty() => out.line("nobody is waiting")?,
        None => {
            for (key, name) in &waiting {
                match name {
                    Some(name) => out.line(format_args!("{key}  calls itself {name}"))?,
                    None => out.line(key)?,
                }
            }
            let dir = dir.display().to_string();
            next_commands(
                out,
                &[("accept one", command_line(["node", "accept", "--dir", &dir, "KEY"]))],
            )?;
        }
    }
    Ok(CommandStatus::Done)
}

/// The dashboard's default address.
const PAGE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4920);
const SYNC_FIRST: &str = "--vote-at-once would vote again on old blocks; first run without it, \
    until `node status` shows the same block as the other members";
