//! In which order a rank computes the micro-batches and layers of a step.
//!
//! A schedule takes every micro-batch through the layers of the rank's stage, forward and backward.
//! As soon as the last micro-batch has gone backward through a bucket of weights, the gradient of
//! this bucket starts its reduction, while the rank computes the next bucket.
//!
//! All schedules add gradients in the same order: micro-batches ascending in every bucket. So they
//! give bitwise identical results. They differ in memory and waiting:
//!
//! | schedule | used with | order |
//! |---|---|---|
//! | [`depth_first`] | ZeRO 0 and 1 | a [`Wave`] through all layers and back, then the next |
//! | [`pipeline`] | the same, several stages | the same, with some micro-batches forward ahead |
//! | [`breadth_first`] | ZeRO 2 and 3 | one layer for all micro-batches, then the next layer |

mod breadth_first;
mod depth_first;
mod pipeline;

use neuroshard_data::Batch;

use super::communication::comm::Comm;
use super::optimizer::state::State;
use super::passes::model_stage::ModelStage;
use super::{Error, Plan};
use crate::parallel::{Mesh, Wave, Zero, micro_batches_ahead};

/// The order of a step's passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Schedule {
    /// Every bucket keeps its whole gradient. Holds the number of micro-batches in a wave.
    DepthFirst(usize),
    /// As depth first, in several stages. Holds how many micro-batches this one runs ahead.
    Pipeline(usize),
    /// All blocks share the memory of one gradient; activations are kept for all micro-batches.
    BreadthFirst,
}

impl Schedule {
    /// The schedule for a plan.
    pub fn new(plan: &Plan, mesh: &Mesh, wave: Wave) -> Self {
        let later = mesh.stages() - 1 - mesh.stage();
        match (plan.parallel.zero >= Zero::Gradients, mesh.stages()) {
            (true, _) => Self::BreadthFirst,
            (false, 1) => Self::DepthFirst(wave.micro_batches),
            (false, _) => Self::Pipeline(micro_batches_ahead(later, plan.pipeline_slack)),
        }
    }

    /// How many of its `count` micro-batches a rank keeps activations for at a time.
    pub fn micro_batches_under_way(self, count: usize) -> usize {
        match self {
            Self::DepthFirst(wave) => wave,
            Self::Pipeline(ahead) => count.min(ahead + 1),
            Self::BreadthFirst => count,
        }
    }

    /// Forward and backward of all micro-batches of `batch`. Gradients are being reduced
    /// afterwards: see [`super::passes::gradients::GradAccumulator::wait_for_sums`].
    pub fn forward_backward(
        self,
        batch: &Batch,
        state: &mut State,
        stage: &mut ModelStage,
        comm: &mut Comm,
    ) -> Result<(), Error> {
        stage.gradients.reset();
        // Weights change only between two calls of this function, and only it runs the stage's
        // passes. So no pass can read a rounded copy of older weights.
        stage.weight_cache().clear();
        comm.peers.start_step(stage.boundaries(), stage.micro_batches.count)?;
        match self {
            Self::DepthFirst(wave) => {
                depth_first::forward_backward(wave, batch, state, stage, comm)
            }
            Self::Pipeline(ahead) => pipeline::forward_backward(ahead, batch, state, stage, comm),
            Self::BreadthFirst => breadth_first::forward_backward(batch, state, stage, comm),
        }
    }
}
