//! [`JobConfig`], and how it resolves to the settings and the first state of a run.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_train::model::{Dims, Growth};
use neuroshard_train::{checkpoint, model, train};

use super::growth::{check_growth, check_growth_is_ahead, has_grown};
use super::inherit::{Inherited, derived_comment};
use super::model::{explain, run_of, similar_run};
use super::start::{FirstState, Start, newest_checkpoint};
use super::{BEGAN_FROM, Error, lora};
use crate::config::{RunConfig, read_text};

/// Which run a [`Job`](super::Job) trains, and with which settings: the arguments of
/// `neuroshard train`. docs/reference/configuration.md lists all settings.
///
/// A setting comes from `overrides`, else from `file`, else from the run that is resumed or started
/// from, else from its default.
#[derive(Clone, Debug, Default)]
pub struct JobConfig {
    /// The run directory, in place of the setting `run.dir`.
    pub dir: Option<PathBuf>,
    /// A config file (TOML). The defaults train a small model on synthetic stories.
    pub file: Option<PathBuf>,
    /// Settings as `section.key=value`.
    pub overrides: Vec<String>,
    /// Whether to resume the run in the directory.
    pub resume: ResumeMode,
    /// Another run, or one of its checkpoints, whose weights, optimizer state, step and position in
    /// the data a new run starts with. If the model is larger than that run's, it is grown.
    pub from: Option<PathBuf>,
    /// Writes a segment receipt every 10 steps, unless `train.receipt_every` is set.
    pub receipts: bool,
}

