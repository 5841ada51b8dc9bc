//! The arguments that name a model and its device.

use std::path::{Path, PathBuf};

use super::Failure;
use super::volunteer_dir::path_or_volunteer;
use crate::job::{MemberWeights, Model, ModelOptions, RunConfig};

#[derive(Clone, Debug, clap::Args)]
pub struct ModelArgs {
    /// A run, a checkpoint, a member's directory, a Hugging Face directory, or a name on the
    /// Hugging Face Hub such as OWNER/NAME[@REVISION]. An adapter works too, and BASE+ADAPTER
    /// chooses its base model. `volunteer` is the model that your volunteer trains.
    #[arg(value_name = "MODEL", value_parser = path_or_volunteer())]
    model: PathBuf,
    #[command(flatten)]
    pub device: InferenceDeviceArgs,
    #[command(flatten)]
    unchecked: UncheckedArg,
}

/// The flag of every command that can read a federation's weights.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct UncheckedArg {
    /// Take the newest weights of a federation's member, even if they are untrained, have a
    /// convicted member's work, or differ from its chain. The model's card then says so.
    #[arg(long, help_heading = "Advanced")]
    unchecked: bool,
}

impl UncheckedArg {
    pub fn weights(self) -> MemberWeights {
        if self.unchecked { MemberWeights::Unchecked } else { MemberWeights::LastClean }
    }
}

impl ModelArgs {
    /// Opens the model for sequences of up to `context` tokens, if that is known.
    pub fn open(&self, context: Option<usize>) -> Result<Model, Failure> {
        let member_weights = self.unchecked.weights();
        let options = ModelOptions { context, member_weights, ..self.device.model_options()? };
        Ok(Model::open_with(&self.model, &options)?)
    }

    pub fn name(&self) -> &Path {
        &self.model
    }

    /// A member's model is measured as it stands, since nothing is handed out.
    pub fn options_to_measure(&self, context: Option<usize>) -> Result<ModelOptions, Failure> {
        let member_weights = match self.unchecked.weights() {
            MemberWeights::LastClean => MemberWeights::Newest,
            asked => asked,
        };
        Ok(ModelOptions { context, member_weights, ..self.device.model_options()? })
    }
}

/// The device settings of the commands that run a trained model.
#[derive(Clone, Debug, clap::Args)]
pub struct InferenceDeviceArgs {
    /// Choose the device, as in device.kind=cpu, device.index=1 or device.threads=4. This never
    /// changes results. Default: a GPU if it can compute and hold the model, or else all cores.
    /// numerics.profile=f32 computes as transformers does in f32, on the CPU.
    #[arg(long = "set", value_name = "device.KEY=VALUE", value_parser = parse_device_setting,
          help_heading = "Advanced")]
    overrides: Vec<String>,
}

impl InferenceDeviceArgs {
    /// The latest checkpoint on this device.
    pub fn model_options(&self) -> Result<ModelOptions, Failure> {
        let RunConfig { device, numerics, .. } = RunConfig::load(None, &self.overrides)?;
        let profile = self.overrides.iter().any(|it| is_profile(it)).then_some(numerics.profile);
        Ok(ModelOptions { device, profile, ..ModelOptions::default() })
    }
}

fn parse_device_setting(text: &str) -> Result<String, &'static str> {
    match text.trim_start().starts_with("device.") || is_profile(text) {
        true => Ok(text.to_owned()),
        false => Err("only numerics.profile and device settings apply, such as device.kind=cpu"),
    }
}

fn is_profile(setting: &str) -> bool {
    setting.split('=').next().is_some_and(|key| key.trim() == "numerics.profile")
}

/// The kind of `model` and where it is, for the first line of a report.
pub fn describe_source(model: &Model) -> (&'static str, String) {
    let path = model.path().display();
    match model.rounds() {
        Some(rounds) => ("member", format!("{path} (after {rounds} rounds)")),
        None if model.is_hugging_face() => ("model", path.to_string()),
        None => ("checkpoint", format!("{path} (step {})", model.step())),
    }
}
