//! `neuroshard config`: prints all possible settings, or those of a run file.

use std::path::PathBuf;

use clap::Subcommand;

use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::config;
use crate::config::RunConfig;
use crate::job::warn_of_amx;

/// What to print about configurations.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Prints every key of run files and scenario files with its values, default and meaning
    /// (docs/CONFIG.md).
    Reference,
    /// Checks a run file and prints all its settings, including defaults, as a run file.
    #[command(after_help = EXAMPLE)]
    Show {
        /// The run file. Default: all settings have their defaults.
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Overrides a value of the run file, such as train.steps=1000 or model.preset=tiny. Can be
        /// repeated. docs/CONFIG.md lists all keys.
        #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
        overrides: Vec<String>,
    },
}

/// Runs the command.
pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Reference => out.print(&config::reference())?,
        Command::Show { config, overrides } => {
            let config = RunConfig::load(config.as_deref(), overrides)?;
            warn_of_amx(&config)?;
            out.print(&config.to_toml()?)?;
        }
    }
    Ok(CommandStatus::Done)
}

const EXAMPLE: &str = "\
Example:
  neuroshard config show --config run.toml --set optim.lr=3e-4 > other.toml";
