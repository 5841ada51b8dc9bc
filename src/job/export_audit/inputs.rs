//! Turns a manifest's settings, and the auditor's data and parent model, into a run.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_data::{self as data, Corpus, Dataset, Manifest, WeightedDir};
use neuroshard_train::train::Parent;
use neuroshard_train::train::provenance::RunOrigin;
use neuroshard_train::{checkpoint, parallel};
use serde::{Deserialize, Serialize};

use super::{ExportAudit, ExportAuditOptions, ExportAuditReport, create_scratch};
use crate::config::RunConfig;
use crate::job::data::{names, options_for_text, prepare_stories};
use crate::job::model::ConvertedRun;
use crate::job::{
    Error, Model, ModelError, ModelOptions, TOKENIZER_FILE, check_vocab, plan_for, tokenizer_file,
};
use crate::progress;

/// What all ranks need to train a model again.
#[derive(Serialize, Deserialize)]
pub(super) struct ReplayInputs {
    /// The text of its config file.
    pub config: String,
    /// The checkpoint that it starts from.
    pub parent: Option<PathBuf>,
}

/// Finds the [`ReplayInputs`], and owns the temporary files among them.
pub(super) struct InputSearch<'a> {
    pub report: ExportAuditReport,
    audit: &'a ExportAudit,
    run: &'a RunOrigin,
    options: &'a ExportAuditOptions,
    config: RunConfig,
    /// A member's checkpoint exists only while its model is open.
    parent: Option<Model>,
    /// The tokenizer for raw files, unless it is learned from them.
    tokenizer: Option<PathBuf>,
    scratch: ConvertedRun,
}

impl<'a> InputSearch<'a> {
    pub fn new(
        audit: &'a ExportAudit,
        run: &'a RunOrigin,
        options: &'a ExportAuditOptions,
    ) -> Result<Self, Error> {
        let lines = run.settings.iter().map(|(key, value)| format!("{key} = {value}\n"));
        let mut config = RunConfig::from_text(SETTINGS, &String::from_iter(lines), &[])?;
        check_sizes(audit, &config)?;
        check_arguments(run, options)?;
        let scratch = create_scratch()?;
        config.run.dir = scratch.path();
        let report = ExportAuditReport::default();
        Ok(Self { report, audit, run, options, config, parent: None, tokenizer: None, scratch })
    }

    /// `None` if the inputs are not those of the log. The report then says how they differ.
    pub fn find(&mut self) -> Result<Option<ReplayInputs>, Error> {
        let parent = self.run.parent_state().map(|it| self.open_parent(it.step)).transpose()?;
        for (index, &weight) in self.run.dataset_weights.iter().enumerate() {
            let Some(dir) = self.find_dataset(index)? else { return Ok(None) };
            self.tokenizer.get_or_insert(dir.join(TOKENIZER_FILE));
            self.config.data.mixture.push(WeightedDir { dir, weight });
        }
        let vocab = self.config.model.dims()?.vocab;
        let dataset = Dataset::open(&self.config.data)?;
        let mut plan = plan_for(&self.config, &dataset)?;
        if let Some(path) = &parent {
            let found = Parent::new(&checkpoint::Manifest::read(path)?, &plan);
            plan = plan.with_parent(found);
        }
        let head = &self.run.log.head;
        for difference in plan.differences(&head.plan, head.plan_hash) {
            self.report.differences.push(format!("not the run of the log: {difference}"));
        }
        if !self.report.differences.is_empty() {
            return Ok(None);
        }
        check_vocab(vocab, &dataset)?;
        Ok(Some(ReplayInputs { config: self.config.with_absolute_paths().to_toml()?, parent }))
    }

    /// The parent's checkpoint of `step`. A Hugging Face model is converted, as it was for the run.
    fn open_parent(&mut self, step: u64) -> Result<PathBuf, Error> {
        let name = self.audit.parent_name(self.options, &mut self.report)?;
        let options = ModelOptions { step: Some(step), ..ModelOptions::default() };
        let model = match Model::open_with(name, &options) {
            Err(ModelError::NoSuchStep(..)) => {
                let needed = match step {
                    0 => "an export or a Hugging Face model".to_owned(),
                    _ => format!("the checkpoint of step {step} of another run"),
                };
                let reason = format!("the run began with {needed}, not with {}", name.display());
                return Err(Error::invalid("--from", reason));
            }
            opened => self.parent.insert(opened?),
        };
        self.tokenizer = tokenizer_file(name).ok().filter(|file| file.exists());
        match &model.pretrained {
            Some(weights) => weights.write_run(&self.scratch.path().with_file_name("parent")),
            None => Ok(model.checkpoint.path().to_owned()),
        }
    }

