//! Tiny models with the settings of published ones are fine-tuned, exported and audited.
//!
//! The keys and values are those of the instruction-tuned models on the Hub. Only the sizes, the
//! tokens and the chat template are those of the tiny model.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::fine_tuning::pretrained;
use crate::lora::run;
use crate::round_trip::{apply, read};
use crate::transcript::Transcript;

/// Checks a parent with the architecture `sets`, and with these keys in its [`FILES`].
fn check(sets: &[&str], settings: [Value; 3], lora: &str) {
    let temp = pretrained(&[sets, &["model.tied=true", "train.batch_sequences=1"]].concat());
    let dir = temp.path();
    run(dir, "export r parent").ok();
    write_settings(dir, &settings);
    run(dir, &format!("train chats.jsonl --from parent --out tuned --steps 2 --batch 1{lora}"))
        .warned();
    let other = if lora.is_empty() { "tuned.gguf" } else { "adapter --format adapter" };
    for export in ["hf", other] {
        run(dir, &format!("export tuned {export}")).warned();
        let name = export.split(' ').next().unwrap();
        run(dir, &format!("verify {name}")).ok();
        run(dir, &format!("audit {name} --data chats.jsonl --from parent")).ok();
    }
    for (file, given) in FILES.iter().zip(&settings) {
        let exported = read(&dir.join("hf").join(file));
        for (key, value) in given.as_object().unwrap() {
            let expected = if LEFT_OUT.contains(&key.as_str()) { &Value::Null } else { value };
            assert!(key == "torch_dtype" || exported[key] == *expected, "{file}: {key}");
        }
    }
}

fn write_settings(dir: &Path, settings: &[Value; 3]) {
    let parent = dir.join("parent");
    let mut sizes = read(&parent.join(FILES[0]));
    sizes.as_object_mut().unwrap().retain(|key, _| SIZES.split(' ').any(|it| it == key));
    let template = fs::read_to_string(dir.join("model/chat_template.jinja")).unwrap();
    let mut decoder = json!({});
    for token in read(&parent.join("tokenizer.json"))["added_tokens"].as_array().unwrap() {
        let mut entry = token.clone();
        entry.as_object_mut().unwrap().remove("id");
        decoder[token["id"].to_string()] = entry;
    }
    let tokens = json!({"chat_template": template, "added_tokens_decoder": decoder});
    apply(&parent, &[("provenance.json", Value::Null)]);
    for ((file, real), own) in FILES.into_iter().zip(settings).zip([sizes, json!({}), tokens]) {
        apply(&parent, &[(file, Value::Null), (file, real.clone()), (file, own)]);
    }
}

#[test]
fn smollm2() {
    let _transcript = Transcript::start();
    let config = json!({
        "architectures": ["LlamaForCausalLM"], "attention_bias": false, "attention_dropout": 0.0,
        "bos_token_id": 290, "eos_token_id": 291, "hidden_act": "silu",
        "initializer_range": 0.041666666666666664, "is_llama_config": true,
        "max_position_embeddings": 8192, "mlp_bias": false, "model_type": "llama",
        "pad_token_id": 291, "pretraining_tp": 1, "rms_norm_eps": 1e-5, "rope_interleaved": false,
        "rope_scaling": null, "rope_theta": 100000, "tie_word_embeddings": true,
        "torch_dtype": "bfloat16", "transformers_version": "4.42.3", "use_cache": true,
        "transformers.js_config": {"kv_cache_dtype": {"q4f16": "float16", "fp16": "float16"}},
    });
    let generation = json!({
        "_from_model_config": true, "bos_token_id": 290, "eos_token_id": 291, "pad_token_id": 291,
        "transformers_version": "4.42.3",
    });
    let tokenizer = json!({
        "add_prefix_space": false, "additional_special_tokens": [START, END], "bos_token": START,
        "clean_up_tokenization_spaces": false, "eos_token": END, "model_max_length": 8192,
        "pad_token": END, "tokenizer_class": "GPT2Tokenizer", "unk_token": PAD, "vocab_size": 292,
    });
    check(&[], [config, generation, tokenizer], "");
}

