//! What the other files of a Hugging Face directory say about its `tokenizer.json`.
//!
//! transformers adds the tokens that only those files list. They are written into the tokenizer
//! once, when it enters a dataset or a checkpoint, so that its hash covers them. Settings that are
//! not followed, or that contradict each other, cause warnings.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use serde_json::{Value, json};

use super::end_token::{self, SETTINGS_FILES, TOKENIZER_CONFIG};
use super::supported;
use super::tokenizer::MAX_FILE_BYTES;
use super::unusable::Unusable;
use crate::storage::shard::read_bounded;
use crate::{CHAT_TEMPLATE, DataError, Manifest, Tokenizer};

impl Tokenizer {
    /// Reads a `tokenizer.json` as transformers does, with the tokens that the files next to it
    /// add. `end` overrides the token that ends a document.
    ///
    /// # Errors
    /// As [`Self::load`], and if a token cannot have the ID that those files give it.
    pub fn load_pretrained(path: &Path, end: Option<&str>) -> Result<Self, DataError> {
        if path.with_file_name(Manifest::FILE).exists() {
            // The tokenizer of a dataset or a checkpoint is final.
            return end.map_or_else(|| Self::load(path), |end| Self::load_with_end(path, end));
        }
        let json = read_bounded(path, MAX_FILE_BYTES)?;
        let Some(end) = end else { return Self::from_pretrained_json(path, json) };
        let files = SideFiles::read(path)?;
        let (whole, json) = files.add_tokens(json)?;
        let tokenizer = Self::from_parsed(path, whole, json, |inner| end_token::named(inner, end))?;
        files.check_settings(&tokenizer);
        Ok(tokenizer)
    }

    /// Like [`Self::load_pretrained`], for the bytes of the file `path` of a model.
    pub fn from_pretrained_json(path: &Path, json: Vec<u8>) -> Result<Self, DataError> {
        let files = SideFiles::read(path)?;
        let (whole, json) = files.add_tokens(json)?;
        let settings = end_token::read_settings(path)?;
        let tokenizer =
            Self::from_parsed(path, whole, json, |inner| end_token::find(inner, &settings))?;
        files.check_settings(&tokenizer);
        files.check_end_token(&tokenizer);
        Ok(tokenizer)
    }
}

/// The files next to a tokenizer. A missing one is null.
struct SideFiles<'a> {
    tokenizer_path: &'a Path,
    config: Value,
    special_tokens_map: Value,
    added_tokens: Value,
    /// `generation_config.json`, or else `config.json`.
    generation: Value,
}

/// A token that a side file lists.
struct ListedToken<'a> {
    file: &'static str,
    text: &'a str,
    id: Option<u64>,
    /// An object with some of its [`FLAGS`].
    flags: &'a Value,
    is_named_special: bool,
}

impl<'a> SideFiles<'a> {
    fn read(tokenizer_path: &'a Path) -> Result<Self, DataError> {
        let read = |name| {
            let Some(bytes) = end_token::read_side_file(tokenizer_path, name)? else {
                return Ok(Value::Null);
            };
            serde_json::from_slice(&bytes).map_err(|error| {
                let reason = Unusable::Settings(name, error).to_string();
                DataError::Tokenizer { path: tokenizer_path.into(), reason }
            })
        };
        let [config, special_tokens_map, generation, model] = SETTINGS_FILES;
        let generation = read(generation)?;
        Ok(Self {
            tokenizer_path,
            config: read(config)?,
            special_tokens_map: read(special_tokens_map)?,
            added_tokens: read(ADDED_TOKENS)?,
            generation: if generation.is_null() { read(model)? } else { generation },
        })
    }

