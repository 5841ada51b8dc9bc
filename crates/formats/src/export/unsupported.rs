//! Detects the architectures and the sliding windows that NeuroLLM does not support.

use std::path::Path;

use serde_json::{Map, Value};

use super::Error;
use super::model_type::{MISTRAL, ModelType};
use super::settings::{non_null, short_json};

/// The type of the model in `config`, read from `path`, if it is supported.
pub(super) fn model_type(
    path: &Path,
    config: &Map<String, Value>,
) -> Result<&'static ModelType, Error> {
    let reject = |what: String, remedy: &str| Err(Error::rejected(path, what, remedy));
    let Some(model_type) = ModelType::from_config(config) else {
        let value = config.get("model_type").map_or("missing".to_owned(), short_json);
        let name = config.get("model_type").and_then(Value::as_str).unwrap_or_default();
        let known = OTHER_TYPES.iter().find(|(part, _)| name.contains(part));
        let why = known.map_or(String::new(), |(_, why)| format!(" ({why})"));
        return reject(format!("model_type: {value}{why}"), SUPPORTED);
    };
    let class = |v: &Value| match v.as_array().map(|all| &all[..]) {
        Some([Value::String(name)]) => name.eq_ignore_ascii_case(model_type.architecture),
        _ => false,
    };
    if let Some(value) = non_null(config, "architectures").filter(|v| !class(v)) {
        return reject(format!("architectures: {}", short_json(value)), SUPPORTED);
    }
    Ok(model_type)
}

/// Checks that every token of a sequence of `positions` attends to all tokens before it.
pub(super) fn check_window(
    path: &Path,
    config: &Map<String, Value>,
    of: &ModelType,
    positions: usize,
) -> Result<(), Error> {
    if !may_use_window(config, of) {
        return Ok(());
    }
    let (value, from) = match config.get("sliding_window") {
        Some(value) => (value.clone(), ""),
        None => (of.window.into(), ", the default of this model_type"),
    };
    if value.is_null() || value.as_u64().is_some_and(|window| window >= positions as u64) {
        return Ok(());
    }
    let what = format!("sliding_window: {}{from}", short_json(&value));
    let remedy = format!(
        "sliding-window attention is not supported; it has no effect on sequences of at most {} \
         tokens, so if that is enough, set max_position_embeddings to that number, without YaRN",
        value.as_u64().unwrap_or(0)
    );
    Err(Error::rejected(path, what, remedy))
}

/// Whether any layer uses `sliding_window`, by the rules of transformers.
fn may_use_window(config: &Map<String, Value>, of: &ModelType) -> bool {
    let switch = config.get("use_sliding_window").and_then(Value::as_bool);
    if !of.is_qwen() {
        return of.name == MISTRAL.name || switch != Some(false);
    }
    let number = |key: &str| config.get(key).and_then(Value::as_u64);
    let has_such_layer = match config.get("layer_types").and_then(Value::as_array) {
        Some(types) => types.iter().any(|kind| kind != "full_attention"),
        None => number("num_hidden_layers") > number("max_window_layers").or(Some(28)),
    };
    switch == Some(true) && has_such_layer
}

const SUPPORTED: &str = "only LlamaForCausalLM (model_type llama), MistralForCausalLM (mistral), \
    Qwen2ForCausalLM (qwen2) and Qwen3ForCausalLM (qwen3) are supported";

/// Parts of the names of other model types, and the unsupported feature of each.
const OTHER_TYPES: &[(&str, &str)] = &[
    ("moe", "it is a mixture of experts"),
    ("_vl", "it also reads images"),
    ("qwen3_", "its blocks differ from Qwen 3's"),
    ("gemma", "it scales embeddings and uses GELU"),
    ("phi", "its blocks differ from Llama's"),
    ("gpt", "its blocks differ from Llama's"),
    ("mixtral", "it is a mixture of experts"),
    ("deepseek", "it has latent attention or experts"),
    ("llama4", "it is a mixture of experts"),
    ("smollm3", "some of its layers have no RoPE"),
    ("olmo", "its normalization differs from Llama's"),
];
