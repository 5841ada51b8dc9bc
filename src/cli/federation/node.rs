//! `neuroshard node`.

use std::path::{Path, PathBuf};

use clap::Subcommand;

use super::{host, join, node_status, steer};
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::job::federation::NodeDir;

/// Arguments of `node`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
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
    Invite(join::InviteArgs),
    /// Open places for volunteers, and print the address with which they join.
    Host(host::Args),
    /// Propose an amendment: new settings, grants or keys, a removal, a growth, or a rollback. It
    /// takes effect once more than two thirds of the votes back it.
    Propose(Box<steer::ProposeArgs>),
    /// Back a proposal, such as another validator's invitation. Without ID, list the open ones.
    Vote(steer::VoteArgs),
    /// Leave the federation. This cannot be undone. The member's deposit is paid to its owner.
    Leave(steer::LeaveArgs),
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
    match &args.command {
        Command::Key { dir } => out.line(NodeDir::new(dir).create_key()?)?,
        Command::Model { dir, out: run } => model(&NodeDir::new(dir), run, out)?,
        Command::Invite(args) => join::invite(args, out)?,
        Command::Host(args) => host::run(args, out)?,
        Command::Propose(args) => steer::propose(args, out)?,
        Command::Vote(args) => steer::vote(args, out)?,
        Command::Leave(args) => steer::leave(args, out)?,
        Command::Status { dir, json } => return node_status::run(&NodeDir::new(dir), *json, out),
    }
    Ok(CommandStatus::Done)
}

fn model(dir: &NodeDir, run: &Path, out: &mut Stdout) -> Result<(), Failure> {
    let rounds = dir.write_model(run)?;
    out.line(format_args!("{} has the model after {rounds} rounds", run.display()))?;
    let run = run.display().to_string();
    next_commands(out, &[("generate text", command_line(["generate", &run]))])
}
