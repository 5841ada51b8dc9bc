//! The model that the members of a federation have agreed on, read from a node's directory.

use std::path::Path;
use std::time::Instant;

use super::{FederatedJob, FederationError, federation_settings};
use crate::crypto::Hash;
use crate::data::Batch;
use crate::genesis::Genesis;
use crate::history::{History, OuterModel, OuterSetup};
use crate::job::{Error, attachments, open_device};
use crate::metrics::RunDir;
use crate::node::SPOOL;
use crate::parallel::Mesh;
use crate::spool::Spool;
use crate::train::{EvalOutcome, Evaluation, StopSignal, Trainer};
use crate::{backend, export, model, train};

/// The history of the node in `dir`.
pub fn node_history(dir: &Path) -> History {
    History::new(&dir.join(SPOOL).join(Spool::HISTORY))
}

/// The newest outer state in a node's history: its last snapshot, plus the outer steps since then
/// that can begin before `deadline`.
pub(super) fn newest_state(
    history: &History,
    setup: &OuterSetup,
    deadline: Option<Instant>,
) -> Result<OuterModel, Error> {
    let mut model = history.load(setup, history.snapshots()?.pop().unwrap_or(0))?;
    // A running node could otherwise keep this going forever.
    let end = history.exchanges()?.pop().map_or(0, |last| last + 1);
    let has_time = || deadline.is_none_or(|deadline| Instant::now() < deadline);
    while model.next() < end && has_time() && history.advance(&mut model)?.is_some() {}
    Ok(model)
}

/// The agreed weights, ready to compute.
pub struct AgreedModel {
    /// The job of the federation.
    pub job: FederatedJob,
    genesis: Genesis,
    /// `genesis` with the current model.
    grown: Genesis,
    trainer: Trainer,
    exchanges: u64,
    hash: Option<Hash>,
}

impl AgreedModel {
    /// The weights before the first exchange.
    pub fn new(genesis: &Genesis) -> Result<Self, Error> {
        let job = FederatedJob::open(genesis)?;
        let trainer = job.trainer(&backend::Config::cpu())?;
        let (genesis, grown) = (genesis.clone(), genesis.clone());
        Ok(Self { job, genesis, grown, trainer, exchanges: 0, hash: None })
    }

    /// Loads the weights after the last exchange that the node in `dir` has. It may be running.
    pub fn read(&mut self, dir: &Path) -> Result<(), Error> {
        let kernels = open_device(&backend::Config::cpu())?;
        let setup = OuterSetup::new(&self.genesis, self.job.plan(), kernels)?;
        let outer = newest_state(&node_history(dir), &setup, None)?;
        let dims = *outer.dims();
        if dims != self.job.plan().dims {
            self.grown.model = model::Config::of_dims(&dims);
            self.job = FederatedJob::open(&self.grown)?;
            self.trainer = self.job.trainer(&backend::Config::cpu())?;
        }
        for (index, fragment) in outer.fragments().iter().enumerate() {
            self.trainer.write_tensors(&fragment.tensors, outer.outer(index).weights())?;
        }
        (self.exchanges, self.hash) = (outer.next(), Some(outer.hash()));
        Ok(())
    }

    /// The hash of the outer state, once it has been read.
    pub fn hash(&self) -> Option<Hash> {
        self.hash
    }

    /// The number of exchanges that the weights include.
    pub fn exchanges(&self) -> u64 {
        self.exchanges
    }

    /// A trainer that holds the weights.
    pub fn trainer(&self) -> &Trainer {
        &self.trainer
    }

    /// The loss on held-out data. `None` after a stop request.
    pub fn evaluate(&mut self, stop: &StopSignal) -> Result<Option<Evaluation>, Error> {
        let mesh = Mesh::single(self.job.plan().parallel.shards);
        let sequences = self.job.plan().train.eval_sequences;
        let Self { job, trainer, .. } = self;
        let mut losses = |batch: &Batch| trainer.losses(batch);
        Ok(match train::evaluate(&job.loader, sequences, &mesh, stop, &mut losses)? {
            EvalOutcome::Done(found) => Some(found),
            _ => None,
        })
    }

    /// Writes the model as a run without steps, for `generate`, `eval`, `export` and `train
    /// --from`. `out` must be empty or not exist.
    pub fn write_run(&self, out: &Path) -> Result<(), Error> {
        let config = federation_settings(&self.grown, out);
        let config = config.with_absolute_paths().to_toml()?;
        let staging = export::stage(out).map_err(FederationError::Export)?;
        let checkpoints = RunDir::new(staging.dir()).checkpoints();
        self.trainer.write_checkpoint(&checkpoints, &config, &attachments(&self.job.dataset))?;
        let written = staging.write("config.toml", config.as_bytes());
        let published = written.and_then(|()| staging.publish());
        Ok(published.map_err(|error| FederationError::Export(error.into()))?)
    }
}
