//! [`JobConfig`], and how it resolves to the settings and the first state of a run.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::{Blame, Diagnostic};
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_base::shell::quote;
use neuroshard_train::checkpoint::Manifest;
use neuroshard_train::model::Growth;
use neuroshard_train::optim::Schedule;
use neuroshard_train::{checkpoint, train};

use super::conversion::ParentModel;
use super::inherit::{inherit, warn_of_short_context};
use super::model::{run_of, similar_run};
use super::setup::warn_of_cut_chats;
use super::start::{FirstState, NewRun, Start, newest_checkpoint};
use super::{Error, command_line, free_name, lora};
use crate::config::{GivenSettings, Hardware, RunConfig, read_text};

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

    /// Makes an `error` about a setting name the flag that gave it, instead of `--set`.
    pub(crate) fn name_flags(&self, mut error: Error) -> Error {
        if let Error::Config(super::ConfigError::Invalid(mistakes)) = &mut error {
            for mistake in mistakes {
                if let Some((flag, _)) = self.flags.iter().find(|(_, key)| *key == mistake.key) {
                    mistake.place = (*flag).to_owned();
                    mistake.line = None;
                }
            }
        }
        error
    }

    /// Reads the settings, and checks that the run directory is as expected. Writes nothing,
    /// except for the dataset of raw files in `data`, or of the built-in stories.
    pub(crate) fn resolve(&self) -> Result<Start, Error> {
        let dir = self.run_dir()?;
        check_dir_name(&dir)?;
        let run = RunDir::new(&dir);
        let start = match (self.resume, run.has_run()) {
            (ResumeMode::Always, false) => return Err(nothing_to_resume(dir)),
            (ResumeMode::Never, true) => return Err(run_exists(dir)),
            (_, false) => {
                // Preparing can take minutes, so a directory in use is then reported first.
                if !self.data.is_empty() {
                    train::check_unused(&run)?;
                }
                let mut start = self.with_prepared_data(&run)?.new_run(&run)?;
                train::check_unused(&run)?;
                start.default_to_stories()?;
                start
            }
            (_, true) => self.resumed_run(&run)?,
        };
        start.check_has_data()?;
        lora::check_run(&start)?;
        Ok(start)
    }

    /// As [`Self::resolve`], for a run that is only planned. A new one may have a directory that is
    /// taken, and may lack its name and its data.
    pub(crate) fn resolve_for_preview(&self) -> Result<Start, Error> {
        let dir = Self { from: None, ..self.clone() }.run_dir()?;
        check_dir_name(&dir)?;
        let run = RunDir::new(&dir);
        let start = match (self.resume, run.has_run()) {
            (ResumeMode::Always, false) => return Err(nothing_to_resume(dir)),
            (ResumeMode::Never, _) | (_, false) => self.with_prepared_data(&run)?.new_run(&run)?,
            (_, true) => self.resumed_run(&run)?,
        };
        lora::check_run(&start)?;
        Ok(start)
    }

    /// The settings with which the run would start or resume on `hardware`.
    pub(crate) fn settings_on(&self, hardware: Hardware) -> Result<RunConfig, Error> {
        let mut start = self.resolve()?;
        start.derive(hardware, None)?;
        Ok(start.config)
    }

    fn new_run(&self, dir: &RunDir) -> Result<Start, Error> {
        let mut given = GivenSettings::load(self.file.as_deref(), &self.overrides)?;
        let start = match &self.from {
            Some(from) => self.run_from(from, given, dir)?,
            None => {
                dir.path().clone_into(&mut given.config.run.dir);
                self.start(NewRun { given, parent: None }, FirstState::Random)?
            }
        };
        warn_of_cut_chats(&start.config);
        Ok(start)
    }

    fn resumed_run(&self, dir: &RunDir) -> Result<Start, Error> {
        dir.reject_links()?;
        let newest = newest_checkpoint(dir.path())?.map(|(_, manifest)| Box::new(manifest));
        let path = dir.config();
        let text = match (read_text(&path), &newest) {
            (Err(_), Some(manifest)) => manifest.config.clone(),
            (text, _) => text.map_err(files::Error::new("read", &path))?,
        };
        let name = path.display().to_string();
        let mut own = RunConfig::from_text(&name, &text, &[])?;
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
        // A config file resets what is not part of the job, such as train.stop_after.
        let inherits = |key: &str| self.file.is_none() || train::is_part_of_job(key);
        let file = self.file.as_deref();
        let mut config = RunConfig::load_over(&name, &own, inherits, file, &self.overrides)?;
        config.run.parent = own.run.parent;
        let parent = newest.as_ref().and_then(|it| train::Parent::from_settings(&it.plan));
        dir.path().clone_into(&mut config.run.dir);
        self.find_resumed_data(&mut config)?;
        self.repeat_length(&mut config, parent.map_or(0, |parent| parent.step))?;
        Ok(Start::new(config, FirstState::Resumed(newest), self.clone()))
    }

    /// A new run in `dir` that starts from the latest checkpoint of `from`.
    fn run_from(&self, from: &Path, given: GivenSettings, dir: &RunDir) -> Result<Start, Error> {
        let ParentModel { path, manifest, context, origin, conversion } = ParentModel::open(from)?;
        let (mut given, parent) = inherit(given, &path, &manifest, context)?;
        dir.path().clone_into(&mut given.config.run.dir);
        given.config.run.parent = Some(origin);
        let then = parent.dims;
        let done = parent.step;
        // An invalid model is reported below, together with all other errors.
        if let Ok(now) = given.config.model.dims() {
            given.config.model.lora_base = lora::base_hash(&path, &manifest, &then, &now)?;
        }
        let state = FirstState::Parent(path, Box::new(manifest));
        let start =
            Start { conversion, ..self.start(NewRun { given, parent: Some(parent) }, state)? };
        let now = start.config.model.dims()?;
        if !now.has_shape_of(&then) {
            Growth::new(then, now, 0).map_err(|why| {
                Diagnostic::new(format!(
                    "{}: its model cannot grow to this one: {why}",
                    from.display()
                ))
            })?;
            check_growth(&start.config, done)?;
        }
        start.check_has_steps()?;
        if now.has_rope_of(&then) {
            warn_of_short_context(context, start.config.train.seq_len);
        }
        Ok(start)
    }

    /// The start of a new run. Until its devices are open, it has the defaults of one CPU.
    fn start(&self, mut run: NewRun, state: FirstState) -> Result<Start, Error> {
        self.set_length(&mut run.given.config, run.parent.as_ref().map_or(0, |it| it.step))?;
        if let Some(parent) = &mut run.parent {
            parent.precedes_tokens = self.tokens.is_some();
        }
        let mut start = Start::new(run.given.config.clone(), state, self.clone());
        start.new_run = Some(Box::new(run));
        start.derive(Hardware::default(), None)?;
        Ok(start)
    }
}

