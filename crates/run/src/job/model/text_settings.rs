//! The settings in a Hugging Face model's `tokenizer_config.json` with which transformers departs
//! from its `tokenizer.json`. Only that file counts here, so they are refused wherever they would
//! change the tokens. A run has learned the tokens that it was given, and needs no such check.

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_data::TOKENIZER_CONFIG;
use neuroshard_formats::export::{CONFIG_FILE, TOKENIZER_FILE};
use neuroshard_train::weights::ModelFiles;
use serde_json::Value;

use super::{Model, ModelError};

/// What is tokenized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TextKind {
    /// Documents, which get an EOS token anyway, or chats, whose template writes all such tokens.
    DocumentsOrChats,
    /// A text on its own, such as a prompt to continue.
    Prompt,
}

impl Model {
    /// Checks that transformers would give this `kind` of text the same tokens.
    #[doc(hidden)]
    pub fn check_text_settings(&self, kind: TextKind) -> Result<(), ModelError> {
        if self.is_hugging_face() { check_text_settings(self.weights(), kind) } else { Ok(()) }
    }
}

/// The same for the files of a Hugging Face `model`.
pub(crate) fn check_text_settings(
    model: &dyn ModelFiles,
    kind: TextKind,
) -> Result<(), ModelError> {
    let settings = read(model, TOKENIZER_CONFIG)?;
    for key in KEYS.into_iter().filter(|&key| settings[key] == true) {
        if changes_tokens(model, &settings, key, kind)? {
            let path = model.path().display();
            let problem = format!("{path}: {key} in {TOKENIZER_CONFIG} is not supported");
            let remedy = format!(
                "transformers would give a text other tokens. To use {TOKENIZER_FILE} as it is, \
                 remove that key from a copy of the model"
            );
            return Err(Diagnostic::new(problem).with_remedy(remedy).into());
        }
    }
    Ok(())
}

/// Whether transformers 4 or 5 follows `key`.
fn changes_tokens(
    model: &dyn ModelFiles,
    settings: &Value,
    key: &str,
    kind: TextKind,
) -> Result<bool, ModelError> {
    let config = read(model, CONFIG_FILE)?;
    let pre_tokenizer =
        || Ok::<_, ModelError>(read(model, TOKENIZER_FILE)?["pre_tokenizer"].take());
    Ok(match key {
        "add_eos_token" => kind == TextKind::Prompt,
        // These classes build their own pre-tokenizer. Others change only a bare byte-level one.
        "add_prefix_space" => {
            let class = settings["tokenizer_class"].as_str().unwrap_or_default();
            ["GPT2", "Qwen2"].iter().any(|it| class.starts_with(it))
                || config["model_type"] == "qwen2"
                || pre_tokenizer()?["type"] == "ByteLevel"
        }
        // transformers saves the key together with the corrected pattern, which tells cases apart.
        "fix_mistral_regex" => {
            config["model_type"] == "mistral" && !pre_tokenizer()?.to_string().contains("p{Lu}")
        }
        _ => true,
    })
}

/// A JSON file of `model`. A missing one is null.
fn read(model: &dyn ModelFiles, name: &str) -> Result<Value, ModelError> {
    let json = model.attachment(name)?.unwrap_or_default();
    Ok(serde_json::from_slice(&json).unwrap_or_default())
}

const KEYS: [&str; 4] =
    ["add_eos_token", "add_prefix_space", "fix_mistral_regex", "split_special_tokens"];
