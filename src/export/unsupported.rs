//! Detects the settings of a `config.json` that NeuroLLM does not support.

use std::path::Path;

use serde_json::{Map, Value};

use super::Error;
use super::config::MODEL_TYPE;

/// Checks that the model in `config`, read from `path`, is supported. The error names the
/// unsupported setting and its value.
pub(super) fn check(path: &Path, config: &Map<String, Value>) -> Result<(), Error> {
    let reject = |what: String, remedy: &str| Err(Error::rejected(path, what, remedy));
    let Some(model_type) = supported_type(config) else {
        let value = config.get("model_type").map_or("missing".to_owned(), short_json);
        let name = config.get("model_type").and_then(Value::as_str).unwrap_or_default();
        let known = OTHER_TYPES.iter().find(|(start, _)| name.starts_with(start));
        let why = known.map_or(String::new(), |(_, why)| format!(" ({why})"));
        return reject(format!("model_type: {value}{why}"), ONLY_LLAMAS);
    };
    let class = |v: &Value| match v.as_array().map(|all| &all[..]) {
        Some([Value::String(name)]) => name.eq_ignore_ascii_case(model_type.architecture),
        _ => false,
    };
    if let Some(value) = non_null(config, "architectures").filter(|v| !class(v)) {
        return reject(format!("architectures: {}", short_json(value)), ONLY_LLAMAS);
    }
    check_window(path, config, model_type)?;
    for &(key, is_expressible, remedy) in RULES {
        if let Some(value) = non_null(config, key).filter(|v| !is_expressible(v)) {
            return reject(format!("{key}: {}", short_json(value)), remedy);
        }
    }
    let remedy = "only plain RoPE (rope_type default) is supported";
    for key in ["rope_scaling", "rope_parameters"] {
        let Some(value) = non_null(config, key) else { continue };
        let plain = value.as_object().is_some_and(|o| o.iter().all(|(k, v)| is_plain_rope(k, v)));
        if !plain {
            return reject(format!("{key}: {}", short_json(value)), remedy);
        }
    }
    let bases: Vec<f64> = bases(config).collect();
    if bases.windows(2).any(|pair| pair[0] != pair[1]) {
        let what = format!("rope_theta: {bases:?} in several places");
        return reject(what, "keep the one that the model was trained with");
    }
    Ok(())
}

/// Checks that every token of the longest sequence attends to all tokens before it.
fn check_window(path: &Path, config: &Map<String, Value>, of: &ModelType) -> Result<(), Error> {
    if config.get("use_sliding_window") == Some(&Value::Bool(false)) {
        return Ok(());
    }
    let positions = non_null(config, "max_position_embeddings").and_then(Value::as_u64);
    let positions = positions.unwrap_or(of.positions as u64);
    let (value, from) = match config.get("sliding_window") {
        Some(value) => (value.clone(), ""),
        None => (of.window.into(), ", the default of this model_type"),
    };
    if value.is_null() || value.as_u64().is_some_and(|window| window >= positions) {
        return Ok(());
    }
    let what = format!("sliding_window: {}{from}", short_json(&value));
    let remedy = format!(
        "sliding-window attention is not supported; it has no effect on sequences of at most {} \
         tokens, so if that is enough, set max_position_embeddings to that number",
        value.as_u64().unwrap_or(0)
    );
    Err(Error::rejected(path, what, remedy))
}

/// Number of key/value heads if the configuration has none. `None`: as many as query heads.
pub(super) fn default_kv_heads(config: &Map<String, Value>) -> Option<usize> {
    supported_type(config).and_then(|of| of.kv_heads)
}

/// The context length if the config omits it.
pub(super) fn default_positions(config: &Map<String, Value>) -> usize {
    supported_type(config).map_or(LLAMA.positions, |of| of.positions)
}

/// The RoPE base, from wherever the config has it.
pub(super) fn rope_base(config: &Map<String, Value>) -> Option<f64> {
    bases(config).next()
}

