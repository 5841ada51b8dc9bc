//! Turns a manifest's settings, and the auditor's text and parent model, into a run.

use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_base::naming;
use neuroshard_data::{Dataset, InputList, WeightedDir};
use neuroshard_train::train::Parent;
use neuroshard_train::train::provenance::RunOrigin;
use neuroshard_train::{checkpoint, parallel};
use serde::{Deserialize, Serialize};

use super::ExportAudit;
use super::settings::{ParentShape, report_settings};
use super::unrecorded::UnrecordedData;
use crate::config::RunConfig;
use crate::job::audit::{ClaimedDataset, check_datasets, find_parent, report_reading};
use crate::job::data::likely_options;
use crate::job::model::ConvertedRun;
use crate::job::{
    AuditReport, Error, Model, ModelError, ModelOptions, NamedInputs, TOKENIZER_FILE, check_vocab,
    plan_for, tokenizer_file,
};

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
    audit: &'a ExportAudit,
    run: &'a RunOrigin,
    named: &'a NamedInputs,
    config: RunConfig,
    parent: Option<Model>,
    parent_tokenizer: Option<PathBuf>,
    scratch: ConvertedRun,
    /// The last checkpoint of each size that has been handed out.
    replayed: Vec<PathBuf>,
}

impl<'a> InputSearch<'a> {
    pub fn new(
        audit: &'a ExportAudit,
        run: &'a RunOrigin,
        named: &'a NamedInputs,
    ) -> Result<Self, Error> {
        let config = read_settings(audit, run)?;
        if named.from.is_some() && run.parent_state().is_none() {
            return Err(Error::invalid(
                &naming::named("from"),
                "the run began with random weights; leave it out",
            ));
        }
        let scratch = ConvertedRun::create()?;
        let replayed = Vec::new();
        let (parent, parent_tokenizer) = (None, None);
        Ok(Self { audit, run, named, config, parent, parent_tokenizer, scratch, replayed })
    }

    /// Reports the inputs and the author's choices. Returns whether all inputs are there.
    pub fn find(&mut self, report: &mut AuditReport) -> Result<bool, Error> {
        self.open_parent(report)?;
        // The datasets probably need its tokenizer.
        if self.parent.is_none() && self.run.parent_state().is_some() {
            if self.named.data.is_empty() {
                report.on_authors_word("the text", naming::named("data").with("TEXT"));
            }
            return Ok(false);
        }
        if !self.find_datasets(report)? {
            return Ok(false);
        }
        self.report_choices(&Dataset::open(&self.config.data)?, report)?;
        Ok(true)
    }

    /// The inputs for the next of the run's [sizes](RunOrigin::sizes), once the one before has been
    /// replayed. `None` if they are not those of its log. The report then says why.
    pub fn next_size(
        &mut self,
        size: &RunOrigin,
        report: &mut AuditReport,
    ) -> Result<Option<ReplayInputs>, Error> {
        let mut config = self.settings_of(size)?;
        config.run.dir = self.temporary(format!("size-{}", self.replayed.len()));
        let dataset = Dataset::open(&config.data)?;
        let mut plan = plan_for(&config, &dataset)?;
        let parent = match self.replayed.last() {
            Some(smaller) => Some(smaller.clone()),
            None => {
                // It is converted as it was for the run.
                let convert = |model: &Model| model.to_checkpoint(&self.temporary("parent"));
                self.parent.as_ref().map(convert).transpose()?
            }
        };
        if let Some(path) = &parent {
            let mut found = Parent::new(&checkpoint::Manifest::read(path)?, &plan);
            // No job has trained an imported model. Its plan has only the defaults of whichever
            // release converted it, and no step depends on them.
            if self.parent.as_ref().is_some_and(Model::is_hugging_face) {
                found.plan = size.parent_state().map_or(found.plan, |claimed| claimed.plan);
            }
            plan = plan.with_parent(found);
        }
        let head = &size.log.head;
        let differences = plan.differences(&head.plan, head.plan_hash);
        if !differences.is_empty() {
            report.different("the run of the log", differences.join("; "));
            return Ok(None);
        }
        check_vocab(plan.dims.vocab, &dataset)?;
        if let Some(unneeded) = self.replayed.len().checked_sub(2) {
            files::remove_dir(&self.temporary(format!("size-{unneeded}")))?;
        }
        let checkpoints = RunDir::new(&config.run.dir).checkpoints();
        self.replayed.push(checkpoint::path_for_step(&checkpoints, size.step));
        Ok(Some(ReplayInputs { config: config.with_absolute_paths().to_toml()?, parent }))
    }

    /// The settings of one size, on the auditor's datasets.
    fn settings_of(&self, size: &RunOrigin) -> Result<RunConfig, Error> {
        Ok(RunConfig { data: self.config.data.clone(), ..read_settings(self.audit, size)? })
    }

