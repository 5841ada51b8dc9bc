//! [`Request`]: what a user asks to train, with all its text parsed.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_base::naming::named;
use neuroshard_base::shell::quote;
use neuroshard_data::TextOptions;
use neuroshard_train as train;
use neuroshard_train::MAX_STEPS;

use super::branch::BranchCommand;
use super::data::{split_at_number, split_weight};
use super::{Error, HubSelection, JobConfig, MemberWeights, ResumeMode};
use crate::config::{RunConfig, Settings};
use crate::hub::HubName;

/// The text, the model and the settings of a run or a federation. No name has been looked up yet.
/// [`JobConfig`] describes the fields that it shares.
#[derive(Clone, Debug)]
pub struct Request {
    pub dir: Option<PathBuf>,
    pub data: Vec<PathBuf>,
    pub eval: Vec<PathBuf>,
    pub hub: HubSelection,
    pub text: TextOptions,
    pub from: Option<PathBuf>,
    pub member_weights: MemberWeights,
    pub max_epsilon: Option<super::EpsilonLimit>,
    /// It replaces the length that a config file or the parent has.
    pub length: Option<Length>,
    pub settings: Settings,
    pub resume: ResumeMode,
    pub grow: bool,
    /// How a command line asks for the same as a new run. Only its program knows that.
    pub branch_command: Option<BranchCommand>,
}

/// How long a run trains, not counting what the model that it starts from has done.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Length {
    Steps(u64),
    Tokens(u64),
    Epochs(f64),
}

impl Length {
    fn of(config: &JobConfig) -> Result<Option<Self>, Error> {
        Ok(Some(match (config.steps, config.tokens, config.epochs) {
            (None, None, None) => return Ok(None),
            (Some(steps), None, None) => Self::Steps(steps),
            (None, Some(tokens), None) => Self::Tokens(tokens),
            (None, None, Some(epochs)) if epochs > 0.0 => Self::Epochs(epochs),
            (None, None, Some(_)) => {
                return Err(Error::invalid(&named("epochs"), "must be above 0"));
            }
            (Some(_), Some(_), _) => {
                let reason = format!("not with {}", named("tokens"));
                return Err(Error::invalid(&named("steps"), reason));
            }
            _ => {
                let reason = format!("not with {} or {}", named("steps"), named("tokens"));
                return Err(Error::invalid(&named("epochs"), reason));
            }
        }))
    }

    /// An error about the argument that gave it.
    pub fn invalid(self, reason: impl std::fmt::Display) -> Error {
        let name = match self {
            Self::Steps(_) => named("steps"),
            Self::Tokens(_) => named("tokens"),
            Self::Epochs(_) => named("epochs"),
        };
        Error::invalid(&name, reason)
    }

    /// The last of so many `steps` after the `first`.
    pub fn last_step(self, first: u64, steps: u64) -> Result<u64, Error> {
        let most = MAX_STEPS.saturating_sub(first + 1);
        if !(1..=most).contains(&steps) {
            return Err(self.invalid(format!("{steps} steps, but a run takes 1 to {most}")));
        }
        Ok(first + steps)
    }

    /// Checks that epochs have one dataset to count, if there are so many `datasets`.
    pub fn check_datasets(self, datasets: usize) -> Result<(), Error> {
        match (self, datasets) {
            (Self::Epochs(_), 0) => Err(self.invalid("name the text that it counts, as DATA")),
            (Self::Epochs(_), 2..) => Err(self.invalid(format!(
                "each dataset of a mixture has its own epochs; use {} or {}",
                named("tokens"),
                named("steps")
            ))),
            _ => Ok(()),
        }
    }
}

impl Request {
    /// Reads the config file of `config`, and parses it and the overrides.
    pub fn new(config: &JobConfig) -> Result<Self, Error> {
        let mut settings = Settings::read(config.file.as_deref(), &config.overrides)?;
        settings.command = config.field_settings(settings.command.place()).under(&settings.command);
        for (flag, key) in &config.flags {
            settings.command.attribute(key, flag);
        }
        let length = Length::of(config)?;
        let rival = ["train.steps", "train.tokens"].into_iter().find(|it| settings.command.has(it));
        if let Some((length, key)) = length.zip(rival) {
            return Err(length.invalid(format!("{key} decides the same thing; remove one")));
        }
        if !config.eval.is_empty() && settings.command.has("data.validation") {
            let reason = "data.validation decides the same thing; remove one";
            return Err(Error::invalid(&named("eval"), reason));
        }
        let JobConfig { dir, data, eval, hub, text, from, member_weights, resume, grow, .. } =
            config.clone();
        Ok(Self {
            dir,
            data,
            eval,
            hub,
            text,
            from,
            member_weights,
            max_epsilon: config.max_epsilon,
            length,
            settings,
            resume,
            grow,
            branch_command: None,
        })
    }

