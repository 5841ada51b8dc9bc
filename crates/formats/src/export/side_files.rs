//! How a model's auxiliary files change when it gets an adapter, or is trained on a dataset.
//!
//! Both change as little as they can. What they do replace is found by comparing the files before
//! and after, so that no change goes unreported.

use std::collections::BTreeMap;

use neuroshard_data::{ADDED_TOKENS, TOKENIZER_CONFIG};
use serde_json::{Map, Value, json};

use super::config::CONFIG_FILE;
use super::kept::{COPIES_OF_VOCABULARY, KeptFile, KeptFiles, find};
use super::settings::short_json;
use super::tokenizer::{GENERATION_CONFIG, TOKENIZER_FILE, end_tokens, generation_config};

impl KeptFiles {
    /// Adds the files of an adapter. Only those about tokens and chats replace the model's.
    pub(super) fn overlay(&mut self, adapter: Self) {
        let before = self.files.clone();
        if !chat_templates(&adapter.files).is_empty() {
            self.files.retain(|file| file.template_name().is_none());
        }
        for mut file in adapter.files.into_iter().filter(|it| it.name != CONFIG_FILE) {
            if file.is_notice() && find(&before, &file.name).is_some_and(|it| it != file.bytes) {
                file.name.insert_str(0, "ADAPTER_");
            }
            match self.files.iter_mut().find(|own| own.name == file.name) {
                None => self.files.push(file),
                Some(own) if file.is_understood() || *own == file => *own = file,
                Some(own) if file.name == "README.md" => add_card(&mut own.bytes, file.bytes),
                Some(_) => self.left_out.push(format!("{} (the adapter's)", file.name)),
            }
        }
        let has_template = !chat_templates(&self.files).is_empty();
        for name in SETTINGS {
            let mut inherited = object(&before, name);
            inherited.retain(|key, _| is_setting(key) || key == TEMPLATE && !has_template);
            edit(&mut self.files, name, |settings| {
                for (key, value) in inherited {
                    if settings.get(&key).is_none_or(|it| key == TEMPLATE && it.is_null()) {
                        settings.insert(key, value);
                    }
                }
            });
        }
        self.left_out.extend(adapter.left_out);
        self.replaced.extend(list_replaced(&before, &self.files));
    }
}

/// Adds the card of an `adapter` to that of its `base` model, unless it already ends with that one.
fn add_card(base: &mut Vec<u8>, adapter: Vec<u8>) {
    let card = String::from_utf8_lossy(base);
    let text = card.split_once("\n---\n").map_or(&*card, |(_, text)| text);
    if !text.trim().is_empty() && adapter.ends_with(text.as_bytes()) {
        *base = adapter;
    } else {
        base.extend(b"\n## The card of the adapter\n\n");
        base.extend(adapter);
    }
}

/// Gives the files of a `model` what it learns from a `dataset`: the tokenizer, the chat template
/// and the stop tokens. Returns what that replaces.
pub fn adapt_to_dataset(model: &mut Vec<KeptFile>, dataset: &[KeptFile]) -> Vec<String> {
    let mut replaced = Vec::new();
    let old = find(model, TOKENIZER_FILE).map(<[u8]>::to_vec);
    if let Some((old, new)) = old.zip(find(dataset, TOKENIZER_FILE)) {
        replaced = remove_stale_vocabulary(model, &old, new);
        put(model, TOKENIZER_FILE, new.to_vec());
    }
    // A reserved token that has got a name is no loss.
    let before = model.clone();
    if !replaced.is_empty() {
        // Other classes would need the removed files.
        edit(model, TOKENIZER_CONFIG, |settings| {
            if let Some(class) = settings.get_mut("tokenizer_class") {
                *class = "PreTrainedTokenizerFast".into();
            }
        });
    }
    take_templates(model, dataset);
    add_stop_tokens(model, dataset);
    replaced.extend(list_replaced(&before, model));
    replaced
}

/// Removes all that describes the tokens of a model, which is about to learn others.
pub fn forget_tokens(model: &mut Vec<KeptFile>) {
    model.retain(|file| {
        file.name == CONFIG_FILE || !file.is_understood() && !file.name.contains("tokenizer")
    });
    edit(model, CONFIG_FILE, |config| config.retain(|key, _| !key.ends_with("_token_id")));
}

/// Raises the limits at which transformers would cut the texts of a model whose context has grown
/// from `old` to `new` tokens.
pub fn raise_length_limits(model: &mut Vec<KeptFile>, old: usize, new: usize) {
    for (name, key, least) in
        [(TOKENIZER_CONFIG, "model_max_length", 0), (GENERATION_CONFIG, "max_length", old)]
    {
        edit(model, name, |settings| {
            let limit = settings.get(key).and_then(Value::as_u64);
            if limit.is_some_and(|limit| (least as u64..new as u64).contains(&limit)) {
                settings.insert(key.into(), new.into());
            }
        });
    }
}

