//! Measures this machine's training throughput: a few steps of a small model, in about a second.

use std::sync::Arc;

use neuroshard_kernels::backend::cuda::driver;
use neuroshard_kernels::cases::Bound;
use neuroshard_kernels::ops::Kernels;
use neuroshard_train::bench::{Ceilings, Effort, Timing, Training, Workload};
use neuroshard_train::parallel::StageCosts;
use neuroshard_train::train::{self, Numerics, Plan};

use super::{Error, RunConfig, plan_without_data};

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
    let peak = Some(kernels.peak_flops(numerics.precision())).filter(|peak| peak.is_finite());
    let peak = peak.map_or_else(|| kernels.measure_flops(numerics.precision()), Ok);
    let most = STEP_S * peak.map_err(train::Error::from)?;
    let mut chosen = None;
    for (preset, batch_sequences) in SHAPES {
        let plan = plan(preset, batch_sequences, numerics)?;
        let flops =
            StageCosts::from_job_shape(&plan.job_shape()).stage(0, 1, plan.dims.layers) as f64;
        let flops = flops * plan.tokens_per_step as f64;
        if chosen.is_none() || flops <= most {
            chosen = Some((plan, flops));
        }
    }
    let Some((plan, flops)) = chosen else { unreachable!("the first shape is always taken") };
    let mut training = Training::new(kernels, &plan, 0)?;
    let mut fastest = f64::INFINITY;
    // The first step also touches the memory for the first time.
    for _ in 0..3 {
        fastest = fastest.min(training.step(kernels, Timing::Step)?.seconds);
    }
    Ok(flops / fastest)
}

/// A run with one micro-batch in each step.
fn plan(preset: &str, batch_sequences: usize, numerics: &Numerics) -> Result<Plan, Error> {
    let mut config = RunConfig { numerics: numerics.clone(), ..RunConfig::default() };
    config.model.preset = Some(preset.to_owned());
    config.parallel.shards = 1;
    config.train.seq_len = 256;
    config.train.batch_sequences = batch_sequences;
    config.train.micro_batch_sequences = batch_sequences;
    plan_without_data(&config)
}

/// Models and batches, by FLOPs. The largest one that the device computes in time is measured.
const SHAPES: [(&str, usize); 6] =
    [("nano", 1), ("nano", 4), ("tiny", 4), ("125m", 4), ("125m", 32), ("350m", 64)];

/// Seconds that a step would take at the device's peak.
const STEP_S: f64 = 0.1;
