//! The arithmetic of a new run whose settings choose none: AMX's summation order if every rank
//! supports it, else the `bf16` profile.

use super::{Error, Rank};
use crate::backend::DeviceKind;
use crate::backend::cpu::SimdLevel;
use crate::config::RunConfig;
use crate::ops::Kernels;
use crate::train;

/// Whether AMX arithmetic suits all ranks. This rank computes on `kernels`. Collective.
pub fn all_prefer_amx(rank: &Rank, kernels: &dyn Kernels) -> Result<bool, Error> {
    // No GPU has this summation order.
    let is_cpu = kernels.memory().is_none();
    let mine = rank.agree(prefers_amx())? && is_cpu;
    Ok(train::all_reduce_or(rank.world.as_ref(), u64::from(!mine))? == 0)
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

/// Forces the same choice on all hosts of a site, regardless of CPU.
const VARIABLE: &str = "NEUROSHARD_ARITHMETIC";
