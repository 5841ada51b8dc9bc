//! Checks of the CUDA kernels that need no GPU.

pub mod cute;
pub mod emulator;
pub mod machine_code;
mod planted;
pub mod triton;

/// Where `scripts/setup-cuda.sh` installs CUDA's headers (`include`) and disassemblers (`bin`).
const TOOLKIT: &str = "target/cuda/nvidia/cu13";