/// Whether a job resumes the run in its directory. Resuming is bitwise exact.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ResumeMode {
    /// Starts a new run. The directory must be empty or not exist.
    #[default]
    Never,
    /// Resumes from the latest checkpoint. The directory must hold a run.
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
                None if self.from.is_some() => {
                    Err(Error::invalid("--from", "name the new run too: train NEW --from RUN"))
                }
                None => Ok(train::Run::default().dir),
            },
        }
    }

    /// Reads the settings, and checks that the run directory is as expected. Writes nothing.
    pub(crate) fn resolve(&self) -> Result<Start, Error> {
        let dir = self.run_dir()?;
        check_dir_name(&dir)?;
        let run = RunDir::new(&dir);
        let mut start = match (self.resume, run.has_run()) {
            (ResumeMode::Always, false) => return Err(nothing_to_resume(dir)),
            (ResumeMode::Never, _) | (_, false) => self.new_run(&run)?,
            (_, true) => self.resumed_run(&run)?,
        };
        start.config.run.dir = dir;
        start.check_has_data()?;
        lora::check_run(&start)?;
        let is_new = start.is_new();
        let RunConfig { growth, model, train, .. } = &mut start.config;
        if self.receipts && train.receipt_every == 0 {
            if self.overrides.iter().any(|set| set.trim_start().starts_with("train.receipt_every"))
            {
                return Err(Error::invalid("train.receipt_every", "0 contradicts --receipts"));
            }
            train.receipt_every = RECEIPT_EVERY;
        }
        let keeps_shape = |dims: Dims| growth.dims(&dims).has_shape_of(&dims);
        if growth.is_planned() && is_new && model.dims().is_ok_and(keeps_shape) {
            let reason = "the model has these sizes already; choose larger ones";
            return Err(Error::invalid("growth.at_step", reason));
        }
        if growth.is_planned() && train.receipt_every > 0 {
            let reason = "receipts are about one model; end the run there with train.stop_after, \
                          and continue with `train NEW --from RUN`";
            return Err(Error::invalid("growth.at_step", reason));
        }
        Ok(start)
    }

    fn new_run(&self, dir: &RunDir) -> Result<Start, Error> {
        let start = match &self.from {
            Some(from) => self.run_from(from)?,
            None => {
                let mut config = RunConfig::load(self.file.as_deref(), &self.overrides)?;
                config.fit_to_chats(true);
                let comments = derived_comment(&config, &[]);
                self.start(config, FirstState::Random, comments)
            }
        };
        train::check_unused(dir)?;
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
        let origin = text.lines().find_map(|line| line.strip_prefix(BEGAN_FROM));
        if let (None, Some(origin)) = (&newest, origin) {
            return Err(Error::FirstStateLost(dir.path().to_owned(), origin.to_owned()));
        }
        let name = path.display().to_string();
        let mut own = RunConfig::from_text(&name, &text, &[])?;
        own.find_inputs(dir.path());
        // A config file resets what is not part of the job, such as train.stop_after.
        let inherits = |key: &str| self.file.is_none() || train::is_part_of_job(key);
        let file = self.file.as_deref();
        let mut config = RunConfig::load_over(&name, &own, inherits, file, &self.overrides)?;
        if let Some(manifest) = &newest {
            if has_grown(manifest, &config.growth) {
                // A config file has the initial model. The run's own config still has it only if
                // the run was interrupted while it grew.
                let own = if own.growth.is_planned() { own.grown()? } else { own };
                config.model = model::Config { recompute: config.model.recompute, ..own.model };
                config.growth = own.growth;
            }
            check_growth_is_ahead(&config, manifest.progress.step)?;
        }
        let comments = text.lines().take_while(|line| line.starts_with('#'));
        let comments = comments.map(|line| format!("{line}\n")).collect();
        Ok(self.start(config, FirstState::Resumed(newest), comments))
    }

    /// A new run that starts from the latest checkpoint of `from`.
    fn run_from(&self, from: &Path) -> Result<Start, Error> {
        let missing = || explain(from, checkpoint::Error::NotACheckpoint { path: from.to_owned() });
        let (path, manifest) = newest_checkpoint(from)?.ok_or_else(missing)?;
        let Inherited { mut config, dims: then, chosen } = self.inherit(&path, &manifest)?;
        let mut now = config.model.dims()?;
        let done = manifest.progress.step;
        let steps = config.train.steps;
        check_growth_is_ahead(&config, done)?;
        config.model.lora_base = lora::base_hash(&path, &then, &now)?;
        if now.width > then.width && !config.given.contains("model.norm_eps") {
            now.norm_eps = Growth::norm_eps(&then, now.width);
            config.model.norm_eps = Some(model::shortest_decimal(now.norm_eps));
        }
        if !now.has_shape_of(&then) {
            config.fit_to_grown(&now);
            Growth::new(then, now, 0).map_err(|why| Error::CannotGrow(from.to_owned(), why))?;
            check_growth(&config, done)?;
        }
        if steps <= done {
            let reason = format!(
                "{steps}, but {} has done {done} steps already; give the total, such as --set \
                 train.steps={}",
                path.display(),
                2 * done.max(1)
            );
            return Err(Error::invalid("train.steps", reason));
        }
        let comments = format!(
            "{BEGAN_FROM}{}, step {done}.\n# Its state: {}\n# Its plan:  {}\n{}",
            std::path::absolute(&path).unwrap_or_else(|_| path.clone()).display(),
            manifest.state_hash,
            manifest.plan_hash,
            derived_comment(&config, &chosen)
        );
        Ok(self.start(config, FirstState::Parent(path, Box::new(manifest)), comments))
    }

    fn start(&self, config: RunConfig, state: FirstState, comments: String) -> Start {
        Start { config, state, comments, request: self.clone() }
    }
}

fn check_dir_name(dir: &Path) -> Result<(), Error> {
    let problem = if dir.to_str().is_none() {
        "is stored as text, but is not UTF-8; choose another name"
    } else if dir.starts_with("~") {
        "is not expanded; write the whole path, without ~"
    } else if dir.is_file() {
        "is a file; name a directory for the run, and pass a config file with --config"
    } else {
        return Ok(());
    };
    Err(Error::invalid("run.dir", format!("{} {problem}", dir.display())))
}

fn nothing_to_resume(dir: PathBuf) -> Error {
    match run_of(&dir).filter(|_| files::is_dir(&dir)) {
        Some(run) => Error::ResumesCheckpoint(dir.clone(), run.to_owned()),
        None => Error::NothingToResume(dir.clone(), similar_run(&dir)),
    }
}

/// Steps per segment if receipts are requested without `train.receipt_every`.
const RECEIPT_EVERY: u64 = 10;
