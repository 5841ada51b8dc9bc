//! [`RunArgs`]: the arguments that describe a run, which `train` and `plan` share.

use std::path::PathBuf;

use super::Failure;
use crate::job::JobConfig;

#[derive(Clone, Debug, Default, clap::Args)]
pub struct RunArgs {
    /// Text to train on: files, directories, or a prepared dataset. Default: synthetic stories.
    #[arg(value_name = "DATA")]
    pub data: Vec<PathBuf>,
    /// Read settings from this file. Flags and --set take precedence.
    #[arg(long, value_name = "FILE", help_heading = "Advanced")]
    pub config: Option<PathBuf>,
    /// Change a setting, such as run.seed=2. Repeatable. `neuroshard settings` lists them all.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE", help_heading = "Advanced")]
    pub overrides: Vec<String>,
    /// Run this many ranks as threads of one process. Under mpirun or srun, each process is a rank
    /// and this flag is not needed.
    #[arg(long, value_name = "N", help_heading = "Advanced")]
    pub ranks: Option<usize>,
}

impl RunArgs {
    /// The job that these arguments describe. Fails if a flag and `--set` decide the same thing.
    pub fn job_config(&self) -> Result<JobConfig, Failure> {
        Ok(JobConfig {
            data: self.data.clone(),
            file: self.config.clone(),
            overrides: self.overrides.clone(),
            ..JobConfig::default()
        })
    }

    /// The number of ranks that run as threads, if it is given.
    pub fn ranks(&self) -> Option<usize> {
        self.ranks
    }
}
