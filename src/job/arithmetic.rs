//! The arithmetic of a new run whose settings choose none: the `tc` profile if all ranks have the
//! same tensor cores (those of a GPU, or AMX), else `bf16`.

use neuroshard_kernels::backend::DeviceKind;
use neuroshard_kernels::backend::cpu::SimdLevel;
use neuroshard_kernels::backend::cuda::{Cuda, MAX_HEAD, NO_GRID_KERNELS, TC_HEAD_DIMS};
use neuroshard_kernels::ops::{Kernels, Precision, TensorCore};
use neuroshard_train::train;
use neuroshard_train::train::Plan;

use super::{Error, Rank};
use crate::config::RunConfig;

/// The tensor core that all ranks have, if any. This rank computes on `kernels`. Collective.
pub fn native_tensor_core(rank: &Rank, kernels: &dyn Kernels) -> Result<Option<TensorCore>, Error> {
    let amx = rank.agree(prefers_amx())?.then_some(TensorCore::Amx);
    let mine = Cuda::from_kernels(kernels).map(Cuda::tensor_core).or(amx);
    let bit = mine.map_or(1, |core| 2 << core as u64);
    let is_shared = train::all_reduce_or(rank.world.as_ref(), bit)? == bit;
    Ok(mine.filter(|_| is_shared))
}

/// Selects `core` for a new run, as far as its settings leave that open. Returns whether it did.
pub fn choose_arithmetic(config: &mut RunConfig, core: TensorCore, is_from_scratch: bool) -> bool {
    if core == TensorCore::Amx {
        return is_from_scratch && config.take_amx();
    }
    // A new model can still change its heads, so it gets an error later instead of a slow profile.
    let has_kernels = config.model.dims().is_ok_and(|dims| TC_HEAD_DIMS.contains(&dims.head_dim));
    (is_from_scratch || has_kernels) && config.take_gpu_tensor_core(core)
}

/// Checks that `kernels` can compute `plan`.
pub fn check_device(plan: &Plan, kernels: &dyn Kernels) -> Result<(), Error> {
    let Some(gpu) = Cuda::from_kernels(kernels) else { return Ok(()) };
    if let Precision::Tc(core) = plan.precision
        && core != gpu.tensor_core()
    {
        let core = core.name();
        let own = gpu.tensor_core().name();
        let device = gpu.describe();
        let reason = format!(
            "{device} has {own} tensor cores and cannot reproduce {core}. A CPU can \
             (device.kind=cpu); a new run, also one started with --from, can use {own}"
        );
        return Err(Error::invalid("numerics.tensor_core", reason));
    }
    check_head_dim(plan.precision, plan.dims.head_dim)
}

/// Checks that GPUs have attention kernels for this profile, and for heads of this size.
pub fn check_head_dim(precision: Precision, head_dim: usize) -> Result<(), Error> {
    let reason = match precision {
        Precision::Grid => return Err(Error::invalid("numerics.profile", NO_GRID_KERNELS)),
        _ if head_dim > MAX_HEAD => format!(
            "{head_dim}, but GPUs support at most {MAX_HEAD}; use more heads, or device.kind=cpu"
        ),
        Precision::Tc(_) if !TC_HEAD_DIMS.contains(&head_dim) => format!(
            "{head_dim}, but the tc profile supports only 32, 64 and 128 on GPUs; use one of \
             these, or numerics.profile=bf16, which is up to about {REFERENCE_SLOWDOWN} times \
             slower"
        ),
        _ => return Ok(()),
    };
    Err(Error::invalid("model.head_dim", reason))
}

/// Warns if GPUs would train in `precision` without their tensor cores.
pub fn warn_of_reference_profile(precision: Precision) {
    if !matches!(precision, Precision::Tc(_)) {
        tracing::warn!(
            "on GPUs the {} profile runs reference kernels without tensor cores: expect it to be \
             up to about {REFERENCE_SLOWDOWN} times slower than numerics.profile=tc. An existing \
             run can change only by continuing as a new one, with --from",
            precision.name()
        );
    }
}

/// For commands that only describe a run: warns if training on this CPU would change its profile.
pub fn warn_of_amx(config: &RunConfig) -> Result<(), Error> {
    if prefers_amx()? && config.device.kind != DeviceKind::Cuda && config.clone().take_amx() {
        tracing::warn!(
            "this is for the bf16 profile. On CPUs like this one, `train` chooses \
             numerics.profile=tc and numerics.tensor_core=amx if neither is set"
        );
    }
    Ok(())
}

/// Whether AMX arithmetic suits this CPU. `device.level` is ignored: it never affects results.
fn prefers_amx() -> Result<bool, Error> {
    match std::env::var_os(VARIABLE).filter(|value| !value.is_empty()) {
        None => Ok(SimdLevel::detect_amx().is_ok()),
        Some(value) if value == "amx" => Ok(true),
        Some(value) if value == "bf16" => Ok(false),
        Some(value) => {
            let value = value.display();
            let reason = format!("`{value}` is neither `amx` nor `bf16`; set one, or unset it");
            Err(Error::invalid(VARIABLE, reason))
        }
    }
}

/// An estimate of how much slower `f32` and `bf16` are than `tc` on a GPU. An H100 has 67 TFLOP/s
/// of FMAs and the reference matmul spends 8 instructions on each, against a target of 500 for
/// `tc`.
pub const REFERENCE_SLOWDOWN: f64 = 60.0;
/// Forces the same choice on all CPUs of a site.
const VARIABLE: &str = "NEUROSHARD_ARITHMETIC";
