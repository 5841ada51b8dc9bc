//! The tokenizer and the chat template as GGUF metadata.
//!
//! GGUF cannot describe a pre-tokenizer; it names one that is built into llama.cpp. The name is
//! chosen by the regular expressions in `tokenizer.json`, so it works for any vocabulary.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use neuroshard_data::TOKENIZER_CONFIG;
use serde_json::Value;

use super::format::Metadata;
use super::{GgufContents, use_hf};
use crate::export::side_files::{SPECIAL_TOKENS_MAP, chat_templates, object, token_text};
use crate::export::{CONFIG_FILE, Error, GENERATION_CONFIG, KeptFile};

pub(super) fn add(
    metadata: &mut Metadata,
    out: &Path,
    contents: &GgufContents<'_>,
) -> Result<(), Error> {
    let GgufContents { tokenizer, template, dims, .. } = contents;
    let lacks = |what: &str| {
        let what = format!("llama.cpp has no equivalent of {what} in tokenizer.json");
        Error::rejected(out, what, use_hf())
    };
    let json: Value = serde_json::from_slice(tokenizer.json()).unwrap_or_default();
    let added = json["added_tokens"].as_array().map_or(&[][..], Vec::as_slice);
    let pre = pre_tokenizer_name(&json).ok_or_else(|| lacks("the pre_tokenizer"))?;
    // llama.cpp does not normalize. For NFC (Qwen) that rarely matters: most text is NFC already.
    let normalizers = steps(&json["normalizer"], "normalizers");
    if normalizers.iter().any(|step| step["type"] != "NFC") {
        return Err(lacks("the normalizer"));
    }
    if !normalizers.is_empty() {
        tracing::warn!("llama.cpp skips this tokenizer's NFC normalization; send it NFC text");
    }
    let options = ["lstrip", "rstrip", "single_word"];
    if let Some(option) = options.iter().find(|&&o| added.iter().any(|token| token[o] == true)) {
        return Err(lacks(&format!("added tokens with {option}")));
    }
    if tokenizer.bos().len() > 1 {
        return Err(lacks("the post_processor"));
    }
    // One token per row of the embedding table.
    let texts: Vec<_> = (0..dims.vocab as u32).map(|id| tokenizer.token_text(id)).collect();
    let mut types: Vec<_> =
        texts.iter().map(|t| if t.is_some() { NORMAL } else { UNUSED }).collect();
    for token in added {
        let id = tokenizer.token_id(token["content"].as_str().unwrap_or_default());
        if let Some(kind) = id.and_then(|id| types.get_mut(id as usize)) {
            *kind = if token["special"] == true { CONTROL } else { USER_DEFINED };
        }
    }
    let texts = texts.into_iter().enumerate().map(|(id, t)| t.unwrap_or(format!("[PAD{id}]")));
    let merges = json["model"]["merges"].as_array().into_iter().flatten().filter_map(|merge| {
        let pair = || Some(format!("{} {}", merge[0].as_str()?, merge[1].as_str()?));
        merge.as_str().map(str::to_owned).or_else(pair)
    });
    metadata.add("tokenizer.ggml.model", "gpt2");
    metadata.add("tokenizer.ggml.pre", pre);
    for (key, list) in [("tokens", Vec::from_iter(texts)), ("merges", merges.collect())] {
        metadata
            .add(&format!("tokenizer.ggml.{key}"), list.iter().map(|t| &t[..]).collect::<Vec<_>>());
    }
    metadata.add("tokenizer.ggml.token_type", types);
    add_special_tokens(metadata, contents);
    if let Some(template) = template {
        metadata.add("tokenizer.chat_template", template.source());
    }
    add_named_templates(metadata, contents.kept);
    Ok(())
}

/// llama.cpp uses the template `tool_use` for requests with tools.
fn add_named_templates(metadata: &mut Metadata, kept: &[KeptFile]) {
    let as_key = |name: String| name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    let named = chat_templates(kept).into_iter().filter(|(name, _)| name != "default");
    let named = BTreeMap::from_iter(named.map(|(name, source)| (as_key(name), source)));
    for (name, source) in &named {
        metadata.add(&format!("tokenizer.chat_template.{name}"), source.as_str());
    }
    if !named.is_empty() {
        metadata.add("tokenizer.chat_templates", Vec::from_iter(named.keys().map(String::as_str)));
    }
}

/// The token with a role such as `pad`, which the settings name by its text or by its ID.
fn token_with_role(contents: &GgufContents<'_>, role: &str) -> Option<u32> {
    let files = [TOKENIZER_CONFIG, SPECIAL_TOKENS_MAP, GENERATION_CONFIG, CONFIG_FILE];
    files.into_iter().find_map(|name| {
        let settings = Value::from(object(contents.kept, name));
        match token_text(&settings[format!("{role}_token")]).as_str() {
            Some(text) => contents.tokenizer.token_id(text),
            None => settings[format!("{role}_token_id")].as_u64()?.try_into().ok(),
        }
    })
}