    /// The run directory, regardless of its contents.
    pub fn run_dir(&self) -> Result<PathBuf, Error> {
        let Settings { file, command, .. } = &self.settings;
        let set = command.text("run.dir").map(PathBuf::from);
        if let Some((dir, set)) = self.dir.as_ref().zip(set.as_ref()).filter(|(a, b)| a != b) {
            let (dir, set) = (dir.display(), set.display());
            let reason = format!("the run has two directories, {dir} and {set}; give one");
            return Err(Error::invalid("run.dir", reason));
        }
        let given = self.dir.clone().or(set).or_else(|| file.text("run.dir").map(PathBuf::from));
        match given.or_else(|| self.default_dir()) {
            Some(dir) => Ok(dir),
            None if self.from.is_some() => {
                let reason = format!("name the new run too, with {}", named("out").with("RUN"));
                Err(Error::invalid(&named("from"), reason))
            }
            None => Ok(train::Run::default().dir),
        }
    }

    /// Pages and tables show the name of a run, so that of a new private one is not its text's.
    fn default_dir(&self) -> Option<PathBuf> {
        let named = self.dir_named_after_data()?;
        let settings = self.settings.merged();
        let is_private = settings.has("privacy.epsilon") || settings.has("privacy.noise");
        let hides_name = is_private && !RunDir::new(&named).has_run();
        Some(if hides_name { "runs/private".into() } else { named })
    }

    /// `runs/NAME`, after the first path of `data`, without its extensions.
    fn dir_named_after_data(&self) -> Option<PathBuf> {
        let (first, _) = split_weight(self.data.first()?);
        if let Some(name) = super::hub_dataset(first) {
            return Some(Path::new("runs").join(Path::new(name.repository()).file_name()?));
        }
        // `.` and `..` have no name of their own.
        let path = if first.file_name().is_some() { first } else { &first.canonicalize().ok()? };
        let name = path.file_name()?.to_string_lossy();
        let stem = if path.is_dir() { &name } else { without_extensions(&name) };
        Some(Path::new("runs").join(stem))
    }

    /// The same job, for a caller that may start it more than once.
    pub fn restartable(&self) -> Self {
        match self.resume {
            ResumeMode::Never => Self { resume: ResumeMode::IfPresent, ..self.clone() },
            ResumeMode::Always | ResumeMode::IfPresent => self.clone(),
        }
    }

    /// This request, with the model pinned if its `origin` is on the Hub.
    pub(super) fn with_model_of(&self, origin: Option<&str>) -> Self {
        let is_commit = |name: &str| name.contains('@') && HubName::parse(name).is_some();
        match origin.filter(|origin| self.from.is_some() && origin.split('+').any(is_commit)) {
            Some(origin) => Self { from: Some(origin.into()), ..self.clone() },
            None => self.clone(),
        }
    }

    /// Writes the length into the settings of a new run, whose parent has done `first` steps.
    pub(super) fn set_length(&self, config: &mut RunConfig, first: u64) -> Result<(), Error> {
        let Some(length) = self.length else { return Ok(()) };
        // Text that is not tokenized yet has no dataset.
        length.check_datasets(config.data.dirs().count().max(self.data.len().min(1)))?;
        match length {
            Length::Steps(steps) => {
                config.train.steps = length.last_step(first, steps)?;
                config.train.tokens = None;
                config.given.insert("train.steps".into());
                config.given.remove("train.tokens");
            }
            Length::Tokens(tokens) => {
                config.train.tokens = Some(tokens as f64);
                config.given.insert("train.tokens".into());
                config.given.remove("train.steps");
            }
            Length::Epochs(epochs) => {
                config.epochs = Some(epochs);
                config.given.remove("train.steps");
            }
        }
        Ok(())
    }

