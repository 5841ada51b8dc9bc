//! An export has all that its source had, file by file, or a warning names the difference.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use neuroshard::job::Model;
use neuroshard_data::ChatTemplate;
use proptest::prelude::*;
use proptest::sample::subsequence;
use proptest::test_runner::TestRunner;
use safetensors::SafeTensors;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::fine_tuning::pretrained;
use crate::lora::run;
use crate::transcript::Transcript;

/// A file with its text, the keys to set in it, or null to remove it.
type Change = (&'static str, Value);

/// A directory with the chat model `hf`, and the datasets of [`pretrained`].
fn chat_model() -> TempDir {
    let temp = pretrained(&["train.seq_len=64", "train.batch_sequences=1"]);
    let dir = temp.path();
    run(dir, "export r hf").ok();
    fs::copy(dir.join("model").join(TEMPLATE), dir.join("hf").join(TEMPLATE)).unwrap();
    let own_files = ["README.md", "provenance.json", "inputs.jsonl"];
    apply(&dir.join("hf"), &own_files.map(|name| (name, Value::Null)));
    temp
}

/// What published models have, and ours do not.
fn features(dir: &Path) -> Vec<Change> {
    let template = fs::read_to_string(dir.join("hf").join(TEMPLATE)).unwrap();
    let named = |name: &str| format!("{{# {name} #}}{template}");
    let listed =
        ["default", "tool_use", "rag"].map(|it| json!({"name": it, "template": named(it)}));
    let yarn = json!({"type": "yarn", "factor": 4, "mscale": 2.0, "mscale_all_dim": 1.0});
    let mistral = json!({"model_type": "mistral", "architectures": ["MistralForCausalLM"],
        "sliding_window": 4096});
    let mut all = vec![
        (CONFIG, mistral),
        (CONFIG, json!({"id2label": {"0": "a"}, "max_position_embeddings": 512})),
        (CONFIG, json!({"rope_scaling": yarn, "rope_parameters": null})),
        (CONFIG, json!({"eos_token_id": [0, 7], "top_k": 20})),
        (GENERATION, json!({"eos_token_id": [0, 7, 8], "temperature": 0.5, "top_k": 20})),
        (SETTINGS, json!({"chat_template": listed, "padding_side": "left"})),
        (SETTINGS, json!({"tokenizer_class": "GPT2Tokenizer", "eos_token": {"content": END}})),
        ("special_tokens_map.json", json!({"pad_token": {"content": "<|im_start|>"}})),
        ("added_tokens.json", json!({"<|im_end|>": 291})),
        ("vocab.json", json!({"a": 1})),
        ("additional_chat_templates/tool_use.jinja", named("tools").into()),
        ("additional_chat_templates/rag.jinja", named("documents").into()),
        ("README.md", "---\nlicense: mit\n---\nThe card of the source.\n".into()),
    ];
    let texts = ["LICENSE", "LICENSE-MODEL", "Notice", "merges.txt", "tokenizer.model"];
    all.extend(texts.map(|name| (name, format!("the text of {name}").into())));
    all
}

pub fn apply(dir: &Path, changes: &[Change]) {
    for (name, change) in changes {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        match change {
            Value::String(text) => fs::write(path, text).unwrap(),
            Value::Object(keys) => {
                let mut settings = if path.exists() { read(&path) } else { json!({}) };
                settings.as_object_mut().unwrap().extend(keys.clone());
                fs::write(path, settings.to_string()).unwrap();
            }
            _ => _ = fs::remove_file(path),
        }
    }
}

pub fn read(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

/// All files below `dir`, by their paths in it.
fn files(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut all = BTreeMap::new();
    for name in neuroshard_base::files::list_names(dir).unwrap() {
        let path = dir.join(&name);
        if path.is_dir() {
            all.extend(files(&path).into_iter().map(|(it, bytes)| (format!("{name}/{it}"), bytes)));
        } else {
            all.insert(name, fs::read(path).unwrap());
        }
    }
    all
}

/// The files and keys of `source` that `export` lacks or has changed. A list may have grown.
fn losses(source: &Path, export: &Path) -> Vec<String> {
    let exported = files(export);
    let list = |it: &Value| it.as_array().cloned().unwrap_or_else(|| vec![it.clone()]);
    let mut lost = Vec::new();
    for (name, bytes) in files(source) {
        let has_lines = |new: &[u8]| {
            let new = String::from_utf8_lossy(new);
            String::from_utf8_lossy(&bytes).lines().all(|line| new.contains(line))
        };
        match exported.get(&name) {
            Some(new) if *new == bytes || name == "README.md" && has_lines(new) => {}
            Some(_) if name.ends_with("config.json") => {
                let new = read(&export.join(&name));
                for (key, old) in read(&source.join(&name)).as_object().unwrap() {
                    // With this flag, transformers would discard a new stop token.
                    let is_setting = !old.is_null() && key != "_from_model_config";
                    if is_setting && !list(&new[key]).starts_with(&list(old)) {
                        lost.push(format!("{name}: {key}"));
                    }
                }
            }
            _ => lost.push(name),
        }
    }
    lost
}

/// Takes the model `hf` with `changes` along every way to an export.
fn check_round_trips(parent: &Path, changes: &[Change]) {
    let temp = tempfile::tempdir_in(parent).unwrap();
    let dir = temp.path();
    let source = dir.join("source");
    fs::create_dir(&source).unwrap();
    for (name, bytes) in files(&parent.join("hf")) {
        fs::write(source.join(name), bytes).unwrap();
    }
    apply(&source, changes);
    for command in [
        "prepare ../chats.jsonl --out=d --tokenizer=source --seq-len=64",
        "train d --from=source --out=full --steps=2 --batch=1 --set=train.stop_after=1",
        "train --resume=full --set=train.stop_after=2",
        "train d --from=source --out=lora --steps=1 --batch=1 --lora=2",
        "export lora peft --format=adapter",
        "federation create d --from=source --out=g.toml --dir=node",
    ] {
        let said = run(dir, command).ok().stderr;
        assert!(!said.contains("replace") && !said.contains("left out"), "{command}: {said}");
    }
    let describe = |model: &Path| {
        let opened = Model::open(model).unwrap();
        let settings = [GENERATION, CONFIG].map(|it| model.join(it));
        let settings = read(settings.iter().find(|it| it.exists()).unwrap());
        (*opened.dims(), opened.context_length().unwrap(), settings["top_k"].clone())
    };
    for (model, is_trained) in [("source", false), ("full", true), ("peft", true), ("node", false)]
    {
        run(dir, &format!("export {model} {model}-hf")).ok();
        let export = dir.join(format!("{model}-hf"));
        let expected = Vec::from_iter(is_trained.then_some("model.safetensors"));
        assert_eq!(losses(&source, &export), expected, "{model}");
        assert_eq!(describe(&source), describe(&export), "{model}");
    }
}

#[test]
fn an_export_has_every_known_file_and_key_of_its_source() {
    let temp = chat_model();
    let dir = temp.path();
    let mut all = features(dir);
    check_round_trips(dir, &all);
    // Older models have their templates and generation settings in the other files.
    let mut older = all.clone();
    older.retain(|(name, _)| !name.ends_with(".jinja"));
    older.extend([(TEMPLATE, Value::Null), (GENERATION, Value::Null)]);
    check_round_trips(dir, &older);
    all.extend([(GENERATION, Value::Null), (SETTINGS, Value::Null)]);
    let config = ProptestConfig {
        cases: 3,
        max_shrink_iters: 30,
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    let checked = TestRunner::new(config).run(&subsequence(all.clone(), 0..all.len()), |changes| {
        check_round_trips(dir, &changes);
        Ok(())
    });
    checked.unwrap();
}

#[test]
fn what_a_dataset_or_an_adapter_replaces_is_reported() {
    let _transcript = Transcript::start();
    let temp = chat_model();
    let dir = temp.path();
    apply(&dir.join("hf"), &features(dir));
    let template = fs::read_to_string(dir.join("hf").join(TEMPLATE)).unwrap();
    fs::write(dir.join("new.jinja"), template.replace("im_end", "done")).unwrap();
    run(dir, "prepare chats.jsonl --out=d --tokenizer=hf --chat-template=new.jinja --seq-len=64")
        .ok();
    for (model, command) in [
        ("lora", "train d --from=hf --out=lora --steps=1 --batch=1 --lora=2"),
        ("node", "federation create d --from=hf --out=g.toml --dir=node --set=model.lora_rank=2"),
    ] {
        run(dir, command).warned();
        run(dir, &format!("export {model} {model}-peft --format=adapter")).warned();
        let export = dir.join(format!("{model}-peft"));
        assert!(export.join("special_tokens_map.json").exists());
        // Each adapter names its base model.
        apply(&export, &[("LICENSE", "the adapter's".into())]);
        run(dir, &format!("export {model}-peft {model}-hf")).warned();
        let merged = files(&dir.join(format!("{model}-hf")));
        assert_eq!(merged["ADAPTER_LICENSE"], b"the adapter's");
        assert_eq!(merged["LICENSE"], b"the text of LICENSE");
        assert!(!merged.keys().any(|name| name.ends_with(".jinja") || name == "vocab.json"));
    }
}

#[test]
fn an_imported_adapter_is_compared_with_the_settings_of_its_base_model() {
    let _transcript = Transcript::start();
    let temp = chat_model();
    let dir = temp.path();
    apply(&dir.join("hf"), &[(CONFIG, json!({"max_position_embeddings": 100_000}))]);
    run(dir, "train text --from=hf --out=lora --steps=1 --batch=1 --lora=2").ok();
    run(dir, "export lora adapter --format=adapter").ok();
    apply(&dir.join("adapter"), &[(GENERATION, json!({"eos_token_id": [0, 9]}))]);
    run(dir, "train text --from=adapter --out=more --steps=1 --batch=1").ok();
    for model in ["more", "adapter"] {
        run(dir, &format!("export {model} {model}-peft --format=adapter")).warned();
    }
}

#[test]
fn an_adapter_keeps_its_settings_and_its_base_model() {
    let _transcript = Transcript::start();
    let temp = chat_model();
    let dir = temp.path();
    run(dir, "train text --from=hf --out=lora --steps=2 --batch=1 --lora=2").ok();
    run(dir, "export lora all --format=adapter").ok();
    let config = json!({"peft_type": "LORA", "r": 2, "lora_alpha": 5, "use_rslora": true,
        "target_modules": ["q_proj"], "lora_dropout": 0.05, "inference_mode": true,
        "base_model_name_or_path": "example/base", "revision": "v2"});
    apply(&dir.join("in"), &[("adapter_config.json", config)]);
    let bytes = fs::read(dir.join("all/adapter_model.safetensors")).unwrap();
    let mut tensors = SafeTensors::deserialize(&bytes).unwrap().tensors();
    tensors.retain(|(name, _)| name.contains("q_proj"));
    let bytes = safetensors::serialize(tensors, Some([("format".into(), "pt".into())].into()));
    fs::write(dir.join("in/adapter_model.safetensors"), bytes.unwrap()).unwrap();
    run(dir, "export hf+in same --format=adapter").ok();
    assert_eq!(losses(&dir.join("in"), &dir.join("same")), [""; 0]);

    run(dir, "train text --from=hf+in --out=more --steps=2 --batch=1").ok();
    run(dir, "export more trained --format=adapter").warned();
    let logits = |name| Model::open(dir.join(name)).unwrap().logits(&[5, 6]).unwrap();
    assert_eq!(logits("trained"), logits("more"));
}

#[test]
fn gguf_keeps_templates_tokens_sampling_and_licenses() {
    let _transcript = Transcript::start();
    let temp = chat_model();
    let dir = temp.path();
    apply(&dir.join("hf"), &features(dir));
    apply(&dir.join("hf"), &[("modeling.py", "raise".into())]);
    run(dir, "train chats --from=hf --out=tuned --steps=1 --batch=1").warned();
    for model in ["hf", "tuned/checkpoints/00000001"] {
        let template = ChatTemplate::next_to(&dir.join(model).join("tokenizer.json"));
        assert!(template.unwrap().unwrap().uses_tools());
    }
    run(dir, "export tuned m.gguf").warned();
    let (metadata, _) = crate::gguf::read(&dir.join("m.gguf"));
    for (key, value) in [
        ("tokenizer.chat_templates", json!(["rag", "tool_use"])),
        ("tokenizer.ggml.padding_token_id", json!(290)),
        ("tokenizer.ggml.eot_token_id", json!(291)),
        ("general.sampling.temp", json!(0.5)),
        ("general.license", json!("mit")),
        ("llama.context_length", json!(2048)),
        ("llama.rope.scaling.type", json!("yarn")),
    ] {
        assert_eq!(metadata[key], value, "{key}");
    }
    assert!(metadata["tokenizer.chat_template.rag"].as_str().unwrap().contains("documents"));
    assert!(metadata["neuroshard.notices"].as_str().unwrap().contains("text of LICENSE-MODEL"));
}

const CONFIG: &str = "config.json";
const GENERATION: &str = "generation_config.json";
const SETTINGS: &str = "tokenizer_config.json";
const TEMPLATE: &str = "chat_template.jinja";
const END: &str = "<|endoftext|>";

#[test]
fn a_conversion_keeps_weights_that_bf16_cannot_hold() {
    let trained = crate::golden_runs::copy_golden("text-run");
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    std::os::unix::fs::symlink(trained.path(), dir.join("trained")).unwrap();
    run(dir, "export trained source --dtype master").ok();
    run(dir, "export source copy").ok();
    let weights = |name: &str| fs::read(dir.join(name).join("model.safetensors")).unwrap();
    assert!(weights("source") == weights("copy"));
}
