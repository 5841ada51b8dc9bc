//! Runs a scenario, or its synchronous baseline, and evaluates the model.

use std::sync::Arc;

use neuroshard_base::crypto::Hash;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::{Batch, Dataset, Loader};
use neuroshard_kernels::ops::{self, Kernels};
use neuroshard_train::parallel::Mesh;
use neuroshard_train::train::{self, EvalOutcome, Plan, StopReasons, StopSignal, Trainer};

use super::attack::Attack;
use super::round::Simulation;
use super::{Error, Scenario};

/// The result of one round.
#[derive(Clone, Debug, PartialEq)]
pub struct Record {
    /// Inner steps of a cluster so far.
    pub step: u64,
    /// Number of updates that the ledger accepted.
    pub counted: usize,
    /// Mean training loss of the honest clusters; NaN if there are none.
    pub train_loss: f64,
    /// Loss of the outer weights on held-out data, if it was measured.
    pub eval_loss: Option<f64>,
}

/// The result of a simulation.
#[derive(Clone, Debug, PartialEq)]
pub struct SimulationOutcome {
    /// The final loss on held-out data, if there is such data.
    pub eval_loss: Option<f64>,
    /// Hash of the outer weights and momentum. For the baseline, of the whole training state.
    pub hash: Hash,
}

/// Simulates `scenario`, and calls `observe` after every round.
pub fn simulate(
    scenario: &Scenario,
    kernels: &Arc<dyn Kernels>,
    observe: &mut (dyn FnMut(&Record) + Send),
) -> Result<SimulationOutcome, Error> {
    // In the pool, so that codecs and rules also run on the threads of these kernels.
    ops::run_in_pool(kernels.as_ref(), || {
        let setup = InnerSetup::new(scenario, kernels.clone())?;
        if scenario.is_synchronous {
            run_baseline(scenario, &setup, observe)
        } else {
            Simulation::new(scenario, &setup)?.run(None, observe)
        }
    })
}

/// The outer weights after a simulation of `scenario`. `custom` replaces its attack, if it has one.
///
/// # Errors
/// If the data cannot be read, training diverges, or a round has no quorum.
pub fn final_weights(
    scenario: &Scenario,
    kernels: &Arc<dyn Kernels>,
    custom: Box<dyn Attack>,
) -> Result<Vec<f32>, Error> {
    ops::run_in_pool(kernels.as_ref(), || {
        let setup = InnerSetup::new(scenario, kernels.clone())?;
        let mut simulation = Simulation::new(scenario, &setup)?;
        simulation.run(Some(custom), &mut |_| ())?;
        Ok(simulation.into_weights())
    })
}

/// Trains one data-parallel job on the batches of all clusters.
fn run_baseline(
    scenario: &Scenario,
    setup: &InnerSetup,
    observe: &mut dyn FnMut(&Record),
) -> Result<SimulationOutcome, Error> {
    let steps = scenario.steps();
    let inner_steps = scenario.genesis.outer.inner_steps;
    let mut trainer = setup.trainer()?;
    let mut eval_loss = None;
    for round in 0..steps.div_ceil(inner_steps) {
        let first = round * inner_steps;
        let end = steps.min(first + inner_steps);
        let mut sum = 0.0;
        for step in first..end {
            sum += trainer.step(&setup.loader.batch(step)?, StopReasons::NONE)?.loss;
        }
        let is_due = end == steps || scenario.evaluates_after(round);
        eval_loss = if is_due { setup.evaluate(&mut trainer)? } else { None };
        let counted = scenario.clusters().len();
        let train_loss = sum / (end - first) as f64;
        observe(&Record { step: end, counted, train_loss, eval_loss });
    }
    Ok(SimulationOutcome { eval_loss, hash: trainer.state_hash()? })
}

/// What the inner trainers of a scenario share.
pub(super) struct InnerSetup {
    pub plan: Plan,
    pub loader: Loader,
    kernels: Arc<dyn Kernels>,
    mesh: Mesh,
}

impl InnerSetup {
    fn new(scenario: &Scenario, kernels: Arc<dyn Kernels>) -> Result<Self, Error> {
        let mut genesis = scenario.genesis.clone();
        let vocab = genesis.model.dims()?.vocab;
        let dataset = Arc::new(Dataset::open(&genesis.data)?);
        if dataset.vocab_size() > vocab {
            let why = format!("{vocab}, but the data has {} tokens", dataset.vocab_size());
            return Err(ValidationErrors::single("model.vocab", why).into());
        }
        if scenario.is_synchronous {
            let batches = genesis.total_shares() as usize;
            genesis.train.batch_sequences = genesis.train.batch_sequences.saturating_mul(batches);
        }
        let plan = genesis.plan(dataset.hash())?;
        let seq_len = plan.train.seq_len;
        let batch = plan.train.batch_sequences;
        let loader = Loader::new(dataset, plan.seed, seq_len, batch)?;
        Ok(Self { kernels, mesh: Mesh::single(plan.parallel.shards), loader, plan })
    }

    /// A trainer with the initial weights.
    pub fn trainer(&self) -> Result<Trainer, Error> {
        Ok(Trainer::new(self.kernels.clone(), &self.plan, &self.mesh, 0..self.plan.dims.layers)?)
    }

    /// The loss of a trainer's weights on held-out data, if there is such data.
    pub fn evaluate(&self, trainer: &mut Trainer) -> Result<Option<f64>, Error> {
        let sequences = self.plan.train.eval_sequences;
        let stop = StopSignal::new();
        let mut losses = |batch: &Batch| trainer.losses(batch);
        Ok(match train::evaluate(&self.loader, sequences, &self.mesh, &stop, &mut losses)? {
            EvalOutcome::Done(found) => Some(found.loss),
            EvalOutcome::NoHeldout | EvalOutcome::Stopped(_) => None,
        })
    }
}
