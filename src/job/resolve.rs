//! [`JobConfig`], and the one function that works out what its names mean.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::{Blame, Diagnose, Diagnostic};
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_base::shell::quote;
use neuroshard_train::checkpoint::Manifest;
use neuroshard_train::model::shortest_decimal;
use neuroshard_train::parallel::LAYOUT_KEYS;
use neuroshard_train::{checkpoint, train};

use super::conversion::ParentModel;
use super::inputs::{FirstState, JobInputs, NewRun, newest_checkpoint};
use super::model::{run_of, similar_run};
use super::setup::warn_of_cut_chats;
use super::stored_config::{other_trained_config, read_stored_config};
use super::{Error, ResolvedJob, command_line, free_name, lora, pool_directory};
use crate::config::{GivenSettings, Hardware, RunConfig, shape_settings};
use crate::hub::HubName;

/// Which run a [`Job`](super::Job) trains, and with which settings: the arguments of
/// `neuroshard train`. docs/reference/configuration.md lists all settings.
///
/// A setting comes from `overrides`, else from `file`, else from the run that is resumed or started
/// from, else from its default.
#[derive(Clone, Debug, Default)]
pub struct JobConfig {
    /// The run directory, in place of the setting `run.dir`. Without either, it is `runs/NAME`,
    /// after the first path of `data`.
    pub dir: Option<PathBuf>,
    /// The text to train on, in place of the setting `data.dir`: one prepared dataset, or files and
    /// directories, which are prepared on first use and kept in `.datasets` beside the run. The
    /// size of the model and the length of the run are then fitted to it, unless they are given.
    /// In place of paths, it may be one `OWNER/DATASET[@REVISION]` on the Hugging Face Hub.
    pub data: Vec<PathBuf>,
    /// The subset and the split, if `data` is a dataset on the Hub.
    pub hub: super::HubSelection,
    /// A config file (TOML). The defaults train a small model on the built-in stories.
    pub file: Option<PathBuf>,
    /// Settings as `section.key=value`.
    pub overrides: Vec<String>,
    /// Flags with the keys of the settings that they give, such as `--lr` with `optim.lr`. An error
    /// about such a setting names its flag.
    pub flags: Vec<(&'static str, String)>,
    /// How many steps the run takes. Unlike the setting `train.steps`, it does not count those of
    /// the run that this one starts from.
    pub steps: Option<u64>,
    /// How many tokens the run trains on, instead of `steps`, and counted in the same way.
    pub tokens: Option<u64>,
    /// How often the run reads its dataset, instead of `steps` or `tokens`. It may be a fraction.
    pub epochs: Option<f64>,
    /// How the raw files in `data` are read.
    pub text: super::TextOptions,
    /// Whether to resume the run in the directory.
    pub resume: ResumeMode,
    /// The model that a new run starts from: anything that [`Model::open`](super::Model::open)
    /// takes. A run also passes on its optimizer state, its step and its position in the data. If
    /// the new model is larger, it is grown.
    pub from: Option<PathBuf>,
    /// Which weights it takes if that is a federation's member.
    pub member_weights: super::MemberWeights,
    /// Whether the run is that of `pool start --grow`. Its size and learning rate then only say
    /// where it begins, and it resumes with those that it has reached.
    pub grow: bool,
}

/// Whether a job resumes the run in its directory. Resuming is bitwise exact.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ResumeMode {
    /// Starts a new run. The directory must be empty or not exist.
    #[default]
    Never,
    /// Resumes from the latest checkpoint. The directory must hold a run that has one.
    Always,
    /// Resumes if the directory holds a run, and starts one otherwise.
    IfPresent,
}

/// How much of its slow preparation a job gets while it is resolved. Every check whose inputs are
/// then at hand is made, so all commands agree on what they refuse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PreparationLevel {
    /// It downloads, tokenizes and converts: the job starts now.
    Everything,
    /// It only downloads, since the job will start on hosts with more cores and no internet access.
    Downloads,
    /// It downloads only a model's settings and tokenizer.
    Nothing,
    /// It tokenizes, since the defaults depend on the tokens. The job may be meant for another
    /// machine, and may lack its name and its data.
    Forecast {
        /// If set, the dataset is not opened, and is taken to have this many training sequences.
        sequences: Option<u64>,
    },
}

impl PreparationLevel {
    fn is_forecast(self) -> bool {
        matches!(self, Self::Forecast { .. })
    }

    fn tokenizes(self) -> bool {
        self == Self::Everything || self.is_forecast()
    }