/// A value as JSON, truncated if long.
pub(super) fn short_json(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(MAX_SHOWN) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

/// A field that is present and not null.
fn non_null<'a>(config: &'a Map<String, Value>, key: &str) -> Option<&'a Value> {
    config.get(key).filter(|v| !v.is_null())
}

/// Every `rope_theta` of the configuration; NaN if it is not a number.
fn bases(config: &Map<String, Value>) -> impl Iterator<Item = f64> {
    let places = [Some(config), object(config, "rope_parameters"), object(config, "rope_scaling")];
    let base = |place: &Map<String, Value>| {
        non_null(place, "rope_theta").map(|v| v.as_f64().unwrap_or(f64::NAN))
    };
    places.into_iter().flatten().filter_map(base)
}

fn object<'a>(config: &'a Map<String, Value>, key: &str) -> Option<&'a Map<String, Value>> {
    config.get(key).and_then(Value::as_object)
}

/// Whether an entry of the RoPE settings leaves the angles unchanged.
fn is_plain_rope(key: &str, value: &Value) -> bool {
    match key {
        "rope_type" | "type" => value == "default" || value.is_null(),
        "rope_theta" => value.is_number(),
        "partial_rotary_factor" => value.as_f64() == Some(1.0),
        _ => value.is_null(),
    }
}

/// A type of model that is a Llama in everything but its name and its defaults.
struct ModelType {
    name: &'static str,
    architecture: &'static str,
    kv_heads: Option<usize>,
    positions: usize,
    window: Option<u64>,
}

const LLAMA: ModelType = ModelType {
    name: MODEL_TYPE,
    architecture: "LlamaForCausalLM",
    kv_heads: None,
    positions: 2048,
    window: None,
};

const MISTRAL: ModelType = ModelType {
    name: "mistral",
    architecture: "MistralForCausalLM",
    kv_heads: Some(8),
    positions: 131_072,
    window: Some(4096),
};

fn supported_type(config: &Map<String, Value>) -> Option<&'static ModelType> {
    let name = config.get("model_type")?.as_str()?;
    [&LLAMA, &MISTRAL].into_iter().find(|of| of.name == name)
}

const ONLY_LLAMAS: &str =
    "only LlamaForCausalLM (model_type llama) and MistralForCausalLM (mistral) can be imported";

/// Prefixes of other model types, and the unsupported feature of each.
const OTHER_TYPES: &[(&str, &str)] = &[
    ("qwen2_moe", "it is a mixture of experts"),
    ("qwen2", "its queries, keys and values have biases"),
    ("qwen3", "it uses QK normalization"),
    ("gemma", "it scales embeddings and uses GELU"),
    ("phi", "its blocks differ from Llama's"),
    ("gpt", "its blocks differ from Llama's"),
    ("mixtral", "it is a mixture of experts"),
    ("deepseek", "it has latent attention or experts"),
    ("llama4", "it is a mixture of experts"),
    ("smollm3", "some of its layers have no RoPE"),
    ("olmo", "its normalization differs from Llama's"),
];

/// The name of a field, a check of its value, and what to do if it fails. Missing and null are
/// always allowed.
type Rule = (&'static str, fn(&Value) -> bool, &'static str);

const RULES: &[Rule] = &[
    ("auto_map", |_| false, "it names Python code, which this program never executes"),
    ("quantization_config", |_| false, "save the model without quantization first"),
    ("hidden_act", |v| v == "silu" || v == "swish", "only SwiGLU (silu) is supported"),
    ("attention_bias", is_false, "biases are not supported"),
    ("mlp_bias", is_false, "biases are not supported"),
    ("pretraining_tp", is_one, "only 1 is supported: matmuls are not split"),
    ("partial_rotary_factor", is_one, "partial RoPE is not supported"),
    ("attention_dropout", is_zero, "dropout is not supported; set it to 0.0 if you do not need it"),
    ("rope_theta", Value::is_number, "set the RoPE base to a number"),
];

fn is_false(value: &Value) -> bool {
    value == &Value::Bool(false)
}

fn is_one(value: &Value) -> bool {
    value.as_f64() == Some(1.0)
}

fn is_zero(value: &Value) -> bool {
    value.as_f64() == Some(0.0)
}

