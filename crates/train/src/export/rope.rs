//! The RoPE settings of `config.json`. transformers 4 has `rope_theta` and `rope_scaling`;
//! transformers 5 has both in `rope_parameters`.

use std::path::Path;

use serde_json::{Map, Value, json};

use super::Error;
use super::unsupported::{non_null, short_json};
use crate::model::{Dims, RopeScaling};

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
    let mut fields = value.as_object().ok_or_else(|| reject(short_json(value)))?.clone();
    fields.retain(|name, value| {
        let is_neutral = name == "partial_rotary_factor" && value.as_f64() == Some(1.0);
        !(value.is_null() || is_neutral || name == "rope_theta")
    });
    let older_name = fields.remove("type");
    let kind = fields.remove("rope_type").or(older_name).unwrap_or("default".into());
    match kind.as_str() {
        Some("default") if fields.is_empty() => return Ok(None),
        Some("default") => return Err(reject(short_json(&fields.into()))),
        Some("linear") => {}
        // transformers prefers this key at the top level.
        Some("llama3") => {
            fields.extend(non_null(config, ORIGINAL).map(|value| (ORIGINAL.into(), value.clone())));
        }
        _ => return Err(reject(format!("rope_type {}", short_json(&kind)))),
    }
    fields.insert("rope_type".into(), kind);
    serde_json::from_value(fields.into()).map(Some).map_err(|why| reject(why.to_string()))
}

/// Writes the settings of `dims` to `config`, for both versions. Each ignores the other's.
pub(super) fn write(dims: &Dims, config: &mut Map<String, Value>) {
    let scaling = json!(dims.rope_scaling);
    let mut parameters =
        if scaling.is_null() { json!({ "rope_type": "default" }) } else { scaling.clone() };
    parameters["rope_theta"] = dims.rope_base.into();
    config.insert("rope_theta".into(), dims.rope_base.into());
    config.insert("rope_parameters".into(), parameters);
    if !scaling.is_null() {
        config.remove(ORIGINAL);
    }
    if !scaling.is_null() || config.contains_key("rope_scaling") {
        config.insert("rope_scaling".into(), scaling);
    }
}

const KEYS: [&str; 2] = ["rope_scaling", "rope_parameters"];
const ORIGINAL: &str = "original_max_position_embeddings";
/// The default of transformers.
const DEFAULT_BASE: f64 = 10_000.0;
const KEEP_ONE: &str = "keep the one that the model was trained with";
const SUPPORTED: &str = "the supported rope_types are default, linear and llama3, each with \
    exactly its own keys; if the scaling was only added for longer texts (as YaRN is to Qwen), \
    remove it";
