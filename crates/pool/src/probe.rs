//! The known-answer test of a pool's machines: one training step of a tiny model, in `grid`.

use std::sync::Arc;

use crate::network::PoolError;
use neuroshard_base::crypto::{Hash, random_bytes};
use neuroshard_base::error_chain::one_line;
use neuroshard_collective as collective;
use neuroshard_data::Batch;
use neuroshard_kernels::backend;
use neuroshard_kernels::ops::Kernels;
use neuroshard_kernels::ops::Profile;
use neuroshard_model as model;
use neuroshard_run::job::{Error, trial_plan};
use neuroshard_train as train;
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{Numerics, Plan, StopReasons, Trainer};

use crate::network::{KnownAnswer, ProbeFn};

/// Draws a seed, and computes its answer both with the leader's `kernels` and with the portable
/// CPU kernels, so that a faulty leader does not condemn the others.
pub(super) fn known_answer(kernels: &Arc<dyn Kernels>) -> Result<KnownAnswer, Error> {
    let random = random_bytes().map_err(PoolError::System)?;
    let seed = bytemuck::pod_read_unaligned(&random[..4]);
    let portable =
        backend::Config { level: "portable".into(), threads: 1, ..backend::Config::cpu() };
    let portable = backend::select(&portable)?;
    for _ in 0..ATTEMPTS {
        if let Some(state_hash) = train_step(&portable, seed)?
            && train_step(kernels, seed)? == Some(state_hash)
        {
            return Ok(KnownAnswer { seed, state_hash });
        }
    }
    let reason = format!("{} does not reproduce the portable kernels", kernels.describe());
    Err(PoolError::FaultyLeader(reason).into())
}

pub(super) fn probe_on(kernels: Arc<dyn Kernels>) -> ProbeFn {
    Arc::new(move |answer| match train_step(&kernels, answer.seed) {
        Ok(hash) => Some(hash == Some(answer.state_hash)),
        Err(error) => {
            tracing::warn!("the known-answer test cannot run: {}", one_line(&error));
            None
        }
    })
}

/// The state hash after the step. `None` if the trainer's own checks have failed.
fn train_step(kernels: &Arc<dyn Kernels>, seed: u32) -> Result<Option<Hash>, Error> {
    let mesh = Mesh::new(collective::single_rank(), 1, 1)?;
    let mut trainer = Trainer::new(kernels.clone(), &plan(seed)?, &mesh, 0..1)?;
    let tokens: Vec<_> = (0..=TOKENS).map(|i| (i * 7919 % VOCAB) as u32).collect();
    let batch = Batch { inputs: tokens[..TOKENS].to_vec(), targets: tokens[1..].to_vec() };
    match trainer.step(&batch, StopReasons::NONE) {
        Ok(_) => Ok(Some(trainer.state_hash()?)),
        Err(train::Error::Hardware(_) | train::Error::NonFinite { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn plan(seed: u32) -> Result<Plan, Error> {
    let run = train::Run { seed: seed.into(), ..Default::default() };
    let model = model::Config {
        layers: Some(1),
        width: Some(64),
        heads: Some(1),
        kv_heads: Some(1),
        head_dim: Some(64),
        ffn: Some(64),
        vocab: Some(VOCAB),
        ..Default::default()
    };
    trial_plan(&run, &model, &Numerics { profile: Profile::Grid }, TOKENS, 1)
}

const TOKENS: usize = 32;
const VOCAB: usize = 256;
const ATTEMPTS: usize = 3;
