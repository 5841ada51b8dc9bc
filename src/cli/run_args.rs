//! [`RunArgs`]: the arguments that describe a run, which `train` and `plan` share.

use std::path::{Path, PathBuf};

use neuroshard_base::metrics::RunDir;
use neuroshard_base::shell::quote;
use neuroshard_train::collective;

use super::hub_args::HubArgs;
use super::settings::key_of;
use super::text_args::TextArgs;
use super::{Failure, values};
use crate::config::{parse_count, parse_size};
use crate::job::{self, JobConfig, PathKind, ResumeMode, command_line};

#[derive(Clone, Debug, Default, clap::Args)]
pub struct RunArgs {
    /// Text to train on: files, directories, a prepared dataset, or OWNER/DATASET[@REVISION] on the
    /// Hub. Default: built-in stories.
    #[arg(value_name = "DATA")]
    pub data: Vec<PathBuf>,
    #[command(flatten)]
    pub hub: HubArgs,
    /// Directory of the new run. Default: runs/NAME, after the first DATA.
    #[arg(long, value_name = "RUN")]
    pub out: Option<PathBuf>,
    /// Model size: a number of parameters (4m, 125m, 7b) or a preset (nano, tiny). Default: one
    /// that suits the text and the machine.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub size: Option<String>,
    /// Train for this many steps. Those of the model in --from do not count.
    #[arg(long, value_name = "N", value_parser = count)]
    pub steps: Option<u64>,
    /// Train on this many tokens, such as 20M or 1.5B, instead of a number of steps.
    #[arg(long, value_name = "N", value_parser = count, conflicts_with = "steps")]
    pub tokens: Option<u64>,
    /// Read the data this many times, such as 3 or 0.5, instead of a number of steps.
    #[arg(long, value_name = "N", value_parser = values::positive)]
    #[arg(conflicts_with_all = ["steps", "tokens"])]
    pub epochs: Option<f64>,
    /// Peak learning rate. Default: one that suits the model and the batch.
    #[arg(long, value_name = "RATE", value_parser = values::positive)]
    pub lr: Option<f64>,
    /// Sequences per step, over all ranks.
    #[arg(long, value_name = "SEQUENCES", value_parser = positive_integer())]
    pub batch: Option<usize>,
    /// Tokens per sequence.
    #[arg(long, value_name = "TOKENS", value_parser = positive_integer())]
    pub seq_len: Option<usize>,
    /// Start from this model: a run, a checkpoint, a Hugging Face directory or a name on the Hub.
    /// With a larger --size, the model grows.
    #[arg(long, value_name = "MODEL")]
    pub from: Option<PathBuf>,
    #[command(flatten)]
    pub unchecked: super::model_args::UncheckedArg,
    /// Freeze the model in --from, and train a LoRA adapter of this rank; 16 is usual.
    #[arg(long, value_name = "RANK", value_parser = positive_integer())]
    pub lora: Option<usize>,
    #[command(flatten)]
    pub text: TextArgs,
    /// Continue a run from its latest checkpoint, exactly as if it had never stopped. Name the run,
    /// unless it is the only one here, or add --resume to the command that started it.
    #[arg(long, value_name = "RUN", conflicts_with = "resume_or_start")]
    pub resume: Option<Option<PathBuf>>,
    /// Resume the run if it exists, and start it otherwise. For jobs that a scheduler requeues.
    #[arg(long, help_heading = "Advanced")]
    pub resume_or_start: bool,
    /// Read settings from this file. Flags and --set take precedence.
    #[arg(long, value_name = "FILE", help_heading = "Advanced")]
    pub config: Option<PathBuf>,
    /// Change a setting, such as run.seed=2. Repeatable. `neuroshard settings` lists them all.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE", help_heading = "Advanced")]
    pub overrides: Vec<String>,
    /// Run this many ranks as threads of one process. Under mpirun or srun, each process is a rank
    /// and this flag is not needed.
    #[arg(long, value_name = "N", help_heading = "Advanced")]
    pub ranks: Option<usize>,
}

