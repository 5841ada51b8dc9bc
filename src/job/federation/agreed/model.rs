//! The model that the members of a federation have agreed on, read from a node's directory.

use std::ops::Range;
use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::metrics::RunDir;
use neuroshard_data::Batch;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{History, InitialWeights, OuterModel, OuterSetup};
use neuroshard_diloco::spool::Spool;
use neuroshard_kernels::backend;
use neuroshard_node::node::SPOOL;
use neuroshard_protocol::{DataSource, ModelHistory, VolunteerTotals};
use neuroshard_train::checkpoint::{Attachment, TensorGroup};
use neuroshard_train::parallel::Mesh;
use neuroshard_train::train::provenance::{FederationOrigin, Lineage};
use neuroshard_train::train::{EvalOutcome, Evaluation, Plan, StopSignal, Trainer};
use neuroshard_train::{export, model, train};

use super::clean::inherited_convictions;
use super::initial_model::model_files;
use super::job::{FederatedJob, federation_settings};
use super::signed::{LoadedModel, ModelLoader, is_archive};
use crate::job::federation::error::FederationError;
use crate::job::model::initial_state::{write_base, write_step_zero};
use crate::job::sample::sample_text;
use crate::job::{Error, MemberWeights, attachments, open_device, plan_for};

/// The history of the node in `dir`, or `dir` itself if it is an archive.
pub fn node_history(dir: &Path) -> History {
    if is_archive(dir) {
        return History::new(dir);
    }
    History::new(&dir.join(SPOOL).join(Spool::HISTORY))
}

/// The datasets of the newest round in `history`, if it has one. The list is empty for the dataset
/// of the genesis file alone.
pub(crate) fn newest_sources(history: &History) -> Result<Option<Vec<DataSource>>, Error> {
    let last = history.rounds()?.pop().map(|last| history.closed(last)).transpose()?;
    Ok(last.flatten().map(|closed| closed.plan.sources))
}

/// The mixture of the newest round, if there is one and the node has all of it. The weights are
/// usable even while the node is still fetching a dataset.
pub(crate) fn newest_mixture(history: &History) -> Result<Option<RoundMixture>, Error> {
    let last = history.rounds()?.pop().map(|last| history.closed(last)).transpose()?;
    let plan = last.flatten().map(|closed| closed.plan).filter(|plan| {
        !plan.sources.is_empty() && plan.sources.iter().all(|it| history.has_bundle(it.bundle))
    });
    Ok(plan.map(|plan| RoundMixture { round: plan.round, sources: plan.sources }))
}

/// The datasets of a round, from which a model gets its chat template.
pub(crate) struct RoundMixture {
    pub round: u64,
    pub sources: Vec<DataSource>,
}

/// The agreed weights, ready to compute.
pub struct AgreedModel {
    /// `None` if the federation's text cannot be had. Its weights do not need that.
    job: Option<FederatedJob>,
    plan: Plan,
    genesis: Genesis,
    /// `genesis` with the current model, which a rollback can also make smaller.
    grown: Genesis,
    outer: OuterSetup,
    trainer: Trainer,
    rounds: u64,
    hash: Option<Hash>,
    known: ModelHistory,
    /// The files that came with the initial model, and those for the manifest of an export.
    kept: Vec<Attachment>,
    /// With LoRA, the base model.
    frozen: Option<InitialWeights>,
}

impl AgreedModel {
    /// The weights before the first round.
    pub fn new(genesis: &Genesis) -> Result<Self, Error> {
        let (job, plan) = open_job(genesis)?;
        let trainer = cpu_trainer(&plan)?;
        let outer = OuterSetup::new(genesis, &plan)?;
        let grown = genesis.clone();
        let genesis = genesis.clone();
        Ok(Self {
            job,
            plan,
            genesis,
            grown,
            outer,
            trainer,
            rounds: 0,
            hash: None,
            known: ModelHistory::default(),
            kept: Vec::new(),
            frozen: None,
        })
    }

