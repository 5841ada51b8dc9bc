//! The builder methods of [`JobConfig`], and what its arguments mean for the settings.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::metrics::RunDir;
use neuroshard_base::shell::quote;
use neuroshard_train::train::MAX_STEPS;

use super::{Error, JobConfig, ResumeMode};
use crate::config::{RunConfig, parse_size};

/// Each method has the name and the meaning of a flag of `neuroshard train`.
impl JobConfig {
    /// Adds a file or a directory of text, or names a dataset: a prepared one, or one on the Hub.
    #[must_use]
    pub fn data(mut self, path: impl Into<PathBuf>) -> Self {
        self.data.push(path.into());
        self
    }

    /// The subset of a dataset on the Hub.
    #[must_use]
    pub fn subset(mut self, name: &str) -> Self {
        self.hub.subset = Some(name.to_owned());
        self
    }

    /// The split of a dataset on the Hub.
    #[must_use]
    pub fn split(mut self, name: &str) -> Self {
        self.hub.split = Some(name.to_owned());
        self
    }

    /// The directory of the run.
    #[must_use]
    pub fn out(self, dir: impl Into<PathBuf>) -> Self {
        Self { dir: Some(dir.into()), ..self }
    }

    /// The size of the model: a number of parameters such as `30m`, or a preset such as `tiny`.
    ///
    /// # Errors
    /// If `size` is neither.
    pub fn size(mut self, size: &str) -> Result<Self, Error> {
        let invalid = |why| Error::invalid("size", format!("{size}: {why}"));
        self.overrides.extend(parse_size(size).map_err(invalid)?);
        Ok(self)
    }

    /// How many steps the run takes, not counting those of the model that it starts from.
    #[must_use]
    pub fn steps(self, steps: u64) -> Self {
        Self { steps: Some(steps), tokens: None, epochs: None, ..self }
    }

    /// How many tokens the run trains on, instead of a number of steps.
    #[must_use]
    pub fn tokens(self, tokens: u64) -> Self {
        Self { steps: None, tokens: Some(tokens), epochs: None, ..self }
    }

    /// How often the run reads its dataset, instead of a number of steps.
    #[must_use]
    pub fn epochs(self, epochs: f64) -> Self {
        Self { steps: None, tokens: None, epochs: Some(epochs), ..self }
    }

    /// The peak learning rate.
    #[must_use]
    pub fn lr(self, rate: f64) -> Self {
        self.set("optim.lr", format_args!("{rate:?}"))
    }

    /// The sequences in a step, over all ranks.
    #[must_use]
    pub fn batch(self, sequences: usize) -> Self {
        self.set("train.batch_sequences", sequences)
    }

    /// The tokens in a sequence.
    #[must_use]
    pub fn seq_len(self, tokens: usize) -> Self {
        self.set("train.seq_len", tokens)
    }

    /// The model that the run starts from.
    #[must_use]
    pub fn from(self, model: impl Into<PathBuf>) -> Self {
        Self { from: Some(model.into()), ..self }
    }

    /// Freezes the model that the run starts from, and trains a LoRA adapter of this rank.
    #[must_use]
    pub fn lora(self, rank: usize) -> Self {
        self.set("model.lora_rank", rank)
    }

    /// Continues the run in `dir` from its latest checkpoint.
    #[must_use]
    pub fn resume(self, dir: impl Into<PathBuf>) -> Self {
        Self { resume: ResumeMode::Always, ..self.out(dir) }
    }

    /// Resumes the run if it exists, and starts it otherwise.
    #[must_use]
    pub fn resume_or_start(self) -> Self {
        Self { resume: ResumeMode::IfPresent, ..self }
    }
}

