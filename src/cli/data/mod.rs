//! `neuroshard data`: inspects and verifies datasets.

pub mod bar;
mod prove;
pub mod show;

use clap::Subcommand;

use super::output::Stdout;
use super::{CommandStatus, Failure};

#[derive(Debug, Subcommand)]
pub enum Command {
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
    }
}
