//! [`JobArgs`]: the arguments that say what to train, which `train`, `plan` and
//! `federation create` share.

use std::path::PathBuf;
use std::sync::Arc;

use neuroshard_run::config::{key_of, keys, parse_count, size_settings};
use neuroshard_run::job::{Branch, BranchCommand, Request, hub_dataset};

use super::hub_args::HubArgs;
use super::next::command_line;
use super::text_args::{TextArgs, text_flags};
use super::{Failure, values};
use crate::job;
use crate::job::JobConfig;

#[derive(Clone, Debug, Default, clap::Args)]
pub struct JobArgs {
    /// Text to train on: files, directories, a prepared dataset, or OWNER/DATASET[@REVISION] on the
    /// Hub. For a run on a mixture, give each a weight: novels=0.7 code=0.3. Default: built-in
    /// stories.
    #[arg(value_name = "DATA")]
    pub data: Vec<PathBuf>,
    #[command(flatten)]
    pub hub: HubArgs,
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
    /// The largest epsilon that the run and its ancestors may spend on a private text together.
    /// `unlimited` also allows a run without noise. Default: the limit of its member, or 8.
    #[arg(long, value_name = "EPSILON", help_heading = "Advanced")]
    pub max_epsilon: Option<neuroshard_run::job::EpsilonLimit>,
    /// Freeze the model in --from, and train a LoRA adapter of this rank; 16 is usual.
    #[arg(long, value_name = "RANK", value_parser = positive_integer())]
    pub lora: Option<usize>,
    #[command(flatten)]
    pub text: TextArgs,
    /// Read settings from this file. Flags and --set take precedence.
    #[arg(long, value_name = "FILE", help_heading = "Advanced")]
    pub config: Option<PathBuf>,
    /// Change a setting, such as run.seed=2. Repeatable. `neuroshard settings` lists them all.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE", help_heading = "Advanced")]
    pub overrides: Vec<String>,
}

impl JobArgs {
    /// The job that these arguments describe. Fails if a flag and `--set` decide the same thing.
    pub fn job_config(&self) -> Result<JobConfig, Failure> {
        let flags = [
            ("--size", "model.size", self.size.is_some()),
            ("--lr", "optim.lr", self.lr.is_some()),
            ("--batch", "train.batch_sequences", self.batch.is_some()),
            ("--seq-len", "train.seq_len", self.seq_len.is_some()),
            ("--lora", "model.lora_rank", self.lora.is_some()),
            ("--steps", "train.steps", self.steps.is_some()),
            ("--tokens", "train.tokens", self.tokens.is_some()),
            ("--epochs", "train.tokens", self.epochs.is_some()),
        ];
        let flags = flags.into_iter().filter(|(.., is_given)| *is_given);
        let config = JobConfig {
            data: self.data.clone(),
            hub: self.hub.selection(),
            text: self.text.options(),
            from: self.from.clone(),
            member_weights: self.unchecked.weights(),
            max_epsilon: self.max_epsilon,
            file: self.config.clone(),
            overrides: self.overrides.clone(),
            size: self.size.clone(),
            lr: self.lr,
            batch: self.batch,
            seq_len: self.seq_len,
            lora: self.lora,
            steps: self.steps,
            tokens: self.tokens,
            epochs: self.epochs,
            flags: flags.map(|(flag, key, _)| (flag, key.to_owned())).collect(),
            ..JobConfig::default()
        };
        for (flag, key) in decided_keys(&config) {
            self.check_not_set(flag, &key)?;
        }
        Ok(config)
    }

    /// Checks that no `--set` has the `key` that `flag` decides.
    pub fn check_not_set(&self, flag: &str, key: &str) -> Result<(), Failure> {
        if self.overrides.iter().any(|set| key_of(set) == key) {
            return Err(format!("{flag} and --set {key} decide the same thing; remove one").into());
        }
        Ok(())
    }
}

/// The flags of `config`, with each key that they decide.
pub fn decided_keys(config: &JobConfig) -> Vec<(&'static str, String)> {
    let mut all = config.flags.clone();
    let of_size = config.size.iter().flat_map(|size| size_settings(size)).flat_map(|it| it.keys());
    all.extend(of_size.map(|key| ("--size", key)));
    all.extend(config.steps.map(|_| ("--steps", "train.tokens".to_owned())));
    all.extend(config.tokens.map(|_| ("--tokens", "train.steps".to_owned())));
    all
}

/// The request of `config`, whose advice has commands that are ready to paste.
pub fn request(config: &JobConfig) -> Result<Request, job::Error> {
    let own = config.clone();
    let command = BranchCommand(Arc::new(move |branch: &Branch<'_>| branch_command(&own, branch)));
    Ok(Request { branch_command: Some(command), ..Request::new(config)? })
}

/// The command that starts `branch`, with the arguments of `config`.
fn branch_command(config: &JobConfig, branch: &Branch<'_>) -> String {
    let mut words = vec!["train".to_owned()];
    // The new run inherits the dataset. A name on the Hub would choose its sample again.
    if !config.data.iter().any(|path| hub_dataset(path).is_some()) {
        words.extend(config.data.iter().map(|path| path.display().to_string()));
        words.extend(text_flags(&config.text));
    }
    words.extend(config.eval.iter().flat_map(|it| ["--eval".into(), it.display().to_string()]));
    let from = branch.from.display().to_string();
    words.extend(["--out".into(), branch.out.clone(), "--from".into(), from]);
    if let Some(steps) = branch.steps {
        words.extend(["--steps".into(), steps.to_string()]);
    }
    if let Some(file) = &config.file {
        words.extend(["--config".into(), file.display().to_string()]);
    }
    let fields = config.field_settings("");
    let of_field = |key: String| fields.text(&key).map(|value| format!("{key}={value}"));
    let sets = branch.edits.iter().chain(&config.overrides).cloned();
    let sets = sets.chain(fields.keys().into_iter().filter_map(of_field));
    let mut sets = Vec::from_iter(sets.filter(|set| !keys::is_of_one_run(key_of(set))));
    // Without one, the default is grid.
    let has_profile = sets.iter().any(|set| key_of(set) == "numerics.profile");
    if branch.needs_grid && (has_profile || config.file.is_some()) {
        sets.push("numerics.profile=grid".into());
    }
    words.extend(sets.into_iter().flat_map(|set| ["--set".to_owned(), set]));
    command_line(words)
}

/// Accepts what `--size` can turn into settings.
pub fn size(text: &str) -> Result<String, Failure> {
    size_settings(text)?;
    Ok(text.to_owned())
}

pub fn count(text: &str) -> Result<u64, &'static str> {
    parse_count(text).ok_or("use a number from 1 up, such as 300, 20k, 20M or 1.5B")
}

pub fn positive_integer() -> clap::builder::RangedU64ValueParser<usize> {
    (1..).into()
}
