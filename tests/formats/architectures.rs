//! Which `config.json` files are imported, as which architecture, and what their exports contain.

use std::fs;
use std::path::Path;

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_formats::export;
use neuroshard_formats::export::{Contents, Error, ExportDtype, HfConfig, HfDir, KeptFile, Weight};
use neuroshard_kernels::ops::Profile;
use neuroshard_model::{Config, Dims, RopeScaling, Yarn};
use neuroshard_serve::ModelIdentity;
use safetensors::SafeTensors;
use serde_json::{Value, json};
use tempfile::TempDir;

/// A copy of a directory that transformers wrote, with `changes` to its config. `"absent"` removes
/// a key.
fn changed(name: &str, changes: &Value) -> TempDir {
    let from = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/hf-architectures");
    let from = from.join(name);
    let temp = tempfile::tempdir().unwrap();
    fs::copy(from.join(WEIGHTS), temp.path().join(WEIGHTS)).unwrap();
    let mut config = config_of(&from);
    let fields = config.as_object_mut().unwrap();
    fields.extend(changes.as_object().unwrap().clone());
    fields.retain(|_, value| value != "absent");
    fs::write(temp.path().join("config.json"), config.to_string()).unwrap();
    temp
}

fn config_of(dir: &Path) -> Value {
    serde_json::from_slice(&fs::read(dir.join("config.json")).unwrap()).unwrap()
}

fn dims(name: &str, changes: &Value) -> Result<Dims, Error> {
    HfDir::open(changed(name, changes).path()).map(|dir| dir.model().dims)
}

/// The `rope_scaling` of the golden `llama3` as in transformers 4, with one key replaced.
fn llama3(key: &str, value: Value) -> Value {
    let mut scaling = json!({"rope_type": "llama3", "factor": 8, "low_freq_factor": 1.0,
        "high_freq_factor": 4.0, "original_max_position_embeddings": 32});
    scaling[key] = value;
    json!({"rope_parameters": "absent", "rope_theta": 100, "rope_scaling": scaling})
}

#[test]
fn equivalent_configs_are_the_same_model() {
    let linear = json!({"type": "linear", "factor": 2.5});
    for (name, changes) in [
        ("llama3", llama3("type", json!("llama3"))),
        ("linear", json!({"rope_parameters": "absent", "rope_scaling": linear})),
        ("linear", json!({"rope_parameters": {"rope_type": "default"}, "rope_scaling": linear})),
        ("linear", json!({"rope_scaling": linear, "architectures": ["LLaMAForCausalLM"]})),
        ("linear", json!({"rope_scaling": null, "sliding_window": 64, "mlp_bias": null})),
        ("linear", json!({"sliding_window": 16, "use_sliding_window": false})),
        ("linear", json!({"model_type": "mistral", "architectures": null, "sliding_window": null})),
        ("qwen2", json!({"rope_theta": 1e6, "rope_parameters": {"factor": null}})),
        ("qwen2", json!({"sliding_window": 16, "attention_bias": true, "use_mrope": false})),
        ("qwen2", json!({"sliding_window": 16, "use_sliding_window": "absent"})),
        ("qwen3", json!({"sliding_window": 16, "use_sliding_window": true})),
        ("qwen3", json!({"sliding_window": 16, "use_sliding_window": true, "layer_types": null})),
    ] {
        let got = dims(name, &changes).unwrap_or_else(|error| panic!("{changes}: {error}"));
        assert_eq!(got, dims(name, &json!({})).unwrap(), "{changes}");
    }
}