/// Brings the other files of a `model` in line when its `old` tokenizer file gives way to the `new`
/// one. Copies of a vocabulary that has changed are removed. Returns what has been lost.
pub(super) fn remove_stale_vocabulary(
    model: &mut Vec<KeptFile>,
    old: &[u8],
    new: &[u8],
) -> Vec<String> {
    if old == new {
        return Vec::new();
    }
    let [old, new] = [old, new].map(|it| serde_json::from_slice::<Value>(it).unwrap_or_default());
    let renamed = renamed_tokens(&old, &new);
    for name in [TOKENIZER_CONFIG, SPECIAL_TOKENS_MAP, ADDED_TOKENS] {
        edit(model, name, |settings| rename_tokens(settings, &renamed));
    }
    let tokens = old["model"]["vocab"].as_object().into_iter().flatten();
    let lost = Vec::from_iter(tokens.filter(|(text, id)| new["model"]["vocab"][*text] != **id));
    if lost.is_empty() {
        return Vec::new();
    }
    let words =
        Vec::from_iter(lost.iter().filter(|(text, _)| !renamed.contains_key(text.as_str())));
    let tokens = words.first().map(|(first, _)| {
        format!("{} of the tokenizer's rarest tokens (such as {first:?})", words.len())
    });
    let removed = model
        .extract_if(.., |it| COPIES_OF_VOCABULARY.iter().any(|name| it.name.starts_with(name)));
    tokens.into_iter().chain(removed.map(|file| format!("{} (removed)", file.name))).collect()
}

/// The added tokens of the `old` tokenizer that have another text in the `new` one, as reserved
/// tokens do once a chat template has taken them. Maps the old text to the new.
fn renamed_tokens<'a>(old: &'a Value, new: &'a Value) -> BTreeMap<&'a str, &'a str> {
    let [old, new] = [old, new].map(|tokenizer| {
        let tokens = tokenizer["added_tokens"].as_array().into_iter().flatten();
        let entry = |token: &'a Value| Some((token["id"].as_u64()?, token["content"].as_str()?));
        BTreeMap::from_iter(tokens.filter_map(entry))
    });
    let pairs = old.iter().filter_map(|(id, text)| Some((*text, *new.get(id)?)));
    pairs.filter(|(old, new)| old != new).collect()
}

/// Renames tokens wherever `settings` list them. transformers would otherwise add the old names
/// again, as tokens without an embedding.
fn rename_tokens(settings: &mut Map<String, Value>, renamed: &BTreeMap<&str, &str>) {
    for (old, new) in renamed {
        if let Some(id) = settings.shift_remove(*old) {
            settings.insert((*new).into(), id);
        }
    }
    let mut left = Vec::from_iter(settings.values_mut());
    while let Some(value) = left.pop() {
        match value {
            Value::Array(items) => left.extend(items),
            Value::Object(fields) => left.extend(fields.values_mut()),
            Value::String(text) => {
                if let Some(new) = renamed.get(text.as_str()) {
                    *text = (*new).into();
                }
            }
            _ => {}
        }
    }
}

/// Takes the templates of `dataset` and the special tokens that they use, unless `model` has them.
fn take_templates(model: &mut Vec<KeptFile>, dataset: &[KeptFile]) {
    let mut templates = chat_templates(model);
    let new = chat_templates(dataset);
    if new.iter().all(|(name, source)| templates.get(name) == Some(source)) {
        return;
    }
    // The others would write the format that the model is about to unlearn.
    if templates.get("default") != new.get("default") {
        templates.clear();
    }
    templates.extend(new);
    let listed = match templates.get("default") {
        Some(only) if templates.len() == 1 => json!(only),
        _ => templates.iter().map(|(name, it)| json!({ "name": name, "template": it })).collect(),
    };
    model.retain(|file| file.template_name().is_none());
    for name in [TOKENIZER_CONFIG, SPECIAL_TOKENS_MAP] {
        edit(model, name, |settings| {
            for (key, value) in object(dataset, TOKENIZER_CONFIG) {
                let is_taken = settings.get(&key).map_or(name == TOKENIZER_CONFIG, |own| {
                    key.ends_with("_token") && *token_text(own) != value
                });
                if is_taken {
                    settings.insert(key, value);
                }
            }
        });
    }
    edit(model, TOKENIZER_CONFIG, |settings| _ = settings.insert(TEMPLATE.into(), listed));
}

