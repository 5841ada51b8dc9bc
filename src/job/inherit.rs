//! Which settings a run that starts from another one inherits, and which it derives again.
//!
//! It either *continues* the parent's schedule, or *fine-tunes* the parent's model with a schedule
//! of its own (docs/how-to/import-and-export.md, "Fine-tuning").

use std::path::Path;

use neuroshard_data::Dataset;
use neuroshard_train::checkpoint::Manifest;
use neuroshard_train::model::Dims;
use neuroshard_train::optim::Schedule;
use neuroshard_train::train;
use neuroshard_train::train::{Parent, PrivacyStatement};

use super::model::run_of;
use super::{Error, JobConfig};
use crate::config::RunConfig;

/// The settings of a run that starts from a checkpoint.
pub(super) struct Inherited {
    pub config: RunConfig,
    /// The checkpoint's model.
    pub dims: Dims,
    /// The keys that were set explicitly for an ancestor.
    pub chosen: Vec<&'static str>,
}

impl JobConfig {
    /// These settings over those of the checkpoint in `path`.
    pub(super) fn inherit(&self, path: &Path, manifest: &Manifest) -> Result<Inherited, Error> {
        let name = format!("{} (its run config)", path.display());
        let mut parent = RunConfig::from_text(&name, &manifest.config, &[])?;
        if let Some(run) = run_of(path) {
            parent.find_inputs(run);
        }
        if parent.privacy.is_on() || PrivacyStatement::is_in(manifest) {
            return Err(Error::PrivateParent(path.to_owned()));
        }
        let dims: Dims = serde_json::from_value(manifest.model.clone())
            .map_err(|error| Error::invalid("model", format!("in {}: {error}", path.display())))?;
        parent.model.vocab = Some(dims.vocab);
        let done = manifest.progress.step;
        let derived = derived_keys(manifest);
        let mut dropped = self.not_inherited(&parent, &derived)?;
        let load = |parent: &RunConfig, dropped: &[&str]| {
            // A planned growth refers to the parent's model and steps.
            let inherits = |key: &str| !dropped.contains(&key) && !key.starts_with("growth.");
            let file = self.file.as_deref();
            let mut config = RunConfig::load_over(&name, parent, inherits, file, &self.overrides)?;
            // A model keeps its head size when it grows; it must not follow from a new width.
            if !["model.preset", "model.head_dim"].iter().any(|key| config.given.contains(*key)) {
                config.model.head_dim = Some(dims.head_dim);
            }
            Ok::<_, Error>(config)
        };
        let mut config = load(&parent, &dropped)?;
        let grows = config.growth.is_planned() || !config.model.dims()?.has_shape_of(&dims);
        let begins_adapter = dims.lora.is_none() && config.model.dims()?.lora.is_some();
        if done == 0 || begins_adapter || !grows && begins_fine_tuning(&config, &parent, manifest) {
            // Explicit settings of the parent's training do not apply to this run.
            dropped.extend(if done == 0 { &derived[..] } else { &DERIVABLE[..] });
            // New layers need the settings of pretraining, and so do random weights.
            let is_trained = done > 0
                || parent.optim.finetune_from.is_some()
                || !manifest.config.contains(DERIVED);
            parent.optim.finetune_from = (is_trained && !grows).then_some(done);
            let is_length_open = dropped.contains(&"train.steps");
            config = load(&parent, &dropped)?;
            if is_length_open && config.is_length_open() {
                config.train.steps = done + train::Config::default().steps;
            }
            config.fit_to_chats(is_length_open);
            if done == 0
                && Parent::from_settings(&manifest.plan).is_some_and(|it| it.model.is_some())
            {
                config.fit_to_grown(&dims);
            }
        }
        let chosen = DERIVABLE.into_iter().filter(|k| !derived.contains(k) && !dropped.contains(k));
        Ok(Inherited { config, dims, chosen: chosen.collect() })
    }