#[test]
fn settings_without_effect_are_reported_unless_they_are_neutral_or_mere_notes() {
    let notes = json!({"is_llama_config": true, "transformers.js_config": {"dtype": "q4"},
        "use_mrope": false, "_name_or_path": "a/b", "is_causal": true, "pretraining_tp": 1,
        "unsloth_fixed": true, "top_k": 5, "quantization_config": null});
    for (name, changes, ignored) in [
        ("linear", notes, &[][..]),
        ("yarn", json!({}), &[]),
        ("qwen3", json!({}), &[]),
        ("linear", json!({"attention_multiplier": 0.5}), &["attention_multiplier"]),
        ("linear", json!({"pretraining_tp": 2}), &["pretraining_tp"]),
        ("linear", json!({"attention_dropout": 0.1}), &["attention_dropout"]),
        ("linear", json!({"auto_map": {"AutoModel": "code.Model"}}), &["auto_map"]),
        ("qwen2", json!({"mlp_bias": true}), &["mlp_bias"]),
        ("llama3", llama3("attn_factor", json!(0.8)), &["rope_scaling.attn_factor"]),
        ("llama3", llama3("beta_fast", json!(32)), &["rope_scaling.beta_fast"]),
    ] {
        let temp = changed(name, &changes);
        let dir = HfDir::open(temp.path()).unwrap_or_else(|error| panic!("{changes}: {error}"));
        let keys = dir.ignored_settings().iter().flat_map(|it| it.split([':', ' ']).next());
        assert_eq!(Vec::from_iter(keys), ignored, "{changes}");
        assert_eq!(dir.model().dims, dims(name, &json!({})).unwrap(), "{changes}");
        let export = exported(dir.model().dims, &dir.kept_files().unwrap().files);
        assert_eq!(export.get("auto_map"), None);
    }
}

#[test]
fn unsupported_features_are_rejected_by_file_key_and_value() {
    let rope = |parameters: Value| json!({ "rope_parameters": parameters });
    let window = |key: &str, value: Value| {
        json!({"use_sliding_window": true, "sliding_window": 16,
            "layer_types": null, "max_window_layers": 2, key: value})
    };
    let mistral = json!({"model_type": "mistral", "architectures": null,
        "max_position_embeddings": 8192, "use_sliding_window": false});
    for (name, changes, words) in [
        ("qwen3", json!({"model_type": "qwen3_moe"}), "\"qwen3_moe\" (it is a mixture of experts)"),
        ("qwen2", json!({"model_type": "qwen2_5_vl"}), "model_type: \"qwen2_5_vl\" (it also reads"),
        ("qwen2", json!({"model_type": null}), "model_type: null"),
        ("qwen2", json!({"model_type": "qwen3"}), "architectures: [\"Qwen2ForCausalLM\"]"),
        ("linear", json!({"architectures": []}), "architectures: []"),
        ("linear", json!({"hidden_act": "gelu"}), "hidden_act: \"gelu\""),
        ("linear", json!({"attention_bias": true}), "attention_bias: true"),
        ("qwen3", json!({"attention_bias": true}), "attention_bias: true"),
        ("linear", json!({"mlp_bias": true}), "mlp_bias: true"),
        ("qwen2", json!({"is_causal": false}), "is_causal: false"),
        ("linear", json!({"is_encoder_decoder": true}), "is_encoder_decoder: true"),
        ("linear", json!({"attention_chunk_size": 8}), "attention_chunk_size: 8"),
        ("qwen3", json!({"layer_types": ["linear_attention"]}), "layer_types: ["),
        ("qwen3", json!({"per_layer_config": {"1": {"skip": ["mlp"]}}}), "per_layer_config: {"),
        ("linear", json!({"transformers_weights": "w.safetensors"}), "transformers_weights: "),
        ("linear", json!({"configuration_files": ["config.4.0.json"]}), "configuration_files: ["),
        ("linear", json!({"sliding_window": "x"}), "sliding_window: \"x\""),
        ("linear", mistral, "sliding_window: 4096, the default"),
        ("qwen2", window("max_window_layers", json!(1)), "sliding_window: 16"),
        ("qwen3", window("layer_types", json!(["sliding_attention"])), "sliding_window: 16"),
        ("linear", json!({"partial_rotary_factor": 0.5}), "partial_rotary_factor: 0.5"),
        ("linear", json!({"hidden_act": "x".repeat(1000)}), "xxx...; "),
        (
            "linear",
            json!({"quantization_config": {"bits": 4}}),
            "quantization_config: {\"bits\":4}",
        ),
        ("qwen2", rope(json!({"type": "yarn", "beta_fast": 0.5})), "beta_fast: 0.5"),
        ("qwen2", rope(json!({"type": "yarn", "mscale": "1"})), "mscale is not a number"),
        ("qwen2", rope(json!({"type": "yarn", "attention_factor": 0})), "attention_factor: 0"),
        ("qwen3", rope(json!({"rope_type": "dynamic"})), "rope_parameters: rope_type \"dynamic\""),
        ("qwen3", rope(json!({"partial_rotary_factor": 0.5})), "rope_parameters: partial_rotary"),
        ("qwen3", rope(json!({"full_attention": {"rope_theta": 5}})), "full_attention: {"),
        ("qwen3", rope(json!(3)), "rope_parameters: 3"),
        ("qwen3", json!({"rope_theta": "big"}), "rope_theta: \"big\""),
        ("qwen3", json!({"rope_theta": 5e5}), "rope_theta: ["),
        ("llama3", json!({"rope_scaling": {"type": "linear", "factor": 2}}), "differ"),
        ("llama3", llama3("factor", json!(null)), "rope_scaling: missing field `factor`"),
        ("llama3", llama3("factor", json!(0)), "rope_scaling.factor: 0 is not at least 1"),
        ("llama3", llama3("high_freq_factor", json!(1)), "rope_scaling.high_freq_factor: 1 is"),
    ] {
        let error = dims(name, &changes).unwrap_err();
        let Error::Rejected { path, remedy, .. } = &error else { panic!("{changes}: {error}") };
        assert!(path.ends_with("config.json") && !remedy.is_empty(), "{changes}: {error}");
        assert!(error.to_string().contains(words), "{changes}: {error}");
    }
    // transformers gives a Qwen 3 heads of 128, whatever its width.
    let error = dims("qwen3", &json!({"head_dim": "absent"})).unwrap_err().to_string();
    assert!(error.contains("is [40, 24], should be [512, 24]"), "{error}");
}