    /// Opens the parent, if the run has one and somebody names it.
    fn open_parent(&mut self, report: &mut AuditReport) -> Result<(), Error> {
        let Some(Parent { step, .. }) = self.run.parent_state() else {
            report.fact("start", "random weights");
            return Ok(());
        };
        let Some(name) = find_parent(self.named, self.run.parent.as_deref(), report)? else {
            return Ok(());
        };
        let member_weights = crate::job::MemberWeights::for_parent(&self.audit.manifest.lineage);
        let options = ModelOptions { step: Some(step), member_weights, ..ModelOptions::default() };
        self.parent = match Model::open_as_recorded(&name, &options) {
            Err(ModelError::NoSuchStep(..)) => {
                let needed = match step {
                    0 => "an export or a Hugging Face model".to_owned(),
                    _ => format!("the checkpoint of step {step} of another run"),
                };
                let mut reason =
                    format!("the run began with {needed}, not with {}", name.display());
                if step > 0 {
                    reason += "; the run that was exported may have it in its parent-state";
                }
                return Err(Error::invalid(&naming::named("from"), reason));
            }
            opened => Some(opened?),
        };
        // The author has chosen among the checkpoints of a run.
        match self.parent.as_ref().is_some_and(Model::is_hugging_face) {
            true => report.fact("start", "the parent"),
            false => report.fact("start", format!("the parent, after its step {step}")),
        }
        // A later checkpoint of the same run has the same tokenizer.
        self.parent_tokenizer = tokenizer_file(&name).ok();
        Ok(())
    }

    /// Puts the datasets into the settings. Returns whether all of them are there.
    fn find_datasets(&mut self, report: &mut AuditReport) -> Result<bool, Error> {
        let RunOrigin { datasets, dataset_weights, .. } = self.run;
        if datasets.is_empty() {
            let own = self.audit.export.location.path().join(TOKENIZER_FILE);
            let tokenizers =
                self.parent_tokenizer.iter().chain(&self.named.tokenizer).chain([&own]);
            let search = UnrecordedData {
                run: self.run,
                named: &self.named.data,
                preparations: likely_options(&self.config, tokenizers.cloned()),
                scratch: self.temporary("data"),
            };
            let Some(sources) = search.find(report)? else { return Ok(false) };
            self.config.data.mixture = sources;
            return Ok(true);
        }
        let location = &self.audit.export.location;
        let path = location.input_lists_path();
        let stored = location.read_input_lists(&self.audit.manifest)?;
        let lists = datasets.iter().map(|it| stored.parse(&it.recipe, &path));
        let Some(lists) = lists.collect::<Result<Option<Vec<_>>, _>>()? else {
            let why = format!("{} is missing, or lacks their inputs", path.display());
            report.not_checked("the datasets", why, None);
            return Ok(false);
        };
        InputList::check_mixture(&lists)?;
        let copy = Some(location.path());
        let claimed = datasets.iter().zip(&lists).map(|(it, list)| ClaimedDataset {
            recipe: &it.recipe,
            list,
            root: it.root,
            copy,
        });
        let claimed = Vec::from_iter(claimed);
        let tokenizer = self.parent_tokenizer.as_deref();
        let dirs =
            check_datasets(self.named, &claimed, tokenizer, &self.temporary("data"), report)?;
        let sources = dirs.into_iter().zip(dataset_weights);
        let sources = sources.filter_map(|(dir, &weight)| Some(WeightedDir { dir: dir?, weight }));
        self.config.data.mixture = sources.collect();
        Ok(self.config.data.mixture.len() == datasets.len())
    }

    fn report_choices(&self, dataset: &Dataset, report: &mut AuditReport) -> Result<(), Error> {
        let Self { run, config, .. } = self;
        let total = (run.step - run.first_step()).saturating_mul(config.train.batch_tokens());
        let total_weight: u128 = run.dataset_weights.iter().copied().map(u128::from).sum();
        for (index, (corpus, &weight)) in dataset.corpora().zip(&run.dataset_weights).enumerate() {
            let tokens = u128::from(total) * u128::from(weight) / total_weight;
            report_reading(index, corpus.manifest(), tokens as u64, total, report);
        }
        // The order of the data depends on these very numbers, and not only on their ratios.
        if run.dataset_weights != [1] {
            report.fact("mixture", format!("weights {:?}", run.dataset_weights));
        }
        self.audit.check_adapter_base(&config.model.dims()?, self.parent.as_ref(), report)?;
        let shape = |model: &Model| -> Result<_, Error> {
            Ok(ParentShape { dims: *model.dims(), context: model.context_length()? })
        };
        let parent = self.parent.as_ref().map(shape).transpose()?;
        for size in run.sizes() {
            if size.parent_state() != run.parent_state() {
                report.fact("growth", format!("after step {}, to this model:", size.first_step()));
            }
            report_settings(&self.settings_of(&size)?, size.step, parent.as_ref(), report)?;
        }
        Ok(())
    }

    fn temporary(&self, name: impl AsRef<Path>) -> PathBuf {
        self.scratch.path().with_file_name(name.as_ref())
    }
}

/// The settings of `run`. Refuses sizes that only a hostile manifest has. The placement checks the
/// trainer's memory later.
fn read_settings(audit: &ExportAudit, run: &RunOrigin) -> Result<RunConfig, Error> {
    let lines = run.settings.iter().map(|(key, value)| format!("{key} = {value}\n"));
    let config = RunConfig::from_text(SETTINGS, &String::from_iter(lines), &[])?;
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
        Ok(config)
    }
}

/// Inputs, targets and losses, in vectors that grow by doubling.
const BATCH_BYTES_PER_TOKEN: u64 = 32;
const SETTINGS: &str = "the manifest's settings";