impl JobConfig {
    /// `runs/NAME`, after the first path of `data`, without its extensions.
    pub(super) fn dir_named_after_data(&self) -> Option<PathBuf> {
        let first = self.data.first()?;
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
    pub(crate) fn restartable(&self) -> Self {
        match self.resume {
            ResumeMode::Never => self.clone().resume_or_start(),
            ResumeMode::Always | ResumeMode::IfPresent => self.clone(),
        }
    }

    /// Checks that every path in `data` can be text.
    pub(crate) fn check_data_paths(&self) -> Result<(), Error> {
        self.data.iter().try_for_each(|path| check_data(path))
    }

    /// Whether `data` has to be tokenized.
    pub(super) fn has_raw_text(&self) -> bool {
        !self.data.iter().all(|path| neuroshard_data::is_prepared(path))
    }

    /// Whether an argument says how long the run is.
    pub(super) fn has_length(&self) -> bool {
        self.steps.or(self.tokens).is_some() || self.epochs.is_some()
    }

    /// Writes `steps`, `tokens` or `epochs` into the settings of a new run, whose parent has done
    /// `first` steps. They replace the length that a config file or the parent has.
    pub(super) fn set_length(&self, config: &mut RunConfig, first: u64) -> Result<(), Error> {
        self.check_length(config)?;
        if let Some(steps) = self.steps {
            config.train.steps = last_step("--steps", first, steps)?;
            config.train.tokens = None;
            config.given.insert("train.steps".into());
            config.given.remove("train.tokens");
        } else if let Some(tokens) = self.tokens {
            config.train.tokens = Some(tokens as f64);
            config.given.insert("train.tokens".into());
            config.given.remove("train.steps");
        } else if self.epochs.is_some() {
            if self.data.is_empty() && config.data.first_dir().is_none() {
                return Err(Error::invalid("--epochs", "name the text that it counts, as DATA"));
            }
            config.epochs = self.epochs;
            config.given.remove("train.steps");
        }
        Ok(())
    }

    /// As [`Self::set_length`], for a run that exists, so that its batch and its dataset are
    /// known.
    pub(super) fn repeat_length(&self, config: &mut RunConfig, first: u64) -> Result<(), Error> {
        self.check_length(config)?;
        if let Some(steps) = self.steps {
            config.train.steps = last_step("--steps", first, steps)?;
        } else if let Some(tokens) = self.tokens {
            let steps = (tokens as f64 / config.step_tokens()).ceil() as u64;
            config.train.steps = last_step("--tokens", first, steps)?;
        } else if let Some(epochs) = self.epochs
            && let Some(tokens) = config.tokens_for_epochs(epochs)
        {
            let steps = (tokens as f64 / config.step_tokens()).ceil() as u64;
            config.train.steps = last_step("--epochs", first, steps)?;
        }
        Ok(())
    }

    fn check_length(&self, config: &RunConfig) -> Result<(), Error> {
        let flag = match (self.steps, self.tokens, self.epochs) {
            (None, None, None) => return Ok(()),
            (Some(_), None, None) => "--steps",
            (None, Some(_), None) => "--tokens",
            (None, None, Some(epochs)) if epochs > 0.0 => "--epochs",
            (None, None, Some(_)) => return Err(Error::invalid("--epochs", "must be above 0")),
            (Some(_), Some(_), _) => return Err(Error::invalid("--steps", "not with --tokens")),
            _ => return Err(Error::invalid("--epochs", "not with --steps or --tokens")),
        };
        if self.epochs.is_some() && config.data.dirs().count() > 1 {
            let reason = "each dataset of a mixture has its own epochs; use --tokens or --steps";
            return Err(Error::invalid(flag, reason));
        }
        for key in ["steps", "tokens"] {
            if RunConfig::given_text(None, &self.overrides, "train", key)?.is_some() {
                let reason = format!("train.{key} decides the same thing; remove one");
                return Err(Error::invalid(flag, reason));
            }
        }
        Ok(())
    }
}

/// Explains a DATA argument that was probably meant as something else.
fn check_data(path: &Path) -> Result<(), Error> {
    if super::hub_dataset(path).is_some() {
        return Ok(());
    }
    let run = RunDir::new(path);
    let text = path.to_string_lossy();
    let key = text.split_once('=').map(|(key, _)| key);
    let is_missing = path.try_exists().is_ok_and(|exists| !exists);
    let problem = if is_missing && text.contains("://") {
        "is a URL: download it, or name a dataset on the Hub as OWNER/DATASET".to_owned()
    } else if is_missing && key.is_some_and(|it| it.contains('.') && !it.contains('/')) {
        format!("looks like a setting: write --set {}", quote(path))
    } else if is_missing && path.extension().is_some() {
        "does not exist".to_owned()
    } else if is_missing {
        format!(
            "does not exist, and should be the text to train on. To name a new run, write --out \
             {}; to continue a run, use --resume RUN",
            quote(path)
        )
    } else if run.config().is_file() && (run.metrics().is_file() || run.checkpoints().is_dir()) {
        format!(
            "is a run, not text to train on. To continue it, write --resume {0}; to start from \
             its model, write --from {0} --out NEW",
            quote(path)
        )
    } else if path.is_file() && path.extension().is_some_and(|it| it == "toml") {
        format!("looks like a config file: write --config {}", quote(path))
    } else {
        return Ok(());
    };
    Err(Diagnostic::new(format!("{} {problem}", quote(path))).into())
}

fn last_step(flag: &str, first: u64, steps: u64) -> Result<u64, Error> {
    let most = MAX_STEPS.saturating_sub(first + 1);
    if !(1..=most).contains(&steps) {
        return Err(Error::invalid(flag, format!("{steps} steps, but a run takes 1 to {most}")));
    }
    Ok(first + steps)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_is_named_after_its_first_data() {
        for (data, run) in [
            ("book.txt", "runs/book"),
            ("/texts/chats.jsonl.gz", "runs/chats"),
            ("news-v1.5.txt", "runs/news-v1.5"),
            ("books/", "runs/books"),
            (".notes", "runs/.notes"),
            ("src/job/..", "runs/src"),
            ("owner/chats.en@refs/pr/1", "runs/chats.en"),
        ] {
            let config = JobConfig::default().data(data).data("other.txt");
            assert_eq!(config.run_dir().unwrap(), Path::new(run));
            assert_eq!(config.out("mine").run_dir().unwrap(), Path::new("mine"));
        }
    }
}
