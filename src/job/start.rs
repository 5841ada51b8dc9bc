//! [`Start`]: the resolved settings of a run and its first state, and the checks between the two.

use std::fs;
use std::path::{Path, PathBuf};

use neuroshard_base::metrics::RunDir;
use neuroshard_data::Dataset;
use neuroshard_kernels::backend::tuning::device_model;
use neuroshard_kernels::ops::{Kernels, Precision};
use neuroshard_train::checkpoint::Manifest;
use neuroshard_train::defaults::Explanation;
use neuroshard_train::model::Dims;
use neuroshard_train::parallel::{MeshError, data_parallel_size};
use neuroshard_train::train::{Parent, Plan, PrivacyStatement, StartMode};
use neuroshard_train::{checkpoint, train};
use serde::{Deserialize, Serialize};

use super::conversion::Conversion;
use super::data::{prepare_stories, prepare_stories_for_model, restore_stories};
use super::inherit::NOT_FROM_PARENT;
use super::model::{checkpoints_of, explain, run_of};
use super::{Error, JobConfig, Rank, SET_GRID, command_line, plan_for, tokenizer_file};
use crate::config::{self, Context, Fit, GivenSettings, Hardware, Origin, ParentRun, RunConfig};

/// What a run starts with.
#[derive(Clone, Debug)]
pub struct Start {
    /// The complete settings. Those of a new run are derived again once its devices are open.
    pub config: RunConfig,
    /// Why the derived settings have their values. Empty for a resumed run.
    pub(super) explanations: Vec<Explanation>,
    /// What the settings are derived from; `None` if they are final.
    pub(super) new_run: Option<Box<NewRun>>,
    pub(super) state: FirstState,
    /// That of a first state which is not a checkpoint of another run.
    pub(super) conversion: Conversion,
    /// What this was resolved from.
    pub(super) request: JobConfig,
    /// Set if the size and the length of a new run are fitted to its text.
    pub(super) fit: Option<Fit>,
}

/// The inputs from which the settings of a new run are derived.
#[derive(Clone, Debug)]
pub(super) struct NewRun {
    pub given: GivenSettings,
    pub parent: Option<ParentRun>,
}

/// The source of the initial state.
#[derive(Clone, Debug)]
pub(super) enum FirstState {
    /// Randomly initialized weights.
    Random,
    /// The run itself: its latest checkpoint, if it has one.
    Resumed(Option<Box<Manifest>>),
    /// The checkpoint of another run, in this directory.
    Parent(PathBuf, Box<Manifest>),
}

/// [`FirstState`] with the directories of its checkpoints, for the machines of a pool.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum StateSource {
    Random,
    Resumed(Option<PathBuf>),
    Parent(PathBuf),
}

#[allow(dead_code, reason = "pools need the feature `federation`")]
impl Start {
    /// Where the first state is.
    pub(super) fn source(&self) -> StateSource {
        let checkpoints = RunDir::new(&self.config.run.dir).checkpoints();
        let path = |it: &Manifest| checkpoint::path_for_step(&checkpoints, it.progress.step);
        match &self.state {
            FirstState::Random => StateSource::Random,
            FirstState::Resumed(manifest) => StateSource::Resumed(manifest.as_deref().map(path)),
            FirstState::Parent(path, _) => StateSource::Parent(path.clone()),
        }
    }

    /// The start that another machine has resolved. Its checkpoints are where its data is.
    pub(super) fn from_source(config: RunConfig, source: StateSource) -> Result<Self, Error> {
        let read = |dir: &Path| Manifest::read_in(&config.data.storage, dir).map(Box::new);
        let state = match source {
            StateSource::Random => FirstState::Random,
            StateSource::Resumed(dir) => FirstState::Resumed(dir.as_deref().map(read).transpose()?),
            StateSource::Parent(dir) => FirstState::Parent(dir.clone(), read(&dir)?),
        };
        Ok(Self::new(config, state, JobConfig::default()))
    }
}

