//! The parts of the trainer: the model, checkpoints, exports, layer placement and the privacy
//! accountant.

mod checkpoint;
mod checkpoint_ranks;
mod export;
mod fusions;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../support/gradients.rs"]
mod gradients;
mod layouts;
mod masked_rows;
mod model;
mod pipelines;
mod placement;
mod privacy;
