//! `neuroshard node`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Subcommand;

use super::{directory, genesis, join, steer};
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::crypto::PeerId;
use crate::data::Dataset;
use crate::genesis::{Admission, Genesis};
use crate::history::OuterSetup;
use crate::job::federation::{AgreedModel, FederatedJob, continue_prompt};
use crate::node::{
    AdmissionRefusal, Condition, ContinueText, MemberList, NodeSetup, NodeStatus, PageServer,
    StartCommands, unix_time,
};
use crate::plot::format_duration;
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
(`neuroshard node invite`), and start with `--join INVITATION` instead of `--genesis`. An open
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
    /// Join a running federation with an invitation from a member. Only for the first start.
    #[arg(long, value_name = "INVITATION", conflicts_with = "genesis")]
    join: Option<String>,
    /// The name that others see, if this member is not in the genesis file.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// The federation's dataset on this machine. Later starts and the trainer remember it. Default:
    /// data.dir of the genesis file.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Address and port of this node. Default: all addresses, and the port that the genesis file
    /// has for this member, or 4919.
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<SocketAddr>,
    /// Vote immediately although this member's files were lost. Use it only if the others need this
    /// node's vote and no other node uses its key: conflicting votes are slashed.
    #[arg(long)]
    vote_at_once: bool,
    /// Keep every update, snapshot and block, so that `neuroshard audit DIR` can check any span
    /// offline. The directory then grows with every round. Later starts remember it.
    #[arg(long)]
    archive: bool,
    /// Address and port of the dashboard. Default: port 4920 on localhost, or a free port if that
    /// is taken.
    #[arg(long, value_name = "ADDRESS:PORT")]
    page: Option<SocketAddr>,
    /// Disable the dashboard.
    #[arg(long, conflicts_with = "page")]
    no_page: bool,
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
        #[arg(long, value_name = "HOURS", default_value_t = 48)]
        hours: u64,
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
    /// Print the node's status: liveness, progress, loss, stragglers, audits and recent rounds.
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

