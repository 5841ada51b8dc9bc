//! The flags that name a checkpoint and a device.

use std::path::PathBuf;

use neuroshard_kernels::backend::{self, DeviceKind};

use super::Failure;
use crate::job::{Model, ModelOptions};

#[derive(Clone, Debug, clap::Args)]
pub struct ModelArgs {
    /// A checkpoint, or a run directory for its latest complete checkpoint.
    #[arg(value_name = "RUN")]
    run: PathBuf,
    #[command(flatten)]
    pub device: InferenceDeviceArgs,
}

impl ModelArgs {
    /// Opens the model for sequences of up to `context` tokens, if that is known.
    pub fn open(&self, context: Option<usize>) -> Result<Model, Failure> {
        Ok(Model::open_with(&self.run, &ModelOptions { context, ..self.device.model_options() })?)
    }
}

/// The device flags of the commands that run a trained model.
#[derive(Clone, Debug, clap::Args)]
pub struct InferenceDeviceArgs {
    /// auto, cpu, cuda, or cuda:N for GPU number N. auto uses a GPU if it can compute the model's
    /// profile and hold the model, and otherwise says why not. Does not affect results.
    #[arg(long, value_name = "DEVICE", default_value = "auto", value_parser = parse_device)]
    device: (DeviceKind, Option<usize>),
    /// CPU instruction set: auto (the fastest), portable, avx2, avx512, amx or neon. Does not
    /// affect results.
    #[arg(long, value_name = "NAME", default_value = "auto")]
    level: String,
    /// Number of threads; 0 uses one per core. Does not affect results.
    #[arg(long, value_name = "N", default_value_t = 0)]
    threads: usize,
}

impl InferenceDeviceArgs {
    /// The latest checkpoint on this device.
    pub fn model_options(&self) -> ModelOptions {
        let (kind, index) = self.device;
        let device = backend::Config {
            kind,
            index,
            level: self.level.clone(),
            threads: self.threads,
            ..backend::Config::cpu()
        };
        ModelOptions { device, ..ModelOptions::default() }
    }
}

fn parse_device(text: &str) -> Result<(DeviceKind, Option<usize>), &'static str> {
    match (text, text.strip_prefix("cuda:").map(str::parse)) {
        ("auto", _) => Ok((DeviceKind::Auto, None)),
        ("cpu", _) => Ok((DeviceKind::Cpu, None)),
        ("cuda", _) => Ok((DeviceKind::Cuda, None)),
        (_, Some(Ok(index))) => Ok((DeviceKind::Cuda, Some(index))),
        _ => Err("use auto, cpu, cuda, or cuda:N with the number of a GPU"),
    }
}