impl RunArgs {
    /// The job that these arguments describe. Fails if a flag and `--set` decide the same thing.
    pub fn job_config(&self) -> Result<JobConfig, Failure> {
        let mut overrides = self.overrides.clone();
        for (flag, set) in self.flag_settings()? {
            self.check_not_set(flag, key_of(&set))?;
            overrides.push(set);
        }
        for (flag, budget) in [("--steps", self.steps), ("--tokens", self.tokens)] {
            if budget.is_some() {
                self.check_not_set(flag, "train.steps")?;
                self.check_not_set(flag, "train.tokens")?;
            }
        }
        let resumed = self.resumed_run()?;
        for (flag, dir) in [("--out", &self.out), ("--resume", &resumed)] {
            if dir.is_some() {
                self.check_not_set(flag, "run.dir")?;
            }
        }
        let resume = match (&self.resume, self.resume_or_start) {
            (Some(_), _) => ResumeMode::Always,
            (None, true) => ResumeMode::IfPresent,
            (None, false) => ResumeMode::Never,
        };
        let mut config = JobConfig {
            dir: resumed.or_else(|| self.out.clone()),
            data: self.data.clone(),
            hub: self.hub.selection(),
            file: self.config.clone(),
            overrides,
            flags: self.flags_of_keys()?,
            steps: self.steps,
            tokens: self.tokens,
            epochs: self.epochs,
            text: self.text.options(),
            resume,
            from: self.from.clone(),
            member_weights: self.unchecked.weights(),
            grow: false,
        };
        // Of several processes, only rank 0 needs the text, and it checks that once they have met.
        if collective::launched_processes() == 1 {
            config.check_data_paths()?;
        }
        let default = JobConfig::default().run_dir()?;
        if resume == ResumeMode::Always
            && config.dir.is_none()
            && config.file.is_none()
            && config.run_dir().is_ok_and(|dir| dir == default && !RunDir::new(&dir).has_run())
        {
            config.dir = only_run()?;
        }
        Ok(config)
    }

    /// The flags that are given for settings, each with the setting's key.
    fn flags_of_keys(&self) -> Result<Vec<(&'static str, String)>, Failure> {
        let with_key = |(flag, set): (_, String)| (flag, key_of(&set).to_owned());
        let mut flags: Vec<_> = self.flag_settings()?.into_iter().map(with_key).collect();
        flags.extend(self.steps.map(|_| ("--steps", "train.steps".to_owned())));
        flags.extend(self.tokens.map(|_| ("--tokens", "train.tokens".to_owned())));
        flags.extend(self.epochs.map(|_| ("--epochs", "train.tokens".to_owned())));
        Ok(flags)
    }

    /// The overrides that the flags stand for, each with its flag.
    fn flag_settings(&self) -> Result<Vec<(&'static str, String)>, Failure> {
        let size = self.size.as_deref().map(parse_size).transpose()?.unwrap_or_default();
        let mut settings: Vec<_> = size.into_iter().map(|set| ("--size", set)).collect();
        settings.extend(self.lr.map(|lr| ("--lr", format!("optim.lr={lr:?}"))));
        let integers = [
            ("--batch", "train.batch_sequences", self.batch),
            ("--seq-len", "train.seq_len", self.seq_len),
            ("--lora", "model.lora_rank", self.lora),
        ];
        for (flag, key, value) in integers {
            settings.extend(value.map(|value| (flag, format!("{key}={value}"))));
        }
        Ok(settings)
    }

    /// The run that `--resume` names, if it names one.
    fn resumed_run(&self) -> Result<Option<PathBuf>, Failure> {
        let Some(Some(run)) = &self.resume else { return Ok(None) };
        let problem = if run.is_file() {
            "names a file instead of a run; to resume the run on that text, put --resume last"
        } else if self.out.is_some() || self.from.is_some() {
            "continues that run in place; for a new run that starts from it, write --from RUN \
             --out NEW"
        } else {
            return Ok(Some(run.clone()));
        };
        Err(format!("--resume {} {problem}", quote(run)).into())
    }

    fn check_not_set(&self, flag: &str, key: &str) -> Result<(), Failure> {
        if self.overrides.iter().any(|set| key_of(set) == key) {
            return Err(format!("{flag} and --set {key} decide the same thing; remove one").into());
        }
        Ok(())
    }
}

/// The run that `--resume` means if nothing names one: the current directory, or else the only run
/// that `status` lists.
fn only_run() -> Result<Option<PathBuf>, Failure> {
    let here = Path::new(".");
    // Any project may have one of the two.
    if RunDir::new(here).config().is_file() && RunDir::new(here).checkpoints().is_dir() {
        return Ok(Some(here.into()));
    }
    let listed = job::list_directory(here);
    let runs = listed.iter().filter(|(_, kind)| *kind == PathKind::Run);
    let runs = Vec::from_iter(runs.map(|(path, _)| path.strip_prefix(".").unwrap_or(path)));
    if runs.len() <= 1 {
        return Ok(runs.first().map(PathBuf::from));
    }
    let command = |run: &&Path| command_line(["train", "--resume", &run.to_string_lossy()]);
    let commands = Vec::from_iter(runs.iter().map(command)).join("\n  ");
    Err(format!("--resume: there are {} runs here; name one:\n  {commands}", runs.len()).into())
}

/// Accepts what `--size` can turn into settings.
pub fn size(text: &str) -> Result<String, Failure> {
    parse_size(text)?;
    Ok(text.to_owned())
}

pub fn count(text: &str) -> Result<u64, &'static str> {
    parse_count(text).ok_or("use a number from 1 up, such as 300, 20k, 20M or 1.5B")
}

pub fn positive_integer() -> clap::builder::RangedU64ValueParser<usize> {
    (1..).into()
}
