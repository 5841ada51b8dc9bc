//! Training in one process, from a config file to the weights: whole runs, parallelism, DiLoCo,
//! disputes and simulations.

mod backdoor;
mod device;
mod diloco;
mod disputes;
mod memory;
mod ranks;
mod runs;
mod simulate;
mod spmd;
mod traffic;

mod counted_gpu;
#[path = "../support/datasets.rs"]
mod datasets;
mod fake_device;
#[path = "../support/flat_weights.rs"]
mod flat_weights;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../../crates/train/tests/support/gradients.rs"]
mod gradients;
mod run_metrics;
mod stages;
#[path = "../support/sweep.rs"]
mod sweep;
