//! The RoPE settings of `config.json`. transformers 4 has `rope_theta` and `rope_scaling`;
//! transformers 5 has both in `rope_parameters`.

use std::path::Path;

use neuroshard_model::{Dims, RopeScaling, Yarn};
use serde_json::{Map, Value, json};

use super::Error;
use super::model_type::ModelType;
use super::settings::{describe, is_unset, non_null, short_json};

/// The RoPE base, from wherever the `config` at `path` has it.
pub(super) fn base(path: &Path, config: &Map<String, Value>) -> Result<f64, Error> {
    let nested = KEYS.iter().filter_map(|key| config.get(*key)?.as_object());
    let mut bases = Vec::new();
    for value in nested.chain([config]).filter_map(|place| non_null(place, "rope_theta")) {
        let what = format!("rope_theta: {}", short_json(value));
        let invalid = || Error::rejected(path, what, "set the RoPE base to a number");
        bases.push(value.as_f64().ok_or_else(invalid)?);
    }
    if bases.windows(2).any(|pair| pair[0] != pair[1]) {
        let what = format!("rope_theta: {bases:?} in several places");
        return Err(Error::rejected(path, what, KEEP_ONE));
    }
    Ok(bases.first().copied().unwrap_or(DEFAULT_BASE))
}

/// The RoPE scaling of the `config` at `path`. As in transformers, `rope_scaling` overrides
/// `rope_parameters` without scaling.
pub(super) fn scaling(
    path: &Path,
    config: &Map<String, Value>,
) -> Result<Option<RopeScaling>, Error> {
    let [old, new] = KEYS.map(|key| parse_scaling(path, config, key));
    match (old?, new?) {
        (old, None) => Ok(old),
        (old, new) if old == new || non_null(config, KEYS[0]).is_none() => Ok(new),
        _ => Err(Error::rejected(path, "rope_scaling and rope_parameters differ", KEEP_ONE)),
    }
}

/// The scaling under `key`.
fn parse_scaling(
    path: &Path,
    config: &Map<String, Value>,
    key: &str,
) -> Result<Option<RopeScaling>, Error> {
    let Some(value) = non_null(config, key) else { return Ok(None) };
    let reject = |why: String| Error::rejected(path, format!("{key}: {why}"), SUPPORTED);
    let given = value.as_object().ok_or_else(|| reject(short_json(value)))?;
    let kind = rope_type(given);
    let own_keys =
        keys_of(&kind).ok_or_else(|| reject(format!("rope_type {}", short_json(&kind))))?;
    let mut fields = given.clone();
    fields.retain(|_, value| !value.is_null());
    // An object holds the settings of one type of layer.
    let is_unsupported = |(name, value): &(&String, &Value)| {
        value.is_object() || *name == PARTIAL && value.as_f64() != Some(1.0)
    };
    if let Some((name, value)) = fields.iter().find(is_unsupported) {
        return Err(reject(describe(name, value)));
    }
    if kind == "default" {
        return Ok(None);
    }
    fields.retain(|name, _| own_keys.contains(&name.as_str()));
    let positions = listed_positions(config).unwrap_or(0);
    if own_keys.contains(&ORIGINAL) {
        // transformers prefers this key at the top level.
        fields.extend(non_null(config, ORIGINAL).map(|value| (ORIGINAL.into(), value.clone())));
        fields.entry(ORIGINAL).or_insert(positions.into());
    }
    if kind == "yarn" {
        // Python takes a null for false.
        fields.entry("truncate").or_insert(value.get("truncate").is_none().into());
        let is_invalid = |key: &&str| fields.get(*key).is_some_and(|it| !it.is_number());
        if let Some(key) = MSCALES.into_iter().find(is_invalid) {
            return Err(reject(format!("{key} is not a number")));
        }
        complete_yarn(&mut fields, positions);
    }
    fields.insert("rope_type".into(), kind);
    serde_json::from_value(fields.into()).map(Some).map_err(|why| reject(why.to_string()))
}

fn rope_type(fields: &Map<String, Value>) -> Value {
    let given = non_null(fields, "rope_type").or(non_null(fields, "type"));
    given.cloned().unwrap_or_else(|| "default".into())
}

/// The keys that transformers reads for a `rope_type`, if that is supported.
fn keys_of(rope_type: &Value) -> Option<&'static [&'static str]> {
    TYPES.iter().find(|(name, _)| rope_type == name).map(|(_, keys)| *keys)
}