    /// The keys that not even a run that continues `parent` inherits.
    fn not_inherited(
        &self,
        parent: &RunConfig,
        derived: &[&'static str],
    ) -> Result<Vec<&'static str>, Error> {
        let file = self.file.as_deref();
        let given = |section, key| RunConfig::given_text(file, &self.overrides, section, key);
        let differs = |section, key, old: String| {
            Ok::<_, Error>(given(section, key)?.is_some_and(|new| new != old))
        };
        let mut keys = [&NOT_FROM_PARENT[..], &OF_MACHINE].concat();
        if given("model", "preset")?.is_some() {
            keys.extend(OF_PRESET);
        }
        if differs("optim", "kind", parent.optim.kind.name().into())?
            || differs("model", "lora_rank", parent.model.lora_rank.unwrap_or(0).to_string())?
        {
            keys.push("optim.kind");
            keys.extend(OF_OPTIMIZER);
        }
        if differs("train", "batch_sequences", parent.train.batch_sequences.to_string())?
            || differs("train", "seq_len", parent.train.seq_len.to_string())?
        {
            keys.extend(OF_BATCH.into_iter().filter(|key| derived.contains(key)));
        }
        for (section, key) in NEED_CONSTANT_RATE {
            if given(section, key)?.is_some() && parent.optim.schedule == Schedule::Linear {
                keys.push("optim.schedule");
            }
        }
        Ok(keys)
    }
}

/// Whether a run with `config` leaves the schedule of its trained parent: for chats, or for other
/// data after that schedule has ended.
fn begins_fine_tuning(config: &RunConfig, parent: &RunConfig, manifest: &Manifest) -> bool {
    if config.privacy.is_on() || config.data == parent.data || config.data.first_dir().is_none() {
        return false;
    }
    // The job reports data that cannot be opened.
    let hash = Dataset::open(&config.data, 0).map(|dataset| dataset.hash().to_string());
    let has_ended = manifest.progress.step >= parent.train.steps;
    hash.is_ok_and(|hash| manifest.plan.get("data") != Some(&hash))
        && (has_ended || config.data.chat_manifests().next().is_some())
}

/// The comment in a run's config that lists the settings that were not set explicitly, either for
/// this run or, like `chosen`, for an ancestor.
pub(super) fn derived_comment(config: &RunConfig, chosen: &[&str]) -> String {
    let is_derived = |key: &&str| match *key {
        key if chosen.contains(&key) => false,
        "train.steps" => config.is_length_open(),
        key => !config.given.contains(key),
    };
    format!("{DERIVED}{}\n", DERIVABLE.into_iter().filter(is_derived).collect::<Vec<_>>().join(" "))
}

/// The keys in a checkpoint's [`derived_comment`]. Older ones have none: then an import counts as
/// derived, and a trained run as chosen.
pub(super) fn derived_keys(manifest: &Manifest) -> Vec<&'static str> {
    let listed = manifest.config.lines().find_map(|line| line.strip_prefix(DERIVED));
    let is_derived = |key: &&str| match listed {
        Some(listed) => listed.split(' ').any(|listed| listed == *key),
        None => manifest.progress.step == 0,
    };
    DERIVABLE.into_iter().filter(is_derived).collect()
}

/// The start of [`derived_comment`].
pub(super) const DERIVED: &str = "# Not set explicitly: ";
/// Settings that are fitted to one training job.
const DERIVABLE: [&str; 12] = [
    "optim.betas",
    "optim.decay_steps",
    "optim.embedding_lr_factor",
    "optim.kind",
    "optim.lr",
    "optim.min_lr",
    "optim.newton_schulz_steps",
    "optim.query_key_lr_factor",
    "optim.schedule",
    "optim.warmup_steps",
    "parallel.shards",
    "train.steps",
];
/// Settings that follow from the batch size.
const OF_BATCH: [&str; 3] = ["optim.lr", "optim.min_lr", "parallel.shards"];
/// Settings that a new run does not inherit from its parent.
pub(super) const NOT_FROM_PARENT: [&str; 2] = ["run.dir", "train.stop_after"];
/// Settings for the parent's GPUs, or their absence. The new run may be on another machine.
const OF_MACHINE: [&str; 3] = ["device.kind", "device.index", "device.self_test"];
/// Settings that a new run takes from its preset, if it has one, and not from its parent.
const OF_PRESET: [&str; 6] =
    ["model.width", "model.layers", "model.heads", "model.kv_heads", "model.head_dim", "model.ffn"];
/// Settings with which a new run chooses its own schedule, if its parent's is linear.
const NEED_CONSTANT_RATE: [(&str, &str); 3] =
    [("growth", "at_step"), ("growth", "when_flat"), ("optim", "decay_steps")];
/// Settings whose values suit only one optimizer.
const OF_OPTIMIZER: [&str; 6] = [
    "optim.betas",
    "optim.lr",
    "optim.min_lr",
    "optim.embedding_lr_factor",
    "optim.newton_schulz_steps",
    "optim.query_key_lr_factor",
];
