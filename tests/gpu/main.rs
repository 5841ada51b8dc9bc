//! Whole training runs on CUDA devices. `training` compares them with the CPU on the emulator, and
//! on a GPU if there is one. `standin` runs the program against a stand-in for the driver. `trace`
//! checks the schedule of steps at real sizes.

mod compiler;
#[path = "../support/datasets.rs"]
mod datasets;
#[path = "../../crates/kernels/tests/cuda/devices.rs"]
mod devices;
#[path = "../../crates/kernels/tests/cuda/emulator.rs"]
mod emulator;
#[path = "../support/flat_weights.rs"]
mod flat_weights;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../../crates/train/tests/support/gradients.rs"]
mod gradients;
mod standin;
mod trace;
mod training;
