//! The commands and flags of the cargo feature `federation`.

mod corpora;
mod create;
mod datasets;
mod demo;
#[cfg(test)]
#[path = "../../../crates/node/tests/support/example_status.rs"]
mod example_status;
mod genesis;
mod genesis_plan;
mod invite;
mod join;
mod ledger;
mod member_dir;
mod narrator;
mod network;
mod node_report;
mod node_status;
mod pool;
mod pool_start;
mod proxy;
mod serve;
mod simulate;
mod speedup;
pub mod start;
mod statement;
pub mod status;
mod steer;
mod succession;
mod tolerance;
mod train;
mod train_report;
mod volunteer;
mod volunteer_report;

use std::path::Path;

pub use genesis_plan::ForecastArgs;
pub(super) use neuroshard_federation::warn_of_missing_history;
pub use pool_start::LeaderArgs;
pub use serve::ServeArgs;
pub use train::member_config;

use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::job::federation::{NodeDir, PeerId};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Watch a federation on this machine convict a cheater.
    Demo(demo::Args),
    /// Start a member, propose and vote on changes, or leave.
    #[command(subcommand, after_help = EXAMPLES)]
    Federation(MemberCommand),
    /// Join a federation, a public run or a pool.
    Join(Box<join::Args>),
    /// Show and spend the NEURO that members earn.
    #[command(subcommand, after_help = ledger::AFTER_HELP)]
    Ledger(ledger::Command),
    /// Combine the memory of several machines for one model.
    #[command(subcommand)]
    Pool(pool::Command),
    /// Simulate a federation's training, also with cheaters.
    Simulate(simulate::Args),
    /// Reach a remote server through an encrypted tunnel.
    Proxy(proxy::Args),
}

const EXAMPLES: &str = "\
Examples:
  neuroshard federation start

A federation is a group of labs, its members, that train one model and check each other's work.
One of them runs `federation create`, and the others `neuroshard join`. `neuroshard status member`
shows how it is going.";

/// The subcommands of `neuroshard federation`.
#[derive(Debug, clap::Subcommand)]
pub enum MemberCommand {
    /// Found a federation, start training, and invite a member.
    Create(Box<create::Args>),
    /// Start a member: its node and its trainer.
    Start(Box<start::Args>),
    /// Invite another member, or volunteers.
    Invite(invite::Args),
    /// Propose a change of settings, data or members.
    Propose(Box<steer::ProposeArgs>),
    /// List the open proposals, or vote for one.
    Vote(steer::VoteArgs),
    /// Pause a volunteer.
    #[command(after_help = volunteer::PAUSE_HELP)]
    Pause(volunteer::PauseArgs),
    /// Let a paused volunteer continue.
    #[command(after_help = volunteer::RESUME_HELP)]
    Resume(volunteer::PauseArgs),
    /// Leave the federation, or stop volunteering.
    Leave(steer::LeaveArgs),
}

impl Command {
    pub fn writes_drafts(&self) -> bool {
        matches!(self, Self::Ledger(_))
    }

    /// Whether it shows events and a status line on a terminal. For `pool start`, that depends on
    /// the command that it runs.
    pub fn is_live(&self) -> bool {
        match self {
            Self::Demo(args) => !args.json,
            Self::Federation(MemberCommand::Start(_)) => true,
            _ => self.is_daemon(),
        }
    }

    /// Whether it runs until it is stopped, and prints a log.
    pub fn is_daemon(&self) -> bool {
        match self {
            Self::Join(_) => true,
            Self::Federation(MemberCommand::Create(args)) => args.starts(),
            Self::Federation(MemberCommand::Start(args)) => args.runs_node(),
            _ => false,
        }
    }
}

/// A member's directory, unless its operator names another.
const MEMBER_DIR: &str = "member";

pub fn run(command: Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Demo(args) => demo::run(&args, out),
        Command::Federation(MemberCommand::Invite(args)) => invite::run(&args, out),
        Command::Federation(MemberCommand::Propose(args)) => steer::propose(&args, out),
        Command::Federation(MemberCommand::Vote(args)) => steer::vote(&args, out),
        Command::Federation(MemberCommand::Leave(args)) => steer::leave(&args, out),
        Command::Federation(MemberCommand::Pause(args)) => volunteer::pause(&args, out),
        Command::Federation(MemberCommand::Resume(args)) => volunteer::resume(&args, out),
        Command::Join(args) => join::run(&args, out),
        Command::Federation(MemberCommand::Create(args)) => create::run(&args, out),
        Command::Federation(MemberCommand::Start(args)) => start::run(&args, None, out),
        Command::Ledger(command) => ledger::run(&command, out),
        Command::Pool(command) => pool::run(&command, out),
        Command::Simulate(args) => simulate::run(&args, out),
        Command::Proxy(args) => proxy::run(&args, out),
    }
}

/// The public key in `dir`. Any directory with a key may become that of a member.
pub fn load_or_create_key(dir: &Path) -> Result<PeerId, Failure> {
    Ok(NodeDir::new(dir).create_key()?)
}