    /// All tokens, in the order in which transformers adds them.
    fn listed_tokens(&self) -> Vec<ListedToken<'_>> {
        let mut named = named_tokens(TOKENIZER_CONFIG, &self.config);
        let mut all = Vec::new();
        let mut add = |file, text, id, flags| {
            all.push(ListedToken { file, text, id, flags, is_named_special: false });
        };
        if let Some(decoder) = self.config["added_tokens_decoder"].as_object() {
            for (id, token) in decoder {
                add(TOKENIZER_CONFIG, text_of(token).unwrap_or_default(), id.parse().ok(), token);
            }
        } else {
            // The older files count only without that table.
            for (text, id) in self.added_tokens.as_object().into_iter().flatten() {
                add(ADDED_TOKENS, text, id.as_u64(), &Value::Null);
            }
            named.extend(named_tokens(SPECIAL_TOKENS_MAP, &self.special_tokens_map));
        }
        let special: HashSet<_> = named.iter().map(|token| token.text).collect();
        for token in &mut all {
            token.is_named_special = special.contains(token.text);
        }
        all.sort_by_key(|token| token.id);
        all.extend(named);
        all.retain(|token| !token.text.is_empty());
        all
    }

    /// The tokenizer file `json` with all listed tokens, parsed and as bytes. If it has them, it
    /// keeps its bytes.
    fn add_tokens(&self, json: Vec<u8>) -> Result<(Value, Vec<u8>), DataError> {
        if !self.config["fast_tokenizer_files"].is_null() {
            let reason = format!(
                "fast_tokenizer_files in {TOKENIZER_CONFIG} makes transformers read another file; \
                 remove that key, and put the right tokenizer into this file"
            );
            return Err(DataError::Tokenizer { path: self.tokenizer_path.into(), reason });
        }
        let mut whole = supported::parse(self.tokenizer_path, &json)?;
        let vocab = whole["model"]["vocab"].as_object();
        let (Some(vocab), Some(original)) = (vocab, whole["added_tokens"].as_array()) else {
            // The tokenizer's parser will say what is wrong.
            return Ok((whole, json));
        };
        let mut added = original.clone();
        let texts = original.iter().map(|token| token["content"].as_str());
        let mut indices: HashMap<_, _> = texts.zip(0..).collect();
        let ids = vocab.values().chain(original.iter().map(|token| &token["id"]));
        let mut last_id = ids.filter_map(Value::as_u64).max().unwrap_or(0);
        for token in self.listed_tokens() {
            let ListedToken { file, text, .. } = token;
            if let Some(&index) = indices.get(&Some(text)) {
                self.update_token(&mut added[index], &token);
                continue;
            }
            let known = vocab.get(text).and_then(Value::as_u64);
            let id = known.unwrap_or(last_id.saturating_add(1));
            match (token.id, known) {
                (Some(listed), _) if listed != id => {
                    let reason = format!(
                        "{file} lists {text:?} as token {listed}, but here it would be {id}; get \
                         both files from the same model, or add the token to this one"
                    );
                    return Err(DataError::Tokenizer { path: self.tokenizer_path.into(), reason });
                }
                // An ordinary token, such as a newline, may end documents and stay ordinary.
                (None, Some(_)) if !text.starts_with(['<', '[']) => continue,
                (None, None) => self.warn(format_args!(
                    "lacks {text:?}, which {file} names; it becomes token {id}, which the model \
                     may never have seen"
                )),
                _ => {}
            }
            last_id = last_id.max(id);
            indices.insert(Some(text), added.len());
            added.push(token.to_json(id));
        }
        if added == *original {
            return Ok((whole, json));
        }
        whole["added_tokens"] = added.into();
        let json = format!("{whole:#}").into_bytes();
        Ok((whole, json))
    }

    /// Applies an entry of `added_tokens_decoder` to the tokenizer's `own` entry for that token.
    fn update_token(&self, own: &mut Value, listed: &ListedToken<'_>) {
        let ListedToken { file, text, id: Some(id), flags, .. } = *listed else { return };
        if own["id"] != id {
            self.warn(format_args!("has {text:?} as token {}; {file} wrongly has {id}", own["id"]));
        }
        for flag in FLAGS.into_iter().filter(|&flag| flags[flag].is_boolean()) {
            own[flag] = flags[flag].clone();
        }
        if flags["special"] == true {
            own["special"] = true.into();
        }
    }

    /// Warns of the settings that `tokenizer` does not follow.
    fn check_settings(&self, tokenizer: &Tokenizer) {
        let bos = tokenizer.bos().first().and_then(|&token| tokenizer.token_text(token));
        let named = text_of(&self.config["bos_token"]);
        let is_other = bos.as_deref().zip(named).is_some_and(|(bos, named)| bos != named);
        if is_other || self.config["add_bos_token"] == bos.is_none() {
            self.warn(format_args!(
                "begins a text with {}, contrary to add_bos_token or bos_token in \
                 {TOKENIZER_CONFIG}; if those are right, correct its post_processor",
                bos.as_deref().unwrap_or("no BOS token")
            ));
        }
        for key in IGNORED_SETTINGS.into_iter().filter(|&key| self.config[key] == true) {
            self.warn(format_args!("{key} in {TOKENIZER_CONFIG} has no effect here"));
        }
        for key in ["bos_token", "eos_token"] {
            let texts = text_of(&self.config[key]).zip(text_of(&self.special_tokens_map[key]));
            if let Some((used, other)) = texts.filter(|(used, other)| used != other) {
                self.warn(format_args!(
                    "{key} is {used:?}, as in {TOKENIZER_CONFIG}, but {SPECIAL_TOKENS_MAP} has \
                     {other:?}; correct one of them"
                ));
            }
        }
        let has = |name| self.tokenizer_path.with_file_name(name).exists();
        let has_template = has(CHAT_TEMPLATE) || !self.config["chat_template"].is_null();
        if has("chat_template.json") && !has_template {
            self.warn(format_args!("chat_template.json is not read; write a {CHAT_TEMPLATE}"));
        }
    }

    /// Warns if transformers would not stop where documents end.
    fn check_end_token(&self, tokenizer: &Tokenizer) {
        let end = json!(tokenizer.end_of_text());
        let stops = &self.generation["eos_token_id"];
        let is_listed = stops.as_array().map_or(*stops == end, |all| all.contains(&end));
        if !stops.is_null() && !is_listed {
            self.warn(format_args!(
                "its EOS token {end} ends documents and completions here, but transformers stops \
                 only at eos_token_id; add it to that in generation_config.json"
            ));
        }
    }

    fn warn(&self, message: std::fmt::Arguments<'_>) {
        tracing::warn!("{}: {message}", self.tokenizer_path.display());
    }
}

