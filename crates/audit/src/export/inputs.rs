//! Turns a manifest's settings, and the auditor's text and parent model, into a run.

use std::path::{Path, PathBuf};

use neuroshard_base::metrics::RunDir;
use neuroshard_base::{files, naming};
use neuroshard_data as data;
use neuroshard_data::{Dataset, InputList, WeightedDir};
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::SavedCheckpoint;
use neuroshard_run::config::RunConfig;
use neuroshard_run::job::{
    ConvertedRun, Error, MemberWeights, Model, ModelError, ModelOptions, ModelSource,
    TOKENIZER_FILE, check_vocab, likely_options, plan_for, tokenizer_file,
};
use neuroshard_train::Parent;
use neuroshard_train::parallel;
use neuroshard_train::provenance::{ExportFormat, RunOrigin, Stage};
use serde::{Deserialize, Serialize};

use super::ExportAudit;
use super::settings::{ParentShape, report_settings};
use super::stages::{StageDatasets, stages_before};
use super::unrecorded::UnrecordedData;
use crate::{
    AuditReport, ClaimedDataset, NamedInputs, check_datasets, find_parent, report_reading,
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
    /// How many stages lead to the auditor's parent.
    pub skipped: usize,
    /// The others.
    stages: Vec<Stage>,
    /// Their settings and, once those are found, their datasets.
    configs: Vec<RunConfig>,
    parent: Option<Model>,
    parent_tokenizer: Option<PathBuf>,
    scratch: ConvertedRun,
    /// The last checkpoint of each stage that has been handed out.
    replayed: Vec<PathBuf>,
}

impl<'a> InputSearch<'a> {
    pub fn new(
        audit: &'a ExportAudit,
        run: &'a RunOrigin,
        named: &'a NamedInputs,
    ) -> Result<Self, Error> {
        let mut stages = run.stages();
        let skipped = stages_before(named.from.as_deref(), &stages);
        let stages = stages.split_off(skipped);
        let read = |stage: &Stage| read_settings(audit, stage, stage.log.head != run.log.head);
        let configs = stages.iter().map(read).collect::<Result<_, _>>()?;
        if named.from.is_some() && stages[0].parent_state().is_none() {
            return Err(Error::invalid(
                &naming::named("from"),
                "the run began with random weights; leave it out",
            ));
        }
        let scratch = ConvertedRun::create()?;
        let replayed = Vec::new();
        let (parent, parent_tokenizer) = (None, None);
        Ok(Self {
            audit,
            run,
            named,
            skipped,
            stages,
            configs,
            parent,
            parent_tokenizer,
            scratch,
            replayed,
        })
    }

    /// Reports the inputs and the author's choices. Returns whether all inputs are there.
    pub fn find(&mut self, report: &mut AuditReport) -> Result<bool, Error> {
        self.open_parent(report)?;
        // The datasets probably need its tokenizer.
        if self.parent.is_none() && self.stages[0].parent_state().is_some() {
            if self.named.data.is_empty() {
                report.on_authors_word("the text", naming::named("data").with("TEXT"));
            }
            return Ok(false);
        }
        if !self.find_datasets(report)? {
            return Ok(false);
        }
        self.report_reading(report)?;
        self.report_choices(report)?;
        Ok(true)
    }

    /// The datasets of all stages that are replayed.
    pub fn datasets(&self) -> Vec<&Path> {
        self.configs.iter().flat_map(|config| config.data.dirs()).collect()
    }

