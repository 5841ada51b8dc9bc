//! The subset of `tokenizer.json` that byte-level BPE tokenizers use.
//!
//! The `tokenizers` crate trusts its file: other components can panic, or expand a text without
//! bound. So the crate sees only what has passed this allowlist. The regular expression of a
//! `Split` is not checked, and can take any time and memory.

use std::path::Path;

use serde_json::Value;
use tokenizers::models::bpe::BPE;
use tokenizers::{
    DecoderWrapper, NormalizerWrapper, PostProcessorWrapper, PreTokenizerWrapper, TokenizerImpl,
};

use super::unusable::Unusable;
use crate::DataError;

/// Naming the model spares the crate from copying the vocabulary to find out its type.
type BpeTokenizer = TokenizerImpl<
    BPE,
    NormalizerWrapper,
    PreTokenizerWrapper,
    PostProcessorWrapper,
    DecoderWrapper,
>;

/// Parses the bytes of the `tokenizer.json` at `path`.
pub(super) fn parse(path: &Path, json: &[u8]) -> Result<Value, DataError> {
    serde_json::from_slice(json).map_err(|error| Unusable::Parse(error.into()).in_file(path))
}

/// Builds the tokenizer without truncation, padding and post-processor. Its normalizer, if any,
/// applies only Unicode normalization.
pub(super) fn build(mut whole: Value) -> Result<tokenizers::Tokenizer, Unusable> {
    check_model(&whole["model"])?;
    check_added_tokens(whole["added_tokens"].as_array().map_or(&[][..], Vec::as_slice))?;
    for (stage, list, allowed) in STAGES {
        let mut steps = vec![&whole[stage]];
        let mut byte_levels = 0;
        let mut count = 0;
        while let Some(step) = steps.pop() {
            let kind = step["type"].as_str().unwrap_or_default();
            // Each one can double the length of the text.
            byte_levels += usize::from(kind == "ByteLevel");
            count += 1;
            let is_bounded = byte_levels <= 1 && count <= MAX_STEPS;
            match step[list].as_array() {
                Some(inner) if kind == "Sequence" => steps.extend(inner),
                _ if step.is_null() || allowed.contains(&kind) && is_bounded => {}
                _ => return Err(Unusable::Step(stage, kind.chars().take(40).collect())),
            }
        }
    }
    for unused in ["truncation", "padding", "post_processor"] {
        whole[unused] = Value::Null;
    }
    // It has been checked, and the crate can read it only from text.
    if let Some(model) = whole["model"].as_object_mut() {
        model.remove("type");
    }
    // Not the file's own text, in which a duplicate key could hide a component from the checks.
    let tokenizer = serde_json::from_value::<BpeTokenizer>(whole);
    tokenizer.map(Into::into).map_err(|error| Unusable::Parse(error.into()))
}

fn check_model(model: &Value) -> Result<(), Unusable> {
    // The crate copies it for every unknown byte.
    if model["unk_token"].as_str().is_some_and(|text| text.len() > MAX_ADDED_TOKEN_BYTES) {
        return Err(Unusable::LongToken);
    }
    let is_set = |field: &str| model[field].as_str().is_some_and(|text| !text.is_empty());
    // Old files, such as GPT-2's, do not name the type.
    let other = match model["type"].as_str().or(model.get("merges").map(|_| "BPE")) {
        Some("BPE") if model["dropout"].as_f64().is_some_and(|p| p != 0.0) => {
            return Err(Unusable::Dropout);
        }
        Some("BPE") if model["byte_fallback"] == true => {
            "SentencePiece BPE (as in Llama 2 and Gemma)"
        }
        Some("BPE") if is_set("continuing_subword_prefix") || is_set("end_of_word_suffix") => {
            "BPE with word markers (as in CLIP)"
        }
        Some("BPE") => return Ok(()),
        Some("WordPiece") => "WordPiece (as in BERT)",
        Some("WordLevel") => "WordLevel",
        Some("Unigram") => "Unigram (as in T5)",
        _ if model.is_object() => "not BPE",
        _ => return Err(Unusable::Parse("it has no model".into())),
    };
    Err(Unusable::Model(other))
}

fn check_added_tokens(tokens: &[Value]) -> Result<(), Unusable> {
    let strips = tokens.iter().any(|token| token["rstrip"] == true && token["special"] != true);
    for text in tokens.iter().filter_map(|token| token["content"].as_str()) {
        if text.len() > MAX_ADDED_TOKEN_BYTES {
            return Err(Unusable::LongToken);
        }
        // The crate would match it inside the stripped text, and repeat that text or panic.
        if strips && text.trim().is_empty() {
            return Err(Unusable::StrippedToken);
        }
    }
    Ok(())
}

/// The time to build a matcher is quadratic in this.
pub(super) const MAX_ADDED_TOKEN_BYTES: usize = 256;
/// Per stage. Every step is a pass over each text, and over each added token.
const MAX_STEPS: usize = 16;
/// Each stage, the field that lists the steps of its `Sequence`, and the allowed steps.
const STAGES: [(&str, &str, &[&str]); 3] = [
    ("normalizer", "normalizers", &["NFC", "NFD", "NFKC", "NFKD"]),
    ("pre_tokenizer", "pretokenizers", &["ByteLevel", "Split", "Digits", "Punctuation"]),
    ("decoder", "decoders", &["ByteLevel"]),
];
