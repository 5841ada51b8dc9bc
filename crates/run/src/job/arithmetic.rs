//! Which profiles the devices of a job can compute, and what `bf16` would save.
//!
//! `grid` runs everywhere, `bf16` on GPUs of one kind, and `f32` on CPUs.

use neuroshard_kernels::backend::cuda::{BF16_HEAD_DIMS, Cuda, MAX_GRID_HEAD};
use neuroshard_kernels::ops::{DeviceType, Kernels, Profile};
use neuroshard_train as train;
use neuroshard_train::Plan;
use neuroshard_train::parallel::{Forecast, LayoutSearch, MachineSpeeds, PlacementInput};

use super::{Error, Job, Rank};
use crate::config::{Devices, RunConfig};

impl Devices {
    /// The devices of all ranks. This rank computes on `kernels`. Collective.
    pub fn gather(rank: &Rank, kernels: &dyn Kernels) -> Result<Self, Error> {
        let capability = Cuda::from_kernels(kernels).map(|gpu| gpu.device().compute_capability());
        let mine = capability.map_or(0, |(major, minor)| u64::from(major) << 32 | u64::from(minor));
        let set_anywhere = train::all_reduce_or(rank.world.as_ref(), mine)?;
        let clear_anywhere = train::all_reduce_or(rank.world.as_ref(), !mine)?;
        Ok(match (set_anywhere, set_anywhere & clear_anywhere) {
            (0, _) => Self::Cpus,
            (_, 0) => Self::GpusOfOneKind,
            _ => Self::Mixed,
        })
    }
}

impl Job {
    /// The predicted share of its time that a new run in `grid` would save in `bf16`, with the
    /// layout that it would then get. `None` if it has no such choice.
    #[doc(hidden)]
    pub fn bf16_saving(&self) -> Option<f64> {
        let Self { resolved, plan, placement, .. } = self;
        let hardware = resolved.hardware;
        if !resolved.is_new() || hardware.is_pool || !plan.precision.is_portable() {
            return None;
        }
        check_devices(Profile::Bf16, plan.dims.head_dim, hardware.devices, SET_GRID).ok()?;
        let budgets = placement.available.iter().flat_map(|it| vec![*it; placement.dp_size]);
        let stages = placement.stages.len();
        let usual = PlacementInput::new(plan.job_shape(), stages, budgets.collect()).ok()?;
        let machine = MachineSpeeds::gpu_cluster(&usual.job, plan.parallel.device_link);
        let is_free = |key: &str| !resolved.config.given.contains(key);
        let search = LayoutSearch { usual: &usual, is_free: &is_free, machine: &machine };
        let bf16_s = search.best_in(Profile::Bf16)?.forecast.step_s;
        let grid_s = Forecast::new(&usual, placement, &machine).step_s;
        Some((1.0 - bf16_s / grid_s).max(0.0))
    }
}

/// Checks that `devices` can train `plan`. `remedy` says how to train in `grid` instead.
pub fn check_plan(plan: &Plan, devices: Devices, remedy: &str) -> Result<(), Error> {
    check_devices(plan.precision, plan.dims.head_dim, devices, remedy)
}

/// As [`check_plan`], for the settings of a run that has not started.
pub fn check_new_run(config: &RunConfig, devices: Devices) -> Result<(), Error> {
    let precision = config.numerics.profile;
    check_devices(precision, config.model.dims()?.head_dim, devices, SET_GRID)
}

/// Checks that `devices` have the kernels of `precision` for heads of `head_dim` elements. `remedy`
/// says how to train in `grid` instead.
fn check_devices(
    precision: Profile,
    head_dim: usize,
    devices: Devices,
    remedy: &str,
) -> Result<(), Error> {
    let obstacle = match devices {
        Devices::Cpus if precision.runs_on(DeviceType::Cpu) => return Ok(()),
        Devices::Cpus => "needs GPUs, and these ranks have none; use GPUs",
        _ if !precision.runs_on(DeviceType::Gpu) => {
            "is the reference, and runs only on CPUs; set device.kind=cpu"
        }
        Devices::Mixed if !precision.is_exact() => {
            "needs GPUs of one kind, but these ranks have several; use one kind"
        }
        _ => return check_gpu_heads(precision, head_dim),
    };
    let name = precision.name();
    Err(Error::invalid("numerics.profile", format!("{name} {obstacle}, or {remedy}")))
}

/// Checks that GPUs have attention kernels for heads of this size in `grid` or `bf16`.
pub fn check_gpu_heads(precision: Profile, head_dim: usize) -> Result<(), Error> {
    let reason = if head_dim > MAX_GRID_HEAD {
        format!(
            "{head_dim}, but GPUs support at most {MAX_GRID_HEAD}; use more heads, or \
             device.kind=cpu"
        )
    } else if !precision.rounds_operands() && !BF16_HEAD_DIMS.contains(&head_dim) {
        format!(
            "{head_dim}, but the bf16 profile supports only 32, 64 and 128; use one of these, or \
             numerics.profile=grid"
        )
    } else {
        return Ok(());
    };
    Err(Error::invalid("model.head_dim", reason))
}

/// The remedy for a run that has no checkpoint yet.
pub const SET_GRID: &str = "set numerics.profile=grid";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_profile_runs_only_on_its_devices() {
        let runs = |precision| {
            [Devices::Cpus, Devices::GpusOfOneKind, Devices::Mixed]
                .map(|devices| check_devices(precision, 64, devices, SET_GRID).is_ok())
        };
        assert_eq!(runs(Profile::Grid), [true, true, true]);
        assert_eq!(runs(Profile::Bf16), [false, true, false]);
        assert_eq!(runs(Profile::F32), [true, false, false]);
    }
}
