//! Training in one process: the model, whole runs, parallelism, DiLoCo and simulations.

mod device;
mod diloco;
mod disputes;
mod memory;
mod model;
mod pipelines;
mod placement;
mod privacy;
mod ranks;
mod runs;
mod simulate;
mod spmd;
mod traffic;

mod fake_device;
#[path = "../support/mutations.rs"]
mod mutations;
mod run_metrics;
mod stages;
#[path = "../support/sweep.rs"]
mod sweep;