    /// As [`Self::set_length`], for a run that exists, so that its batch and its dataset are
    /// known.
    pub(super) fn repeat_length(&self, config: &mut RunConfig, first: u64) -> Result<(), Error> {
        let Some(length) = self.length else { return Ok(()) };
        length.check_datasets(config.data.dirs().count().max(1))?;
        let steps_for = |tokens: u64| (tokens as f64 / config.step_tokens()).ceil() as u64;
        let steps = match length {
            Length::Steps(steps) => Some(steps),
            Length::Tokens(tokens) => Some(steps_for(tokens)),
            Length::Epochs(epochs) => config.tokens_for_epochs(epochs).map(steps_for),
        };
        if let Some(steps) = steps {
            config.train.steps = length.last_step(first, steps)?;
        }
        Ok(())
    }
}

/// Explains a DATA argument that was probably meant as something else.
pub fn check_data(argument: &Path) -> Result<(), Error> {
    let (path, _) = split_weight(argument);
    if super::hub_dataset(path).is_some() {
        return Ok(());
    }
    let run = RunDir::new(path);
    let text = path.to_string_lossy();
    let section = text.split_once('=').and_then(|(key, _)| Some(key.split_once('.')?.0));
    let is_missing = path.try_exists().is_ok_and(|exists| !exists);
    let problem = if is_missing && text.contains("://") {
        "is a URL: download it, or name a dataset on the Hub as OWNER/DATASET".to_owned()
    } else if is_missing && section.is_some_and(is_section) {
        format!("looks like a setting: write {set} {}", quote(path), set = named("overrides"))
    } else if is_missing && let Some((name, _)) = split_at_number(path) {
        format!("does not exist, and neither does {}", quote(name))
    } else if let Some(problem) = invalid_weight(path) {
        problem
    } else if is_missing && path.extension().is_some() {
        "does not exist".to_owned()
    } else if is_missing {
        format!(
            "does not exist, and should be the text to train on. To name a new run, write {out} \
             {}; to continue a run, use {resume} RUN",
            quote(path),
            out = named("out"),
            resume = named("resume")
        )
    } else if run.config().is_file() && (run.metrics().is_file() || run.checkpoints().is_dir()) {
        format!(
            "is a run, not text to train on. To continue it, write {resume} {0}; to start from \
             its model, write {from} {0} {out} NEW",
            quote(path),
            resume = named("resume"),
            from = named("from"),
            out = named("out")
        )
    } else if path.is_file() && path.extension().is_some_and(|it| it == "toml") {
        format!("looks like a config file: write {config} {}", quote(path), config = named("file"))
    } else {
        return Ok(());
    };
    Err(Diagnostic::new(format!("{} {problem}", quote(path))).into())
}

/// What is wrong with `argument`, if it is a file with something else than a number after `=`.
pub(super) fn invalid_weight(argument: &Path) -> Option<String> {
    let (name, _) = argument.to_str()?.rsplit_once('=')?;
    let has_weight = split_weight(argument).1.is_some();
    (!has_weight && !files::exists(argument) && Path::new(name).exists())
        .then(|| format!("has no valid weight; write a number, as in {}=0.7", quote(name)))
}

/// Explains an evaluation text that is not there.
pub(super) fn check_evaluation_text(path: &Path) -> Result<(), Error> {
    let problem = match split_weight(path) {
        (_, Some(_)) => "has a weight, which only a corpus takes",
        _ if super::hub_dataset(path).is_some() || files::exists(path) => return check_data(path),
        _ => "does not exist",
    };
    Err(Error::invalid(&named("eval"), format!("{} {problem}", quote(path))))
}

/// Whether the settings of a run or a federation have a section of this `name`.
fn is_section(name: &str) -> bool {
    ["federation", "outer"].contains(&name)
        || toml::Table::try_from(RunConfig::default()).is_ok_and(|all| all.contains_key(name))
}

/// `chats` for `chats.jsonl.gz`. A dot before a digit, as in `news-v1.5.txt`, is part of the name.
fn without_extensions(mut name: &str) -> &str {
    while let Some((stem, extension)) = name.rsplit_once('.')
        && !stem.trim_matches('.').is_empty()
        && !extension.starts_with(|c: char| c.is_ascii_digit())
    {
        name = stem;
    }
    name
}
