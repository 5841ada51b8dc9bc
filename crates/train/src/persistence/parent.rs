//! The checkpoint of another run that a run started from. It is part of the job: the same settings
//! with a different parent are a different job.

use std::collections::BTreeMap;

use neuroshard_base::crypto::Hash;
use neuroshard_base::format::json_in_order;
use neuroshard_data::ReadPositions;
use neuroshard_formats::checkpoint::Manifest;
use neuroshard_model::{Dims, Growth};
use serde::{Deserialize, Serialize};

use crate::Plan;

/// The starting point of a run that began with `train --from`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Parent {
    /// Hash of the plan of the other run.
    pub plan: Hash,
    /// Hash of the state that this run began with.
    pub state: Hash,
    /// Optimizer steps that were done then.
    pub step: u64,
    /// Position in the order of its mixture at which this run begins.
    pub next_sequence: u64,
    /// Tokens that were trained on until then.
    pub tokens: u64,
    /// The parent's model, if this run's is larger.
    pub model: Option<Dims>,
}

impl Parent {
    /// The key under which the settings of a plan have its [`ReadPositions`], if there are any.
    pub(crate) const POSITIONS_KEY: &str = "parent.positions";

    /// The parent of a run with `plan` that starts from the checkpoint of `manifest`. Another order
    /// of the sequences begins at its position 0. [`Plan::after`] then adds where each dataset
    /// stands.
    pub fn new(manifest: &Manifest, plan: &Plan) -> Self {
        let then = &manifest.plan;
        let same_order = Self::has_same_order(manifest, plan);
        let progress = &manifest.progress;
        let number = |key| then.get(key).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        // A stranger's manifest can hold any numbers.
        let tokens_per_step =
            number("train.batch_sequences").saturating_mul(number("train.seq_len"));
        let (before, tokens) = Self::from_settings(then).map_or((0, 0), |p| (p.step, p.tokens));
        let own_tokens = progress.step.saturating_sub(before).saturating_mul(tokens_per_step);
        Self {
            plan: manifest.plan_hash,
            state: manifest.state_hash,
            step: progress.step,
            next_sequence: if same_order { progress.next_sequence } else { 0 },
            tokens: tokens.saturating_add(own_tokens),
            model: serde_json::from_value(manifest.model.clone())
                .ok()
                .filter(|model: &Dims| !model.has_shape_of(&plan.dims)),
        }
    }

    /// Whether `plan` has the mixture, the seed and the sequence length of that checkpoint.
    pub(crate) fn has_same_order(manifest: &Manifest, plan: &Plan) -> bool {
        ORDER_OF_DATA.iter().all(|key| manifest.plan.get(*key) == plan.hashed_settings.get(*key))
    }

    /// The read positions in the settings that the hash of a plan covers.
    pub(crate) fn positions_in(settings: &BTreeMap<String, String>) -> ReadPositions {
        let text = settings.get(Self::POSITIONS_KEY);
        text.and_then(|text| ReadPositions::parse(text)).unwrap_or_default()
    }

    /// The parent in the settings that the hash of a plan covers, if there is one.
    pub fn from_settings(settings: &BTreeMap<String, String>) -> Option<Self> {
        let text = |key: &str| settings.get(&format!("parent.{key}"));
        let number = |key: &str| text(key)?.parse().ok();
        Some(Self {
            plan: text("plan")?.parse().ok()?,
            state: text("state")?.parse().ok()?,
            step: number("step")?,
            next_sequence: number("next_sequence")?,
            tokens: number("tokens")?,
            model: text("model").and_then(|model| serde_json::from_str(model).ok()),
        })
    }

    /// The settings of [`Self::from_settings`].
    pub(crate) fn to_settings(self) -> impl Iterator<Item = (String, String)> {
        let entry = |key: &str, value: String| (format!("parent.{key}"), value);
        let model = self.model.as_ref().map(hashed_text);
        let always = [
            entry("plan", self.plan.to_string()),
            entry("state", self.state.to_string()),
            entry("step", self.step.to_string()),
            entry("next_sequence", self.next_sequence.to_string()),
            entry("tokens", self.tokens.to_string()),
        ];
        always.into_iter().chain(model.map(|model| entry("model", model)))
    }

    /// The growth from the model of that run to one of `dims`, if there is one.
    pub(crate) fn growth(&self, dims: &Dims, seed: u64) -> Option<Growth> {
        Growth::at_step(self.model?, *dims, seed, self.step)
    }
}

/// The model of a parent, as the hash of a job covers it.
fn hashed_text(model: &Dims) -> String {
    const ORDER: &str = "width layers heads kv_heads head_dim ffn vocab tied norm_eps rope_base \
        rope_scaling rope_type factor low_freq_factor high_freq_factor \
        original_max_position_embeddings beta_slow beta_fast attention_factor truncate qkv_bias \
        qk_norm cut_every lora rank alpha base tokens";
    let text = json_in_order(model, &Vec::from_iter(ORDER.split(' ')));
    // It has the digits of an f32, which a JSON value widens.
    let wide = serde_json::json!(model.norm_eps);
    let narrow = serde_json::to_string(&model.norm_eps).unwrap_or_default();
    text.replacen(&format!("\"norm_eps\":{wide},"), &format!("\"norm_eps\":{narrow},"), 1)
}

/// Settings that decide the order of the training sequences.
const ORDER_OF_DATA: [&str; 3] = ["data", "run.seed", "train.seq_len"];
