//! The commands and flags of the cargo feature `federation`.

pub mod audit;
mod create;
mod datasets;
mod genesis;
mod genesis_plan;
mod host;
mod join;
mod join_command;
mod ledger;
mod localnet;
mod network;
mod node;
mod node_report;
mod node_status;
mod pool;
mod proxy;
mod serve;
mod simulate;
mod speedup;
pub mod start;
mod steer;
mod succession;
mod tolerance;
mod train;
mod train_report;
pub mod verify;
mod volunteer;

pub use pool::{LeaderArgs, ServingArgs};
pub use serve::ServeArgs;
pub use train::member_config;

use super::output::Stdout;
use super::{CommandStatus, Failure};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Run a local federation, including one Byzantine member.
    Localnet(localnet::Args),
    /// Join a federation, a public run or a pool.
    Join(Box<join_command::Args>),
    /// Train one model together with other labs.
    #[command(subcommand)]
    Federation(MemberCommand),
    /// Run a member's node: networking, consensus and aggregation.
    Node(Box<node::Args>),
    /// Create, plan or show a federation's genesis file.
    #[command(subcommand)]
    Genesis(genesis::Command),
    /// Show balances, transfer NEURO and verify the chain.
    #[command(subcommand)]
    Ledger(ledger::Command),
    /// Pool machines over the internet, so that their memory adds up.
    #[command(subcommand)]
    Pool(pool::Command),
    /// Measure the loss of DiLoCo clusters, also under attack.
    Simulate(simulate::Args),
    /// Expose a remote server locally, through an encrypted tunnel.
    Proxy(proxy::Args),
}

/// The subcommands of `neuroshard federation`.
#[derive(Debug, clap::Subcommand)]
pub enum MemberCommand {
    /// Found a federation, start training, and invite a member.
    Create(Box<create::Args>),
    /// Start a member: its node and its trainer.
    Start(Box<start::Args>),
}

impl Command {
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
        Command::Localnet(args) => localnet::run(&args, out),
        Command::Join(args) => join_command::run(&args, out),
        Command::Federation(MemberCommand::Create(args)) => create::run(&args, out),
        Command::Federation(MemberCommand::Start(args)) => start::run(&args, None, out),
        Command::Node(args) => node::run(&args, out),
        Command::Genesis(command) => genesis::run(&command, out),
        Command::Ledger(command) => ledger::run(&command, out),
        Command::Pool(command) => pool::run(&command, out),
        Command::Simulate(args) => simulate::run(&args, out),
        Command::Proxy(args) => proxy::run(&args, out),
    }
}
