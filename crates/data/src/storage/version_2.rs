//! Version 2 of a dataset's manifest, which lists its inputs but not the options of its
//! preparation. Its shards are those of version 3.

use neuroshard_base::crypto::{Domain, Hash, Hasher, PeerSignature};
use serde::Deserialize;

use crate::version_3::recipe::{
    Columns, InputEntry, InputFile, Manifest, NamedSplit, Options, Recipe, SplitRule,
};
use crate::{FilterEntry, ShardEntry};

pub(super) const VERSION: u32 = 2;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredManifest {
    version: u32,
    root: Hash,
    signed: Option<PeerSignature>,
    tokenizer: Hash,
    tokenizer_settings: Option<Hash>,
    vocab_size: usize,
    token_bytes: u32,
    tokens: u64,
    documents: u64,
    separator: Option<u32>,
    split: SplitRule,
    filters: Vec<FilterEntry>,
    shards: Vec<ShardEntry>,
    inputs: Vec<StoredInput>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredInput {
    name: String,
    bytes: u64,
    hash: Hash,
    origin: Origin,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Origin {
    /// The file's format, and then `+chat` if its records are chats.
    kind: String,
    /// The field of plain text that was read, or empty.
    field: String,
    documents: u64,
    licence: String,
    source: String,
    #[serde(default)]
    split: NamedSplit,
}

/// Of the manifest's recipe, only the inputs are true.
pub(super) fn read(bytes: &[u8]) -> serde_json::Result<crate::Manifest> {
    let stored: StoredManifest = serde_json::from_slice(bytes)?;
    let documents_by_input = stored.inputs.iter().map(|input| input.origin.documents).collect();
    let inputs = stored.inputs.into_iter().map(to_entry).collect();
    let manifest = Manifest {
        version: stored.version,
        root: stored.root,
        signed: stored.signed,
        tokenizer: stored.tokenizer,
        tokenizer_settings: stored.tokenizer_settings,
        vocab_size: stored.vocab_size,
        token_bytes: stored.token_bytes,
        tokens: stored.tokens,
        documents: stored.documents,
        documents_by_input,
        separator: stored.separator,
        split: stored.split,
        filters: stored.filters,
        shards: stored.shards,
        recipe: Recipe { options: Options::default(), tokenizer: None, template: None, inputs },
    };
    let provenance = hash_provenance(&manifest);
    manifest.convert(provenance)
}

fn to_entry(StoredInput { name, bytes, hash, origin }: StoredInput) -> InputEntry {
    let Origin { kind, field, licence, source, split, .. } = origin;
    let (format, columns) = match kind.strip_suffix(CHAT_SUFFIX) {
        Some(format) if field.is_empty() => (format.to_owned(), Some(Columns::Chats)),
        _ => (kind, (!field.is_empty()).then_some(Columns::Text(field))),
    };
    let file = InputFile { format, bytes, hash, index: None };
    InputEntry { name, file, columns, split, licence, source }
}

/// What the root of a manifest covers of its filters and inputs.
fn hash_provenance(manifest: &Manifest) -> Hash {
    let mut hasher = Hasher::new(Domain::Provenance);
    let text = |hasher: &mut Hasher, text: &str| {
        hasher.update(&(text.len() as u64).to_le_bytes()).update(text.as_bytes());
    };
    hasher.update(&(manifest.filters.len() as u64).to_le_bytes());
    for filter in &manifest.filters {
        text(&mut hasher, &filter.name);
        hasher.update(&filter.version.to_le_bytes()).update(&filter.dropped.to_le_bytes());
    }
    let inputs = &manifest.recipe.inputs;
    hasher.update(&(inputs.len() as u64).to_le_bytes());
    for (input, documents) in inputs.iter().zip(&manifest.documents_by_input) {
        text(&mut hasher, &input.name);
        hasher.update(&input.file.bytes.to_le_bytes()).update(input.file.hash.as_bytes());
        hasher.update(&documents.to_le_bytes());
        let (suffix, field) = match &input.columns {
            None => ("", ""),
            Some(Columns::Text(field)) => ("", field.as_str()),
            Some(_) => (CHAT_SUFFIX, ""),
        };
        let kind = format!("{}{suffix}", input.file.format);
        for part in [kind.as_str(), field, &input.licence, &input.source] {
            text(&mut hasher, part);
        }
    }
    if inputs.iter().any(|input| input.split != NamedSplit::Train) {
        hasher.update(&Vec::from_iter(inputs.iter().map(|input| input.split as u8)));
    }
    let hash = hasher.finish();
    match manifest.tokenizer_settings {
        Some(settings) => Hash::digest(Domain::Provenance, &[hash.0, settings.0].concat()),
        None => hash,
    }
}

const CHAT_SUFFIX: &str = "+chat";