/// Checks that the learning rate is not yet decaying for a model that grows after `done` steps.
fn check_growth(config: &RunConfig, done: u64) -> Result<(), Error> {
    let schedule = config.optim.schedule;
    let steps = config.train.steps;
    if !config.optim.is_decaying(done, steps) {
        return Ok(());
    }
    let reason = format!(
        "a grown model learns little once the learning rate decays, as it does with \
         optim.schedule={} after step {done} of {steps}; use {}enough --steps to leave some at \
         the peak learning rate",
        schedule.name(),
        if schedule == Schedule::Wsd { "" } else { "--set optim.schedule=wsd, and " }
    );
    Err(Error::invalid("optim.schedule", reason))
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
    let (purpose, words) = match newest_checkpoint(&dir) {
        // Only its curves tell whether more training would help.
        Ok(Some((_, manifest))) if is_finished(&manifest) => {
            ("It has finished. To see how it went, and what to do next", vec!["status", &run])
        }
        _ if has_checkpoint(&RunDir::new(&dir)) => {
            ("To continue it", vec!["train", "--resume", &run])
        }
        _ => ("To start it again", vec!["train", "--out", &run, "--resume-or-start"]),
    };
    let command = command_line(words);
    let remedy = format!("for a new one, use --out {}. {purpose}:\n  {command}", quote(&new));
    Error::RunExists { dir, remedy }
}

/// Whether a checkpoint is the last of its schedule, and another run may start from it.
fn is_finished(manifest: &Manifest) -> bool {
    let config = RunConfig::from_text("", &manifest.config, &[]);
    config.is_ok_and(|it| manifest.progress.step >= it.train.steps && !it.privacy.is_on())
}