    /// Whether the weights of a model on the Hub are downloaded.
    pub(super) fn downloads(self) -> bool {
        matches!(self, Self::Everything | Self::Downloads)
    }

    /// Fails with an `error` about the files on this machine. A forecast only warns of it.
    pub(super) fn refuse_here(self, error: Error) -> Result<(), Error> {
        if !self.is_forecast() {
            return Err(error);
        }
        tracing::warn!("this run could not start here: {}", error.diagnose().message());
        Ok(())
    }
}

impl JobConfig {
    /// A new run in `dir`, with default settings.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: Some(dir.into()), ..Self::default() }
    }

    /// Overrides the setting `key`, such as `train.steps`. [`Job::open`](super::Job::open)
    /// validates it.
    #[must_use]
    pub fn set(mut self, key: &str, value: impl Display) -> Self {
        self.overrides.push(format!("{key}={value}"));
        self
    }

    /// The run directory, regardless of its contents.
    ///
    /// # Errors
    /// If the settings cannot be read, name two directories, or name none although `from` is set.
    pub fn run_dir(&self) -> Result<PathBuf, Error> {
        let given = |file| RunConfig::given_text(file, &self.overrides, "run", "dir");
        match (&self.dir, given(None)?.map(PathBuf::from)) {
            (Some(dir), Some(set)) if *dir != set => {
                let dir = dir.display();
                let set = set.display();
                let reason = format!("the run has two directories, {dir} and {set}; give one");
                Err(Error::invalid("run.dir", reason))
            }
            (Some(dir), _) => Ok(dir.clone()),
            (None, Some(dir)) => Ok(dir),
            (None, None) => match given(self.file.as_deref())? {
                Some(dir) => Ok(dir.into()),
                None => match self.dir_named_after_data() {
                    Some(dir) => Ok(dir),
                    None if self.from.is_some() => {
                        Err(Error::invalid("--from", "name the new run too, with --out RUN"))
                    }
                    None => Ok(train::Run::default().dir),
                },
            },
        }
    }

    /// The flag that gave the setting `key`, if one did.
    pub(super) fn flag_of(&self, key: &str) -> Option<&'static str> {
        self.flags.iter().find(|(_, own)| own == key).map(|(flag, _)| *flag)
    }

    /// Makes an `error` about a setting name the flag that gave it, instead of `--set`.
    pub(super) fn name_flags(&self, mut error: Error) -> Error {
        if let Error::Config(super::ConfigError::Invalid(mistakes)) = &mut error {
            for mistake in mistakes {
                if let Some(flag) = self.flag_of(&mistake.key) {
                    flag.clone_into(&mut mistake.place);
                    mistake.line = None;
                }
            }
        }
        error
    }

    /// Works out what these arguments mean on `hardware`. It leaves the run's directory as it is,
    /// except for a temporary copy of a model that must be converted.
    pub(crate) fn resolve(
        &self,
        preparation: PreparationLevel,
        hardware: Hardware,
    ) -> Result<ResolvedJob, Error> {
        self.find_inputs(preparation)?.resolve(hardware)
    }

    /// The first half of [`Self::resolve`], for a caller that needs the settings to learn its
    /// hardware: finds the run, the model and the text.
    pub(crate) fn find_inputs(&self, preparation: PreparationLevel) -> Result<JobInputs, Error> {
        let find = || {
            self.check_data_paths()?;
            let from = self.from.clone().filter(|_| !preparation.is_forecast());
            let dir = Self { from, ..self.clone() }.run_dir()?;
            check_dir_name(&dir)?;
            let run = RunDir::new(&dir);
            // The last job may have run on another host, moments ago.
            files::refresh(&run.config());
            match (self.resume, run.has_run()) {
                (ResumeMode::Always, false) => Err(nothing_to_resume(dir)),
                (ResumeMode::Never, _) | (_, false) => self.new_run(&run, preparation),
                (_, true) => self.resumed_run(&run, preparation),
            }
        };
        find().map_err(|error| self.name_flags(error))
    }

    /// A new run in `run`. Cheap checks come first, since preparing the text can take hours.
    fn new_run(&self, run: &RunDir, preparation: PreparationLevel) -> Result<JobInputs, Error> {
        self.check_dir_is_free(run, preparation)?;
        let given = GivenSettings::load(self.file.as_deref(), &self.overrides)?;
        if self.from.is_none() {
            lora::check_from_scratch(&given.config, self)?;
        }
        let child = (preparation == PreparationLevel::Everything).then_some(run);
        let open = |from| ParentModel::open(from, self.member_weights, child);
        let parent = self.from.as_deref().map(open).transpose()?;
        let pinned = self.with_model_of(parent.as_ref().map(|parent| parent.origin.as_str()));
        let is_text_open = self.has_raw_text() && !preparation.tokenizes();
        let prepared = match is_text_open {
            true => pinned.with_located_text(preparation)?,
            false => pinned.with_prepared_data(run)?,
        };
        let given = GivenSettings::load(self.file.as_deref(), &prepared.overrides)?;
        let mut inputs =
            JobInputs::new(given.config.clone(), FirstState::Random, self, preparation);
        let mut new_run = match parent {
            Some(parent) => inputs.start_from(parent, given)?,
            None => NewRun { given, parent: None },
        };
        run.path().clone_into(&mut new_run.given.config.run.dir);
        let first_step = new_run.first_step();
        self.set_length(&mut new_run.given.config, first_step)?;
        if is_text_open {
            new_run.leave_text_open();
        }
        inputs.new_run = Some(Box::new(new_run));
        inputs.pinned = Self { data: prepared.data, ..pinned };
        inputs.derive(Hardware::default(), None)?;
        inputs.check_parent()?;
        warn_of_cut_chats(&inputs.config);
        // Whether a trained model can read the stories shows only once they are prepared.
        let needs_data = preparation == PreparationLevel::Everything
            || !preparation.is_forecast() && self.from.is_some();
        if needs_data && !is_text_open {
            inputs.default_to_stories()?;
            inputs.check_has_data()?;
        }
        Ok(inputs)
    }

    /// These arguments with the pinned names of their raw text, which a later job will tokenize.
    fn with_located_text(&self, preparation: PreparationLevel) -> Result<Self, Error> {
        self.text_options()?;
        if !preparation.downloads()
            && let Some(name) = self.pin_hub_dataset()?
        {
            return Ok(Self { data: vec![name], ..self.clone() });
        }
        Ok(Self { data: self.locate_text()?.pinned_names(), ..self.clone() })
    }

    /// Checks that a new run may use its directory.
    fn check_dir_is_free(&self, run: &RunDir, preparation: PreparationLevel) -> Result<(), Error> {
        let error = match train::check_unused(run) {
            Ok(()) => return Ok(()),
            Err(train::Error::RunExists { path }) => run_exists(path),
            Err(error) => error.into(),
        };
        if self.dir.is_some() {
            Err(error)
        } else if self.data.is_empty() && preparation.is_forecast() {
            // It asks only about a size, and has not chosen a directory.
            Ok(())
        } else {
            preparation.refuse_here(error)
        }
    }

    /// These arguments, with the model pinned if its `origin` is on the Hub.
    fn with_model_of(&self, origin: Option<&str>) -> Self {
        let is_commit = |name: &str| name.contains('@') && HubName::parse(name).is_some();
        match origin.filter(|origin| self.from.is_some() && origin.split('+').any(is_commit)) {
            Some(origin) => self.clone().from(origin),
            None => self.clone(),
        }
    }

    /// The run in `dir`, which must be the job that these arguments describe.
    fn resumed_run(&self, dir: &RunDir, preparation: PreparationLevel) -> Result<JobInputs, Error> {
        dir.reject_links()?;
        let newest = newest_checkpoint(dir.path())?.map(|(_, manifest)| Box::new(manifest));
        let name = dir.config().display().to_string();
        let mut own = read_stored_config(dir, newest.as_deref())?;
        if let Some(newest) = &newest {
            // The comparison of the plans then refuses it.
            other_trained_config(dir, &own, newest);
        }
        if let (None, Some(parent)) = (&newest, &own.run.parent) {
            return Err(Diagnostic::new(format!(
                "{} has no readable checkpoint, and its initial weights were not random: it began \
                 from {parent}",
                dir.path().display()
            ))
            .with_remedy("start from there again, in a new directory")
            .blaming(Blame::Machine)
            .into());
        }
        if self.resume == ResumeMode::Always && !has_checkpoint(dir) {
            let run = dir.path().to_string_lossy();
            let command = super::command_line(["train", "--out", &run, "--resume-or-start"]);
            return Err(Diagnostic::new(format!("{run} has no checkpoint to resume from"))
                .with_remedy(format!("to start it again:\n  {command}"))
                .into());
        }
        own.find_inputs(dir.path());
        // A config file resets what is not part of the job, such as train.stop_after. The layout
        // stays, because the run may have chosen it.
        let inherits = |key: &str| {
            self.file.is_none() || train::is_part_of_job(key) || LAYOUT_KEYS.contains(&key)
        };
        let file = self.file.as_deref();
        let overrides = self.resumed_overrides(&own)?;
        let mut config = RunConfig::load_over(&name, &own, inherits, file, &overrides)?;
        config.run.parent.clone_from(&own.run.parent);
        let parent = newest.as_ref().and_then(|it| train::Parent::from_settings(&it.plan));
        dir.path().clone_into(&mut config.run.dir);
        self.find_resumed_data(&mut config)?;
        if config.data.real_share() < 1.0 {
            // The steps for a `train.tokens` depend on the chats, which may only now be back.
            let own = RunConfig { data: config.data.clone(), ..own };
            config.train.steps =
                RunConfig::load_over(&name, &own, inherits, file, &overrides)?.train.steps;
        }
        self.check_same_request(dir, config.run.parent.as_deref(), parent)?;
        // The steps of a smaller model in the same run are its own.
        let other_run = parent.filter(|_| config.run.parent.is_some());
        self.repeat_length(&mut config, other_run.map_or(0, |parent| parent.step))?;
        let pinned = self.with_model_of(config.run.parent.as_deref());
        let state = FirstState::Resumed(newest);
        let inputs = JobInputs { pinned, ..JobInputs::new(config, state, self, preparation) };
        inputs.check_has_data().or_else(|error| preparation.refuse_here(error))?;
        Ok(inputs)
    }

    /// The overrides for a run whose stored settings are `own`. One that grows keeps its size.
    fn resumed_overrides(&self, own: &RunConfig) -> Result<Vec<String>, Error> {
        let mut overrides = self.overrides.clone();
        if self.grow {
            let dims = own.model.dims()?;
            overrides.extend(shape_settings(&dims));
            overrides.extend([
                format!("model.norm_eps={:?}", shortest_decimal(dims.norm_eps)),
                format!("optim.lr={:?}", own.optim.lr),
                format!("optim.min_lr={:?}", own.optim.min_lr),
            ]);
        }
        Ok(overrides)
    }
}

