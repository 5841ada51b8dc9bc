//! Runs a scenario, and evaluates the model.

use std::sync::Arc;

use neuroshard_base::crypto::Hash;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::{Batch, Corpus, Dataset, Loader};
use neuroshard_kernels::ops::{self, Kernels};
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{self as train, EvalOutcome, Evaluation, Plan, StopSignal, Trainer};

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
    /// The final bits per byte on the held-out part of the private members' text, if it has one.
    pub private_bits_per_byte: Option<f64>,
    /// Hash of the outer weights and momentum.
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
        Simulation::new(scenario, &setup)?.run(None, observe)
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

/// What the inner trainers of a scenario share.
pub(super) struct InnerSetup {
    pub plan: Plan,
    pub loader: Loader,
    /// That of the private members.
    pub private: Option<Loader>,
    kernels: Arc<dyn Kernels>,
    mesh: Mesh,
}

impl InnerSetup {
    fn new(scenario: &Scenario, kernels: Arc<dyn Kernels>) -> Result<Self, Error> {
        let genesis = &scenario.genesis;
        let vocab = genesis.model.dims()?.vocab;
        let dataset = Arc::new(Dataset::open(&genesis.data)?);
        if dataset.vocab_size() > vocab {
            let why = format!("{vocab}, but the data has {} tokens", dataset.vocab_size());
            return Err(ValidationErrors::single("model.vocab", why).into());
        }
        let plan = genesis.plan(dataset.hash())?;
        let seq_len = plan.train.seq_len;
        let batch = plan.train.batch_sequences;
        let mut private = None;
        if let Some(dir) = &scenario.private_text {
            let text = Corpus::open(dir)?;
            text.expect_tokenizer_of(dataset.corpus())?;
            private = Some(Loader::new(Arc::new(text.into()), plan.seed, seq_len, batch)?);
        }
        let loader = Loader::new(dataset, plan.seed, seq_len, batch)?;
        Ok(Self { kernels, mesh: Mesh::single(plan.parallel.shards), loader, private, plan })
    }

    /// A trainer with the initial weights.
    pub fn trainer(&self) -> Result<Trainer, Error> {
        Ok(Trainer::new(self.kernels.clone(), &self.plan, &self.mesh, 0..self.plan.dims.layers)?)
    }

    /// The loss of a trainer's weights on held-out data, if there is such data.
    pub fn evaluate(&self, trainer: &mut Trainer) -> Result<Option<f64>, Error> {
        let found = self.evaluate_on(&self.loader, &mut |batch| trainer.losses(batch))?;
        Ok(found.map(|found| found.loss))
    }

    /// Their bits per byte on the held-out part of the private text, if there is one.
    pub fn evaluate_private(&self, trainer: &mut Trainer) -> Result<Option<f64>, Error> {
        let Some(loader) = &self.private else { return Ok(None) };
        let mut text_bytes = 0;
        let found = self.evaluate_on(loader, &mut |batch| {
            text_bytes += loader.dataset().tokenizer().text_bytes(&batch.targets);
            trainer.losses(batch)
        })?;
        Ok(found.and_then(|found| found.bits_per_byte(text_bytes)))
    }

    fn evaluate_on(
        &self,
        loader: &Loader,
        losses: &mut dyn FnMut(&Batch) -> Result<Vec<f32>, train::Error>,
    ) -> Result<Option<Evaluation>, Error> {
        let sequences = self.plan.train.eval_sequences;
        Ok(match train::evaluate(loader, sequences, &self.mesh, &StopSignal::new(), losses)? {
            EvalOutcome::Done(found) => Some(found),
            EvalOutcome::NoHeldout | EvalOutcome::Stopped(_) => None,
        })
    }
}
