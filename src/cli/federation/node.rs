//! `neuroshard node`.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use neuroshard_base::address::NodeAddress;
use neuroshard_base::shell::quote;

use super::network::NetworkArgs;
use super::{join, node_status};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::job::federation::{
    AutoBack, Grant, Node, NodeConfig, NodeDir, NodeEntry, NodeEvent, NodeInfo,
};
use crate::job::{self, FederationError, StopSignal};

/// Arguments of `node`.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Examples:
  neuroshard key member
  neuroshard node --dir member --genesis federation.toml
  neuroshard train --node member
The first command generates the node's key and prints its public half. The last starts the trainer,
in another terminal or job. To join a running federation, ask a member for an invitation
(`neuroshard federation invite`), and start with `--join FILE` instead of `--genesis`."
)]
pub struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// The node's directory: its key, its copy of the chain, and the spool for its trainer.
    #[arg(long, value_name = "DIR", required = true)]
    dir: Option<PathBuf>,
    /// The federation's genesis file; required for the first start of a founder.
    #[arg(long, value_name = "FILE", group = "entry")]
    genesis: Option<PathBuf>,
    /// Join a running federation with the invitation in this file, or `-` for standard input. Only
    /// for the first start.
    #[arg(long, value_name = "FILE", group = "entry")]
    join: Option<PathBuf>,
    /// With --join, adopt only a ledger of the validators with this fingerprint. Get it from the
    /// `status` of several validators, not from your inviter alone.
    #[arg(long, value_name = "FINGERPRINT", requires = "join", conflicts_with = "genesis")]
    trust: Option<String>,
    /// Your directory in the federation that this one continues (`genesis new --continue`). --dir
    /// must be a new one. It gets a copy of the old key, which owns your old funds.
    #[arg(long = "continue", value_name = "OLD_DIR", requires = "entry")]
    previous_dir: Option<PathBuf>,
    /// Write an invitation with one batch and no vote to this file, unless the file exists. For
    /// more, use `federation invite`.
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
    /// Keep every update, snapshot and block, so that `audit DIR` can check any span
    /// offline. The directory then grows with every round. Later starts remember it.
    #[arg(long)]
    archive: bool,
    /// Back these proposals without asking. Later starts do not remember it. A validator's node
    /// always backs requests to leave, and the reinstatement or removal of a slashed member, unless
    /// that has only timed out.
    #[arg(long, value_name = "KIND,...", value_delimiter = ',')]
    auto_back: Vec<ProposalKind>,
    #[command(flatten)]
    network: NetworkArgs,
}

/// What `--auto-back` can name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ProposalKind {
    /// Other validators' invitations with one batch and no vote, once more than a third of the
    /// votes backs them.
    Invitations,
    /// A growth of the model, once enough trainers report the capacity for it.
    Growth,
}

/// Subcommands of `node`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Write the federation's current model as a run, for chat, eval, export and train --from.
    Model {
        /// The node's directory; it may be running.
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// The run directory to create. It must be empty or not exist.
        #[arg(long, value_name = "RUN")]
        out: PathBuf,
    },
}

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let Some(command) = &args.command else {
        let dir = args.dir.as_ref().ok_or("--dir: name the directory of the node")?;
        return start(args, NodeDir::new(dir));
    };
    match command {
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
        trust: args.trust.clone(),
        previous_dir: args.previous_dir.as_ref().map(NodeDir::new),
        name: args.name.clone(),
        data: args.data.clone(),
        vote_at_once: args.vote_at_once,
        archive: args.archive,
        auto_back: AutoBack {
            invitations: args.auto_back.contains(&ProposalKind::Invitations),
            growth: args.auto_back.contains(&ProposalKind::Growth),
        },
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
            quote(dir)
        )),
        NodeEvent::Joining(key_file) => out.line(format_args!(
            "key     {}: this member's identity; back it up",
            key_file.display()
        )),
        NodeEvent::Welcomed { name, federation, port, grant, checks } => {
            out.line(format_args!("joins   {name} ({federation})"))?;
            if let Some(Grant { votes, batches, .. }) = grant {
                out.line(format_args!("grant   votes = {votes}, batches = {batches}"))?;
            }
            join::print_checks(checks, port, out)
        }
        NodeEvent::AwaitingApproval { id, votes, total_votes } => out.line(format_args!(
            "waits   until more than two thirds of the votes admit this node; now {votes} of \
             {total_votes}. The validators' operators run\n        neuroshard federation vote DIR \
             {}",
            quote(id)
        )),
        NodeEvent::Trusting { validators, fingerprint } => out.line(format_args!(
            "trusts  {}\n        validators' fingerprint: {fingerprint}\n        \
             {COMPARE_FINGERPRINT}",
            validators.join("\n        ")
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
    next_commands(out, &[("chat with it", command_line(["chat", &run]))])
}

const COMPARE_FINGERPRINT: &str = "compare it with `neuroshard status DIR` or `ledger show` of a \
    member other than your inviter. If it differs, stop this node: the ledger may be forged";
