//! The steps of a private run, given its secret.

use std::sync::Arc;

use neuroshard_base::crypto::Hash;
use neuroshard_collective::{Communicator, agree};
use neuroshard_data::{Dataset, Loader, PrivacyUnit, PrivacyUnits};

use super::{PoissonSampler, PrivacySecret, PrivacyStatement, PrivateBatch};
use crate::privacy;
use crate::privacy::DpSgd;
use crate::{Error, Plan, StepOutcome, StopReasons, Trainer};

/// Takes the steps of a private run.
#[derive(Clone, Debug)]
pub struct PrivateTraining {
    sampler: PoissonSampler,
    secret: PrivacySecret,
    /// Steps of a non-private run that precede it.
    begins: u64,
    noise: f64,
    delta: f64,
    unit: Option<PrivacyUnit>,
    units: Arc<PrivacyUnits>,
}

impl PrivateTraining {
    /// The run of `plan` on `dataset`. Each rank reads a part of that to find its units.
    /// Collective.
    pub fn new(
        secret: PrivacySecret,
        plan: &Plan,
        dataset: &Dataset,
        world: &dyn Communicator,
    ) -> Result<Self, Error> {
        let units = index_units(plan, dataset, world)?;
        let rate = plan.privacy.sampling_rate(plan.train.batch_sequences, units.count());
        // Reusing the noise with other settings would reveal what it hides.
        let secret = PrivacySecret(*blake3::keyed_hash(&secret.0, plan.hash.as_bytes()).as_bytes());
        Ok(Self {
            sampler: PoissonSampler::with_rate(secret, units.count(), rate),
            secret,
            begins: plan.parent.map_or(0, |parent| parent.step),
            noise: plan.privacy.noise.unwrap_or(0.0),
            delta: plan.privacy.delta(units.count()),
            unit: plan.privacy.unit,
            units: Arc::new(units),
        })
    }

    /// The same for steps that follow the training state with this hash. Steps from two states have
    /// different noise, so subtracting them does not cancel it.
    pub fn from_state(&self, state: Hash) -> Self {
        let secret =
            PrivacySecret(*blake3::keyed_hash(&self.secret.0, state.as_bytes()).as_bytes());
        Self { sampler: self.sampler.keyed_with(secret), secret, ..self.clone() }
    }

    /// An identifier of what its steps depend on besides the state: dataset, settings and secret.
    /// It reveals nothing about them.
    pub fn name(&self) -> Hash {
        self.secret.name()
    }

    /// The epsilon spent after this many steps.
    pub fn epsilon_after(&self, step: u64) -> f64 {
        let steps = step.saturating_sub(self.begins);
        let training = DpSgd::new(self.sampler.rate(), self.noise, steps);
        let bound = training.and_then(|training| privacy::epsilon(&training, self.delta));
        bound.map_or(f64::INFINITY, |bound| bound.epsilon)
    }

    /// The same, for checkpoints of this step.
    pub fn statement(&self, step: u64) -> PrivacyStatement {
        let epsilon = Some(self.epsilon_after(step)).filter(|epsilon| epsilon.is_finite());
        PrivacyStatement { epsilon, delta: self.delta, unit: self.unit }
    }

    /// The next step, on sequences of `loader`. `stop` is sent to all ranks. Collective.
    pub fn step(
        &self,
        loader: &Loader,
        trainer: &mut Trainer,
        stop: StopReasons,
    ) -> Result<StepOutcome, Error> {
        let step = trainer.steps_done();
        let batch = PrivateBatch::read(&self.sampler, step, loader, &self.units, trainer.mesh())?;
        let outcome = trainer.private_step(&batch, self.secret, stop)?;
        // A step without sequences has no loss.
        let loss = if batch.is_empty() { f64::NAN } else { outcome.loss };
        Ok(StepOutcome { loss, ..outcome })
    }
}

/// Collective.
fn index_units(
    plan: &Plan,
    dataset: &Dataset,
    world: &dyn Communicator,
) -> Result<PrivacyUnits, Error> {
    let unit = plan.privacy.unit();
    let seq_len = plan.train.seq_len;
    let own = PrivacyUnits::count_part(dataset, unit, seq_len, world.rank(), world.size());
    let own = agree(world, own.map_err(Error::from))?;
    let own = Vec::from_iter(own.into_iter().flat_map(u32::to_le_bytes));
    let mut all = vec![0; own.len() * world.size()];
    if !own.is_empty() {
        world.all_gather(&own, &mut all)?;
    }
    let counts = Vec::from_iter(all.as_chunks().0.iter().copied().map(u32::from_le_bytes));
    Ok(PrivacyUnits::from_counts(dataset, unit, seq_len, &counts)?)
}