fn add_special_tokens(metadata: &mut Metadata, contents: &GgufContents<'_>) {
    let GgufContents { tokenizer, stop_tokens, dims, .. } = contents;
    let added = tokenizer.bos().first().copied();
    let eos = tokenizer.end_of_text();
    let named = token_with_role(contents, "bos");
    let has_row = |token: &u32| (*token as usize) < dims.vocab;
    metadata.add("tokenizer.ggml.bos_token_id", added.or(named).filter(has_row).unwrap_or(eos));
    metadata.add("tokenizer.ggml.eos_token_id", eos);
    // GGUF has room for two more stop tokens: the ends of a turn and of a message.
    let mut seen = BTreeSet::from([eos]);
    let mut others = Vec::from_iter(stop_tokens.iter().copied().filter(has_row));
    others.retain(|&token| seen.insert(token));
    // Those that the template writes matter most.
    let template = contents.template.map_or("", |it| it.source());
    let is_written = |text: String| text.starts_with(['<', '[']) && template.contains(&text);
    others.sort_by_cached_key(|&id| !tokenizer.token_text(id).is_some_and(is_written));
    for (name, &token) in ["eot", "eom"].into_iter().zip(&others) {
        metadata.add(&format!("tokenizer.ggml.{name}_token_id"), token);
    }
    if others.len() > 2 {
        let lost = Vec::from_iter(others[2..].iter().filter_map(|&it| tokenizer.token_text(it)));
        tracing::warn!(
            "GGUF holds only three stop tokens; give llama.cpp {lost:?} as stop strings"
        );
    }
    // The misspelling is GGUF's.
    for (role, name) in
        [("pad", "padding"), ("unk", "unknown"), ("sep", "seperator"), ("mask", "mask")]
    {
        if let Some(token) = token_with_role(contents, role).filter(has_row) {
            metadata.add(&format!("tokenizer.ggml.{name}_token_id"), token);
        }
    }
    metadata.add("tokenizer.ggml.add_bos_token", added.is_some());
    metadata.add("tokenizer.ggml.add_eos_token", false);
}

/// The value of `tokenizer.ggml.pre` that tokenizes like `json`.
fn pre_tokenizer_name(json: &Value) -> Option<&'static str> {
    let mut patterns = Vec::new();
    for step in steps(&json["pre_tokenizer"], "pretokenizers") {
        // Both keep each match as a word, as the known patterns match all text.
        let isolates = matches!(
            (step["behavior"].as_str(), step["invert"].as_bool()),
            (Some("Isolated"), Some(false)) | (Some("Removed"), Some(true))
        );
        patterns.push(match step["type"].as_str()? {
            "ByteLevel" if step["use_regex"] == false => continue,
            "ByteLevel" => GPT2,
            "Digits" if step["individual_digits"] == true => DIGIT,
            "Split" if isolates => step["pattern"]["Regex"].as_str()?,
            _ => return None,
        });
    }
    // Whether a word that is in the vocabulary is one token, whatever the merges say.
    let ignores_merges = json["model"]["ignore_merges"] == true;
    match (&patterns[..], ignores_merges) {
        ([GPT2], false) => Some("gpt-2"),
        ([DIGIT, GPT2], false) => Some("smollm"),
        ([LLAMA3], true) => Some("llama-bpe"),
        ([LLAMA3], false) => Some("smaug-bpe"),
        ([QWEN2], false) => Some("qwen2"),
        ([QWEN35], false) => Some("qwen35"),
        ([TEKKEN], true) => Some("tekken"),
        _ => None,
    }
}

/// The steps of a normalizer or pre-tokenizer, which a `Sequence` lists under `key`.
fn steps<'a>(stage: &'a Value, key: &str) -> Vec<&'a Value> {
    match stage[key].as_array() {
        Some(all) => all.iter().flat_map(|step| steps(step, key)).collect(),
        None => Some(stage).filter(|stage| !stage.is_null()).into_iter().collect(),
    }
}

const NORMAL: i32 = 1;
const CONTROL: i32 = 3;
const USER_DEFINED: i32 = 4;
const UNUSED: i32 = 5;

const DIGIT: &str = r"\p{N}";
const GPT2: &str = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+";
const LLAMA3: &str = concat!(
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}",
    r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
);
const QWEN2: &str = concat!(
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}",
    r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
);
/// Also that of the tokenizers that `prepare` learns.
const QWEN35: &str = concat!(
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}",
    r"| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
);
/// Mistral Nemo's.
const TEKKEN: &str = concat!(
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+",
    r"|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*|\p{N}",
    r"| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+"
);
