//! `config.json`: converts a model's dimensions to Hugging Face's names and back.

use std::path::Path;

use neuroshard_model as model;
use neuroshard_model::Dims;
use serde_json::{Map, Value, json};

use super::model_type::{LLAMA, ModelType};
use super::{Error, rope, settings, unsupported};

/// The model that a directory describes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct HfConfig {
    pub dims: Dims,
    /// Its context length: `max_position_embeddings`, or what YaRN extends that to.
    pub positions: usize,
    /// The token that ends a document (`eos_token_id`), if there is one.
    pub eos_token: Option<u32>,
}

impl HfConfig {
    /// The text of `config.json` for weights of type `dtype`. `original` is that of the imported
    /// model, whose known fields are preserved, except for those that the weights determine.
    pub(super) fn to_json(self, dtype: &str, original: Option<&[u8]>) -> String {
        let dims = &self.dims;
        let model_type = ModelType::from_dims(&self.dims);
        let own = json!({
            "architectures": [model_type.architecture],
            "model_type": model_type.name,
            "hidden_size": dims.width,
            "num_hidden_layers": dims.layers,
            "num_attention_heads": dims.heads,
            "num_key_value_heads": dims.kv_heads,
            "head_dim": dims.head_dim,
            "intermediate_size": dims.ffn,
            "vocab_size": dims.vocab,
            "tie_word_embeddings": dims.tied,
            "rms_norm_eps": model::shortest_decimal(dims.norm_eps),
            "max_position_embeddings": self.positions,
            "hidden_act": "silu",
            "attention_bias": false,
            "mlp_bias": false,
            "attention_dropout": 0.0,
            "pretraining_tp": 1,
            "initializer_range": 0.02,
            "use_cache": true,
            // Different versions of transformers read one or the other.
            "dtype": dtype,
            "torch_dtype": dtype,
            // The token that ends a document also comes before the next one.
            "bos_token_id": self.eos_token,
            "eos_token_id": self.eos_token,
        });
        let original = original.and_then(|text| serde_json::from_slice(text).ok());
        let mut config: Map<String, Value> = original.unwrap_or_default();
        settings::keep_exported(CONFIG_FILE, &mut config);
        let trained = rope::context_length(&config);
        for (key, value) in own.as_object().into_iter().flatten() {
            let is_known = !(model_type.is_qwen() && ONLY_IN_LLAMA.contains(&&key[..]));
            if OF_THE_WEIGHTS.contains(&&key[..]) || is_known && !config.contains_key(key) {
                config.insert(key.clone(), value.clone());
            }
        }
        if trained.is_some_and(|positions| positions < self.positions) {
            config.insert("max_position_embeddings".into(), self.positions.into());
        }
        if let Some(types) = config.get_mut("layer_types") {
            // The model may have grown.
            *types = json!(vec!["full_attention"; dims.layers]);
        }
        rope::write(dims, &mut config);
        remove_window(&mut config);
        sorted_json(config.into())
    }

    /// Parses the `config.json` at `path`. The error names any unsupported setting. Also returns
    /// the settings that have no effect.
    pub(super) fn from_json(path: &Path, text: &[u8]) -> Result<(Self, Vec<String>), Error> {
        let parsed = serde_json::from_slice(text);
        let value: Map<String, Value> = parsed.map_err(|e| {
            let what = format!("not a JSON object: {e}");
            Error::rejected(path, what, "restore the file")
        })?;
        let model_type = unsupported::model_type(path, &value)?;
        let mut ignored = settings::check_model(path, &value, model_type)?;
        ignored.extend(rope::ignored_settings(&value));
        let positions = rope::context_length(&value).unwrap_or(model_type.positions);
        unsupported::check_window(path, &value, model_type, positions)?;
        let fields = Fields { path, value: &value };
        let width = fields.extent("hidden_size")?;
        let heads = fields.extent("num_attention_heads")?;
        let head_dim = match fields.optional_extent("head_dim")?.or(model_type.head_dim) {
            Some(head_dim) => head_dim,
            None if heads > 0 && width.is_multiple_of(heads) => width / heads,
            None => {
                let what =
                    format!("num_attention_heads: {heads} do not divide hidden_size {width}");
                return Err(Error::rejected(path, what, "add the head_dim that the model has"));
            }
        };
        // An explicit null means as many as query heads.
        let is_absent = !value.contains_key("num_key_value_heads");
        let kv_heads = model_type.kv_heads.filter(|_| is_absent).unwrap_or(heads);
        let dims = Dims {
            width,
            layers: fields.extent("num_hidden_layers")?,
            heads,
            kv_heads: fields.optional_extent("num_key_value_heads")?.unwrap_or(kv_heads),
            head_dim,
            ffn: fields.extent("intermediate_size")?,
            vocab: fields.extent("vocab_size")?,
            tied: fields.boolean("tie_word_embeddings")?.unwrap_or(false),
            norm_eps: fields.number("rms_norm_eps")?.unwrap_or(DEFAULT_EPS) as f32,
            rope_base: rope::base(path, &value)?,
            rope_scaling: rope::scaling(path, &value)?,
            qkv_bias: model_type.qkv_bias,
            qk_norm: model_type.qk_norm,
            cut_every: 0,
            lora: None,
        };
        if let Some(error) = dims.validate().err().unwrap_or_default().iter().next() {
            return Err(Error::rejected(
                path,
                with_hf_names(&dims, &error.to_string()),
                NO_SUCH_MODEL,
            ));
        }
        fields.optional_extent("max_position_embeddings")?;
        let eos_token = value.get("eos_token_id");
        // Chat models may have several.
        let eos_token = eos_token.and_then(|v| v.as_u64().or_else(|| v[0].as_u64()));
        let eos_token = eos_token.and_then(|token| u32::try_from(token).ok());
        Ok((Self { dims, positions, eos_token }, ignored))
    }
}

