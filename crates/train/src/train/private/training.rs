//! The steps of a private run, given its secret.

use neuroshard_base::crypto::Hash;
use neuroshard_data::Loader;

use super::{PoissonSampler, PrivacySecret, PrivacyStatement, PrivateBatch};
use crate::privacy;
use crate::privacy::DpSgd;
use crate::train::{Error, Plan, StepOutcome, StopReasons, Trainer};

/// Takes the steps of a private run.
#[derive(Clone, Debug)]
pub struct PrivateTraining {
    sampler: PoissonSampler,
    secret: PrivacySecret,
    /// Steps of a non-private run that precede it.
    begins: u64,
    noise: f64,
    delta: f64,
}

impl PrivateTraining {
    /// The run of `plan` on data with this many `sequences`.
    pub fn new(secret: PrivacySecret, plan: &Plan, sequences: u64) -> Self {
        // Reusing the noise with other settings would reveal what it hides.
        let secret = PrivacySecret(*blake3::keyed_hash(&secret.0, plan.hash.as_bytes()).as_bytes());
        Self {
            sampler: PoissonSampler::new(secret, sequences, plan.train.batch_sequences),
            secret,
            begins: plan.parent.map_or(0, |parent| parent.step),
            noise: plan.privacy.noise.unwrap_or(0.0),
            delta: plan.privacy.delta(sequences),
        }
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
        PrivacyStatement { epsilon, delta: self.delta }
    }

    /// The next step, on sequences of `loader`. `stop` is sent to all ranks. Collective.
    pub fn step(
        &self,
        loader: &Loader,
        trainer: &mut Trainer,
        stop: StopReasons,
    ) -> Result<StepOutcome, Error> {
        let step = trainer.steps_done();
        let seq_len = trainer.plan().train.seq_len;
        let batch = PrivateBatch::read(&self.sampler, step, loader, seq_len, trainer.mesh())?;
        let outcome = trainer.private_step(&batch, self.secret, stop)?;
        // A step without sequences has no loss.
        let loss = if batch.is_empty() { f64::NAN } else { outcome.loss };
        Ok(StepOutcome { loss, ..outcome })
    }
}
