//! [`Subject`]: the device, the model and the batch that `bench` works on.

use std::sync::Arc;

use neuroshard_kernels::backend::tuning::Launches;
use neuroshard_kernels::backend::{self, KernelFactory};
use neuroshard_kernels::ops::Kernels;
use neuroshard_run::config::{Devices, Hardware};
use neuroshard_run::job::{
    Error, PreparationLevel, Request, ResolvedJob, RunPreview, place_layers, plan_without_data,
};
use neuroshard_train::bench::{Decoding, Training, Workload};
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{Plan, PrivacyConfig};

use super::Args;
use crate::cli::Failure;
use crate::cli::job_args::JobArgs;
use crate::config::RunConfig;

/// One rank of the run that `train` would start with the same arguments.
pub struct Subject {
    pub kernels_with: KernelFactory,
    /// Those of the tuning file, or the defaults.
    pub launches: Launches,
    /// With these parameters. A GPU has not been tested, so that a failing one can be examined.
    pub kernels: Arc<dyn Kernels>,
    pub config: RunConfig,
    /// Whether the settings name a profile.
    pub has_profile: bool,
    pub plan: Plan,
    /// The number of sequences, if steps decode instead of training.
    pub decoded_sequences: Option<usize>,
}

impl Subject {
    pub fn open(args: &Args) -> Result<Self, Failure> {
        let job = Request::new(&job_args(args).job_config()?)?;
        let inputs = job.find_inputs(PreparationLevel::Forecast { sequences: None })?;
        let has_profile = inputs.config.given.contains("numerics.profile");
        let (kernels_with, launches) = backend::open_tunable(&inputs.config.device)?;
        let kernels = kernels_with(launches);
        let devices = if kernels.is_gpu() { Devices::GpusOfOneKind } else { Devices::Cpus };
        let gpu_free_bytes = kernels.memory().map(|memory| memory.free_bytes);
        let resolved = inputs.resolve(Hardware { devices, gpu_free_bytes, ..Hardware::default() });
        let config = step_config(resolved?)?;
        let plan = plan_without_data(&config)?;
        let decoded_sequences = args.decode.then(|| args.batch.unwrap_or(1));
        if decoded_sequences > Some(MAX_DECODED_SEQUENCES) {
            return Err(format!("--batch: at most {MAX_DECODED_SEQUENCES} with --decode").into());
        }
        Ok(Self { kernels_with, launches, kernels, config, has_profile, plan, decoded_sequences })
    }

    pub fn workload(&self) -> Result<Box<dyn Workload>, Failure> {
        let Some(sequences) = self.decoded_sequences else { return self.training(&self.plan) };
        let Plan { dims, train, .. } = &self.plan;
        Ok(Box::new(Decoding::new(&self.kernels, *dims, sequences, train.seq_len)?))
    }

    /// A workload with the same shapes and shorter steps: one micro-batch on a few layers. Decoding
    /// keeps its layers, because fewer might fit into the caches.
    pub fn short_workload(&self) -> Result<Box<dyn Workload>, Failure> {
        if self.decoded_sequences.is_some() {
            return self.workload();
        }
        let mut config = self.config.clone();
        config.model.layers = Some(self.plan.dims.layers.min(SHORT_LAYERS));
        config.train.batch_sequences = config.train.micro_batch_sequences;
        config.train.accumulation_steps = 1;
        config.parallel.shards = 1;
        self.training(&plan_without_data(&config)?)
    }

    fn training(&self, plan: &Plan) -> Result<Box<dyn Workload>, Failure> {
        let mesh = Mesh::single(plan.parallel.shards);
        let placement = place_layers(plan, &mesh, self.kernels.as_ref()).map_err(|error| {
            Failure::from(error)
                .with_remedy(format!("kernels are timed on one device; {FEWER_LAYERS}"))
        })?;
        Ok(Box::new(Training::new(&self.kernels, plan, placement.weight_cache[0])?))
    }
}

/// The arguments with which `train` would take the same step.
pub fn job_args(args: &Args) -> JobArgs {
    JobArgs {
        size: args.size.clone(),
        batch: args.batch.filter(|_| !args.decode),
        seq_len: args.seq_len,
        from: args.from.clone(),
        lora: args.lora,
        config: args.config.clone(),
        overrides: args.overrides.clone(),
        ..JobArgs::default()
    }
}

/// The settings of a step of `job`, which needs neither its data nor its hardware any more.
pub fn step_config(job: ResolvedJob) -> Result<RunConfig, Error> {
    let RunPreview { mut config, plan, .. } = RunPreview::new(job, None)?;
    config.train.micro_batch_sequences = plan.train.micro_batch_sequences;
    config.privacy = PrivacyConfig::OFF;
    Ok(config)
}

/// The remedy if the model does not fit.
pub const FEWER_LAYERS: &str = "fewer layers have the same shapes: --set model.layers=4";
const SHORT_LAYERS: usize = 4;
/// Each has a KV cache of its own.
const MAX_DECODED_SEQUENCES: usize = 1024;
