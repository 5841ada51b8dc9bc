//! Genesis files without a version: those of release 0.9.0, and hand-written ones.
//!
//! Their identity is the hash of a text that 0.9.0 generated from their settings. This is a frozen
//! copy of that text's layout. Members with 0.9.0 also read it, so a file is rewritten in it.

use std::path::PathBuf;

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::diagnostic::{Diagnostic, Section};
use neuroshard_base::format::Error;
use neuroshard_model::Dims;
use toml::{Table, Value};

use super::{ABSENT, MEMBERS, take_number};
use crate::genesis::Genesis;

pub(super) const VERSION: u64 = 1;
pub(super) const ARITHMETIC: u64 = 4;

/// What such a file says besides today's settings.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Unversioned {
    /// `data.synthetic_seed`. Early builds of 0.9.0 wrote it into every file, and later ones into
    /// none. So it also selects the rules of the early builds.
    synthetic_seed: Option<u64>,
    /// Whether the file has that seed and a path, but no dataset hash. Only the path then tells
    /// text from the synthetic language.
    is_dir_hashed: bool,
}

impl Unversioned {
    /// Removes the retired key from a file's tables.
    pub fn take_from(file: &mut Table) -> Result<Self, Error> {
        let has_hash = file.get("federation").is_some_and(|table| table.get("dataset").is_some());
        let Some(Value::Table(data)) = file.get_mut("data") else { return Ok(Self::default()) };
        let synthetic_seed = take_number(data, SYNTHETIC_SEED)?;
        let is_dir_hashed = synthetic_seed.is_some() && data.contains_key("dir") && !has_hash;
        Ok(Self { synthetic_seed, is_dir_hashed })
    }

    /// The path that the hashed text has in place of any real one.
    pub fn hashed_dir(&self) -> Option<PathBuf> {
        self.is_dir_hashed.then(|| "data".into())
    }

    /// The text of the file.
    pub fn write(&self, genesis: &Genesis) -> String {
        let mut genesis = genesis.clone();
        let dir = genesis.data.dir.take().or(self.hashed_dir());
        // The tables contain only numbers and strings, so this cannot fail.
        let mut file = Table::try_from(genesis).unwrap_or_default();
        if let Some(Value::Table(data)) = file.get_mut("data") {
            data.extend(dir.map(|dir| ("dir".into(), dir.to_string_lossy().as_ref().into())));
            data.extend(self.synthetic_seed.map(|it| (SYNTHETIC_SEED.into(), (it as i64).into())));
        }
        write_tables(file)
    }

    pub fn has_synthetic_data(&self, genesis: &Genesis) -> bool {
        let (Some(seed), Ok(dims)) = (self.synthetic_seed, genesis.model.dims()) else {
            return false;
        };
        let Some(dataset) = genesis.federation.dataset else {
            return genesis.federation.data_bundle.is_none() && !self.is_dir_hashed;
        };
        let mut hasher = Hasher::new(Domain::Dataset);
        hasher.update(b"synthetic").update(&2_u32.to_le_bytes());
        hasher.update(&(dims.vocab as u64).to_le_bytes()).update(&seed.to_le_bytes());
        dataset == hasher.finish()
    }

    /// In the early builds, a model gained one layer per 64 of width at every size.
    pub fn next_larger(&self, dims: &Dims) -> Dims {
        let unit = dims.heads / dims.kv_heads * dims.head_dim;
        let layers = (dims.width / unit + (dims.width / unit / 3).max(1)) * unit / 64;
        if self.synthetic_seed.is_some() && dims.layers < layers.max(4) {
            return Dims { layers: layers.max(4).min(2 * dims.layers), ..*dims };
        }
        dims.next_larger()
    }
}

pub(super) fn hash(hashed_text: &str) -> Hash {
    Hash::digest(Domain::Genesis, format!("{ARITHMETIC}\n{hashed_text}").as_bytes())
}

pub(super) fn synthetic_data_error() -> Diagnostic {
    Diagnostic::new(
        "this federation trains on the synthetic language of an older release, which this program \
         cannot generate",
    )
    .with_remedy("use the release that founded it")
    .see(Section::Upgrade)
}

