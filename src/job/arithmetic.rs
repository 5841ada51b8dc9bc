//! Which arithmetics a device can compute, and which a new run on GPUs takes if its settings choose
//! none: `tc` if all ranks have the same tensor cores, else `grid`, as on CPUs.

use neuroshard_kernels::backend::cuda::{Cuda, MAX_GRID_HEAD, MAX_HEAD, TC_HEAD_DIMS};
use neuroshard_kernels::ops::{Kernels, Precision, TensorCore};
use neuroshard_train::parallel::REFERENCE_SLOWDOWN;
use neuroshard_train::train;
use neuroshard_train::train::{Plan, Profile};

use super::{Error, Rank};
use crate::config::RunConfig;

/// The tensor cores that `kernels` can reproduce. A CPU emulates all, and a GPU has at most one.
pub fn supported_tensor_cores(kernels: &dyn Kernels) -> Vec<TensorCore> {
    let all = [TensorCore::Hopper, TensorCore::Ampere];
    all.into_iter().filter(|core| kernels.supports(Precision::Tc(*core))).collect()
}

/// The tensor core that all ranks have, if any. This rank computes on `kernels`. Collective.
pub fn native_tensor_core(rank: &Rank, kernels: &dyn Kernels) -> Result<Option<TensorCore>, Error> {
    let mine = supported_tensor_cores(kernels).pop().filter(|_| kernels.is_gpu());
    let bit = mine.map_or(1, |core| 2 << core as u64);
    let is_shared = train::all_reduce_or(rank.world.as_ref(), bit)? == bit;
    Ok(mine.filter(|_| is_shared))
}

/// Puts a new run on the tensor cores of its GPUs, as far as its settings leave that open. `core`
/// is the one that all ranks have, if any. Returns whether it chose `tc` or its tensor core.
pub fn choose_gpu_arithmetic(config: &mut RunConfig, core: Option<TensorCore>) -> bool {
    let has_profile = config.given.contains("numerics.profile");
    let has_core = config.given.contains("numerics.tensor_core");
    let head_dim = config.model.dims().map_or(0, |dims| dims.head_dim);
    let has_kernels = |precision| check_head_dim(precision, head_dim).is_ok();
    let numerics = &mut config.numerics;
    if !has_profile {
        if core.is_some_and(|core| has_kernels(Precision::Tc(core))) {
            numerics.profile = Profile::Tc;
        } else if has_kernels(Precision::Grid) {
            numerics.profile = Profile::Grid;
        }
    }
    let Some(core) = core.filter(|_| numerics.profile == Profile::Tc) else { return false };
    if !has_core {
        numerics.tensor_core = core;
    }
    !(has_profile && has_core)
}

/// Whether any rank computes on a GPU. This rank computes on `kernels`. Collective.
pub fn any_rank_has_gpu(rank: &Rank, kernels: &dyn Kernels) -> Result<bool, Error> {
    Ok(train::all_reduce_or(rank.world.as_ref(), kernels.is_gpu().into())? != 0)
}

/// Checks that `kernels` can compute `plan`.
pub fn check_device(plan: &Plan, kernels: &dyn Kernels) -> Result<(), Error> {
    let Some(gpu) = Cuda::from_kernels(kernels) else { return Ok(()) };
    if let Precision::Tc(core) = plan.precision
        && !gpu.supports(plan.precision)
    {
        let core = core.name();
        let own = supported_tensor_cores(gpu).pop().map_or("unknown", TensorCore::name);
        let device = gpu.describe();
        let reason = format!(
            "{device} has {own} tensor cores and cannot reproduce {core}. A CPU can \
             (device.kind=cpu); a new run, also one started with --from, suits any GPU if \
             [numerics] is not set"
        );
        return Err(Error::invalid("numerics.tensor_core", reason));
    }
    check_head_dim(plan.precision, plan.dims.head_dim)
}

/// Checks that GPUs have attention kernels for this profile, and for heads of this size.
pub fn check_head_dim(precision: Precision, head_dim: usize) -> Result<(), Error> {
    let reason = match precision {
        _ if head_dim > MAX_HEAD => format!(
            "{head_dim}, but GPUs support at most {MAX_HEAD}; use more heads, or device.kind=cpu"
        ),
        Precision::Tc(_) | Precision::Grid if head_dim > MAX_GRID_HEAD => format!(
            "{head_dim}, but tensor cores support at most {MAX_GRID_HEAD}; use more heads, \
             device.kind=cpu, or numerics.profile=bf16, which is up to about {REFERENCE_SLOWDOWN} \
             times slower"
        ),
        Precision::Tc(_) if !TC_HEAD_DIMS.contains(&head_dim) => format!(
            "{head_dim}, but the tc profile supports only 32, 64 and 128 on GPUs; use one of \
             these, or numerics.profile=grid"
        ),
        _ => return Ok(()),
    };
    Err(Error::invalid("model.head_dim", reason))
}

/// Warns if GPUs would train in `precision` without their tensor cores.
pub fn warn_of_reference_profile(precision: Precision) {
    if matches!(precision, Precision::F32 | Precision::Bf16) {
        tracing::warn!(
            "on GPUs the {} profile runs reference kernels without tensor cores: expect it to be \
             up to about {REFERENCE_SLOWDOWN} times slower than tc. An existing run or federation \
             can change to tc or grid only by continuing as a new one, with --from",
            precision.name()
        );
    }
}
