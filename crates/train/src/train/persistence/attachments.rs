//! Files that are carried from checkpoint to checkpoint, including those of an imported model.

use neuroshard_data::{CHAT_TEMPLATE, TOKENIZER_CONFIG};
use serde_json::{Map, Value};

use crate::checkpoint::{Attachment, SavedCheckpoint};
use crate::export::{
    BaseModelName, CONFIG_FILE, GENERATION_CONFIG, KeptFile, TOKENIZER_FILE, end_tokens,
    trained_context,
};
use crate::train::Error;

/// Adds the files of `saved`, the checkpoint that a run of `seq_len` starts from, to its `own`; see
/// [`merge`]. If only one side has a tokenizer, they describe other tokens, and only legal notices
/// are kept.
pub fn inherit(
    own: &mut Vec<Attachment>,
    saved: &SavedCheckpoint,
    seq_len: usize,
) -> Result<(), Error> {
    let mut inherited = saved.attachments()?;
    // Training changes the weights that it names.
    inherited.retain(|file| file.name != BaseModelName::FILE);
    if find(own, TOKENIZER_FILE).is_some() == find(&inherited, TOKENIZER_FILE).is_some() {
        merge(own, inherited);
    } else {
        let is_notice = |file: &Attachment| {
            KeptFile::from_checkpoint(&file.name, Vec::new()).is_some_and(|it| it.is_notice())
        };
        own.extend(inherited.into_iter().filter(is_notice));
    }
    keep_context(own, context_length(saved)?, seq_len);
    Ok(())
}

/// The longest sequence that the weights of `saved` or their ancestors were trained on, in tokens.
pub fn context_length(saved: &SavedCheckpoint) -> Result<usize, Error> {
    let own = saved.manifest().plan.get("train.seq_len").and_then(|text| text.parse().ok());
    let earlier = saved.attachment(CONFIG_FILE)?.and_then(|config| trained_context(&config));
    Ok(own.max(earlier).unwrap_or(0))
}

/// Records an ancestor's `context` length in the `config.json` of a run, as an import has it,
/// unless that file or the run's `seq_len` covers it.
pub fn keep_context(files: &mut Vec<Attachment>, context: usize, seq_len: usize) {
    if context > find(files, CONFIG_FILE).and_then(trained_context).unwrap_or(0).max(seq_len) {
        let mut config = object(files, CONFIG_FILE);
        config.insert("max_position_embeddings".into(), context.into());
        replace(files, CONFIG_FILE, config);
    }
}

/// Adds the files of a model to those of the dataset that it is trained on. The model's win, except
/// for what it learns from the dataset: the tokenizer, the chat template and its stop token.
pub fn merge(own: &mut Vec<Attachment>, mut inherited: Vec<Attachment>) {
    let settings = object(own, TOKENIZER_CONFIG);
    let mut config = object(&inherited, TOKENIZER_CONFIG);
    let in_file = find(&inherited, CHAT_TEMPLATE).map(|text| String::from_utf8_lossy(text).into());
    let template = in_file.or(config.get("chat_template").cloned());
    if find(&inherited, TOKENIZER_FILE).is_some_and(|old| Some(old) != find(own, TOKENIZER_FILE)) {
        inherited.retain(|file| !COPIES_OF_VOCABULARY.contains(&&file.name[..]));
    }
    if settings.get("chat_template").is_some_and(|new| Some(new) != template.as_ref()) {
        // These would take precedence over the new settings.
        inherited
            .retain(|file| ![CHAT_TEMPLATE, "special_tokens_map.json"].contains(&&file.name[..]));
        config.extend(settings);
        replace(&mut inherited, TOKENIZER_CONFIG, config);
    }
    let stop_tokens = |files| {
        let settings = find(files, GENERATION_CONFIG).or(find(files, CONFIG_FILE));
        settings.map_or_else(Vec::new, end_tokens)
    };
    let mut stops = stop_tokens(&inherited);
    let mut new = stop_tokens(own);
    new.retain(|token| !stops.contains(token));
    if !new.is_empty() {
        stops.extend(new);
        let mut generation = object(&inherited, GENERATION_CONFIG);
        generation.insert("eos_token_id".into(), stops.into());
        // Otherwise transformers may rebuild these settings from `config.json`.
        generation.remove("_from_model_config");
        replace(&mut inherited, GENERATION_CONFIG, generation);
    }
    own.retain(|file| find(&inherited, &file.name).is_none());
    own.extend(inherited);
}

fn find<'a>(files: &'a [Attachment], name: &str) -> Option<&'a [u8]> {
    files.iter().find(|file| file.name == name).map(|file| &file.bytes[..])
}

fn object(files: &[Attachment], name: &str) -> Map<String, Value> {
    find(files, name).and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default()
}

fn replace(files: &mut Vec<Attachment>, name: &str, object: Map<String, Value>) {
    files.retain(|file| file.name != name);
    let bytes = format!("{:#}\n", Value::Object(object)).into_bytes();
    files.push(Attachment { name: name.into(), bytes });
}

const COPIES_OF_VOCABULARY: [&str; 4] =
    [TOKENIZER_FILE, "vocab.json", "merges.txt", "tokenizer.model"];
