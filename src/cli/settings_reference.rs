//! `neuroshard settings`: prints the reference of all settings.

use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::config;

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {}

pub fn run(out: &mut Stdout) -> Result<CommandStatus, Failure> {
    out.print(&config::reference())?;
    Ok(CommandStatus::Done)
}

const EXAMPLES: &str = "\
Examples:
  neuroshard settings
The output is docs/reference/configuration.md: every key of config and genesis files, with its
type and default. `neuroshard plan` shows the values that a particular run would get.";
