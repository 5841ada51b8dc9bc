//! [`JobInputs`]: what the names in a request stand for, and how the settings follow from that
//! and from the hardware.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use neuroshard_base::diagnostic::{Diagnose, Diagnostic, OtherVersion, Section};
use neuroshard_base::naming::named;
use neuroshard_base::shell::quote;
use neuroshard_data::Dataset;
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::{Manifest, SavedCheckpoint};
use neuroshard_model::Dims;
use neuroshard_train::defaults::Explanation;
use neuroshard_train::parallel::{MeshError, data_parallel_size};
use neuroshard_train::{Parent, Plan, PrivacyStatement};

use super::conversion::Conversion;
use super::data::{dataset_reports, prepare_stories, prepare_stories_for_model, restore_stories};
use super::error::command_with;
use super::model::{ConvertedRun, Pretrained, checkpoints_of, explain, run_of};
use super::request_record::RequestRecord;
use super::resolved::{JobStart, LocalParts};
use super::setup::{for_pool, plan_on};
use super::{
    Error, PreparationLevel, Request, ResolvedJob, SET_GRID, TOKENIZER_FILE, check_plan,
    tokenizer_file,
};
use crate::config::{Context, Fit, GivenSettings, Hardware, Origin, ParentRun, RunConfig};

/// The first half of a [`ResolvedJob`], which does not depend on the hardware.
#[derive(Debug)]
pub struct JobInputs {
    /// The complete settings. Until [`Self::resolve`], a new run has the defaults of one CPU.
    pub config: RunConfig,
    /// Why the derived settings have their values. Empty for a resumed run.
    pub(super) explanations: Vec<Explanation>,
    /// What the settings are derived from; `None` if they are final.
    pub(super) new_run: Option<Box<NewRun>>,
    pub state: FirstState,
    /// The Hugging Face model that a new run starts from, until it is converted.
    pub pretrained: Option<Box<Pretrained>>,
    pub(super) conversion: Conversion,
    /// What this was resolved from.
    pub(super) request: Request,
    /// The same, with every name on the Hub pinned to its commit.
    pub(super) pinned: Request,
    pub(super) preparation: PreparationLevel,
}

/// The inputs from which the settings of a new run are derived.
#[derive(Clone, Debug)]
pub(super) struct NewRun {
    pub given: GivenSettings,
    pub parent: Option<ParentRun>,
}

impl NewRun {
    /// The steps that its parent has done.
    pub fn first_step(&self) -> u64 {
        self.parent.as_ref().map_or(0, |parent| parent.step)
    }

    /// Stands in for a text that the job has yet to tokenize. If the length of the run depends
    /// on that, it is taken to be long, so that nothing is refused for a length it may not have.
    pub fn leave_text_open(&mut self) {
        let steps = self.first_step().saturating_add(ASSUMED_STEPS);
        let config = &mut self.given.config;
        config.data.dir = None;
        config.data.mixture.clear();
        config.epochs = None;
        let keys = ["train.steps", "train.tokens"];
        if !keys.iter().any(|key| config.given.contains(*key)) {
            config.train.steps = steps;
            config.given.insert("train.steps".into());
        }
        if let Some(parent) = &mut self.parent {
            parent.has_other_data = true;
        }
    }
}

/// The source of the initial state.
#[derive(Clone, Debug)]
pub enum FirstState {
    /// Randomly initialized weights.
    Random,
    /// The run itself: its latest checkpoint, if it has one.
    Resumed(Option<Box<Manifest>>),
    /// The checkpoint of another run, in this directory.
    Parent(PathBuf, Box<Manifest>),
}

impl JobInputs {
    /// The inputs of a run with the final settings `config`.
    pub(super) fn new(
        config: RunConfig,
        state: FirstState,
        request: &Request,
        preparation: PreparationLevel,
    ) -> Self {
        Self {
            config,
            explanations: Vec::new(),
            new_run: None,
            state,
            pretrained: None,
            conversion: Conversion::default(),
            request: request.clone(),
            pinned: request.clone(),
            preparation,
        }
    }

