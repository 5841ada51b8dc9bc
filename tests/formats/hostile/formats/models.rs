//! Readers of adapters, of a model's side files, of its answers, and of a pool's batches.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use neuroshard_data::{ChatTemplate, OutputFormat, OutputParser, ParsedOutput, Tokenizer};
use neuroshard_formats::export;
use neuroshard_formats::export::{ExportDtype, HfDir, PeftAdapter, end_tokens, write_adapter};
use neuroshard_formats::generation::GenerationConfig;
use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::tensor::{DType, Tensor};
use neuroshard_model::{DecodingStage, Dims, Lora, ModelError, StageBatch};
use serde_json::json;

use super::network::MODEL;
use super::{CPU, Outcome, TOKENIZER, dir_of, ensure};

const BASE: &str = "tests/golden/hf-architectures/llama3";
static DIMS: LazyLock<Dims> = LazyLock::new(|| HfDir::open(Path::new(BASE)).unwrap().model().dims);

/// The examples that are text, by path.
pub const EXAMPLES: &[(&str, &str)] = &[
    (
        "adapter/adapter_config.json",
        r#"{"peft_type": "LORA", "r": 2, "lora_alpha": 4, "use_rslora": true, "bias": "none",
        "trainable_token_indices": {"embed_tokens": [1, 2], "lm_head": [1, 2]},
        "target_modules": ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj",
        "down_proj"], "exclude_modules": ".*(vision|head)\\w{0,2}", "layers_to_transform": [0, 1],
        "layers_pattern": "layers"}"#,
    ),
    (
        "chat-tools/answer.txt",
        r#"<think>é</think> {"name": "f", "parameters": {"a": [1]}} <f=g>{"b": null}
        <call> {"name": "f", "arguments": "{}"}, {"name": "g"} </call> a"#,
    ),
    (
        "hf-added/tokenizer_config.json",
        r#"{"eos_token": "<|eos|>", "add_bos_token": true,
        "added_tokens_decoder": {"292": {"content": "<new>", "special": true, "lstrip": true}}}"#,
    ),
    (
        "hf-export/tokenizer_config.json",
        r#"{"bos_token": {"content": "<|endoftext|>"}, "eos_token": "<|endoftext|>",
        "chat_template": "{{ bos_token }}{{ messages[0].content }}"}"#,
    ),
    ("hf-legacy/added_tokens.json", r#"{"<new>": 292}"#),
    (
        "hf-legacy/generation_config.json",
        r#"{"eos_token_id": [1, 3], "do_sample": true, "top_k": 20, "repetition_penalty": 1.1}"#,
    ),
    (
        "hf-legacy/special_tokens_map.json",
        r#"{"eos_token": {"content": "<|eos|>"}, "additional_special_tokens": ["<new>"]}"#,
    ),
    (
        // The last record is parsed and then skipped, because the template prints no calls.
        "input/chat-layouts.json",
        r#"[{"system": "a", "history": [["b", "c"]], "instruction": "d", "output": "e"},
        {"chat_template_kwargs": {"x": 1}, "conversations": [{"from": "human", "value": "a"},
        {"role": "tool", "content": {"a": 1}},
        {"role": "assistant", "content": [{"text": "bcd"}, {"text": "e", "train": false}],
        "train_detail": [{"begin_offset": 1, "end_offset": 4, "train": true}]}]},
        {"tools": [{"name": "f"}], "prompt": "a", "completion": [{"role": "assistant",
        "tool_calls": [{"function": {"name": "f", "arguments": "{}"}}]}]}]"#,
    ),
    (
        "pool/batches.json",
        r#"[{"ended": [], "pieces": [{"id": 0, "position": 0, "rows": 3, "room": 4}]},
        {"ended": [7], "pieces": [{"id": 0, "position": 2, "rows": 1, "room": 8},
        {"id": 1, "position": 0, "rows": 2, "room": 2}]}]"#,
    ),
    (
        "serve/tool-request.json",
        r#"{"tools": [{"type": "function", "function": {"name": "f", "parameters": {}}}],
        "tool_choice": "auto", "chat_template_kwargs": {"suffix": "x"}, "max_tokens": 1,
        "messages": [{"role": "user", "content": [{"type": "text", "text": "<|endoftext|>"}]},
        {"role": "assistant", "content": null, "reasoning_content": "a",
        "tool_calls": [{"id": "1", "function": {"name": "f", "arguments": "{\"b\": 1}"}}]},
        {"role": "tool", "tool_call_id": "1", "content": "c"}]}"#,
    ),
];

pub fn write_example_adapter(dir: &Path) {
    // The fuzzer reuses its directory.
    _ = fs::remove_dir_all(dir);
    let dims = Dims {
        lora: Some(Lora { rank: 2, alpha: 4.0, base: None, tokens: vec![[1, 2]].into() }),
        ..*DIMS
    };
    let read = |_: &str, values: &mut [f32]| {
        values.fill(0.5);
        Ok::<_, export::Error>(())
    };
    let weights = export::AdapterWeights { adapter: &read, base: &read, saved: Default::default() };
    write_adapter(dir, &dims, &export::BaseModelName::default(), &[], &weights).unwrap();
}