/// The port of a node that is not in the genesis file.
const DEFAULT_PORT: u16 = 4919;

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    directory::deny_writes_by_others();
    match (&args.command, &args.dir) {
        (Some(Command::Key { dir }), _) => {
            directory::create(dir)?;
            out.line(node::load_or_create_key(dir)?.public_key())?;
            Ok(CommandStatus::Done)
        }
        (Some(Command::Model { dir, out: run }), _) => model(dir, run, out),
        (Some(Command::Status { dir, json }), _) => status(dir, *json, out),
        (Some(Command::Invite { dir, hours }), _) => {
            let genesis = genesis_of(dir)?;
            if genesis.federation.admission == Admission::Closed {
                return Err(AdmissionRefusal::Closed.into());
            }
            out.line(node::invite(dir, &genesis, &node::load_or_create_key(dir)?, *hours)?)?;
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
             with `--join INVITATION` in place of `--genesis`"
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
    let dims = genesis.model.dims()?;
    let dataset = match genesis.federation.dataset {
        Some(hash) => hash,
        None => Dataset::open(&genesis.data, dims.vocab)?.hash(),
    };
    Ok(OuterSetup::new(genesis, &genesis.plan(dataset)?)?)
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
    stop: &StopSignal,
    out: &mut Stdout,
) -> Result<Option<Genesis>, Failure> {
    let mut join = |way| {
        let listen = args.listen.unwrap_or(all_addresses(DEFAULT_PORT));
        let (name, data) = (args.name.as_deref(), args.data.as_deref());
        join::join(dir, &join::Choices { way, listen, name, data }, stop, out)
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

fn all_addresses(port: u16) -> SocketAddr {
    SocketAddr::from(([0, 0, 0, 0], port))
}

fn start(args: &Args, dir: &Path, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let stop = StopSignal::with_signal_handlers()?;
    if args.genesis.is_none() && args.join.is_none() {
        // A mistyped path must not become a directory.
        genesis_of(dir)?;
    }
    let _lock = directory::claim(dir, out)?;
    let Some(genesis) = find_genesis(args, dir, &stop, out)? else {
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
        node::vote_at_once(dir)?;
    }
    let id = key.public_key();
    let member = genesis.members.iter().find(|member| member.key == id);
    if args.genesis.is_some() || args.data.is_some() {
        set_genesis(dir, &genesis)?;
    }
    let addresses = member.into_iter().flat_map(|member| &member.addresses);
    let port = addresses.filter_map(|text| text.parse::<SocketAddr>().ok()).next();
    let port = port.map_or(DEFAULT_PORT, |address| address.port());
    let listen = args.listen.unwrap_or(all_addresses(port));
    let outer = outer_setup(&genesis)?;
    let name = member.map(|member| member.name.clone()).or_else(|| args.name.clone());
    out.line(format_args!(
        "member      {}{id}",
        name.iter().map(|n| format!("{n} ")).collect::<String>()
    ))?;
    out.line(format_args!("federation  {} ({})", genesis.federation.name, genesis.hash()))?;
    out.line(format_args!("listens on  {listen}"))?;
    let page = open_page(args, dir, &genesis);
    if let Some(page) = &page {
        out.line(format_args!("dashboard   http://{}", page.address()))?;
    }
    let (pace, archive) = (Pace::default(), is_archive(args, dir)?);
    // A closed terminal must not stop the node.
    let report: node::Report = Arc::new(|text: &str| _ = Stdout::new().line(text));
    let node_dir = dir.to_owned();
    let setup =
        NodeSetup { dir: node_dir, genesis, outer, key, listen, pace, name, report, page, archive };
    node::run(setup, || stop.is_requested())?;
    if NodeStatus::read(dir).is_none_or(|status| status.members.iter().any(|m| m.id == id)) {
        out.line("the node has stopped; restart it with the same command")?;
    }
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

fn model(dir: &Path, run: &Path, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let genesis = genesis_of(dir)?;
    let mut model = AgreedModel::new(&genesis)?;
    model.read(dir)?;
    model.write_run(run)?;
    out.line(format_args!("{} has the model after {} rounds", run.display(), model.exchanges()))?;
    let run = run.display().to_string();
    next_commands(out, &[("generate text", command_line(["generate", &run]))])?;
    Ok(CommandStatus::Done)
}

/// Binds the dashboard's port. The node also runs without it.
fn open_page(args: &Args, dir: &Path, genesis: &Genesis) -> Option<PageServer> {
    let (node_dir, genesis) = (dir.to_owned(), genesis.clone());
    let continue_text: ContinueText =
        Arc::new(move |prompt| Ok(continue_prompt(&node_dir, &genesis, prompt)?));
    let bind = |address| PageServer::bind(address, start_commands(dir), continue_text.clone());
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

/// The commands that restart the node and its trainer from any working directory.
fn start_commands(dir: &Path) -> StartCommands {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned()).display().to_string();
    StartCommands {
        node: command_line(["node", "--dir", &dir]),
        trainer: command_line(["train", "--node", &dir]),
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

fn status(dir: &Path, json: bool, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let Some(status) = NodeStatus::read(dir) else {
        genesis_of(dir)?;
        let dir = dir.display();
        return Err(format!(
            "the node in {dir} has not run yet; start it with `neuroshard node --dir {dir}`"
        )
        .into());
    };
    if json {
        out.json(&serde_json::to_value(&status)?)?;
        return Ok(CommandStatus::Done);
    }
    let now = unix_time();
    out.line(format_args!("{} ({})", status.name(&status.member), status.member))?;
    if let Some(page) = status.page.filter(|_| status.is_alive(now)) {
        out.line(format_args!("dashboard: http://{page}"))?;
    }
    for topic in status.topics(&start_commands(dir), now) {
        out.line(format_args!("\n{}", topic.title))?;
        let width = topic.facts.iter().map(|fact| fact.name.chars().count()).max().unwrap_or(0);
        for fact in topic.facts {
            let mark = if fact.condition == Condition::Attention { '!' } else { ' ' };
            let age = fact.time.map(|time| format_duration(now.saturating_sub(time) as f64));
            let age = age.map_or(String::new(), |age| format!(" ({age} ago)"));
            out.line(format_args!("{mark} {:width$}  {}{age}", fact.name, fact.value))?;
            if let Some(command) = fact.command {
                out.line(format_args!("  {:width$}  {command}", ""))?;
            }
        }
    }
    out.line("\nRecent rounds")?;
    for exchange in status.exchanges.iter().rev().take(10).rev() {
        out.line(exchange.line(|id| status.name(id)))?;
    }
    Ok(CommandStatus::Done)
}

/// The dashboard's default address.
const PAGE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4920);
