//! The model that the members of a federation have agreed on, read from a node's directory.

use std::path::Path;

use super::{FederatedJob, FederationError, federation_settings};
use crate::data::Batch;
use crate::diloco::{Fragment, OuterState, fragments};
use crate::genesis::{Genesis, UpdateFormat};
use crate::job::{Error, attachments};
use crate::metrics::RunDir;
use crate::model::Dims;
use crate::node::{OUTER_STATE, SavedOuter};
use crate::parallel::Mesh;
use crate::train::{EvalOutcome, Evaluation, StopSignal, Trainer};
use crate::{backend, export, files, model, train};

/// The weights on which the members have agreed.
pub struct AgreedWeights {
    /// The number of exchanges that they include.
    pub exchanges: u64,
    /// The dimensions of the model, which may have grown.
    pub dims: Dims,
    /// By fragment.
    pub parts: Vec<(Fragment, OuterState)>,
}

impl AgreedWeights {
    /// Reads what the node in `dir` has saved after its last exchange. `None` if there was none.
    pub fn read(dir: &Path, genesis: &Genesis) -> Result<Option<Self>, Error> {
        let path = dir.join(OUTER_STATE);
        let Some(file) = files::open(&path)? else { return Ok(None) };
        let format = UpdateFormat::new(genesis)?;
        let saved = SavedOuter::read(file, genesis.hash(), &format.all_elements())
            .map_err(|error| FederationError::OuterState(path, error))?;
        let dims = *format.dims(saved.size);
        let states = saved.parts.into_iter();
        let parts = fragments(&dims, genesis.outer.fragments).into_iter().zip(states).collect();
        Ok(Some(Self { exchanges: saved.next, dims, parts }))
    }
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
}

impl AgreedModel {
    /// The weights before the first exchange.
    pub fn new(genesis: &Genesis) -> Result<Self, Error> {
        let job = FederatedJob::open(genesis)?;
        let trainer = job.trainer(&backend::Config::cpu())?;
        let (genesis, grown) = (genesis.clone(), genesis.clone());
        Ok(Self { job, genesis, grown, trainer, exchanges: 0 })
    }

    /// Loads what the node in `dir` has saved after its last exchange, if there was one.
    pub fn read(&mut self, dir: &Path) -> Result<(), Error> {
        let weights = AgreedWeights::read(dir, &self.genesis)?;
        let Some(AgreedWeights { exchanges, dims, parts }) = weights else { return Ok(()) };
        if dims != self.job.plan().dims {
            self.grown.model = model::Config::of_dims(&dims);
            self.job = FederatedJob::open(&self.grown)?;
            self.trainer = self.job.trainer(&backend::Config::cpu())?;
        }
        for (fragment, outer) in parts {
            self.trainer.write_tensors(&fragment.tensors, outer.weights())?;
        }
        self.exchanges = exchanges;
        Ok(())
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
