//! `neuroshard config`: prints the config reference, or the effective settings of a config file.

use std::path::PathBuf;

use clap::Subcommand;

use neuroshard_kernels::backend::DeviceKind;

use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::config::{self, Devices, GivenSettings, Hardware};
use crate::job;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Print every key of config and genesis files with its type, default and description
    /// (docs/reference/configuration.md).
    Reference,
    /// Validate a config file and print the settings that a new run with one rank would have on
    /// this machine. `neuroshard plan` explains those that are derived.
    #[command(after_help = EXAMPLE)]
    Show {
        /// The config file. Default: built-in defaults only.
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Override a setting, such as train.steps=1000 or model.preset=tiny. Can be repeated.
        /// docs/reference/configuration.md lists all keys.
        #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
        overrides: Vec<String>,
    },
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Reference => out.print(&config::reference())?,
        Command::Show { config, overrides } => {
            let given = GivenSettings::load(config.as_deref(), overrides)?;
            let device = &given.config.device;
            let has_gpu =
                device.kind == DeviceKind::Cuda || matches!(device.find_gpu(0), Ok(Some(_)));
            let devices = if has_gpu { Devices::GpusOfOneKind } else { Devices::Cpus };
            let config = given.preview(Hardware { devices, ..Hardware::default() })?.config;
            job::check_new_run(&config, devices)?;
            out.print(&config.to_toml()?)?;
        }
    }
    Ok(CommandStatus::Done)
}

const EXAMPLE: &str = "\
Example:
  neuroshard config show --config run.toml --set optim.lr=3e-4 > other.toml";
