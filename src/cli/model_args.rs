//! The arguments that name a model and its device.

use std::path::PathBuf;

use super::Failure;
use crate::job::{Model, ModelOptions, RunConfig};

#[derive(Clone, Debug, clap::Args)]
pub struct ModelArgs {
    /// A run, a checkpoint, a member's directory, a Hugging Face directory, or a name on the
    /// Hugging Face Hub such as OWNER/NAME[@REVISION].
    #[arg(value_name = "MODEL")]
    model: PathBuf,
    #[command(flatten)]
    pub device: InferenceDeviceArgs,
}

impl ModelArgs {
    /// Opens the model for sequences of up to `context` tokens, if that is known.
    pub fn open(&self, context: Option<usize>) -> Result<Model, Failure> {
        let options = ModelOptions { context, ..self.device.model_options()? };
        Ok(Model::open_with(&self.model, &options)?)
    }
}

/// The device settings of the commands that run a trained model.
#[derive(Clone, Debug, clap::Args)]
pub struct InferenceDeviceArgs {
    /// Choose the device, as in device.kind=cpu, device.index=1 or device.threads=4. This never
    /// changes results. Default: a GPU if it can compute and hold the model, or else all cores.
    #[arg(long = "set", value_name = "device.KEY=VALUE", value_parser = parse_device_setting,
          help_heading = "Advanced")]
    overrides: Vec<String>,
}

impl InferenceDeviceArgs {
    /// The latest checkpoint on this device.
    pub fn model_options(&self) -> Result<ModelOptions, Failure> {
        let device = RunConfig::load(None, &self.overrides)?.device;
        Ok(ModelOptions { device, ..ModelOptions::default() })
    }
}

fn parse_device_setting(text: &str) -> Result<String, &'static str> {
    match text.trim_start().starts_with("device.") {
        true => Ok(text.to_owned()),
        false => Err("only settings of the device apply here, such as device.kind=cpu"),
    }
}