/// Removes a sliding window that had no effect in the original, but would with a longer context.
fn remove_window(config: &mut Map<String, Value>) {
    let model_type = ModelType::from_config(config).unwrap_or(&LLAMA);
    let positions = rope::context_length(config).unwrap_or(0);
    if unsupported::check_window(Path::new(""), config, model_type, positions).is_err() {
        tracing::warn!("the export has no sliding_window, since the model was trained without it");
        config.insert("sliding_window".into(), Value::Null);
    }
}

/// The text of a file with sorted keys, as transformers writes its settings.
pub(super) fn sorted_json(mut value: Value) -> String {
    value.sort_all_objects();
    format!("{value:#}\n")
}

/// The fields of a `config.json`.
struct Fields<'a> {
    path: &'a Path,
    value: &'a Map<String, Value>,
}

impl Fields<'_> {
    /// A required integer.
    fn extent(&self, key: &str) -> Result<usize, Error> {
        self.optional_extent(key)?.ok_or_else(|| {
            Error::rejected(self.path, format!("{key} is missing"), "add the model's value")
        })
    }

    fn optional_extent(&self, key: &str) -> Result<Option<usize>, Error> {
        let read = |v: &Value| v.as_u64().and_then(|n| usize::try_from(n).ok());
        self.read(key, "a whole number", read)
    }

    fn number(&self, key: &str) -> Result<Option<f64>, Error> {
        self.read(key, "a number", Value::as_f64)
    }

    fn boolean(&self, key: &str) -> Result<Option<bool>, Error> {
        self.read(key, "true or false", Value::as_bool)
    }

    /// A field, converted by `read`. `None` if it is missing or null.
    fn read<T>(
        &self,
        key: &str,
        kind: &str,
        read: impl FnOnce(&Value) -> Option<T>,
    ) -> Result<Option<T>, Error> {
        match self.value.get(key) {
            None | Some(Value::Null) => Ok(None),
            Some(value) => read(value).map(Some).ok_or_else(|| {
                let what = format!("{key}: {} is not {kind}", settings::short_json(value));
                Error::rejected(self.path, what, "set the model's value")
            }),
        }
    }
}

/// An error about dimensions, with the names of `config.json`.
fn with_hf_names(dims: &Dims, message: &str) -> String {
    let mut message = message.to_owned();
    if matches!(dims.rope_scaling, Some(model::RopeScaling::Yarn(_))) {
        message = message.replace("low_freq_factor", "beta_slow");
        message = message.replace("high_freq_factor", "beta_fast");
    }
    let names = [
        ("model.width", "hidden_size"),
        ("model.layers", "num_hidden_layers"),
        ("model.kv_heads", "num_key_value_heads"),
        ("model.heads", "num_attention_heads"),
        ("model.head_dim", "head_dim"),
        ("model.ffn", "intermediate_size"),
        ("model.vocab", "vocab_size"),
        ("model.norm_eps", "rms_norm_eps"),
        ("model.rope_base", "rope_theta"),
        ("model.rope_original_positions", "rope_scaling.original_max_position_embeddings"),
        ("model.rope_", "rope_scaling."),
    ];
    names.iter().fold(message, |text, (ours, theirs)| text.replace(ours, theirs))
}

/// The context length that the model with this `config.json` was trained with.
pub fn trained_context(config: &[u8]) -> Option<usize> {
    rope::context_length(&serde_json::from_slice(config).ok()?)
}