impl ListedToken<'_> {
    /// Its entry in the `added_tokens` of a `tokenizer.json`.
    fn to_json(&self, id: u64) -> Value {
        let is_special = self.is_named_special || self.flags["special"] == true;
        let mut entry = json!({ "id": id, "content": self.text, "special": is_special });
        entry["normalized"] = self.flags["normalized"].as_bool().unwrap_or(!is_special).into();
        for flag in FLAGS {
            entry[flag] = (self.flags[flag] == true).into();
        }
        entry
    }
}

/// The special tokens that the `settings` in `file` name, which have no IDs there.
fn named_tokens<'a>(file: &'static str, settings: &'a Value) -> Vec<ListedToken<'a>> {
    let roles = ["bos", "eos", "unk", "sep", "pad", "cls", "mask"];
    let mut tokens = roles.map(|role| &settings[format!("{role}_token")]).to_vec();
    for key in ["additional_special_tokens", "extra_special_tokens"] {
        match &settings[key] {
            Value::Array(list) => tokens.extend(list),
            Value::Object(by_role) => tokens.extend(by_role.values()),
            _ => {}
        }
    }
    let listed = |flags| {
        Some(ListedToken { file, text: text_of(flags)?, id: None, flags, is_named_special: true })
    };
    tokens.into_iter().filter_map(listed).collect()
}

/// A token is written as its text, or as an object.
fn text_of(token: &Value) -> Option<&str> {
    token.as_str().or(token["content"].as_str())
}

/// The file in which older models list their added tokens.
pub const ADDED_TOKENS: &str = "added_tokens.json";
const SPECIAL_TOKENS_MAP: &str = "special_tokens_map.json";
/// The options that decide where an added token matches.
const FLAGS: [&str; 3] = ["single_word", "lstrip", "rstrip"];
/// Settings with which some tokenizer classes of transformers depart from `tokenizer.json`.
const IGNORED_SETTINGS: [&str; 5] = [
    "add_eos_token",
    "add_prefix_space",
    "do_lower_case",
    "fix_mistral_regex",
    "split_special_tokens",
];
