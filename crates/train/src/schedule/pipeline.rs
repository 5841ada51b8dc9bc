//! Depth first in several stages, in the order 1F1B (Narayanan et al. 2019, arXiv:1806.03377).
//!
//! A stage warms up with one forward pass per later stage, then alternates forward and backward
//! passes (1F1B). Three stages and four micro-batches:
//!
//! ```text
//! stage 0   F0 F1 F2 B0 F3 B1 B2 B3
//! stage 1   F0 F1 B0 F2 B1 F3 B2 B3
//! stage 2   F0 B0 F1 B1 F2 B2 F3 B3
//! ```
//!
//! So a stage keeps the activations of as many micro-batches as there are stages from it on,
//! however many a step has. Over slow links it runs further ahead, so that it has work while its
//! micro-batches travel ([`crate::parallel::JobShape::pipeline_slack`]).

use neuroshard_data::Batch;

use super::super::Error;
use super::super::communication::comm::Comm;
use super::super::optimizer::state::State;
use super::super::passes::model_stage::ModelStage;
use super::depth_first::{backward, forward};

/// All micro-batches through this stage, which runs `ahead` forward passes first.
pub(super) fn forward_backward(
    ahead: usize,
    batch: &Batch,
    state: &mut State,
    stage: &mut ModelStage,
    comm: &mut Comm,
) -> Result<(), Error> {
    let count = stage.micro_batches.count;
    let ahead = count.min(ahead);
    for micro in 0..ahead {
        forward(micro, batch, state, stage, comm)?;
    }
    for micro in 0..count {
        if ahead + micro < count {
            forward(ahead + micro, batch, state, stage, comm)?;
        }
        backward(micro..micro + 1, state, stage, comm)?;
    }
    Ok(())
}
