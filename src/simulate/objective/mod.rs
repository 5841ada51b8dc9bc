//! What simulated clusters train: a NeuroLLM, or a toy objective that exercises the same protocol
//! in microseconds.

mod neurollm;
mod toy;

pub use neurollm::NeuroLlmObjective;
pub use toy::ToyObjective;

use super::Error;
use super::attack::Training;
use crate::diloco::{Cluster, InnerTrainer, Settings};
use crate::model::Growth;
use crate::protocol::ExchangePlan;

/// What clusters train. The results depend only on the scenario, not on threads.
pub trait Objective {
    /// The state of one cluster's inner training.
    type InnerTrainer: InnerTrainer;

    /// A trainer for cluster `cluster`, with the initial weights of the model of inner step `step`.
    fn inner(&self, cluster: usize, step: u64) -> Result<Self::InnerTrainer, Error>;

    /// How the model grows after `growth.at_step`. `None` if it never grows.
    fn growth(&self) -> Option<Growth> {
        None
    }

    /// Averages the optimizer moments of these inner trainers, if they have any.
    fn average_moments(&self, _trainers: &mut [&mut Self::InnerTrainer]) -> Result<(), Error> {
        Ok(())
    }

    /// The [`lr_sum`](crate::aggregate::RoundLimits::lr_sum) of an exchange. 0 sets no limit.
    fn lr_sum(&self, _settings: &Settings, _exchange: &ExchangePlan) -> f64 {
        0.0
    }

    /// Takes one inner step. Returns its loss.
    fn step(
        &self,
        cluster: &mut Cluster<Self::InnerTrainer>,
        training: Training,
    ) -> Result<f64, Error>;

    /// The loss of a trainer's weights on held-out data. `None` if there is no such data.
    fn evaluate(&self, trainer: &mut Self::InnerTrainer) -> Result<Option<f64>, Error>;
}