/// The most characters of a value in an error.
const MAX_SHOWN: usize = 80;

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn checked(extra: Value) -> Result<(), Error> {
        let mut config = json!({ "model_type": "llama", "architectures": ["LlamaForCausalLM"] });
        let fields = config.as_object_mut().unwrap();
        fields.extend(extra.as_object().unwrap().clone());
        check(Path::new("config.json"), fields)
    }

    #[test]
    fn what_cannot_be_expressed_is_refused_by_name_and_value() {
        for (extra, words) in [
            (json!({"model_type": "qwen2"}), "model_type: \"qwen2\" (its queries, keys and values"),
            (json!({"model_type": "mamba"}), "model_type: \"mamba\""),
            (json!({"model_type": "mistral"}), "architectures: [\"LlamaForCausalLM\"]"),
            (json!({"model_type": null}), "model_type: null"),
            (json!({"architectures": ["LlamaModel"]}), "architectures: [\"LlamaModel\"]"),
            (json!({"architectures": []}), "architectures: []"),
            (json!({"hidden_act": "gelu"}), "hidden_act: \"gelu\""),
            (json!({"attention_bias": true}), "attention_bias: true"),
            (json!({"mlp_bias": true}), "mlp_bias: true"),
            (json!({"sliding_window": 1024}), "sliding_window: 1024"),
            (json!({"sliding_window": "x"}), "sliding_window: \"x\""),
            (
                json!({"model_type": "mistral", "architectures": null}),
                "sliding_window: 4096, the default",
            ),
            (json!({"pretraining_tp": 2}), "pretraining_tp: 2"),
            (json!({"partial_rotary_factor": 0.5}), "partial_rotary_factor: 0.5"),
            (json!({"attention_dropout": 0.1}), "attention_dropout: 0.1"),
            (json!({"auto_map": {"AutoModel": "x.Y"}}), "auto_map: {"),
            (json!({"quantization_config": {"bits": 4}}), "quantization_config: {\"bits\":4}"),
            (json!({"rope_scaling": {"type": "linear", "factor": 2.0}}), "rope_scaling: {"),
            (json!({"rope_parameters": {"rope_type": "llama3"}}), "rope_parameters: {"),
            (json!({"rope_parameters": {"partial_rotary_factor": 0.5}}), "rope_parameters: {"),
            (json!({"rope_parameters": 3}), "rope_parameters: 3"),
            (json!({"rope_theta": "big"}), "rope_theta: \"big\""),
            (json!({"rope_theta": 1e4, "rope_parameters": {"rope_theta": 5e5}}), "rope_theta: ["),
        ] {
            let Err(Error::Rejected { what, remedy, .. }) = checked(extra.clone()) else {
                panic!("{extra} was not rejected")
            };
            assert!(what.starts_with(words) && !remedy.is_empty(), "{extra}: {what}");
        }
    }

    #[test]
    fn what_says_nothing_passes() {
        let extra = json!({
            "attention_bias": false, "mlp_bias": null, "sliding_window": null, "hidden_act": "silu",
            "rope_scaling": {"rope_type": "default"}, "pretraining_tp": 1,
            "rope_parameters": {"rope_type": "default", "rope_theta": 5e5, "factor": null},
            "attention_dropout": 0.0, "transformers_version": "9", "rope_theta": 500000,
        });
        checked(extra.clone()).unwrap();
        for extra in [
            json!({"architectures": ["LLaMAForCausalLM"]}),
            json!({"sliding_window": 4096, "max_position_embeddings": 4096}),
            json!({"sliding_window": 16, "use_sliding_window": false}),
            json!({"model_type": "mistral", "architectures": ["MistralForCausalLM"],
                   "sliding_window": null}),
        ] {
            checked(extra.clone()).unwrap_or_else(|why| panic!("{extra}: {why:?}"));
        }
        assert_eq!(rope_base(extra.as_object().unwrap()), Some(5e5));
        let long = short_json(&json!("x".repeat(1000)));
        assert_eq!(long.len(), MAX_SHOWN + 3);
    }
}