    /// Loads these `weights` of the archive or the member in `dir`. Its node may be running.
    pub fn read(&mut self, dir: &Path, weights: MemberWeights) -> Result<(), Error> {
        let loader = ModelLoader { dir, genesis: &self.genesis, setup: &self.outer, weights };
        let LoadedModel { history, outer, known } = loader.load(node_history(dir))?;
        self.known = known;
        self.load(&history, &outer, newest_mixture(&history)?.as_ref())
    }

    /// Loads the weights after `rounds`, from the snapshot before them.
    pub(crate) fn read_rounds(
        &mut self,
        history: &History,
        rounds: Range<u64>,
        mixture: Option<&RoundMixture>,
    ) -> Result<(), Error> {
        self.load(history, &history.load(&self.outer, rounds)?, mixture)
    }

    fn load(
        &mut self,
        history: &History,
        outer: &OuterModel,
        mixture: Option<&RoundMixture>,
    ) -> Result<(), Error> {
        self.kept = model_files(&self.genesis, history)?;
        let convictions = inherited_convictions(self.genesis.hash(), &self.known, outer.next());
        let lineage = lineage_of(&self.kept, history.volunteer_totals()?)?;
        lineage.with_convictions(convictions).attach(&mut self.kept);
        let origin = origin_of(&self.genesis, outer.next(), mixture);
        super::training_texts(&self.genesis, history, &self.kept)?.attach(&mut self.kept);
        let bytes = serde_json::to_vec(&origin).unwrap_or_default();
        self.kept.retain(|file| file.name != FederationOrigin::FILE);
        self.kept.push(Attachment { name: FederationOrigin::FILE.into(), bytes });
        let dims = *outer.dims();
        if dims != self.plan.dims || mixture.is_some() {
            self.grown.model = model::Config::of_dims(&dims);
            (self.job, self.plan) = open_job(&self.grown)?;
            if let (Some(job), Some(mixture)) = (&mut self.job, mixture) {
                *job = job.on_mixture(history, &mixture.sources)?;
                self.plan = job.plan().clone();
            }
            self.trainer = cpu_trainer(&self.plan)?;
        }
        if dims.lora.is_some() {
            let frozen = self.frozen.insert(history.frozen_weights(&self.outer)?);
            self.trainer.load_base(|name, first, values| {
                frozen.read(name, first, values).map_err(Error::from)
            })?;
        }
        outer.partition().write(&mut self.trainer, &outer.slice().weights)?;
        self.rounds = outer.next();
        self.hash = Some(outer.hash());
        Ok(())
    }

    /// The hash of the outer state before `round` that follows from the history of the node in
    /// `dir`, if that reaches it.
    pub fn hash_in(&self, dir: &Path, round: u64) -> Option<Hash> {
        let history = node_history(dir);
        let first = history.snapshots().ok()?.into_iter().rfind(|n| *n <= round).unwrap_or(0);
        Some(history.load(&self.outer, first..round).ok()?.hash())
    }

    /// The hash of the outer state, once it has been read.
    pub fn hash(&self) -> Option<Hash> {
        self.hash
    }

    /// The number of rounds that the weights include.
    pub fn rounds(&self) -> u64 {
        self.rounds
    }

    /// Whether the weights are without an update that was proven false or conceded.
    pub fn is_clean(&self) -> bool {
        self.known.false_work(self.rounds).is_empty()
    }

    /// What the model writes. Empty if it has an adapter, or there is no memory for a copy of it.
    pub fn sample(&self) -> Result<String, Error> {
        let Some(job) = &self.job else { return Ok(String::new()) };
        Ok(sample_text(&self.trainer, &job.dataset, &|| true)?.unwrap_or_default())
    }

    /// The loss on held-out data. `None` after a stop request, or without the text.
    pub fn evaluate(&mut self, stop: &StopSignal) -> Result<Option<Evaluation>, Error> {
        let mesh = Mesh::single(self.plan.parallel.shards);
        let sequences = self.plan.train.eval_sequences;
        let Self { job: Some(job), trainer, .. } = self else { return Ok(None) };
        let mut losses = |batch: &Batch| trainer.losses(batch);
        Ok(match train::evaluate(&job.loader, sequences, &mesh, stop, &mut losses)? {
            EvalOutcome::Done(found) => Some(found),
            _ => None,
        })
    }

