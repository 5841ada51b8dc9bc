//! [`ClaimedJob`]: what the receipts of a run say about the model in its checkpoints.
//!
//! A state's hashes cover only tensors. A model's output also depends on the settings and the
//! tokenizer in its checkpoint, which anyone can edit and seal again.

use neuroshard_base::error_chain::one_line;
use neuroshard_data::Dataset;
use neuroshard_formats::checkpoint::SavedCheckpoint;
use neuroshard_formats::export::TOKENIZER_FILE;
use neuroshard_run::config::RunConfig;
use neuroshard_run::job::Error;
use neuroshard_train::run_audit::Mismatch;
use neuroshard_train::{ARITHMETIC_KEY, Parent, Plan, SegmentReceiptLog, saved_dims};
use serde_json::json;

/// The job that the first line of the receipts describes.
pub(super) struct ClaimedJob<'a> {
    receipts: &'a SegmentReceiptLog,
    /// The dataset whose hash is in the receipts. That hash covers its tokenizer.
    dataset: Option<&'a Dataset>,
}

impl<'a> ClaimedJob<'a> {
    /// `dataset` is ignored unless it is that of the receipts.
    pub fn new(receipts: &'a SegmentReceiptLog, dataset: Option<&'a Dataset>) -> Self {
        let hash = receipts.head.plan.get("data");
        Self { receipts, dataset: dataset.filter(|it| Some(&it.hash().to_string()) == hash) }
    }

    /// Whether a line of the receipts has the state after `step`.
    pub fn has_receipt(&self, step: u64) -> bool {
        self.index_of(step).is_some()
    }

    /// How the checkpoint that is named after `step` contradicts the receipts. Reads no tensors.
    pub fn compare(&self, saved: &SavedCheckpoint, step: u64) -> Vec<Mismatch> {
        let claimed = self.index_of(step).map(|index| self.receipts.before(index).1);
        let state = claimed.map(|claimed| Mismatch::between(&saved.state_roots(), &claimed));
        let mut all = state.unwrap_or_default();
        match self.compare_model(saved) {
            Ok(differences) => all.extend(differences),
            Err(error) => all.push(Mismatch::Unreadable(one_line(&error))),
        }
        all
    }

    /// What [`Self::compare`] cannot check, although it affects the output of a checkpoint.
    pub fn unchecked_parts(&self) -> Vec<String> {
        let mut parts = Vec::new();
        if self.dataset.is_none() {
            parts.push("the tokenizer: the dataset is not where config.toml says".to_owned());
        }
        let settings = "the chat template, special tokens and generation settings";
        parts.push(format!("{settings}, which receipts do not cover"));
        parts
    }

    fn index_of(&self, step: u64) -> Option<usize> {
        (0..=self.receipts.segments.len()).find(|&index| self.receipts.before(index).0 == step)
    }

    /// A manifest has the settings three times, and inference reads some from each copy.
    fn compare_model(&self, saved: &SavedCheckpoint) -> Result<Vec<Mismatch>, Error> {
        let head = &self.receipts.head;
        let manifest = saved.manifest();
        let config = RunConfig::from_text("its run config", &manifest.config, &[])?;
        let data = head.plan.get("data").and_then(|hash| hash.parse().ok());
        let data = data.ok_or_else(|| Error::invalid("the receipts", "they name no dataset"))?;
        let mut plan = Plan::new(&config.parts(), data)?.with_start_in(&head.plan);
        // Nothing is computed here, so any arithmetic will do.
        plan.hashed_settings.insert(ARITHMETIC_KEY.to_owned(), head.arithmetic.to_string());
        let mut settings = plan.differences(&head.plan, head.plan_hash);
        if settings.is_empty() {
            settings = plan.differences(&manifest.plan, manifest.plan_hash);
        }
        let dims = saved_dims(saved)?;
        if dims != plan.dims {
            let [was, is] = [json!(plan.dims), json!(dims)];
            let keys = [&was, &is].into_iter().filter_map(|it| it.as_object()).flatten();
            let keys = std::collections::BTreeSet::from_iter(keys.map(|(key, _)| key));
            let differing = keys.into_iter().filter(|&key| was[key] != is[key]);
            settings.extend(differing.map(|key| format!("model.{key} is {}", is[key])));
        }
        let mut all = Vec::from_iter(settings.into_iter().map(Mismatch::Setting));
        if let Some(dataset) = self.dataset
            && saved.attachment(TOKENIZER_FILE)?.as_deref() != Some(dataset.tokenizer().json())
        {
            all.push(Mismatch::Tokenizer);
        }
        Ok(all)
    }
}

/// Describes the steps before the first receipt, if there are any. `parent` is the setting
/// `run.parent`, which the receipts do not cover.
pub(crate) fn steps_before_receipts(
    receipts: &SegmentReceiptLog,
    parent: Option<&str>,
) -> Option<String> {
    let step = receipts.head.step;
    let Some(Parent { state, model, .. }) = Parent::from_settings(&receipts.head.plan) else {
        return (step > 0).then(|| format!("{step} steps that have no receipts"));
    };
    let origin = match (step, parent) {
        (0, Some(name)) => format!("the model that the run's config calls {name:?}"),
        (0, None) => "an imported model".to_owned(),
        _ if model.is_some() => format!("a smaller model, up to step {step}"),
        _ => format!("another run, up to step {step}"),
    };
    Some(format!("{origin}, which these receipts do not prove; its state was {state}"))
}