/// The settings that Qwen 2.5 and Qwen 3 share, with the `own` keys of `config.json`.
fn qwen(own: Value) -> [Value; 3] {
    let mut config = json!({
        "attention_dropout": 0.0, "bos_token_id": 0, "eos_token_id": 291, "hidden_act": "silu",
        "initializer_range": 0.02, "rms_norm_eps": 1e-6, "tie_word_embeddings": true,
        "torch_dtype": "bfloat16", "use_cache": true, "use_sliding_window": false,
    });
    config.as_object_mut().unwrap().extend(own.as_object().unwrap().clone());
    let generation = json!({
        "bos_token_id": 0, "pad_token_id": 0, "do_sample": true, "eos_token_id": [291, 0],
        "repetition_penalty": 1.1, "temperature": 0.7, "top_p": 0.8, "top_k": 20,
        "transformers_version": "4.37.0",
    });
    let tokenizer = json!({
        "add_bos_token": false, "add_prefix_space": false, "bos_token": null, "unk_token": null,
        "additional_special_tokens": [START, END], "clean_up_tokenization_spaces": false,
        "eos_token": END, "errors": "replace", "model_max_length": 131072, "pad_token": PAD,
        "split_special_tokens": false, "tokenizer_class": "Qwen2Tokenizer",
    });
    [config, generation, tokenizer]
}

#[test]
fn qwen2_5() {
    let _transcript = Transcript::start();
    let config = json!({
        "architectures": ["Qwen2ForCausalLM"], "model_type": "qwen2", "rope_theta": 1000000.0,
        "max_position_embeddings": 32768, "max_window_layers": 21, "sliding_window": 32768,
        "transformers_version": "4.43.1", "use_mrope": false,
    });
    check(&["model.qkv_bias=true"], qwen(config), " --lora 2");
}

#[test]
fn qwen3() {
    let _transcript = Transcript::start();
    let config = json!({
        "architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3", "rope_theta": 1000000,
        "attention_bias": false, "max_position_embeddings": 40960, "max_window_layers": 28,
        "rope_scaling": null, "sliding_window": null, "transformers_version": "4.51.0",
    });
    check(&["model.qk_norm=true"], qwen(config), "");
}

/// As transformers saves it again, with the name that it was loaded by.
#[test]
fn llama3_2() {
    let _transcript = Transcript::start();
    let config = json!({
        "_name_or_path": "meta-llama/Llama-3.2-1B-Instruct", "architectures": ["LlamaForCausalLM"],
        "attention_bias": false, "attention_dropout": 0.0, "bos_token_id": 290,
        "eos_token_id": [0, 291], "hidden_act": "silu", "initializer_range": 0.02,
        "max_position_embeddings": 131072, "mlp_bias": false, "model_type": "llama",
        "pretraining_tp": 1, "rms_norm_eps": 1e-5, "rope_theta": 500000.0,
        "rope_scaling": {
            "factor": 32.0, "high_freq_factor": 4.0, "low_freq_factor": 1.0,
            "original_max_position_embeddings": 8192, "rope_type": "llama3",
        },
        "tie_word_embeddings": true, "torch_dtype": "bfloat16",
        "transformers_version": "4.45.0.dev0", "use_cache": true,
    });
    let generation = json!({
        "bos_token_id": 290, "do_sample": true, "eos_token_id": [0, 291], "temperature": 0.6,
        "top_p": 0.9, "transformers_version": "4.45.0.dev0",
    });
    let tokenizer = json!({
        "bos_token": START, "clean_up_tokenization_spaces": true, "eos_token": END,
        "model_input_names": ["input_ids", "attention_mask"], "model_max_length": 131072,
        "tokenizer_class": "PreTrainedTokenizerFast",
    });
    check(&[], [config, generation, tokenizer], " --lora 2");
}

const FILES: [&str; 3] = ["config.json", "generation_config.json", "tokenizer_config.json"];
const SIZES: &str = "hidden_size intermediate_size num_hidden_layers num_attention_heads \
    num_key_value_heads head_dim vocab_size";
const LEFT_OUT: [&str; 3] = ["rope_interleaved", "use_mrope", "_name_or_path"];
const START: &str = "<|im_start|>";
const END: &str = "<|im_end|>";
const PAD: &str = "<|endoftext|>";
