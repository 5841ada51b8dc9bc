//! Reports the settings of a run: a few always, and all others that are not the default.
//!
//! The defaults are those that `train` derives on one CPU from the few, the datasets and the
//! parent's architecture. So whatever is not printed follows from what is. A parent run's other
//! settings are no defaults here, because its author has chosen them too.

use neuroshard_model as model;
use neuroshard_model::Dims;
use neuroshard_run::config::{Context, GivenSettings, Layer, Origin, RunConfig};
use neuroshard_run::job::Error;
use neuroshard_train::is_part_of_job;

use crate::{AuditReport, changed_values};

/// The model that a run starts from.
pub(super) struct ParentShape {
    pub dims: Dims,
    /// Its context length, in tokens.
    pub context: usize,
}

/// Reports the settings of the run with `config`, which was exported after `step`.
pub(super) fn report_settings(
    config: &RunConfig,
    step: u64,
    parent: Option<&ParentShape>,
    report: &mut AuditReport,
) -> Result<(), Error> {
    let dims = config.model.dims()?;
    let Dims { layers, width, heads, kv_heads, ffn, vocab, lora, .. } = dims;
    // Trained tokens are among the settings below. To train none is a choice too.
    let frozen =
        if lora.is_some_and(|it| it.tokens.is_empty()) { ", embedding frozen" } else { "" };
    let adapter = lora.map(|it| format!(", LoRA of rank {}{frozen}", it.rank)).unwrap_or_default();
    let sizes = format!("layers {layers}, width {width}, heads {heads}, kv_heads {kv_heads}");
    report.fact("model", format!("{sizes}, ffn {ffn}, vocab {vocab}{adapter}"));
    let train = &config.train;
    let batch = format!("{} sequences of {} tokens", train.batch_sequences, train.seq_len);
    report.fact("step", format!("{step} of {}, each with {batch}", train.steps));

    // Either model may be spelled as a preset, or with some keys left out.
    let spell_out = |config: &RunConfig| match config.model.dims() {
        Ok(dims) => RunConfig { model: model::Config::of_dims(&dims), ..config.clone() },
        Err(_) => config.clone(),
    };
    let default = default_settings(config, &dims, parent)?;
    let mut changed = changed_values(&spell_out(config), &spell_out(&default));
    changed.retain(|setting| setting.split('=').next().is_some_and(is_part_of_job));
    let text = if changed.is_empty() { "the defaults".to_owned() } else { changed.join(", ") };
    report.fact("settings", text);
    Ok(())
}

/// The settings of a run that shares with `config` only its datasets and what is always printed.
fn default_settings(
    config: &RunConfig,
    dims: &Dims,
    parent: Option<&ParentShape>,
) -> Result<RunConfig, Error> {
    let Dims { layers, width, heads, kv_heads, ffn, vocab, lora, .. } = *dims;
    let printed = [
        ("train.steps", config.train.steps),
        ("train.batch_sequences", config.train.batch_sequences as u64),
        ("train.seq_len", config.train.seq_len as u64),
        ("model.vocab", vocab as u64),
    ];
    let mut layer = Layer::default();
    for (key, value) in printed {
        layer.insert(key, value);
    }
    let mut given = GivenSettings::from_layer(layer)?;
    given.config.data = config.data.clone();
    let sizes = match parent {
        Some(parent) => model::Config::of_dims(&parent.dims),
        None => model::Config {
            layers: Some(layers),
            width: Some(width),
            heads: Some(heads),
            kv_heads: Some(kv_heads),
            ffn: Some(ffn),
            vocab: Some(vocab),
            ..model::Config::default()
        },
    };
    // The base of an adapter is no choice: the replay compares this hash with the parent's weights.
    let lora_base = lora.and_then(|it| it.base);
    given.config.model = model::Config { lora_rank: lora.map(|it| it.rank), lora_base, ..sizes };
    let origin = parent.map_or(Origin::Random, |it| Origin::Import { positions: it.context });
    // If no such run is valid, the constant defaults remain, and more is printed.
    let derived = given.derive(&Context { origin, ..Context::default() });
    Ok(derived.map_or(given.config, |derived| derived.config))
}