impl Start {
    /// A start with the final settings `config`.
    pub(super) fn new(config: RunConfig, state: FirstState, request: JobConfig) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let fit = (!request.data.is_empty()).then_some(Fit { cores });
        let conversion = Conversion::default();
        Self { config, explanations: Vec::new(), new_run: None, state, conversion, request, fit }
    }

    /// Makes all ranks fit a new run to the machine of rank 0. Collective.
    pub(super) fn share_machine(&mut self, rank: &Rank) -> Result<(), Error> {
        if let (Some(fit), Some(_)) = (&mut self.fit, &self.new_run) {
            let mut cores = (fit.cores as u64).to_le_bytes();
            rank.world.broadcast(0, &mut cores)?;
            fit.cores = u64::from_le_bytes(cores) as usize;
        }
        Ok(())
    }

    /// Changes settings in a way that outlasts [`Self::derive`].
    pub(super) fn edit_settings(&mut self, edit: impl Fn(&mut RunConfig)) {
        edit(&mut self.config);
        if let Some(run) = &mut self.new_run {
            edit(&mut run.given.config);
        }
    }

    /// Derives the settings of a new run for its hardware and its dataset.
    pub(super) fn derive(
        &mut self,
        hardware: Hardware,
        dataset: Option<&Dataset>,
    ) -> Result<(), Error> {
        let Some(run) = &self.new_run else { return Ok(()) };
        let origin = run.parent.as_ref().map_or(Origin::Random, Origin::Parent);
        let context = Context { origin, hardware, dataset, federation: None, fit: self.fit };
        let derived = run.given.derive(&context)?;
        self.config = derived.config;
        self.explanations = derived.explanations;
        Ok(())
    }

    /// How the training loop treats the run directory.
    pub(super) fn mode(&self) -> StartMode<'_> {
        match &self.state {
            FirstState::Random => StartMode::New,
            FirstState::Resumed(_) => StartMode::Resume,
            FirstState::Parent(path, _) => StartMode::From(path),
        }
    }

    /// Whether the run starts now.
    pub(super) fn is_new(&self) -> bool {
        !matches!(self.state, FirstState::Resumed(_))
    }

    /// Whether the run starts now, with random weights.
    pub fn is_from_scratch(&self) -> bool {
        matches!(self.state, FirstState::Random)
    }

    /// The checkpoint of another run that this one starts from.
    pub fn parent_checkpoint(&self) -> Option<&Path> {
        match &self.state {
            FirstState::Parent(path, _) => Some(path),
            FirstState::Random | FirstState::Resumed(_) => None,
        }
    }

    /// The plan of this run with `config`. A resumed run must still be the same job.
    pub fn plan(&self, config: &RunConfig, dataset: &Dataset) -> Result<Plan, Error> {
        self.check_has_steps()?;
        let mut plan = plan_for(config, dataset)?;
        match &self.state {
            FirstState::Random | FirstState::Resumed(None) => {}
            FirstState::Parent(_, manifest) => {
                let parent = Parent::new(manifest, &plan);
                plan = plan.with_parent(parent);
            }
            FirstState::Resumed(Some(manifest)) => {
                if let Some(parent) = Parent::from_settings(&manifest.plan) {
                    plan = plan.with_parent(parent);
                }
                self.check_same_plan(manifest, &plan)?;
            }
        }
        Ok(plan)
    }

    fn check_same_plan(&self, manifest: &Manifest, plan: &Plan) -> Result<(), Error> {
        let differences = plan.differences(&manifest.plan, manifest.plan_hash);
        if differences.is_empty() {
            return Ok(());
        }
        let then: Result<Dims, _> = serde_json::from_value(manifest.model.clone());
        let remedy = if PrivacyStatement::is_in(manifest) {
            ": the noise of a private run is calibrated to its settings".to_owned()
        } else if then.is_ok_and(|then| {
            then.has_shape_of(&plan.dims) && then.lora.is_none_or(|it| Some(it) == plan.dims.lora)
        }) {
            format!(", or continue as a new run:\n  {}", self.command_to_branch(manifest))
        } else {
            ", or start a new run in another directory".to_owned()
        };
        Err(Error::SettingsChanged { dir: self.config.run.dir.clone(), differences, remedy })
    }

    /// Checks that `ranks` ranks can divide the batch shards of a run that resumes. They are part
    /// of the job, and a run that began on one GPU may have only one.
    pub(super) fn check_resumes_on(&self, plan: &Plan, ranks: usize) -> Result<(), Error> {
        let FirstState::Resumed(Some(manifest)) = &self.state else { return Ok(()) };
        let shards = plan.parallel.shards;
        let Err(MeshError::Shards { dp_size, fitting, .. }) =
            data_parallel_size(ranks, plan.parallel.stages, shards)
        else {
            return Ok(());
        };
        let mut reason = format!(
            "the run began with {shards}, which {dp_size} data-parallel ranks cannot divide, and \
             another number would change the last bits of its sums. Resume it on {fitting} rank{}, \
             or raise parallel.stages",
            if fitting == 1 { "" } else { "s" }
        );
        if !PrivacyStatement::is_in(manifest) {
            reason += &format!(
                ". Or start this command on the {ranks} ranks, for a new run that continues with \
                 the same weights, optimizer state, schedule and data:\n  {}",
                self.command_to_branch(manifest)
            );
        }
        Err(Error::invalid("parallel.shards", reason))
    }

    /// What to do if this run's profile is refused. It is part of the job, so a run with a
    /// checkpoint changes it by continuing as a new one.
    pub(super) fn how_to_train_in_grid(&self) -> String {
        match &self.state {
            FirstState::Resumed(Some(manifest)) if PrivacyStatement::is_in(manifest) => {
                "start again in grid, because a private run cannot change its profile".to_owned()
            }
            FirstState::Resumed(Some(manifest)) => {
                let command = self.command_to_branch(manifest);
                format!("continue in grid as a new run:\n  {command}")
            }
            _ => SET_GRID.to_owned(),
        }
    }

    /// Warns if a run in `bf16` resumes on another GPU model, whose tensor cores may round
    /// differently.
    pub(super) fn warn_of_other_gpu(&self, plan: &Plan, kernels: &dyn Kernels) {
        let now = kernels.describe();
        if plan.precision == Precision::Bf16
            && matches!(self.state, FirstState::Resumed(Some(_)))
            && let Some(then) = RunDir::new(&self.config.run.dir).read_device()
            && device_model(&then.device) != device_model(&now)
        {
            tracing::warn!(
                "this run last trained on {}, and now continues on {}. It learns just as well, but \
                 in bf16 its last bits may differ from those of a run on one kind of GPU",
                device_model(&then.device),
                device_model(&now)
            );
        }
    }

    /// The command that starts a new run from this one, with the requested settings.
    fn command_to_branch(&self, manifest: &Manifest) -> String {
        let run = &self.config.run.dir;
        let name = run.display().to_string();
        let mut words = vec!["train".to_owned()];
        words.extend(self.request.data.iter().map(|path| path.display().to_string()));
        words.extend(["--out".into(), free_name(run), "--from".into(), name]);
        if self.request.steps.or(self.request.tokens).is_some() || self.request.epochs.is_some() {
            let left = self.config.train.steps.saturating_sub(manifest.progress.step);
            words.extend(["--steps".into(), left.max(1).to_string()]);
        }
        if let Some(file) = &self.request.file {
            words.extend(["--config".into(), file.display().to_string()]);
        }
        let edited = fs::read_to_string(RunDir::new(run).config()).unwrap_or_default();
        let edits = config::changes(&manifest.config, &edited, train::is_part_of_job);
        for set in edits.iter().chain(&self.request.overrides) {
            let key = set.split('=').next().unwrap_or_default().trim();
            if !NOT_FROM_PARENT.contains(&key) {
                words.extend(["--set".into(), set.clone()]);
            }
        }
        command_line(words)
    }

    /// Gives a new run without data the built-in stories, if they suit its model. That keeps its
    /// vocabulary size, so that a benchmark measures the model that it names.
    pub(super) fn default_to_stories(&mut self) -> Result<(), Error> {
        let mut config = self.config.clone();
        let vocab = config.model.dims()?.vocab;
        let seq_len = config.train.seq_len;
        if config.data.first_dir().is_some() {
            restore_stories(&mut config.data, &config.model, &config.train, &config.run.dir)?;
        } else if let Some(model) = &self.request.from {
            let tokenizer = tokenizer_file(model).ok();
            config.data.dir =
                prepare_stories_for_model(tokenizer.as_deref(), &config.run.dir, vocab, seq_len)?;
        } else {
            config.data.dir = Some(prepare_stories(&config.run.dir, vocab, seq_len)?);
        }
        if config.data != self.config.data {
            self.edit_settings(|settings| {
                settings.data.dir.clone_from(&config.data.dir);
                settings.model.vocab = Some(vocab);
                settings.given.insert("model.vocab".into());
            });
        }
        Ok(())
    }

    /// Checks that a trained model has a dataset. An imported one inherits none.
    pub(super) fn check_has_data(&self) -> Result<(), Error> {
        if self.config.data.first_dir().is_some() {
            return Ok(());
        }
        let parent = self.parent_checkpoint().map(|path| run_of(path).unwrap_or(path));
        let run = parent.unwrap_or(&self.config.run.dir);
        let name = run.display().to_string();
        let command = ["train", "DATA", "--out", &free_name(run), "--from", &name];
        let reason = format!(
            "{name} has a model with its own tokenizer, and no text to train on; name the \
             files:\n  {}",
            command_line(command)
        );
        Err(Error::invalid("data.dir", reason))
    }

    /// Checks that a run has steps left after those of its parent.
    pub(super) fn check_has_steps(&self) -> Result<(), Error> {
        let FirstState::Parent(path, manifest) = &self.state else { return Ok(()) };
        let steps = self.config.train.steps;
        let done = manifest.progress.step;
        if steps > done {
            return Ok(());
        }
        let reason = format!(
            "{steps}, but {} has done {done} steps already, which this setting counts too; use \
             --steps, which counts only those of the new run",
            path.display()
        );
        Err(Error::invalid("train.steps", reason))
    }

    /// Checks what the noise of a private run cannot make up for. Its parent must not have read the
    /// same dataset without noise, and a run that starts over must still have enough noise.
    pub(super) fn check_noise(&mut self, dataset: &Dataset) -> Result<(), Error> {
        match &self.state {
            FirstState::Parent(path, manifest)
                if manifest.plan.get("data") == Some(&dataset.hash().to_string()) =>
            {
                let reason = format!(
                    "{} has read the same text without noise; start from a new model, or from one \
                     trained on other text",
                    path.display()
                );
                Err(Error::invalid("privacy.epsilon", reason))
            }
            // No checkpoint keeps its settings from changing.
            FirstState::Resumed(None) => {
                let sequences = dataset.num_privacy_units(self.config.train.seq_len)?;
                Ok(self.config.calibrate_noise(sequences, 0)?)
            }
            _ => Ok(()),
        }
    }
}

/// The latest checkpoint of the run `dir`, or `dir` itself if it is one. Reads no tensors.
pub fn newest_checkpoint(dir: &Path) -> Result<Option<(PathBuf, Manifest)>, Error> {
    let Some(checkpoints) = checkpoints_of(dir)? else {
        return match Manifest::read(dir) {
            Ok(manifest) => Ok(Some((dir.to_owned(), manifest))),
            Err(checkpoint::Error::NotACheckpoint { .. }) => Ok(None),
            Err(error) => Err(explain(dir, error).into()),
        };
    };
    let steps = checkpoint::list_steps(&checkpoints)?;
    let mut paths = steps.iter().rev().map(|&step| checkpoint::path_for_step(&checkpoints, step));
    Ok(paths.find_map(|path| Some((path.clone(), Manifest::read(&path).ok()?))))
}

/// An unused directory name next to `run`, for a run that continues it.
pub fn free_name(run: &Path) -> String {
    let name = run.display().to_string();
    let names = (2..).map(|n| format!("{}-{n}", name.trim_end_matches('/')));
    names.into_iter().find(|name| !Path::new(name).exists()).unwrap_or(name)
}
