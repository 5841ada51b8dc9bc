//! What the ranks of a job send to each other: gradients, weights, activations and decisions.

pub(crate) mod agree;
pub(crate) mod bucket_comm;
pub(crate) mod comm;
pub(crate) mod pipeline_peers;
mod stage_channel;
pub(crate) mod step_reduction;
pub(crate) mod timeouts;
pub(crate) mod weight_gatherer;
pub(crate) mod weight_ranges;