fn check_dir_name(dir: &Path) -> Result<(), Error> {
    let problem = if dir.to_str().is_none() {
        "is stored as text, but is not UTF-8; choose another name"
    } else if dir.starts_with("~") {
        "is not expanded; write the whole path, without ~"
    } else if dir.is_file() {
        "is a file; name a directory for the run"
    } else {
        return Ok(());
    };
    Err(Error::invalid("run.dir", format!("{} {problem}", dir.display())))
}

fn nothing_to_resume(dir: PathBuf) -> Error {
    match run_of(&dir).filter(|_| files::is_dir(&dir)) {
        Some(run) => Diagnostic::new(format!("{} is a checkpoint", dir.display()))
            .with_remedy(format!(
                "resume its run {}, or start a new run from it with --from",
                run.display()
            ))
            .into(),
        None => Error::NothingToResume(dir.clone(), similar_run(&dir)),
    }
}

/// Whether the run has a checkpoint, be it readable or not.
fn has_checkpoint(run: &RunDir) -> bool {
    let dir = run.checkpoints();
    files::is_dir(&dir) && !checkpoint::list_steps(&dir).is_ok_and(|steps| steps.is_empty())
}

/// Says what to do about the run that is where a new one should go.
fn run_exists(dir: PathBuf) -> Error {
    let run = dir.display().to_string();
    let new = free_name(&dir);
    let to = |purpose: &str, words: &[&str]| format!("{purpose}:\n  {}", command_line(words));
    let advice = match newest_checkpoint(&dir) {
        // Only its curves tell whether more training would help.
        Ok(Some((_, manifest))) if is_finished(&manifest) => {
            to("It has finished. To see how it went, and what to do next", &["status", &run])
        }
        _ if pool_directory(&dir).is_some() => {
            "To continue it, repeat the `pool start` that began it, with --resume-or-start".into()
        }
        _ if has_checkpoint(&RunDir::new(&dir)) => {
            to("To continue it", &["train", "--resume", &run])
        }
        _ => to("To start it again", &["train", "--out", &run, "--resume-or-start"]),
    };
    let remedy = format!("for a new one, use --out {}. {advice}", quote(&new));
    Error::RunExists { dir, remedy }
}

/// Whether a checkpoint is the last of its schedule, and another run may start from it.
fn is_finished(manifest: &Manifest) -> bool {
    let config = RunConfig::from_text("", &manifest.config, &[]);
    config.is_ok_and(|it| manifest.progress.step >= it.train.steps && !it.privacy.is_on())
}