/// The RoPE settings of `config` that have no effect, here or in transformers.
pub(super) fn ignored_settings(config: &Map<String, Value>) -> Vec<String> {
    let mut ignored = Vec::new();
    // Exports have both spellings, and transformers prefers the first.
    let found = KEYS.iter().find_map(|key| Some((key, config.get(*key)?.as_object()?)));
    let Some((key, fields)) = found else { return ignored };
    let own_keys = keys_of(&rope_type(fields)).unwrap_or_default();
    for (name, value) in fields {
        let is_known = own_keys.contains(&name.as_str()) || OF_ALL_TYPES.contains(&name.as_str());
        if !is_known && !is_unset(value) {
            ignored.push(format!("{key}.{}", describe(name, value)));
        }
    }
    ignored
}

/// Adds the defaults of transformers to YaRN's `fields`, for a model with so many `positions`.
fn complete_yarn(fields: &mut Map<String, Value>, positions: u64) {
    let original = fields[ORIGINAL].as_f64().unwrap_or(1.0);
    let factor = fields.entry("factor").or_insert((positions as f64 / original).into());
    let usual = Yarn::new(factor.as_f64().unwrap_or(1.0), 1);
    for (key, turns) in [("beta_slow", usual.beta_slow), ("beta_fast", usual.beta_fast)] {
        if fields.get(key).is_none_or(|it| it.as_f64() == Some(0.0)) {
            fields.insert(key.into(), turns.into());
        }
    }
    let mscales = MSCALES.map(|key| fields.shift_remove(key)?.as_f64().filter(|it| *it != 0.0));
    if let [Some(own), Some(all)] = mscales {
        let ratio = Yarn::magnitude(usual.factor, own) / Yarn::magnitude(usual.factor, all);
        fields.entry("attention_factor").or_insert(ratio.into());
    }
}

fn listed_positions(config: &Map<String, Value>) -> Option<u64> {
    let listed = config.get("max_position_embeddings").and_then(Value::as_u64);
    listed.or_else(|| Some(ModelType::from_config(config)?.positions as u64))
}

/// The context length of the model with this `config`. Qwen's instructions add YaRN without raising
/// `max_position_embeddings`, so the scaled length counts too.
pub(super) fn context_length(config: &Map<String, Value>) -> Option<usize> {
    let listed = usize::try_from(listed_positions(config)?).ok()?;
    Some(match scaling(Path::new(""), config) {
        Ok(Some(RopeScaling::Yarn(yarn))) => {
            let scaled = (yarn.factor * yarn.original_positions as f64).round() as usize;
            listed.max(scaled.min(1 << 30))
        }
        _ => listed,
    })
}

/// Writes the settings of `dims` to `config`, for both versions. Each ignores the other's. Settings
/// that still describe the model keep their spelling.
pub(super) fn write(dims: &Dims, config: &mut Map<String, Value>) {
    let path = Path::new("");
    let is_current = base(path, config).is_ok_and(|it| it == dims.rope_base)
        && scaling(path, config).is_ok_and(|it| it == dims.rope_scaling);
    if !is_current {
        for key in KEYS.into_iter().chain(["rope_theta", ORIGINAL]) {
            config.shift_remove(key);
        }
    }
    let scaling = json!(dims.rope_scaling);
    let mut parameters =
        if scaling.is_null() { json!({ "rope_type": "default" }) } else { scaling.clone() };
    parameters["rope_theta"] = dims.rope_base.into();
    let theta = dims.rope_base.into();
    for (key, value) in [("rope_theta", theta), (KEYS[0], scaling), (KEYS[1], parameters)] {
        if !value.is_null() && non_null(config, key).is_none() {
            config.insert(key.into(), value);
        }
    }
}

/// Each supported `rope_type`, with its own keys.
const TYPES: [(&str, &[&str]); 4] = [
    ("default", &[]),
    ("linear", &["factor"]),
    ("llama3", &["factor", ORIGINAL, "low_freq_factor", "high_freq_factor"]),
    (
        "yarn",
        &[
            "factor",
            ORIGINAL,
            "attention_factor",
            "beta_fast",
            "beta_slow",
            "truncate",
            MSCALES[0],
            MSCALES[1],
        ],
    ),
];
/// The last is a note in the models of YaRN's paper.
const OF_ALL_TYPES: [&str; 5] = ["rope_type", "type", "rope_theta", PARTIAL, "finetuned"];
const PARTIAL: &str = "partial_rotary_factor";
const MSCALES: [&str; 2] = ["mscale", "mscale_all_dim"];
const KEYS: [&str; 2] = ["rope_scaling", "rope_parameters"];
const ORIGINAL: &str = "original_max_position_embeddings";
/// The default of transformers.
const DEFAULT_BASE: f64 = 10_000.0;
const KEEP_ONE: &str = "keep the one that the model was trained with";
const SUPPORTED: &str = "the supported rope_types are default, linear, llama3 and yarn, for \
    whole heads and for all layers alike";