fn add_stop_tokens(model: &mut Vec<KeptFile>, dataset: &[KeptFile]) {
    let mut stops = stop_tokens(model);
    let mut new = stop_tokens(dataset);
    // The dataset's file would otherwise hide the settings in the model's `config.json`.
    if !new.is_empty() && find(model, GENERATION_CONFIG).is_none() {
        let settings = generation_config(find(model, CONFIG_FILE).unwrap_or_default());
        put(model, GENERATION_CONFIG, settings.into_bytes());
    }
    new.retain(|token| !stops.contains(token));
    if !new.is_empty() {
        stops.extend(new);
        edit(model, GENERATION_CONFIG, |settings| {
            settings.insert("eos_token_id".into(), stops.into());
            // Otherwise transformers may rebuild these settings from `config.json`.
            settings.shift_remove("_from_model_config");
        });
    }
}

/// The templates, stop tokens and settings of `before` that `after` lacks or has changed.
fn list_replaced(before: &[KeptFile], after: &[KeptFile]) -> Vec<String> {
    let mut replaced = Vec::new();
    let templates = chat_templates(after);
    for (name, source) in chat_templates(before) {
        if templates.get(&name) != Some(&source) {
            replaced.push(format!("the chat template {name:?}"));
        }
    }
    let stops = stop_tokens(after);
    if let Some(token) = stop_tokens(before).iter().find(|token| !stops.contains(token)) {
        replaced.push(format!("the stop token {token}"));
    }
    for name in SETTINGS {
        let settings = Value::from(object(after, name));
        for (key, old) in object(before, name) {
            let [old, new] = [&old, &settings[&key]].map(token_text);
            if is_setting(&key) && key != "eos_token_id" && !old.is_null() && old != new {
                let [old, new] = [old, new].map(short_json);
                replaced.push(format!("{} in {name} ({old} by {new})", key.escape_debug()));
            }
        }
    }
    replaced
}

/// Whether `key` is neither the bookkeeping of transformers, nor the vocabulary or a template.
fn is_setting(key: &str) -> bool {
    let others = [TEMPLATE, "added_tokens_decoder", "transformers_version", "is_local"];
    !key.starts_with('_') && !others.contains(&key)
}

/// The chat templates by name. As in transformers, files hide those in `tokenizer_config.json`.
pub(super) fn chat_templates(files: &[KeptFile]) -> BTreeMap<String, String> {
    let in_files = BTreeMap::from_iter(files.iter().filter_map(|file| {
        Some((file.template_name()?.to_owned(), String::from_utf8_lossy(&file.bytes).into_owned()))
    }));
    let entry = |it: &Value| Some((it["name"].as_str()?.into(), it["template"].as_str()?.into()));
    match object(files, TOKENIZER_CONFIG).get(TEMPLATE).filter(|_| in_files.is_empty()) {
        Some(Value::String(source)) => [("default".into(), source.clone())].into(),
        Some(Value::Array(list)) => list.iter().filter_map(entry).collect(),
        _ => in_files,
    }
}

/// The tokens at which transformers stops a model with these files.
pub fn stop_tokens(files: &[KeptFile]) -> Vec<u32> {
    find(files, GENERATION_CONFIG).or(find(files, CONFIG_FILE)).map_or_else(Vec::new, end_tokens)
}

/// A special token is written as its text, or as an object.
pub(super) fn token_text(token: &Value) -> &Value {
    token.get("content").unwrap_or(token)
}

/// The JSON object in the file `name`. It is empty if there is none.
pub(super) fn object(files: &[KeptFile], name: &str) -> Map<String, Value> {
    find(files, name).and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default()
}

/// Applies `change` to the JSON file `name`, which keeps its bytes if that changes nothing.
pub fn edit(files: &mut Vec<KeptFile>, name: &str, change: impl FnOnce(&mut Map<String, Value>)) {
    let before = object(files, name);
    let mut after = before.clone();
    change(&mut after);
    if after != before {
        put(files, name, format!("{:#}\n", Value::Object(after)).into_bytes());
    }
}

fn put(files: &mut Vec<KeptFile>, name: &str, bytes: Vec<u8>) {
    match files.iter_mut().find(|file| file.name == name) {
        Some(file) => file.bytes = bytes,
        None => files.push(KeptFile { name: name.into(), bytes }),
    }
}

pub(super) const SPECIAL_TOKENS_MAP: &str = "special_tokens_map.json";
const SETTINGS: [&str; 3] = [TOKENIZER_CONFIG, SPECIAL_TOKENS_MAP, GENERATION_CONFIG];
const TEMPLATE: &str = "chat_template";