/// Writes the tables of [`LAYOUT`] in its order, and then any others by name.
pub(super) fn write_tables(mut file: Table) -> String {
    let mut blocks = Vec::new();
    for (name, keys) in LAYOUT {
        if let Some(section) = file.remove(name) {
            write_section(name, keys, section, &mut blocks);
        }
    }
    for (name, section) in sorted(file) {
        write_section(&name, "", section, &mut blocks);
    }
    blocks.join("\n")
}

fn write_section(name: &str, keys: &str, section: Value, blocks: &mut Vec<String>) {
    let (header, tables) = match section {
        Value::Array(tables) => (format!("[[{name}]]"), tables),
        table => (format!("[{name}]"), vec![table]),
    };
    for table in tables {
        let Value::Table(mut table) = table else { continue };
        let mut block = format!("{header}\n");
        let mut nested = Vec::new();
        for key in keys.split_whitespace() {
            match table.remove(key) {
                Some(inner @ Value::Table(_)) => nested.push((format!("{name}.{key}"), inner)),
                Some(value) => block += &format!("{key} = {}\n", write_value(&value)),
                None => {}
            }
        }
        // A later setting is part of the identity only where it makes a difference.
        table.retain(|key, value| ABSENT.get(name).and_then(|it| it.get(key)) != Some(value));
        if keys.is_empty() && table.is_empty() {
            continue;
        }
        for (key, value) in sorted(table) {
            block += &format!("{key} = {}\n", write_value(&value));
        }
        blocks.push(block);
        for (name, inner) in nested {
            write_section(&name, NESTED_KEYS, inner, blocks);
        }
    }
}

fn write_value(value: &Value) -> String {
    match value {
        Value::Float(number) if number.fract() == 0.0 => format!("{number}.0"),
        Value::Float(number) => number.to_string().to_lowercase(),
        Value::Array(values) => {
            format!("[{}]", Vec::from_iter(values.iter().map(write_value)).join(", "))
        }
        Value::Table(table) => {
            let entry = |(key, value): (String, Value)| format!("{key} = {}", write_value(&value));
            let entries = Vec::from_iter(sorted(table.clone()).into_iter().map(entry));
            format!("{{ {} }}", entries.join(", "))
        }
        other => other.to_string(),
    }
}

fn sorted(table: Table) -> Vec<(String, Value)> {
    let mut entries = Vec::from_iter(table);
    entries.sort_by(|a, b| a.0.cmp(&b.0));
    entries
}

const SYNTHETIC_SEED: &str = "synthetic_seed";
/// The tables and their keys. It never changes. To retire a key, keep it in [`Unversioned`].
const LAYOUT: [(&str, &str); 14] = [
    (
        "federation",
        "name seed dataset data_bundle initial_weights model_files volunteer_totals tokens \
         byzantine_fraction max_members span_steps snapshot_rounds restore_points slowest_round_s \
         round_s max_growths growth_rounds audit_percent draw_window_s audit_window_s",
    ),
    (
        "model",
        "preset width layers heads kv_heads head_dim ffn vocab tied recompute norm_eps rope_base \
         rope_type rope_factor rope_original_positions rope_low_freq_factor rope_high_freq_factor \
         rope_attention_factor rope_truncate qkv_bias qk_norm cut_every lora_rank lora_alpha \
         lora_tokens lora_base",
    ),
    ("data", "dir mixture validation synthetic_seed"),
    ("numerics", "profile"),
    ("parallel", "shards stages zero memory_gib compare_every oversubscribe bind device_link"),
    (
        "train",
        "steps tokens stop_after seq_len batch_sequences micro_batch_sequences eval_every \
         eval_sequences sample_every checkpoint_every checkpoint_every_s keep_checkpoints \
         export_every keep_exports wall_clock_s guard_deviations guard_after",
    ),
    (
        "optim",
        "kind lr embedding_lr_factor embedding_scale query_key_lr_factor lora_a_lr_factor \
         newton_schulz_steps muon_momentum betas eps weight_decay clip schedule warmup_steps \
         min_lr decay_steps finetune_from",
    ),
    ("privacy", "epsilon delta clip noise"),
    ("outer", "inner_steps lr momentum overlap_steps"),
    ("codec", "kind"),
    ("aggregate", "rule clip"),
    ("economy", "round_pay uptime_pay dataset_percent transfer_fee"),
    (MEMBERS, "name key votes shares addresses private"),
    ("balances", ""),
];
/// Of the tables inside `[federation]`.
const NESTED_KEYS: &str = "hash size_bytes updates public_updates";