    fn read_factor(&self, name: &str, values: &mut [f32]) -> Result<(), Error> {
        let tensors = self.outer.format().layout(0).tensors();
        let Some(tensor) = tensors.iter().position(|it| it.name == name) else {
            unreachable!("the adapter has {name}")
        };
        values.copy_from_slice(
            &self.trainer.read_tensor(TensorGroup::Weights, tensor, 0)?.unwrap_or_default(),
        );
        Ok(())
    }

    /// Writes the model as a run without steps, which `Model::open` and `train --from` read.
    /// `out` must be empty or not exist.
    pub fn write_run(&self, out: &Path) -> Result<(), Error> {
        let mut config = federation_settings(&self.grown, out);
        let mut files = Vec::new();
        if let Some(job) = &self.job {
            config.data = job.data().clone();
            files = attachments(&job.dataset);
        }
        config.run.parent = Some(format!("round {} of a federation", self.rounds));
        let staging = export::stage(out).map_err(FederationError::Export)?;
        let checkpoints = RunDir::new(staging.dir()).checkpoints();
        neuroshard_train::train::merge_attachments(&mut files, self.kept.clone());
        let mut base_files =
            Vec::from_iter(files.extract_if(.., |it| it.name == export::BaseModelName::FILE));
        // Only the founder had the original settings, and was warned of any differences.
        base_files
            .extend(files.iter().filter(|it| export::KeptFile::is_base_setting(&it.name)).cloned());
        let mut plan = self.plan.clone();
        if let Some(frozen) = &self.frozen {
            let read = |name: &str, values: &mut [f32]| Ok(frozen.read(name, 0, values)?);
            config.model.lora_base = Some(write_base(&read, staging.dir(), &plan, base_files)?);
            if let Some(job) = &self.job {
                plan = plan_for(&config, &job.dataset)?;
            }
        }
        let config = config.with_absolute_paths().to_toml()?;
        if self.frozen.is_some() {
            write_step_zero(
                &|name, values| self.read_factor(name, values),
                staging.dir(),
                &config,
                &plan,
                files,
            )?;
        } else {
            self.trainer.write_checkpoint(&checkpoints, &config, &files)?;
        }
        let written = staging.write("config.toml", config.as_bytes());
        let published = written.and_then(|()| staging.publish());
        Ok(published.map_err(|error| FederationError::Export(error.into()))?)
    }
}

/// The federation's job, unless its text cannot be had, and its plan.
fn open_job(genesis: &Genesis) -> Result<(Option<FederatedJob>, Plan), Error> {
    if genesis.require_stored_text().is_err() {
        return Ok((None, genesis.member_plan(0)?));
    }
    let job = FederatedJob::open(genesis)?;
    let plan = job.plan().clone();
    Ok((Some(job), plan))
}

fn cpu_trainer(plan: &Plan) -> Result<Trainer, Error> {
    let kernels = open_device(&backend::Config::cpu())?;
    let mesh = Mesh::single(plan.parallel.shards);
    Ok(Trainer::new(kernels, plan, &mesh, 0..plan.dims.layers)?)
}

/// The lineage of a model whose initial one came with `files`, after these volunteers' updates.
pub(crate) fn lineage_of(files: &[Attachment], totals: VolunteerTotals) -> Result<Lineage, Error> {
    let earlier = Lineage::from_attachments(files)?;
    Ok(Lineage {
        volunteer_updates: earlier.volunteer_updates.saturating_add(totals.updates),
        anonymous_updates: earlier.anonymous_updates.saturating_add(totals.public_updates),
        ..earlier
    })
}

/// What a manifest says about the model after `rounds`, as far as that needs no chain.
pub(crate) fn origin_of(
    genesis: &Genesis,
    rounds: u64,
    mixture: Option<&RoundMixture>,
) -> FederationOrigin {
    FederationOrigin {
        hash: genesis.hash(),
        genesis: genesis.hashed_text(),
        initial_weights: genesis.federation.initial_weights.map(|weights| weights.hash),
        rounds,
        mixture_round: mixture.map(|mixture| mixture.round),
        is_from_site: false,
        chain: None,
    }
}
