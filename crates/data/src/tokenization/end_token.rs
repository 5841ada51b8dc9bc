//! Finds the end-of-document (EOS) token of a tokenizer.
//!
//! `tokenizer.json` does not specify it, but the Hugging Face config files next to it do. Without
//! them it is guessed from the token names.

use std::path::Path;

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::files;
use serde_json::{Value, json};
use tokenizers::Tokenizer;

use super::unusable::Unusable;
use crate::DataError;
use crate::storage::shard::read_bounded;

/// A config file next to a `tokenizer.json`: its name and its bytes.
pub(crate) type SettingsFile = (&'static str, Vec<u8>);

/// Reads the [`SETTINGS_FILES`] that are in the directory of `tokenizer`.
pub(crate) fn read_settings(tokenizer: &Path) -> Result<Vec<SettingsFile>, DataError> {
    collect_settings(|name| read_side_file(tokenizer, name))
}

/// The hash of the names and contents of `settings`, if there are any.
pub(crate) fn hash_settings(settings: &[SettingsFile]) -> Option<Hash> {
    let mut hasher = Hasher::new(Domain::Tokenizer);
    for part in settings.iter().flat_map(|(name, bytes)| [name.as_bytes(), bytes]) {
        hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    (!settings.is_empty()).then(|| hasher.finish())
}

/// The [`SETTINGS_FILES`] that `read` returns by name.
pub(crate) fn collect_settings<E>(
    read: impl Fn(&str) -> Result<Option<Vec<u8>>, E>,
) -> Result<Vec<SettingsFile>, E> {
    let mut found = Vec::new();
    for name in SETTINGS_FILES {
        found.extend(read(name)?.map(|bytes| (name, bytes)));
    }
    Ok(found)
}

/// Reads the file `name` next to `tokenizer`, if there is one. Its contents may get published, so
/// it must not be a link to an unrelated file.
pub(crate) fn read_side_file(tokenizer: &Path, name: &str) -> Result<Option<Vec<u8>>, DataError> {
    let path = tokenizer.with_file_name(name);
    if !files::metadata(&path).map_or_else(|it| files::is_transient(&it), |it| it.is_file()) {
        return Ok(None);
    }
    files::check_link(&path).map_err(DataError::read(&path))?;
    read_bounded(&path, MAX_FILE_BYTES).map(Some)
}

/// The end-of-document token. If none is known, the error names the remedy.
pub(crate) fn find(tokenizer: &Tokenizer, settings: &[SettingsFile]) -> Result<u32, Unusable> {
    for (name, bytes) in settings {
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(Unusable::LargeSettings(name));
        }
        let value: Value =
            serde_json::from_slice(bytes).map_err(|e| Unusable::Settings(name, e))?;
        if let Some(token) = named_in(tokenizer, &value) {
            return Ok(token);
        }
    }
    by_name(tokenizer).ok_or_else(|| {
        let mut special: Vec<_> =
            tokenizer.get_added_tokens_decoder().into_iter().filter(|(_, t)| t.special).collect();
        special.sort_by_key(|(id, _)| *id);
        Unusable::NoEndToken(special.into_iter().take(MAX_SHOWN).map(|(_, t)| t.content).collect())
    })
}

/// The end-of-document token that the user has named by its `text`.
pub(crate) fn named(tokenizer: &Tokenizer, text: &str) -> Result<u32, Unusable> {
    tokenizer.token_to_id(text).ok_or_else(|| Unusable::NoSuchToken(text.into()))
}

/// The token that a config file names: `eos_token` has its text, `eos_token_id` its number or a
/// list of numbers.
fn named_in(tokenizer: &Tokenizer, settings: &Value) -> Option<u32> {
    let text = &settings["eos_token"];
    let text = text.as_str().or_else(|| text["content"].as_str());
    let number = &settings["eos_token_id"];
    let number = number.as_u64().or_else(|| number[0].as_u64());
    let number = number.and_then(|id| u32::try_from(id).ok());
    text.and_then(|text| tokenizer.token_to_id(text))
        .or_else(|| number.filter(|&id| tokenizer.id_to_token(id).is_some()))
}

/// Finds the end-of-document token by its name.
fn by_name(tokenizer: &Tokenizer) -> Option<u32> {
    let exact = NAMES.iter().find_map(|name| tokenizer.token_to_id(name));
    let alike = || {
        let special = tokenizer.get_added_tokens_decoder().into_iter().filter(|(_, t)| t.special);
        let rank = |text: &str| {
            let letters: String = text.chars().filter(|c| c.is_alphanumeric()).collect();
            LETTERS.iter().position(|known| letters.eq_ignore_ascii_case(known))
        };
        let ranked = special.filter_map(|(id, token)| Some((rank(&token.content)?, id)));
        ranked.min().map(|(_, id)| id)
    };
    exact.or_else(alike)
}

/// The text of a [`TOKENIZER_CONFIG`] that names `token`. `None` if the token is found without it.
pub(crate) fn settings_json(tokenizer: &Tokenizer, token: u32) -> Option<Vec<u8>> {
    if by_name(tokenizer) == Some(token) {
        return None;
    }
    let settings = json!({
        "tokenizer_class": "PreTrainedTokenizerFast",
        "clean_up_tokenization_spaces": false,
        "eos_token": tokenizer.id_to_token(token)?,
    });
    Some(format!("{settings:#}\n").into_bytes())
}

/// The files that may name the end of a document, in order of preference.
pub const SETTINGS_FILES: [&str; 4] =
    [TOKENIZER_CONFIG, "special_tokens_map.json", "generation_config.json", "config.json"];
/// The file that names a tokenizer's class and special tokens.
pub const TOKENIZER_CONFIG: &str = "tokenizer_config.json";
/// Names of the token in different tokenizers. The first one found is used.
const NAMES: &[&str] = &[crate::END_OF_TEXT, "<|end_of_text|>", "<|eot_id|>", "</s>"];
/// The letters in the names of others, such as `<｜end▁of▁sentence｜>`, `[EOS]` and `<EOT>`.
const LETTERS: &[&str] = &["endoftext", "endofsentence", "endofdocument", "eos", "eod", "eot"];
/// The largest known file of this kind has 1.2 MB. Parsing can take 75 times the size.
const MAX_FILE_BYTES: u64 = 4 << 20;
/// The maximum number of special tokens in an error.
const MAX_SHOWN: usize = 12;
