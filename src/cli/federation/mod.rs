//! The commands and flags of the cargo feature `federation`.

pub mod audit;
mod datasets;
mod genesis;
mod genesis_plan;
mod host;
mod join;
mod ledger;
mod localnet;
mod network;
mod node;
mod node_status;
mod pool;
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

pub use pool::{LeaderArgs, ServingArgs};
pub use serve::ServeArgs;
pub use train::{MemberArgs, member_config};

use super::output::Stdout;
use super::{CommandStatus, Failure};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Run a local federation, including one Byzantine member.
    Localnet(localnet::Args),
    /// Lend this machine to a public run, and earn NEURO.
    Volunteer(volunteer::Args),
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

pub fn run(command: Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Localnet(args) => localnet::run(&args, out),
        Command::Volunteer(args) => volunteer::run(&args, out),
        Command::Node(args) => node::run(&args, out),
        Command::Genesis(command) => genesis::run(&command, out),
        Command::Ledger(command) => ledger::run(&command, out),
        Command::Pool(command) => pool::run(&command, out),
        Command::Simulate(args) => simulate::run(&args, out),
        Command::Proxy(args) => proxy::run(&args, out),
    }
}
