//! The commands and flags of the cargo feature `federation`.

pub mod audit;
mod datasets;
mod demo;
mod genesis;
mod genesis_plan;
mod invite;
mod join;
mod ledger;
mod member_dir;
mod network;
mod node;
mod node_status;
mod pool;
mod pool_start;
mod proxy;
mod serve;
mod simulate;
mod speedup;
pub mod status;
mod steer;
mod succession;
mod tolerance;
mod train;
mod train_report;
mod volunteer;

pub use genesis_plan::ForecastArgs;
pub use pool_start::LeaderArgs;
pub use serve::ServeArgs;
pub use train::{MemberArgs, member_config};

use super::output::Stdout;
use super::{CommandStatus, Failure};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Watch a federation on this machine convict a cheater.
    Demo(demo::Args),
    /// Train one model together with other labs.
    #[command(subcommand)]
    Federation(MemberCommand),
    /// Lend this machine to a public run, and earn NEURO.
    Volunteer(volunteer::Args),
    /// Run a member's node: networking, consensus and aggregation.
    Node(Box<node::Args>),
    /// Create, plan or show a federation's genesis file.
    #[command(subcommand)]
    Genesis(genesis::Command),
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

/// The subcommands of `neuroshard federation`.
#[derive(Debug, clap::Subcommand)]
pub enum MemberCommand {
    /// Invite another member, or volunteers.
    Invite(invite::Args),
    /// Propose a change of settings, data or members.
    Propose(Box<steer::ProposeArgs>),
    /// List the open proposals, or vote for one.
    Vote(steer::VoteArgs),
    /// Leave the federation. This cannot be undone.
    Leave(steer::LeaveArgs),
}

pub fn run(command: Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Demo(args) => demo::run(&args, out),
        Command::Federation(MemberCommand::Invite(args)) => invite::run(&args, out),
        Command::Federation(MemberCommand::Propose(args)) => steer::propose(&args, out),
        Command::Federation(MemberCommand::Vote(args)) => steer::vote(&args, out),
        Command::Federation(MemberCommand::Leave(args)) => steer::leave(&args, out),
        Command::Volunteer(args) => volunteer::run(&args, out),
        Command::Node(args) => node::run(&args, out),
        Command::Genesis(command) => genesis::run(&command, out),
        Command::Ledger(command) => ledger::run(&command, out),
        Command::Pool(command) => pool::run(&command, out),
        Command::Simulate(args) => simulate::run(&args, out),
        Command::Proxy(args) => proxy::run(&args, out),
    }
}