    /// The second half of [`Request::resolve`]. Whatever can be checked without the weights is
    /// checked before they are downloaded.
    pub fn resolve(mut self, hardware: Hardware) -> Result<ResolvedJob, Error> {
        let trained = self.find_trained_text()?;
        let dataset = self.open_dataset()?.map(Arc::new);
        let dataset_hash = dataset.as_ref().map(|dataset| dataset.hash());
        self.derive(hardware, dataset.as_deref())?;
        self.check_schedule()?;
        self.check_hardware(hardware, dataset.as_deref())?;
        self.prepare_evaluation_texts(dataset.as_deref())?;
        let dataset = dataset.map(|dataset| self.fix_passages(trained, dataset)).transpose()?;
        if let Some(dataset) = &dataset {
            self.check_sequences(&self.plan(hardware, Some(dataset))?, dataset)?;
        }

        let pretrained = self.pretrained.as_ref().map(|model| &model.files);
        let starts = self.preparation == PreparationLevel::Everything;
        let record =
            (starts && self.is_new()).then(|| RequestRecord::new(&self.request, pretrained));
        let parent_dirs = self.parent_dirs();
        self.prepare_weights()?;
        let readers = self.readers(&parent_dirs);
        if let Some(dataset) = dataset.as_ref().filter(|_| starts) {
            self.choose_lora_tokens(dataset)?;
        }
        if starts && !self.is_new() {
            ConvertedRun::remove_abandoned(&self.config.run.dir);
        }

        // Only now does a converted model have its hashes.
        let Plan { parent, positions, .. } = self.plan(hardware, dataset.as_deref())?;
        let reports = if self.is_new() { dataset_reports(&self.config) } else { Vec::new() };
        let Self { config, explanations, state, conversion, pinned, .. } = self;
        let start = match state {
            FirstState::Random => JobStart::Random,
            FirstState::Parent(path, _) => JobStart::From(path),
            FirstState::Resumed(it) => JobStart::Resume { step: it.map(|it| it.progress.step) },
        };
        let record = record.transpose()?;
        let pinned = Some(pinned);
        let local =
            LocalParts { pinned, record, explanations, dataset, reports, conversion, readers };
        Ok(ResolvedJob { config, hardware, start, parent, positions, dataset_hash, local })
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
        // The size and the length of the run are fitted to a text that the command names.
        let fit = (!self.request.data.is_empty()).then(Fit::here);
        let may_grow = self.request.grow;
        let context = Context { origin, hardware, dataset, federation: None, fit, may_grow };
        let derived = run.given.derive(&context)?;
        self.config = derived.config;
        self.explanations = derived.explanations;
        Ok(())
    }

    /// Whether the run starts now.
    pub fn is_new(&self) -> bool {
        !matches!(self.state, FirstState::Resumed(_))
    }

    /// The checkpoint of another run that this one starts from.
    pub fn parent_checkpoint(&self) -> Option<&Path> {
        match &self.state {
            FirstState::Parent(path, _) => Some(path),
            FirstState::Random | FirstState::Resumed(_) => None,
        }
    }

    /// The plan of this run. A resumed run must still be the same job.
    fn plan(&self, hardware: Hardware, dataset: Option<&Dataset>) -> Result<Plan, Error> {
        self.check_has_steps()?;
        let mut plan = plan_on(hardware, &self.config, dataset.map(Dataset::hash))?;
        match &self.state {
            FirstState::Random | FirstState::Resumed(None) => {}
            // It has read nothing, and an import may not have been written yet.
            FirstState::Parent(_, manifest) if manifest.progress.step == 0 => {
                let parent = Parent::new(manifest, &plan);
                plan = plan.with_parent(parent);
            }
            FirstState::Parent(path, _) => {
                plan = plan.after(&SavedCheckpoint::open_groups(path, &[])?)?;
            }
            FirstState::Resumed(Some(manifest)) => {
                plan = plan.with_start_in(&manifest.plan);
                if dataset.is_some() {
                    self.check_same_plan(manifest, &plan)?;
                }
            }
        }
        Ok(plan)
    }

    /// Checks that `hardware` can train the run, and leaves the layout of a pool to that pool.
    fn check_hardware(
        &mut self,
        hardware: Hardware,
        dataset: Option<&Dataset>,
    ) -> Result<(), Error> {
        let remedy = self.how_to_train_in_grid();
        if hardware.is_pool {
            self.config = for_pool(&self.config)?;
            if self.config.numerics.profile.is_portable() {
                return Ok(());
            }
            let reason =
                format!("a pool needs grid, which all its devices compute alike; {remedy}");
            return Err(Error::invalid("numerics.profile", reason));
        }
        let plan = self.plan(hardware, dataset)?;
        check_plan(&plan, hardware.devices, &remedy)?;
        match self.preparation {
            // It may try other numbers of stages, and reports if none works.
            PreparationLevel::Forecast { .. } => Ok(()),
            _ => self.check_ranks(&plan, hardware.ranks),
        }
    }

