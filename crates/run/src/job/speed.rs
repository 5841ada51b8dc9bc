//! Measures this machine's training throughput: a few steps of a small model, in about a second.

use std::sync::Arc;
use std::time::Instant;

use neuroshard_base::crypto::{Domain, Hasher};
use neuroshard_data as data;
use neuroshard_data::Batch;
use neuroshard_kernels::backend::cuda::driver;
use neuroshard_kernels::cases::Bound;
use neuroshard_kernels::ops::Kernels;
use neuroshard_model as model;
use neuroshard_model::optim;
use neuroshard_train::bench::{Ceilings, Effort};
use neuroshard_train::parallel::{Mesh, StageCosts};
use neuroshard_train::{self as train, parallel};
use neuroshard_train::{Numerics, Plan, PlanSections, PrivacyConfig, StopReasons, Trainer};

use super::Error;

/// The throughput of each rank if all of them run on this machine.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RankSpeed {
    /// FLOP/s in complete training steps.
    pub flops_per_s: f64,
    /// Bytes/s that copies read and write.
    pub memory_bytes_per_s: f64,
}

/// Measures the device `kernels`, which `ranks` ranks share. If there are several GPUs, they share
/// all of them.
pub fn measure_rank_speed(
    kernels: &Arc<dyn Kernels>,
    numerics: &Numerics,
    ranks: usize,
) -> Result<RankSpeed, Error> {
    let copy = Ceilings::new(kernels.as_ref(), &Effort::BRIEF)
        .and_then(|mut ceilings| ceilings.rate(kernels.as_ref(), Bound::Copy))
        .map_err(train::Error::from)?;
    let share = ranks_on_a_device(kernels.as_ref(), ranks) as f64;
    Ok(RankSpeed {
        flops_per_s: measure_steps(kernels, numerics)? / share,
        memory_bytes_per_s: copy / share,
    })
}

/// How many of `ranks` ranks on this machine share a device.
pub fn ranks_on_a_device(kernels: &dyn Kernels, ranks: usize) -> usize {
    let gpus = match kernels.memory() {
        Some(_) => driver::detect_gpus().map_or(1, |(_, gpus)| gpus.len().max(1)),
        None => 1,
    };
    ranks.div_ceil(gpus)
}

/// FLOP/s of training steps. The FLOPs are counted as in the forecast.
fn measure_steps(kernels: &Arc<dyn Kernels>, numerics: &Numerics) -> Result<f64, Error> {
    // Most GPUs have no known peak.
    let peak = Some(kernels.peak_flops(numerics.profile)).filter(|peak| peak.is_finite());
    let peak = peak.map_or_else(|| kernels.measure_flops(numerics.profile), Ok);
    let most = STEP_S * peak.map_err(train::Error::from)?;
    let mut chosen = None;
    for (preset, batch_sequences) in SHAPES {
        let model = model::Config { preset: Some(preset.to_owned()), ..Default::default() };
        let plan = trial_plan(&train::Run::default(), &model, numerics, 256, batch_sequences)?;
        let flops =
            StageCosts::from_job_shape(&plan.job_shape()).stage(0, 1, plan.dims.layers) as f64;
        let flops = flops * plan.tokens_per_step as f64;
        if chosen.is_none() || flops <= most {
            chosen = Some((plan, flops));
        }
    }
    let Some((plan, flops)) = chosen else { unreachable!("the first shape is always taken") };
    let (_, step_s) = time_steps(kernels, &plan, 3)?;
    Ok(flops / step_s)
}

/// Trains on fixed tokens. Returns the trainer, and the seconds of its fastest step.
pub fn time_steps(
    kernels: &Arc<dyn Kernels>,
    plan: &Plan,
    steps: usize,
) -> Result<(Trainer, f64), Error> {
    let mesh = Mesh::single(plan.parallel.shards);
    let mut trainer = Trainer::new(kernels.clone(), plan, &mesh, 0..plan.dims.layers)?;
    let vocab = plan.dims.vocab;
    let tokens: Vec<u32> =
        (0..plan.tokens_per_step as usize).map(|i| (i * 7919 % vocab) as u32).collect();
    let batch = Batch { inputs: tokens.clone(), targets: tokens };
    let mut fastest = f64::INFINITY;
    // The first step also touches the memory for the first time.
    for _ in 0..steps {
        let start = Instant::now();
        trainer.step(&batch, StopReasons::NONE)?;
        kernels.synchronize().map_err(train::Error::from)?;
        fastest = fastest.min(start.elapsed().as_secs_f64());
    }
    Ok((trainer, fastest))
}

/// A run without data, with one micro-batch in each step.
pub fn trial_plan(
    run: &train::Run,
    model: &model::Config,
    numerics: &Numerics,
    seq_len: usize,
    batch_sequences: usize,
) -> Result<Plan, Error> {
    let sections = PlanSections {
        run,
        model,
        data: &data::Config::default(),
        numerics,
        parallel: &parallel::Config { shards: 1, ..Default::default() },
        train: &train::Config {
            seq_len,
            batch_sequences,
            micro_batch_sequences: batch_sequences,
            ..Default::default()
        },
        optim: &optim::Config::default(),
        privacy: &PrivacyConfig::OFF,
    };
    let any_data = Hasher::new(Domain::Plan).finish();
    Ok(Plan::new(&sections, any_data)?)
}

/// Models and batches, by FLOPs. The largest one that the device computes in time is measured.
const SHAPES: [(&str, usize); 6] =
    [("nano", 1), ("nano", 4), ("tiny", 4), ("125m", 4), ("125m", 32), ("350m", 64)];

/// Seconds that a step would take at the device's peak.
const STEP_S: f64 = 0.1;
