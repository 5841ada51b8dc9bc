//! The flags that name a checkpoint and a device.

use std::path::PathBuf;

use super::Failure;
use super::device::DeviceArgs;
use crate::job::{Model, ModelOptions};

#[derive(Clone, Debug, clap::Args)]
pub struct ModelArgs {
    /// A checkpoint, or a run directory for its latest complete checkpoint.
    #[arg(value_name = "RUN", required_unless_present = "checkpoint")]
    run: Option<PathBuf>,
    /// Same as RUN.
    #[arg(long, value_name = "RUN", conflicts_with = "run")]
    checkpoint: Option<PathBuf>,
    #[command(flatten)]
    pub device: DeviceArgs,
}

impl ModelArgs {
    pub fn open(&self) -> Result<Model, Failure> {
        let path = self.run.as_ref().or(self.checkpoint.as_ref()).ok_or("RUN is required")?;
        Ok(Model::open_with(path, &self.device.model_options())?)
    }
}

impl DeviceArgs {
    /// The latest checkpoint on this device.
    pub fn model_options(&self) -> ModelOptions {
        ModelOptions { step: None, device: self.config(self.threads) }
    }
}
