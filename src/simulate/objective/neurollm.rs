//! Real training, with one trainer per cluster.

use std::sync::Arc;

use super::Objective;
use crate::data::{Batch, Dataset, Loader};
use crate::diloco::{Cluster, Settings};
use crate::model::Growth;
use crate::ops::Kernels;
use crate::parallel::Mesh;
use crate::protocol::ExchangePlan;
use crate::simulate::Error;
use crate::simulate::attack::{Training, flip_targets};
use crate::simulate::scenario::Scenario;
use crate::train;
use crate::train::{EvalOutcome, Parent, Plan, StopReasons, StopSignal, Trainer};
use crate::validation::ValidationErrors;

/// The training of a scenario's clusters, all with the same kernels.
#[derive(Debug)]
pub struct NeuroLlmObjective {
    kernels: Arc<dyn Kernels>,
    plan: Plan,
    /// The plan after the growth, if the model grows.
    larger: Option<Plan>,
    mesh: Mesh,
    loader: Loader,
}

impl NeuroLlmObjective {
    /// The training that `scenario` describes. The batch is that of one cluster times `batches`.
    pub fn new(
        scenario: &Scenario,
        dataset: Arc<Dataset>,
        kernels: Arc<dyn Kernels>,
        batches: usize,
    ) -> Result<Self, Error> {
        let run = scenario.run();
        let mut scenario = scenario.clone();
        scenario.train.batch_sequences = scenario.train.batch_sequences.saturating_mul(batches);
        let plan = Plan::new(&scenario.parts(&run), dataset.hash())?;
        if dataset.vocab_size() > plan.dims.vocab {
            let needed = dataset.vocab_size();
            let why = format!("{}, but the data has {needed} tokens", plan.dims.vocab);
            return Err(ValidationErrors::single("model.vocab", why).into());
        }
        let mut larger = None;
        if scenario.growth.at_step > 0 {
            scenario.model = scenario.growth.model(&scenario.model)?;
            let parent = Parent::in_training(&plan, scenario.growth.at_step);
            let grown = Plan::new(&scenario.parts(&run), dataset.hash())?;
            larger = Some(grown.with_parent(parent));
        }
        let (seq_len, batch) = (plan.train.seq_len, plan.train.batch_sequences);
        let loader = Loader::new(dataset, plan.seed, seq_len, batch)?;
        Ok(Self { kernels, mesh: Mesh::single(plan.parallel.shards), loader, plan, larger })
    }

    /// The plan of the training.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// The loader of the data.
    pub fn loader(&self) -> &Loader {
        &self.loader
    }

    /// A trainer at the start of the training.
    pub fn trainer(&self) -> Result<Trainer, Error> {
        self.new_trainer(&self.plan)
    }

    fn new_trainer(&self, plan: &Plan) -> Result<Trainer, Error> {
        let layers = 0..plan.dims.layers;
        Ok(Trainer::new(self.kernels.clone(), plan, &self.mesh, layers)?)
    }
}

impl Objective for NeuroLlmObjective {
    type InnerTrainer = Trainer;

    fn inner(&self, _cluster: usize, step: u64) -> Result<Trainer, Error> {
        let has_grown = |plan: &&Plan| plan.parent.is_some_and(|parent| step >= parent.step);
        self.new_trainer(self.larger.as_ref().filter(has_grown).unwrap_or(&self.plan))
    }

    fn growth(&self) -> Option<Growth> {
        self.larger.as_ref()?.growth
    }

    fn average_moments(&self, trainers: &mut [&mut Trainer]) -> Result<(), Error> {
        Ok(Trainer::average_moments(trainers)?)
    }

    fn lr_sum(&self, settings: &Settings, exchange: &ExchangePlan) -> f64 {
        settings.lr_sum(&self.plan, exchange)
    }

    fn step(&self, cluster: &mut Cluster<Trainer>, training: Training) -> Result<f64, Error> {
        let alter = |batch: &mut Batch| {
            if training == Training::FlippedTargets {
                flip_targets(self.plan.dims.vocab as u32, &mut batch.targets);
            }
        };
        Ok(cluster.step_with(&self.loader, StopReasons::NONE, &alter)?.loss)
    }

    fn evaluate(&self, trainer: &mut Trainer) -> Result<Option<f64>, Error> {
        let sequences = self.plan.train.eval_sequences;
        let mut losses = |batch: &Batch| trainer.losses(batch);
        let stop = StopSignal::new();
        let found = train::evaluate(&self.loader, sequences, &self.mesh, &stop, &mut losses)?;
        Ok(match found {
            EvalOutcome::Done(found) => Some(found.loss),
            EvalOutcome::NoHeldout | EvalOutcome::Stopped(_) => None,
        })
    }
}