/// Name of the file.
pub const CONFIG_FILE: &str = "config.json";
/// The default of transformers.
const DEFAULT_EPS: f64 = 1e-6;
/// The Llama fields that are omitted for a Qwen.
const ONLY_IN_LLAMA: &[&str] = &["attention_bias", "mlp_bias", "pretraining_tp"];
/// The fields that follow from the weights. All others may come from the original directory.
const OF_THE_WEIGHTS: &[&str] = &[
    "hidden_size",
    "num_hidden_layers",
    "num_attention_heads",
    "num_key_value_heads",
    "head_dim",
    "intermediate_size",
    "vocab_size",
    "tie_word_embeddings",
    "rms_norm_eps",
    "dtype",
    "torch_dtype",
];
const NO_SUCH_MODEL: &str = "such a model is not supported";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::export::tensors::tests::DIMS;

    fn read(text: &str) -> Result<HfConfig, Error> {
        HfConfig::from_json(Path::new("m/config.json"), text.as_bytes()).map(|(model, _)| model)
    }

    #[test]
    fn config_round_trips() {
        for (tied, norm_eps, rope_base, eos_token) in [
            (false, 1e-5, 1e4, None),
            (true, 1e-6, 5e5, Some(0)),
            (false, 0.1 + 0.2, 12.5, Some(7)),
        ] {
            let dims = Dims { tied, norm_eps, rope_base, ..DIMS };
            let model = HfConfig { dims, positions: 77, eos_token };
            for dtype in ["float32", "bfloat16"] {
                let text = model.to_json(dtype, None);
                assert_eq!(read(&text).unwrap(), model, "{text}");
                // The text itself must be short, not 0.000009999999747378752.
                assert!(norm_eps != 1e-5 || text.contains("\"rms_norm_eps\": 0.00001,"), "{text}");
            }
        }
    }

    /// Other programs read this file, so its bytes must not change.
    #[test]
    fn golden_config() {
        let model = HfConfig { dims: DIMS, positions: 64, eos_token: Some(0) };
        let golden = include_str!("../../../../tests/golden/hf-config.json");
        assert_eq!(model.to_json("bfloat16", None), golden);
    }

    #[test]
    fn keys_unrelated_to_weights_come_from_the_original() {
        let original = r#"{"model_type": "mistral", "architectures": ["MistralForCausalLM"],
            "eos_token_id": [7, 8], "bos_token_id": null, "max_position_embeddings": 500,
            "vocab_size": 9, "torch_dtype": "float16", "sliding_window": 500, "new": {"a": 1}}"#;
        for (positions, want) in [(64, 500), (600, 600)] {
            let model = HfConfig { dims: DIMS, positions, eos_token: Some(0) };
            let text = model.to_json("float32", Some(original.as_bytes()));
            let config: Value = serde_json::from_str(&text).unwrap();
            let want = [
                ("model_type", json!("mistral")),
                ("architectures", json!(["MistralForCausalLM"])),
                ("eos_token_id", json!([7, 8])),
                ("bos_token_id", Value::Null),
                ("max_position_embeddings", json!(want)),
                ("vocab_size", json!(37)),
                ("torch_dtype", json!("float32")),
                ("sliding_window", json!((want == 500).then_some(500))),
                ("new", Value::Null),
                ("hidden_act", json!("silu")),
            ];
            for (key, value) in want {
                assert_eq!(config[key], value, "{key}");
            }
            let read = read(&text).unwrap();
            assert_eq!((read.dims, read.eos_token), (DIMS, Some(7)));
        }
    }

    /// A genesis file can carry settings that an import would refuse.
    #[test]
    fn unchecked_settings_cannot_redirect_transformers() {
        let original = r#"{"transformers_weights": ".cache/w.safetensors", "hidden_act": "gelu",
            "configuration_files": ["config.4.0.json"], "quantization_config": {"a": 1}}"#;
        let model = HfConfig { dims: DIMS, positions: 64, eos_token: Some(0) };
        let exported = model.to_json("float32", Some(original.as_bytes()));
        assert_eq!(exported, model.to_json("float32", None));
    }

    #[test]
    fn defaults_match_transformers() {
        let text = r#"{"model_type": "llama", "hidden_size": 12, "num_attention_heads": 3,
            "num_hidden_layers": 1, "intermediate_size": 8, "vocab_size": 5, "rope_theta": null}"#;
        let HfConfig { dims, positions, eos_token } = read(text).unwrap();
        assert_eq!((dims.head_dim, dims.kv_heads, dims.tied), (4, 3, false));
        assert_eq!((dims.norm_eps, dims.rope_base, positions, eos_token), (1e-6, 1e4, 2048, None));
    }

    #[test]
    fn bad_dimensions_are_reported_with_hf_names() {
        let good = HfConfig { dims: DIMS, positions: 64, eos_token: None }.to_json("float32", None);
        for (from, to, words) in [
            ("\"num_key_value_heads\": 2", "\"num_key_value_heads\": 4", "num_key_value_heads: 4"),
            ("\"head_dim\": 4", "\"head_dim\": 3", "head_dim: 3 is odd"),
            ("\"hidden_size\": 20", "\"hidden_size\": 99999999", "hidden_size: 99999999 is not"),
            ("\"hidden_size\": 20", "\"hidden_size\": -1", "hidden_size: -1 is not a whole number"),
            ("\"hidden_size\": 20,", "", "hidden_size is missing"),
            ("\"head_dim\": 4,", "", "num_attention_heads: 6 do not divide hidden_size 20"),
            ("\"vocab_size\": 37", "\"vocab_size\": \"37\"", "vocab_size: \"37\" is not a whole"),
            (
                "\"rms_norm_eps\": 0.00001",
                "\"rms_norm_eps\": 0",
                "rms_norm_eps: 0 is not a positive",
            ),
            ("{", "", "not a JSON object"),
        ] {
            let text = good.replacen(from, to, 1);
            let error = read(&text).unwrap_err().to_string();
            assert!(error.contains(words) && error.contains("m/config.json"), "{error}");
        }
    }
}