/// The config of an export of `dims`, which must import as `dims` again.
fn exported(dims: Dims, kept: &[KeptFile]) -> Value {
    let temp = tempfile::tempdir().unwrap();
    let model = &HfConfig { dims, positions: 64, eos_token: None };
    let dtype = ExportDtype::F32;
    let max_file_bytes = u64::MAX;
    let contents = Contents {
        model,
        tokenizer: b"{}",
        eos_text: None,
        bos: None,
        kept,
        dtype,
        max_file_bytes,
    };
    let dir = temp.path().join("hf");
    export::write(&dir, &contents, &mut |_: &Weight, _: &mut [f32]| Ok(())).unwrap();
    assert_eq!(HfDir::open(&dir).unwrap().model().dims, dims);
    config_of(&dir)
}

#[test]
fn export_keeps_the_architecture_from_transformers() {
    for name in ["llama3", "linear", "qwen2", "qwen3", "yarn"] {
        let temp = changed(name, &json!({}));
        let original = config_of(temp.path());
        let dir = HfDir::open(temp.path()).unwrap();
        let dims = dir.model().dims;
        let kept = dir.kept_files().unwrap().files;
        assert_eq!(Config::of_dims(&dims).dims().unwrap(), dims);
        for config in [exported(dims, &[]), exported(dims, &kept)] {
            for key in ["model_type", "architectures", "rope_parameters"] {
                assert_eq!(config[key], original[key], "{name}: {key}");
            }
            // For transformers 4.
            assert_eq!(config["rope_theta"], original["rope_parameters"]["rope_theta"]);
            assert_eq!(config["rope_scaling"]["factor"], original["rope_parameters"]["factor"]);
        }
        // transformers rejects `layer_types` of the wrong length.
        let grown = exported(Dims { layers: 3, rope_scaling: None, ..dims }, &kept);
        assert!(grown["layer_types"].as_array().is_none_or(|types| types.len() == 3), "{grown}");
    }
}

