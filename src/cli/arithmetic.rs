//! The arithmetic of a new run whose settings name none: that of AMX where every rank has it, else the profile `bf16`.

use super::Failure;
use super::ranks;
use super::ranks::Rank;
use crate::backend::DeviceKind;
use crate::backend::cpu::SimdLevel;
use crate::config::RunConfig;
use crate::ops::Kernels;
use crate::train;

/// Whether the sums of AMX suit all ranks. This rank computes with `kernels`. Collective.
pub fn all_prefer_amx(rank: &Rank, kernels: &dyn Kernels) -> Result<bool, Failure> {
    // No GPU has these sums.
    let is_cpu = kernels.memory().is_none();
    let mine = ranks::agree(rank, prefers_amx())? && is_cpu;
    Ok(train::all_reduce_or(rank.world.as_ref(), u64::from(!mine))? == 0)
}

/// For commands that show a run that may be for other machines: says so if it would be another one on this CPU.
pub fn warn_of_amx(config: &RunConfig) -> Result<(), Failure> {
    if prefers_amx()? && config.device.kind != DeviceKind::Cuda && config.clone().take_amx() {
        tracing::warn!(
            "this is for the profile bf16. On CPUs like this one, `train` chooses numerics.profile=tc and \
             numerics.tensor_core=amx if neither is set"
        );
    }
    Ok(())
}

/// Whether the sums of AMX suit this CPU. It does not depend on `device.level`, which never changes results.
fn prefers_amx() -> Result<bool, Failure> {
    match std::env::var_os(VARIABLE).filter(|value| !value.is_empty()) {
        None => Ok(SimdLevel::detect_amx().is_ok()),
        Some(value) if value == "amx" => Ok(true),
        Some(value) if value == "bf16" => Ok(false),
        Some(value) => {
            let value = value.display();
            Err(format!(
                "{VARIABLE}: `{value}` is neither `amx` nor `bf16`; set one of them, or nothing"
            )
            .into())
        }
    }
}

/// With it, all nodes of a site choose alike, whatever CPU they have.
const VARIABLE: &str = "NEUROSHARD_ARITHMETIC";