    /// The prepared form of the run's dataset number `index`. `None` after a difference.
    fn find_dataset(&mut self, index: usize) -> Result<Option<PathBuf>, Error> {
        let is_mixture = self.run.dataset_weights.len() > 1;
        let all = &self.options.data[..];
        let inputs = if is_mixture { &all[index..=index] } else { all };
        let claimed = self.run.datasets.get(index);
        let of_log = self.run.planned("data").parse().ok().filter(|_| !is_mixture);
        let hash = claimed.map(|it| it.hash).or(of_log);
        let is_wanted = |found: &Manifest| hash.is_none_or(|hash| hash == found.dataset_hash());
        if inputs.is_empty() {
            return self.find_stories(is_wanted).map(Some);
        }
        let name = names(inputs);
        let (dir, is_raw) = match inputs {
            [dir] if data::is_prepared(dir) => (dir.clone(), false),
            _ => (self.scratch.path().with_file_name(format!("data-{index}")), true),
        };
        if is_raw {
            self.prepare(inputs, &dir, is_wanted, claimed.map(|it| it.root))?;
        }
        let corpus = Corpus::open(&dir)?;
        let has_root = claimed.is_none_or(|it| it.root == corpus.manifest().root);
        let difference = if !is_wanted(corpus.manifest()) {
            let hint = if is_raw { OTHER_OPTIONS } else { "" };
            format!("{name} does not have the tokens that the manifest names{hint}")
        } else if let Err(error) = corpus.verify(&|_| {}) {
            // A run need not read every token.
            one_line(&error)
        } else if !has_root && !is_raw {
            format!("{name} has the right tokens, but another root, {ROOT}")
        } else {
            if !has_root {
                self.report.unchecked_parts.push(format!("the dataset's root, {ROOT}"));
            }
            return Ok(Some(dir));
        };
        self.report.differences.push(difference);
        Ok(None)
    }

    /// The dataset of the built-in stories, for a run that names no data.
    fn find_stories(&self, is_wanted: impl Fn(&Manifest) -> bool) -> Result<PathBuf, Error> {
        let vocab = self.config.model.dims()?.vocab;
        let stories = prepare_stories(&self.scratch.path(), vocab, self.config.train.seq_len).ok();
        let reason = "name the files or the dataset that the model was trained on";
        stories
            .filter(|dir| Manifest::load(dir).is_ok_and(|found| is_wanted(&found)))
            .ok_or_else(|| Error::invalid("--data", reason))
    }

    /// Prepares raw files into `out` as `train` does. A run does not record whether its vocabulary
    /// size and its sequence length were given or followed from the text, so this tries both. Two
    /// of these recipes may give the same tokens, and only one has the claimed `root`.
    fn prepare(
        &self,
        inputs: &[PathBuf],
        out: &Path,
        is_wanted: impl Fn(&Manifest) -> bool,
        root: Option<Hash>,
    ) -> Result<(), Error> {
        progress::note(format_args!("preparing {}", names(inputs)));
        let vocab = self.config.model.vocab.filter(|_| self.tokenizer.is_none());
        let mut outcome = Ok(());
        let mut has_tokens = false;
        for vocab in [None].into_iter().chain(vocab.map(Some)) {
            for seq_len in [None, Some(self.config.train.seq_len)] {
                let options = options_for_text(self.tokenizer.clone(), vocab, seq_len);
                let draft = out.with_extension("draft");
                match data::prepare(inputs, &draft, &options, &|_| {}) {
                    Ok(found) if has_tokens && !is_wanted(&found) => files::remove_dir(&draft)?,
                    Ok(found) => {
                        files::replace_dir(&draft, out)?;
                        has_tokens = is_wanted(&found);
                        if has_tokens && root.is_none_or(|root| root == found.root) {
                            return Ok(());
                        }
                    }
                    Err(error) => outcome = outcome.and(Err(error.into())),
                }
            }
        }
        if out.exists() { Ok(()) } else { outcome }
    }
}

fn check_arguments(run: &RunOrigin, options: &ExportAuditOptions) -> Result<(), Error> {
    if options.from.is_some() && run.parent_state().is_none() {
        return Err(Error::invalid("--from", "the run began with random weights; leave it out"));
    }
    let reason = match (run.dataset_weights.len(), options.data.len()) {
        (needed @ 2.., given) if given != needed => {
            format!("the run has a mixture of {needed} datasets; name each of them, in order")
        }
        _ => return Ok(()),
    };
    Err(Error::invalid("--data", reason))
}

/// Refuses sizes that only a hostile manifest has. The placement checks the trainer's memory later.
fn check_sizes(audit: &ExportAudit, config: &RunConfig) -> Result<(), Error> {
    let sizes = audit.manifest.files.values().map(|file| file.size_bytes);
    let dims = config.model.dims()?;
    let weights = dims.parameters();
    let batch_bytes = config.train.batch_tokens().saturating_mul(BATCH_BYTES_PER_TOKEN);
    // An adapter comes without the weights, whose size the parent confirms.
    if dims.lora.is_none() && weights > sizes.fold(0, u64::saturating_add) {
        Err(Error::invalid(SETTINGS, format!("the files cannot hold {weights} weights")))
    } else if parallel::available_bytes().is_some_and(|free| free < batch_bytes) {
        Err(Error::invalid(SETTINGS, "the tokens of one batch do not fit in memory"))
    } else {
        Ok(())
    }
}

/// Inputs, targets and losses, in vectors that grow by doubling.
const BATCH_BYTES_PER_TOKEN: u64 = 32;
const SETTINGS: &str = "the manifest's settings";
const ROOT: &str = "which also covers the names and licenses of the original files";
const OTHER_OPTIONS: &str = ". Name files in the order in which `train` got them. If they were \
                             prepared with other options, name the prepared dataset";