#[test]
fn tied_embedding_may_be_stored_twice_or_as_the_head() {
    const TABLE: &str = "model.embed_tokens.weight";
    let table = |names: &[&str]| {
        let temp = changed("qwen3", &json!({}));
        let bytes = fs::read(temp.path().join(WEIGHTS)).unwrap();
        let file = SafeTensors::deserialize(&bytes).unwrap();
        let mut tensors = file.tensors();
        tensors.retain(|(name, _)| name != TABLE);
        tensors.extend(names.iter().map(|&name| (name.into(), file.tensor(TABLE).unwrap())));
        fs::write(temp.path().join(WEIGHTS), safetensors::serialize(tensors, None).unwrap())
            .unwrap();
        let dir = HfDir::open(temp.path()).unwrap();
        let mut values = vec![f32::NAN; 31 * 24];
        dir.read(&dir.weights()[0], &mut values).unwrap();
        (dir.model().dims, values)
    };
    assert_eq!(table(&[TABLE, "lm_head.weight"]), table(&[TABLE]));
    assert_eq!(table(&["lm_head.weight"]), table(&[TABLE]));
}

#[test]
fn every_option_is_part_of_a_served_models_identity() {
    let llama = Config::default().dims().unwrap();
    let scaled = |factor, low_freq_factor, high_freq_factor, original_positions| {
        let scaling =
            RopeScaling::Llama3 { factor, low_freq_factor, high_freq_factor, original_positions };
        Dims { rope_scaling: Some(scaling), ..llama }
    };
    let usual = Yarn::new(8.0, 32);
    let yarn = |yarn| Dims { rope_scaling: Some(RopeScaling::Yarn(yarn)), ..llama };
    let all = [
        yarn(usual),
        yarn(Yarn { factor: 9.0, ..usual }),
        yarn(Yarn { original_positions: 33, ..usual }),
        yarn(Yarn { beta_slow: 2.0, ..usual }),
        yarn(Yarn { beta_fast: 4.0, ..usual }),
        yarn(Yarn { attention_factor: Some(1.0), ..usual }),
        yarn(Yarn { truncate: false, ..usual }),
        llama,
        Dims { qkv_bias: true, ..llama },
        Dims { qk_norm: true, ..llama },
        Dims { rope_scaling: Some(RopeScaling::Linear { factor: 8.0 }), ..llama },
        scaled(8.0, 1.0, 4.0, 32),
        scaled(9.0, 1.0, 4.0, 32),
        scaled(8.0, 2.0, 4.0, 32),
        scaled(8.0, 1.0, 5.0, 32),
        scaled(8.0, 1.0, 4.0, 33),
    ];
    let any = Hash::digest(Domain::Model, b"");
    let precision = Profile::F32;
    let hash = |dims| ModelIdentity { precision, dims, weights: any, text: any, stop_tokens: &[] };
    let hashes: Vec<_> = all.iter().map(|dims| hash(dims).hash()).collect();
    assert!((1..all.len()).all(|i| !hashes[..i].contains(&hashes[i])), "{hashes:?}");
    assert!(llama.option_words().is_empty(), "a Llama keeps its hash");
}

#[test]
fn contradictory_options_name_their_keys() {
    for (table, words) in [
        ("qk_norm = true\nqkv_bias = true", "model.qk_norm: no architecture"),
        ("rope_factor = 0.5", "model.rope_factor: 0.5 is not at least 1"),
        ("rope_factor = 2\nrope_truncate = true", "model.rope_type: must be yarn"),
        ("rope_factor = nan", "model.rope_factor: NaN"),
        ("rope_original_positions = 64", "model.rope_factor: is missing"),
        ("rope_factor = 2\nrope_low_freq_factor = 2", "model.rope_original_positions: is missing"),
        ("rope_factor = 2\nrope_original_positions = 0", "model.rope_original_positions: 0"),
    ] {
        let error = toml::from_str::<Config>(table).unwrap().dims().unwrap_err().to_string();
        assert!(error.contains(words), "{table}: {error}");
    }
}

const WEIGHTS: &str = "model.safetensors";