    /// The inputs for the next stage, once the one before has been replayed. `None` if they are not
    /// those of its log. The report then says why.
    pub fn next_stage(&mut self, report: &mut AuditReport) -> Result<Option<ReplayInputs>, Error> {
        let index = self.replayed.len();
        let stage = &self.stages[index];
        let mut config = self.configs[index].clone();
        config.run.dir = self.temporary(format!("stage-{index}"));
        let dataset = Dataset::open(&config.data)?;
        let mut plan = plan_for(&config, &dataset)?;
        let parent = match self.replayed.last() {
            Some(earlier) => Some(earlier.clone()),
            None => {
                // It is converted as it was for the run.
                let convert = |model: &Model| model.to_checkpoint(&self.temporary("parent"));
                self.parent.as_ref().map(convert).transpose()?
            }
        };
        if let Some(path) = &parent {
            plan = plan.after(&SavedCheckpoint::open_groups(path, &[])?)?;
        }
        // No job has trained an imported model. Its plan has only the defaults of whichever
        // release converted it, and no step depends on them. The same holds for a federation's
        // model, whose plan also names the corpora of today.
        if let (0, Some(found), Some(claimed)) = (index, plan.parent, stage.parent_state())
            && self.parent.as_ref().is_some_and(|it| it.is_hugging_face() || it.rounds().is_some())
        {
            plan = plan.with_parent(Parent { plan: claimed.plan, ..found });
        }
        let head = &stage.log.head;
        let differences = plan.differences(&head.plan, head.plan_hash);
        if !differences.is_empty() {
            report.different("the run of the log", differences.join("; "));
            return Ok(None);
        }
        check_vocab(plan.dims.vocab, &dataset)?;
        if let Some(unneeded) = index.checked_sub(2) {
            files::remove_dir(&self.temporary(format!("stage-{unneeded}")))?;
        }
        let checkpoints = RunDir::new(&config.run.dir).checkpoints();
        self.replayed.push(checkpoint::path_for_step(&checkpoints, stage.step));
        Ok(Some(ReplayInputs { config: config.with_absolute_paths().to_toml()?, parent }))
    }

    /// Opens the parent, if the run has one and somebody names it.
    fn open_parent(&mut self, report: &mut AuditReport) -> Result<(), Error> {
        let Some(Parent { step, .. }) = self.stages[0].parent_state() else {
            report.fact("start", "random weights");
            return Ok(());
        };
        let claimed = self.run.parent.as_deref().filter(|_| self.skipped == 0);
        let rounds = self.run.parent_rounds.filter(|_| self.skipped == 0);
        let federation = rounds.map(|it| format!("a federation's model after {it} rounds"));
        if let Some(model) = federation.as_ref().filter(|_| self.named.from.is_none()) {
            report.fact("start", format!("{model}, which is in that federation's archive"));
        }
        let Some(name) = find_parent(self.named, claimed, report)? else { return Ok(()) };
        if let Some(model) = federation
            && !matches!(ModelSource::resolve(&name)?, ModelSource::Member)
        {
            let reason = format!(
                "the first stage began with {model}; name that federation's archive, or a member"
            );
            return Err(Error::invalid(&naming::named("from"), reason));
        }
        let member_weights = MemberWeights::AfterRounds(rounds);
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
        let is_import = self.parent.as_ref().is_some_and(Model::is_hugging_face);
        match self.parent.as_ref().and_then(Model::rounds) {
            Some(rounds) => report.fact("start", format!("the parent, after {rounds} rounds")),
            None if is_import => report.fact("start", "the parent"),
            None => report.fact("start", format!("the parent, after its step {step}")),
        }
        // A later checkpoint of the same run has the same tokenizer.
        self.parent_tokenizer = tokenizer_file(&name).ok();
        Ok(())
    }

    /// Puts the datasets into the settings. Returns whether all of them are there.
    fn find_datasets(&mut self, report: &mut AuditReport) -> Result<bool, Error> {
        if self.stages.iter().any(|stage| stage.datasets.is_empty()) {
            return self.find_unrecorded(report);
        }
        let StageDatasets { all: datasets, of_stage } = StageDatasets::new(&self.stages);
        let location = &self.audit.export.location;
        let path = location.input_lists_path();
        let stored = location.read_input_lists(&self.audit.manifest)?;
        let lists = datasets.iter().map(|it| stored.parse(&it.recipe, &path));
        let Some(lists) = lists.collect::<Result<Option<Vec<_>>, _>>()? else {
            let why = format!("{} is missing, or lacks their inputs", path.display());
            report.not_checked("the datasets", why, None);
            return Ok(false);
        };
        for indices in &of_stage {
            InputList::check_mixture(&Vec::from_iter(indices.iter().map(|&it| lists[it].clone())))?;
        }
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
        let Some(dirs) = dirs.into_iter().collect::<Option<Vec<_>>>() else { return Ok(false) };
        for ((config, stage), indices) in self.configs.iter_mut().zip(&self.stages).zip(of_stage) {
            let source =
                |(index, &weight): (usize, _)| WeightedDir { dir: dirs[index].clone(), weight };
            let sources = indices.into_iter().zip(&stage.dataset_weights);
            config.data.mixture = sources.map(source).collect();
        }
        Ok(true)
    }

