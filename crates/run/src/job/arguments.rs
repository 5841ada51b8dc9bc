//! [`JobConfig`]: the public builder of a request for a run.

use std::fmt::Display;
use std::path::PathBuf;

use super::{Error, Request};
use crate::config::{Layer, key_of, size_settings};

/// Which run a [`Job`](super::Job) trains, and with which settings: the arguments of
/// `neuroshard train`. docs/reference/configuration.md lists all settings.
///
/// A setting comes from `overrides`, else from its own field, else from `file`, else from the run
/// that is resumed or started from, else from its default.
#[derive(Clone, Debug, Default)]
pub struct JobConfig {
    /// The run directory, in place of the setting `run.dir`. Without either, it is `runs/NAME`,
    /// after the first path of `data`.
    pub dir: Option<PathBuf>,
    /// The text to train on, in place of the setting `data.dir`: one prepared dataset, or files and
    /// directories, which are prepared on first use and kept in `.datasets` beside the run. The
    /// size of the model and the length of the run are then fitted to it, unless they are given.
    /// In place of paths, it may be one `OWNER/DATASET[@REVISION]` on the Hugging Face Hub,
    /// with `:SUBSET` or `:SUBSET:SPLIT` if it has several.
    ///
    /// If each ends in `=WEIGHT`, each is a corpus of a mixture: see [`Self::corpus`].
    pub data: Vec<PathBuf>,
    /// Texts to evaluate on, in place of the setting `data.validation`. Each is a file, a directory
    /// or a dataset, and is reported under its name. No tokenizer is learned from them.
    pub eval: Vec<PathBuf>,
    /// The subset and the split, if `data` is a dataset on the Hub.
    pub hub: super::HubSelection,
    /// A config file (TOML). The defaults train a small model on the built-in stories.
    pub file: Option<PathBuf>,
    /// Settings as `section.key=value`.
    pub overrides: Vec<String>,
    /// The setting `model.size`: a number of parameters such as `30m`, or a preset such as `tiny`.
    pub size: Option<String>,
    /// The setting `optim.lr`.
    pub lr: Option<f64>,
    /// The setting `train.batch_sequences`.
    pub batch: Option<usize>,
    /// The setting `train.seq_len`.
    pub seq_len: Option<usize>,
    /// The setting `model.lora_rank`.
    pub lora: Option<usize>,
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
    pub text: neuroshard_data::TextOptions,
    /// Whether to resume the run in the directory.
    pub resume: ResumeMode,
    /// The model that a new run starts from: anything that [`Model::open`](super::Model::open)
    /// takes. A run also passes on its optimizer state, its step and its position in the data. If
    /// the new model is larger, it is grown.
    pub from: Option<PathBuf>,
    /// Which weights it takes if that is a federation's member.
    pub member_weights: super::MemberWeights,
    /// The most that the run and its ancestors may spend on its text together. Default: what the
    /// private member with this text allows, or 8 after any private member, and otherwise any.
    pub max_epsilon: Option<super::EpsilonLimit>,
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
        // Not every rank sees the config file.
        let is_named =
            self.dir.is_some() || self.overrides.iter().any(|it| key_of(it) == "run.dir");
        let file = self.file.clone().filter(|_| !is_named);
        Request::new(&Self { file, ..self.clone() })?.run_dir()
    }

    /// The settings that have fields of their own.
    #[doc(hidden)]
    pub fn field_settings(&self, place: &str) -> Layer {
        let mut settings = Layer::new(place);
        let sizes = [(BATCH, self.batch), (SEQ_LEN, self.seq_len), (LORA, self.lora)];
        for (key, value) in sizes {
            value.inspect(|value| settings.insert(key, value));
        }
        self.size.as_ref().inspect(|size| settings.insert(SIZE, size));
        self.lr.inspect(|lr| settings.insert(LR, lr));
        settings
    }

    /// Drops the earlier overrides of `key`, because the last word counts.
    fn without(mut self, key: &str) -> Self {
        self.overrides.retain(|set| key_of(set) != key);
        self
    }
}

/// Each method has the name and the meaning of a flag of `neuroshard train`.
impl JobConfig {
    /// Adds a file or a directory of text, or names a dataset: a prepared one, or one on the Hub.
    #[must_use]
    pub fn data(mut self, path: impl Into<PathBuf>) -> Self {
        self.data.push(path.into());
        self
    }

    /// Adds a corpus to a mixture, as the argument `PATH=WEIGHT` does. `path` is a file, a
    /// directory or a dataset, and `weight` its relative share of the training sequences.
    #[must_use]
    pub fn corpus(self, path: impl Into<PathBuf>, weight: f64) -> Self {
        let mut argument = path.into().into_os_string();
        argument.push(format!("={weight}"));
        self.data(argument)
    }

    /// Adds a text to evaluate on.
    #[must_use]
    pub fn eval(mut self, path: impl Into<PathBuf>) -> Self {
        self.eval.push(path.into());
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
    pub fn size(self, size: &str) -> Result<Self, Error> {
        let invalid = |why| Error::invalid("size", format!("{size}: {why}"));
        size_settings(size).map_err(invalid)?;
        Ok(Self { size: Some(size.to_owned()), ..self.without(SIZE).without("model.preset") })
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
        Self { lr: Some(rate), ..self.without(LR) }
    }

    /// The sequences in a step, over all ranks.
    #[must_use]
    pub fn batch(self, sequences: usize) -> Self {
        Self { batch: Some(sequences), ..self.without(BATCH) }
    }

    /// The tokens in a sequence.
    #[must_use]
    pub fn seq_len(self, tokens: usize) -> Self {
        Self { seq_len: Some(tokens), ..self.without(SEQ_LEN) }
    }

    /// The model that the run starts from.
    #[must_use]
    pub fn from(self, model: impl Into<PathBuf>) -> Self {
        Self { from: Some(model.into()), ..self }
    }

    /// Freezes the model that the run starts from, and trains a LoRA adapter of this rank.
    #[must_use]
    pub fn lora(self, rank: usize) -> Self {
        Self { lora: Some(rank), ..self.without(LORA) }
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

const SIZE: &str = "model.size";
const LR: &str = "optim.lr";
const BATCH: &str = "train.batch_sequences";
const SEQ_LEN: &str = "train.seq_len";
const LORA: &str = "model.lora_rank";

#[cfg(test)]
mod tests {
    use std::path::Path;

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

    #[test]
    fn the_last_word_on_a_setting_counts() {
        let lr = |config| Request::new(&config).unwrap().settings.merged().get::<f64>(LR);
        assert_eq!(lr(JobConfig::default().lr(0.1).set(LR, 0.2)), Some(0.2));
        assert_eq!(lr(JobConfig::default().set(LR, 0.2).lr(0.1)), Some(0.1));
    }
}