    fn check_same_plan(&self, manifest: &Manifest, plan: &Plan) -> Result<(), Error> {
        OtherVersion::check(manifest.arithmetic, checkpoint::ARITHMETIC).map_err(|versions| {
            versions.diagnose().at(format!("{}: its arithmetic", self.config.run.dir.display()))
        })?;
        let differences = plan.differences(&manifest.plan, manifest.plan_hash);
        if differences.is_empty() {
            return Ok(());
        }
        let then: Result<Dims, _> = serde_json::from_value(manifest.model.clone());
        let remedy = if PrivacyStatement::is_in(manifest) {
            ": the noise of a private run is calibrated to its settings".to_owned()
        } else if self.request.grow {
            ": a run that grows keeps the budget and the settings that it began with".to_owned()
        } else if then.is_ok_and(|then| {
            then.has_shape_of(&plan.dims) && then.lora.is_none_or(|it| Some(it) == plan.dims.lora)
        }) {
            format!(", or continue as a new run:\n  {}", self.how_to_branch(manifest, false))
        } else {
            ", or start a new run in another directory".to_owned()
        };
        Err(Error::SettingsChanged { dir: self.config.run.dir.clone(), differences, remedy })
    }

    /// Checks that `ranks` ranks can divide the batch shards. They are part of the job, and a run
    /// that began on one GPU may have only one.
    fn check_ranks(&self, plan: &Plan, ranks: usize) -> Result<(), Error> {
        let shards = plan.parallel.shards;
        let Err(error) = data_parallel_size(ranks, plan.parallel.stages, shards) else {
            return Ok(());
        };
        let (FirstState::Resumed(Some(manifest)), MeshError::Shards { dp_size, fitting, .. }) =
            (&self.state, error)
        else {
            return Err(error.diagnose().into());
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
                self.how_to_branch(manifest, false)
            );
        }
        Err(Error::invalid("parallel.shards", reason))
    }

    /// What to do if this run's profile is refused. It is part of the job, so a run with a
    /// checkpoint changes it by continuing as a new one.
    fn how_to_train_in_grid(&self) -> String {
        match &self.state {
            FirstState::Resumed(Some(manifest)) if PrivacyStatement::is_in(manifest) => {
                "start again in grid, because a private run cannot change its profile".to_owned()
            }
            FirstState::Resumed(Some(manifest)) => {
                format!("continue in grid as a new run:\n  {}", self.how_to_branch(manifest, true))
            }
            _ => SET_GRID.to_owned(),
        }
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
        if let FirstState::Resumed(Some(manifest)) | FirstState::Parent(_, manifest) = &self.state
            && manifest.progress.step > 0
            && manifest.file(TOKENIZER_FILE).is_none()
        {
            let problem = format!("{name} was trained on a synthetic language of an older release");
            let remedy = "continue with that release, or take its weights with `neuroshard export`";
            return Err(Diagnostic::new(problem).with_remedy(remedy).see(Section::Upgrade).into());
        }
        let options = [named("out").with(quote(free_name(run))), named("from").with(quote(&name))];
        let reason = format!(
            "{name} has a model with its own tokenizer, and no text to train on; name the \
             files:\n  {}",
            command_with(&["train", "DATA"], &options)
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
             {steps_option}, which counts only those of the new run",
            path.display(),
            steps_option = named("steps")
        );
        Err(Error::invalid("train.steps", reason))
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
    for path in steps.iter().rev().map(|&step| checkpoint::path_for_step(&checkpoints, step)) {
        match Manifest::read(&path) {
            Ok(manifest) => return Ok(Some((path, manifest))),
            Err(error @ checkpoint::Error::Version { .. }) => return Err(error.into()),
            Err(_) => {}
        }
    }
    Ok(None)
}

/// An unused directory name next to `run`, for a run that continues it.
pub fn free_name(run: &Path) -> String {
    let name = run.display().to_string();
    let names = (2..).map(|n| format!("{}-{n}", name.trim_end_matches('/')));
    names.into_iter().find(|name| !Path::new(name).exists()).unwrap_or(name)
}

/// The length of a run whose text is not tokenized yet.
const ASSUMED_STEPS: u64 = 10_000_000;
