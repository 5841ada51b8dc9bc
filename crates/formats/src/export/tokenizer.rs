//! Writes a tokenizer as files for Hugging Face.

use std::slice;

use neuroshard_data::{TOKENIZER_CONFIG, Tokenizer};
use serde_json::{Value, json};

use super::config::sorted_json;
use super::kept;
use super::kept::KeptFile;

/// The tokenizer files of a Hugging Face directory. The default is for a model without one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TextFiles {
    /// The bytes of `tokenizer.json`.
    pub tokenizer: Vec<u8>,
    /// The token that ends a document.
    pub eos_token: u32,
    /// Its text, if the file has it as a special token.
    pub eos_text: Option<String>,
    /// The token that the tokenizer puts before every text, if any.
    pub bos: Option<BosToken>,
}

/// The token that begins a text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BosToken {
    pub id: u32,
    pub text: String,
}

impl TextFiles {
    /// The files of a tokenizer, unchanged.
    pub fn from_tokenizer(tokenizer: &Tokenizer) -> Self {
        let eos_token = tokenizer.end_of_text();
        let eos_text = tokenizer.token_text(eos_token);
        let first = tokenizer.bos().first();
        let bos = first.and_then(|&id| Some(BosToken { id, text: tokenizer.token_text(id)? }));
        Self { tokenizer: tokenizer.json().to_vec(), eos_token, eos_text, bos }
    }
}

/// The text of `tokenizer_config.json`. `end` is the text of the token between documents.
/// `positions` is the largest sequence length of the model, in tokens.
pub(super) fn tokenizer_config(
    bos: Option<&BosToken>,
    end: Option<&str>,
    positions: usize,
) -> String {
    let mut config = json!({
        // The generic class uses only the file. The tokenizer class of other Llamas would change
        // it.
        "tokenizer_class": "PreTrainedTokenizerFast",
        "model_max_length": positions,
        "clean_up_tokenization_spaces": false,
        "add_bos_token": bos.is_some(),
        "add_eos_token": false,
    });
    if let Some(end) = end {
        config["bos_token"] = bos.map_or(end, |bos| &bos.text).into();
        config["eos_token"] = end.into();
    }
    sorted_json(config)
}

/// The text of `generation_config.json`, from that of a `config.json`. Older models have their
/// generation settings there, and the new file would hide them.
pub fn generation_config(model_config: &[u8]) -> String {
    let model_config: Value = serde_json::from_slice(model_config).unwrap_or_default();
    let mut config = json!({ "_from_model_config": true });
    for key in GENERATION_KEYS.split(' ') {
        if !model_config[key].is_null() {
            config[key] = model_config[key].clone();
        }
    }
    sorted_json(config)
}

/// The ID in the `tokenizer` file of the `bos_token` that a chat template gets from `kept`.
pub(super) fn template_bos(tokenizer: &[u8], kept: &[KeptFile]) -> Option<u32> {
    let config: Value = serde_json::from_slice(kept::find(kept, TOKENIZER_CONFIG)?).ok()?;
    let text = config["bos_token"].as_str().or(config["bos_token"]["content"].as_str())?;
    let tokenizer: Value = serde_json::from_slice(tokenizer).ok()?;
    let token = tokenizer["added_tokens"].as_array()?.iter().find(|it| it["content"] == text)?;
    token["id"].as_u64()?.try_into().ok()
}

/// The tokens that end a text, as a `generation_config.json` lists them.
pub fn end_tokens(generation_config: &[u8]) -> Vec<u32> {
    let config: Value = serde_json::from_slice(generation_config).unwrap_or_default();
    let tokens = &config["eos_token_id"];
    let tokens = tokens.as_array().map_or(slice::from_ref(tokens), Vec::as_slice);
    tokens.iter().filter_map(|token| token.as_u64()?.try_into().ok()).collect()
}

/// Name of the file with the settings for generating text.
pub const GENERATION_CONFIG: &str = "generation_config.json";
/// The generation settings that a `config.json` may have, separated by spaces.
pub(super) const GENERATION_KEYS: &str = "bos_token_id eos_token_id pad_token_id do_sample \
    temperature top_k top_p min_p typical_p repetition_penalty no_repeat_ngram_size num_beams \
    length_penalty min_length max_length bad_words_ids suppress_tokens begin_suppress_tokens \
    forced_bos_token_id forced_eos_token_id sequence_bias";
/// Name of the tokenizer's file.
pub const TOKENIZER_FILE: &str = "tokenizer.json";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chat_models_may_have_several_eos_tokens() {
        for (text, want) in [
            (r#"{"eos_token_id": [7, 8, -1]}"#, &[7, 8][..]),
            (r#"{"eos_token_id": 7}"#, &[7]),
            ("{}", &[]),
            ("not JSON", &[]),
        ] {
            assert_eq!(end_tokens(text.as_bytes()), want, "{text}");
        }
    }
}