    /// The same if the manifest lacks their recipes.
    fn find_unrecorded(&mut self, report: &mut AuditReport) -> Result<bool, Error> {
        if self.stages.iter().any(|stage| stage.planned("data") != self.run.planned("data")) {
            let why = "the manifest lacks the recipes of a stage";
            let parent = naming::named("from").with("RUN");
            report.not_checked("the datasets", why, Some(parent.to_string()));
            return Ok(false);
        }
        let own = self.audit.export.location.path().join(TOKENIZER_FILE);
        let tokenizers = self.parent_tokenizer.iter().chain(&self.named.tokenizer).chain([&own]);
        let search = UnrecordedData {
            run: self.run,
            named: &self.named.data,
            preparations: likely_options(&self.configs[0], tokenizers.cloned()),
            scratch: self.temporary("data"),
        };
        let Some(sources) = search.find(report)? else { return Ok(false) };
        for config in &mut self.configs {
            config.data.mixture.clone_from(&sources);
        }
        Ok(true)
    }

    /// Reports how much of each dataset the stages have read together.
    fn report_reading(&self, report: &mut AuditReport) -> Result<(), Error> {
        let mut read: Vec<(&Path, u64)> = Vec::new();
        for (stage, config) in self.stages.iter().zip(&self.configs) {
            for (dir, tokens) in config.data.dirs().zip(stage.dataset_tokens()) {
                match read.iter_mut().find(|(known, _)| *known == dir) {
                    Some((_, sum)) => *sum = sum.saturating_add(tokens),
                    None => read.push((dir, tokens)),
                }
            }
        }
        let total = read.iter().map(|(_, tokens)| *tokens).fold(0, u64::saturating_add);
        for (index, (dir, tokens)) in read.into_iter().enumerate() {
            report_reading(index, &data::Manifest::load(dir)?, tokens, total, report);
        }
        Ok(())
    }

    fn report_choices(&self, report: &mut AuditReport) -> Result<(), Error> {
        let [first, last] = [0, self.configs.len() - 1].map(|it| self.configs[it].model.dims());
        // A stage without an adapter has changed the base itself.
        let has_adapter = first?.lora.is_some();
        let base = self.parent.as_ref().filter(|_| has_adapter);
        self.audit.check_adapter_base(&last?, base, report)?;
        let shape = |model: &Model| -> Result<_, Error> {
            Ok(ParentShape { dims: *model.dims(), context: model.context_length()? })
        };
        let parent = self.parent.as_ref().map(shape).transpose()?;
        let datasets = StageDatasets::new(&self.stages);
        let count = self.skipped + self.stages.len();
        for (index, (stage, config)) in self.stages.iter().zip(&self.configs).enumerate() {
            let weights = &stage.dataset_weights;
            if count > 1 {
                let number = self.skipped + index + 1;
                report.fact(
                    "stage",
                    format!("{number} of {count}, after step {}", stage.first_step()),
                );
            }
            // The order of the data depends on these very numbers, and not only on their ratios.
            if self.stages.len() > 1 && datasets.all.len() > 1 {
                let numbers = Vec::from_iter(datasets.of_stage[index].iter().map(|it| it + 1));
                report.fact("mixture", format!("datasets {numbers:?}, weights {weights:?}"));
            } else if *weights != [1] {
                report.fact("mixture", format!("weights {weights:?}"));
            }
            report_settings(config, stage.step, parent.as_ref(), report)?;
        }
        Ok(())
    }

    fn temporary(&self, name: impl AsRef<Path>) -> PathBuf {
        self.scratch.path().with_file_name(name.as_ref())
    }
}

/// The settings of `stage`. Refuses sizes that only a hostile manifest has. The placement checks
/// the trainer's memory later.
fn read_settings(audit: &ExportAudit, stage: &Stage, is_earlier: bool) -> Result<RunConfig, Error> {
    let lines = stage.settings.iter().map(|(key, value)| format!("{key} = {value}\n"));
    let config = RunConfig::from_text(SETTINGS, &String::from_iter(lines), &[])?;
    let sizes = audit.manifest.files.values().map(|file| file.size_bytes);
    let dims = config.model.dims()?;
    let weights = dims.parameters();
    let batch_bytes = config.train.batch_tokens().saturating_mul(BATCH_BYTES_PER_TOKEN);
    // An adapter comes without the weights, whose size the parent confirms.
    let is_base = is_earlier && audit.manifest.export == ExportFormat::Adapter;
    if dims.lora.is_none() && !is_base && weights > sizes.fold(0, u64::saturating_add) {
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
