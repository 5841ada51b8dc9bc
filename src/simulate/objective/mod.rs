//! What simulated clusters train: a NeuroLLM, or a toy objective that exercises the same protocol
//! in microseconds.

mod neurollm;
mod toy;

pub use neurollm::NeuroLlmObjective;
pub use toy::ToyObjective;

use super::Error;
use super::attack::Training;
use crate::diloco::{Cluster, InnerTrainer};
use crate::model::Growth;

/// What clusters train. The results depend only on the scenario, not on threads.
pub trait Objective {
    /// The state of one cluster's inner training.
    type InnerTrainer: InnerTrainer;

    /// The inner training of cluster `cluster`, which joins after `step` steps. All clusters start
    /// with the same weights.
    fn inner(&self, cluster: usize, step: u64) -> Result<Self::InnerTrainer, Error>;

    /// How the model grows after `growth.at_step`. `None` if it never grows.
    fn growth(&self) -> Option<Growth> {
        None
    }

    /// The cluster with the larger model.
    fn grow(
        &self,
        cluster: Cluster<Self::InnerTrainer>,
    ) -> Result<Cluster<Self::InnerTrainer>, Error> {
        Ok(cluster)
    }

    /// Averages the optimizer moments of these inner trainers, if they have any.
    fn average_moments(&self, _trainers: &mut [&mut Self::InnerTrainer]) -> Result<(), Error> {
        Ok(())
    }

    /// Trains `steps` inner steps of a cluster. Returns their mean loss.
    fn train(
        &self,
        cluster: &mut Cluster<Self::InnerTrainer>,
        steps: u64,
        training: Training,
    ) -> Result<f64, Error>;

    /// The loss of a cluster's outer weights on held-out data. `None` if there is no such data.
    fn evaluate(&self, cluster: &mut Cluster<Self::InnerTrainer>) -> Result<Option<f64>, Error>;
}
