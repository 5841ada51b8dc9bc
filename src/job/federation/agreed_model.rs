//! The model that the members of a federation have agreed on, read from a node's directory.

use std::ops::Range;
use std::path::Path;

use super::initial_model::model_files;
use super::{FederatedJob, FederationError, federation_settings};
use crate::checkpoint::Attachment;
use crate::crypto::Hash;
use crate::data::Batch;
use crate::genesis::Genesis;
use crate::history::{History, OuterSetup};
use crate::job::{Error, attachments};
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

/// The newest snapshot in a node's history, and the rounds after it that are there.
fn newest_rounds(history: &History) -> Result<Range<u64>, Error> {
    let (first, present) = (history.snapshots()?.pop().unwrap_or(0), history.rounds()?);
    Ok(first..(first..).find(|n| present.binary_search(n).is_err()).unwrap_or(first))
}

/// The agreed weights, ready to compute.
pub struct AgreedModel {
    /// The job of the federation.
    pub job: FederatedJob,
    genesis: Genesis,
    /// `genesis` with the current model.
    grown: Genesis,
    trainer: Trainer,
    rounds: u64,
    hash: Option<Hash>,
    /// The files that came with the initial model.
    kept: Vec<Attachment>,
}

impl AgreedModel {
    /// The weights before the first round.
    pub fn new(genesis: &Genesis) -> Result<Self, Error> {
        let job = FederatedJob::open(genesis)?;
        let trainer = job.trainer(&backend::Config::cpu())?;
        let (genesis, grown) = (genesis.clone(), genesis.clone());
        Ok(Self { job, genesis, grown, trainer, rounds: 0, hash: None, kept: Vec::new() })
    }

    /// Loads the weights after the last round that the node in `dir` has. It may be running.
    pub fn read(&mut self, dir: &Path) -> Result<(), Error> {
        let (setup, history) =
            (OuterSetup::new(&self.genesis, self.job.plan())?, node_history(dir));
        let outer = history.load(&setup, newest_rounds(&history)?)?;
        self.kept = model_files(&self.genesis, &history)?;
        let dims = *outer.dims();
        let last = history.rounds()?.pop().map(|last| history.closed(last)).transpose()?;
        let sources = last.flatten().map_or_else(Vec::new, |closed| closed.plan.sources);
        // The weights are of use even while the node still fetches a dataset.
        let is_mixed =
            !sources.is_empty() && sources.iter().all(|it| history.has_bundle(it.bundle));
        if dims != self.job.plan().dims || is_mixed {
            self.grown.model = model::Config::of_dims(&dims);
            self.job = FederatedJob::open(&self.grown)?;
            if is_mixed {
                self.job = self.job.on_mixture(&history, &sources)?;
            }
            self.trainer = self.job.trainer(&backend::Config::cpu())?;
        }
        outer.partition().write(&mut self.trainer, &outer.slice().weights)?;
        (self.rounds, self.hash) = (outer.next(), Some(outer.hash()));
        Ok(())
    }

    /// The hash of the outer state before `round` that follows from the history of the node in
    /// `dir`, if that reaches it.
    pub fn hash_in(&self, dir: &Path, round: u64) -> Option<Hash> {
        let (setup, history) =
            (OuterSetup::new(&self.genesis, self.job.plan()).ok()?, node_history(dir));
        let first = history.snapshots().ok()?.into_iter().rfind(|n| *n <= round).unwrap_or(0);
        Some(history.load(&setup, first..round).ok()?.hash())
    }

    /// The hash of the outer state, once it has been read.
    pub fn hash(&self) -> Option<Hash> {
        self.hash
    }

    /// The number of rounds that the weights include.
    pub fn rounds(&self) -> u64 {
        self.rounds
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
        let mut config = federation_settings(&self.grown, out);
        config.data = self.job.data().clone();
        let config = config.with_absolute_paths().to_toml()?;
        let staging = export::stage(out).map_err(FederationError::Export)?;
        let checkpoints = RunDir::new(staging.dir()).checkpoints();
        let mut files = attachments(&self.job.dataset);
        crate::train::merge_attachments(&mut files, self.kept.clone());
        self.trainer.write_checkpoint(&checkpoints, &config, &files)?;
        let written = staging.write("config.toml", config.as_bytes());
        let published = written.and_then(|()| staging.publish());
        Ok(published.map_err(|error| FederationError::Export(error.into()))?)
    }
}