pub fn adapter(path: &Path) -> Outcome {
    let adapter = PeftAdapter::open(dir_of(path), &DIMS)?;
    let mut base = HfDir::open(Path::new(BASE))?;
    base.replace_weights(&adapter);
    for (name, shape) in adapter.dims().trainable_shapes() {
        adapter.read(&base, &name, &mut vec![0.0; shape.iter().product()])?;
    }
    Ok(())
}

/// An export parses and edits the files that were kept from the import.
pub fn export_again(path: &Path) -> Outcome {
    let out = path.with_file_name("out");
    _ = fs::remove_dir_all(&out);
    let model = HfDir::open(dir_of(path))?;
    let contents = export::Contents {
        model: model.model(),
        tokenizer: &fs::read(path.with_file_name("tokenizer.json"))?,
        eos_text: None,
        bos: None,
        kept: &model.kept_files()?.files,
        dtype: ExportDtype::F32,
        max_file_bytes: export::DEFAULT_FILE_BYTES,
    };
    export::write(&out, &contents, &mut |_, _| Ok(()))?;
    Ok(())
}

pub fn export_gguf(path: &Path) -> Outcome {
    let out = path.with_file_name("out.gguf");
    _ = fs::remove_file(&out);
    let contents = export::GgufContents {
        description: None,
        dims: &Dims { vocab: 260, ..*DIMS },
        positions: 64,
        tokenizer: &Tokenizer::load(path)?,
        template: None,
        stop_tokens: &[1],
        kept: &[],
        dtype: ExportDtype::F32,
    };
    export::write_gguf(&out, &contents, &mut |_, _| Ok(()))?;
    Ok(())
}

pub fn side_files(path: &Path) -> Outcome {
    let tokenizer = Tokenizer::load_pretrained(&path.with_file_name("tokenizer.json"), None)?;
    ensure(tokenizer.encode_special("a <new>")?.contains(&292))
}

pub fn generation_config(path: &Path) -> Outcome {
    let json = fs::read(path)?;
    let tokens = end_tokens(&json);
    let defaults = GenerationConfig::parse(&json);
    side_files(path)?;
    ensure(defaults?.sampling.is_some() && !tokens.is_empty())
}

pub fn tool_call_format(path: &Path) -> Outcome {
    let template = ChatTemplate::next_to(path)?.ok_or("no template")?;
    ensure(template.tool_call_format(&TOKENIZER).is_some())
}

/// A client can make a model write anything. A stream must add up to the whole answer.
pub fn tool_calls(path: &Path) -> Outcome {
    let answer = fs::read_to_string(path)?;
    // Trailing white space is scanned again for every character.
    ensure(answer.len() <= 2048)?;
    let mut calls = Vec::new();
    let object = json!({"object": {"arguments_key": "arguments"}});
    let named = json!({"named": {"before_id": [], "before_arguments": [">"]}});
    for format in [
        json!({"open": [], "call": object, "close": []}),
        json!({"open": ["<f="], "call": named, "separator": ["<f="], "close": []}),
        json!({"open": ["<call>"], "call": object, "separator": [","], "close": ["</call>"]}),
    ] {
        let format = OutputFormat { reasoning: None, tool_calls: serde_json::from_value(format)? };
        let parser = OutputParser::new(format, &MODEL.tokenizer, &[])?;
        let parser = parser.with_tools(vec!["f".into(), "g".into()], false);
        let [whole, streamed] = [false, true].map(|splits| {
            let mut parser = parser.clone();
            let mut output = ParsedOutput::default();
            for text in answer.split_inclusive(|_| splits) {
                output.append(parser.push(text));
            }
            output.append(parser.finish());
            output
        });
        assert_eq!(whole, streamed);
        calls.push(whole.tool_calls.len());
    }
    ensure(calls == [1, 1, 2])
}

/// The descriptions of the batches that a serving stage receives. Each comes with three rows.
pub fn stage_batches(path: &Path) -> Outcome {
    let batches: Vec<StageBatch> = serde_json::from_slice(&fs::read(path)?)?;
    let kernels = CPU.as_ref();
    let read = |_: &str, shape: &[usize]| Ok::<_, ModelError>(Tensor::zeros(DType::F32, shape));
    let mut stage = DecodingStage::new(kernels, *DIMS, Profile::F32, 16)?;
    stage.load(kernels, 0..1, &read)?;
    for mut batch in batches {
        batch.hidden = vec![0; 3 * DIMS.width * size_of::<f32>()];
        stage.forward(kernels, &mut batch)?;
    }
    Ok(())
}
