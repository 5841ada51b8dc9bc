//! The one rule for which files make a Hugging Face model, in a directory and on the Hub alike.
//!
//! It looks only at the names of the files, and at the names in the index of a sharded model. So it
//! chooses, or refuses, before any weights are downloaded.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_data::{ADDED_TOKENS, CHAT_TEMPLATE, TOKENIZER_CONFIG};

use super::side_files::SPECIAL_TOKENS_MAP;
use super::{CONFIG_FILE, Error, GENERATION_CONFIG, PROVENANCE_FILE, TOKENIZER_FILE, header};

/// The files of a directory, or of a commit on the Hub.
#[derive(Clone, Debug)]
pub struct HfListing {
    /// Where the files are, or will be once they are downloaded.
    dir: PathBuf,
    /// Relative paths.
    names: BTreeSet<String>,
}

/// What a set of files can supply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HfPart {
    /// A whole model of transformers.
    Model,
    /// A LoRA adapter of PEFT.
    Adapter,
}

impl HfListing {
    /// The files that say what the others are. Every model or adapter has one of them.
    pub const CONFIG_FILES: [&str; 2] = [CONFIG_FILE, ADAPTER_CONFIG];
    /// The files at which a loader begins to read weights.
    pub const WEIGHT_FILES: [&str; 3] = [SINGLE_FILE, INDEX_FILE, ADAPTER_WEIGHTS];
    /// The other small files that decide what a model computes, or what is known about it.
    pub const SIDE_FILES: [&str; 10] = [
        INDEX_FILE,
        GENERATION_CONFIG,
        TOKENIZER_FILE,
        TOKENIZER_CONFIG,
        SPECIAL_TOKENS_MAP,
        ADDED_TOKENS,
        CHAT_TEMPLATE,
        "chat_template.json",
        PROVENANCE_FILE,
        BASE_HASH,
    ];

    /// The files `names`. If the index is among them, it must be in `dir`.
    pub fn new(dir: &Path, names: impl IntoIterator<Item = String>) -> Self {
        Self { dir: dir.to_owned(), names: names.into_iter().collect() }
    }

    /// The files in `dir`, and the configs in its subdirectories.
    pub fn read(dir: &Path) -> Result<Self, Error> {
        let mut names = files::list_names(dir)?;
        names.retain(|name| !name.starts_with('.'));
        let nested = names.iter().take(MAX_SUBDIRECTORIES);
        let nested = nested.flat_map(|name| Self::CONFIG_FILES.map(|it| format!("{name}/{it}")));
        let nested = Vec::from_iter(nested.filter(|name| dir.join(name).exists()));
        Ok(Self::new(dir, names.into_iter().chain(nested)))
    }

    /// The paths of its files.
    pub fn names(&self) -> &BTreeSet<String> {
        &self.names
    }

    /// Whether it has the file `name`.
    pub fn has(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// What the files stand for when they are named alone.
    ///
    /// Trainers save merged weights beside their adapter, which must not count twice. So a whole
    /// model wins. They also save a `config.json` beside an adapter, which alone is no model.
    pub fn main_part(&self) -> HfPart {
        let has_model = self.has(CONFIG_FILE) && (self.has(SINGLE_FILE) || self.has(INDEX_FILE));
        if self.has(ADAPTER_CONFIG) && !has_model { HfPart::Adapter } else { HfPart::Model }
    }

    /// Whether it has an adapter beside a whole model.
    pub fn has_unused_adapter(&self) -> bool {
        self.main_part() == HfPart::Model && self.has(ADAPTER_CONFIG)
    }

    /// The files that the index names, whether they exist or not. Empty without an index.
    pub fn shards(&self) -> Result<BTreeSet<String>, Error> {
        if !self.has(INDEX_FILE) {
            return Ok(BTreeSet::new());
        }
        Ok(header::read_index(&self.dir.join(INDEX_FILE))?.into_values().collect())
    }

    /// The safetensors files with the weights of `part`.
    ///
    /// # Errors
    /// If there is no such part, or it is incomplete, ambiguous or in another format.
    pub fn weight_files(&self, part: HfPart) -> Result<Vec<String>, Error> {
        let chosen = match part {
            HfPart::Model => choose_model(&self.names, self.shards()?),
            HfPart::Adapter => choose_adapter(&self.names),
        };
        chosen.map_err(|(what, remedy)| Error::rejected(&self.dir, what, remedy))
    }

    /// Whether it has anything that a user might take for a model.
    pub fn resembles_model(&self) -> bool {
        explain_absence(&self.names, "").is_some()
    }
}

/// What is wrong, and the remedy.
type Refusal = (String, &'static str);

fn choose_model(
    names: &BTreeSet<String>,
    shards: BTreeSet<String>,
) -> Result<Vec<String>, Refusal> {
    let has_weights = names.contains(SINGLE_FILE) || names.contains(INDEX_FILE);
    if !has_weights && names.contains(ADAPTER_WEIGHTS) && names.contains(ADAPTER_CONFIG) {
        return Err((
            "it is an adapter, not a whole model".into(),
            "name the model that it adapts",
        ));
    }
    if !has_weights {
        let what = format!("it has neither {SINGLE_FILE} nor {INDEX_FILE}");
        return Err(explain_absence(names, "").unwrap_or((what, SAVE_PRETRAINED)));
    }
    if !names.contains(CONFIG_FILE) {
        return Err((format!("it has no {CONFIG_FILE}"), SAVE_PRETRAINED));
    }
    if names.contains(SINGLE_FILE) {
        // save_pretrained removes the shards of an earlier save, but leaves their index.
        return match shards.iter().find(|it| *it != SINGLE_FILE && names.contains(*it)) {
            Some(shard) => Err((
                format!("it has two models: {SINGLE_FILE}, and shards such as {shard}"),
                "use a directory that has only the right one",
            )),
            None => Ok(vec![SINGLE_FILE.to_owned()]),
        };
    }
    match shards.iter().find(|it| !names.contains(*it)) {
        Some(shard) => Err((format!("it lacks {shard}, which {INDEX_FILE} names"), GET_ALL)),
        None => Ok(shards.into_iter().collect()),
    }
}

fn choose_adapter(names: &BTreeSet<String>) -> Result<Vec<String>, Refusal> {
    let remedy = "name an adapter that PEFT's save_pretrained wrote";
    match [ADAPTER_CONFIG, ADAPTER_WEIGHTS].into_iter().find(|it| !names.contains(*it)) {
        Some(missing) => {
            let what = format!("it has no {missing}");
            Err(explain_absence(names, "adapter").unwrap_or((what, remedy)))
        }
        None => Ok(vec![ADAPTER_WEIGHTS.to_owned()]),
    }
}

/// What `names` have in place of the expected weights. Only files that begin with `prefix` count.
fn explain_absence(names: &BTreeSet<String>, prefix: &str) -> Option<Refusal> {
    let find = |endings: &[&str]| {
        let is_candidate = |name: &&String| name.starts_with(prefix) && !name.contains('/');
        let has_ending = |name: &&String| endings.iter().any(|end| name.ends_with(end));
        let mut found = names.iter().filter(is_candidate).filter(has_ending);
        found.find(|name| !TRAINER_STATE.iter().any(|it| name.starts_with(it)))
    };
    if let Some(name) = find(&[".safetensors"]) {
        let what = format!("it has {name}, but not the index or the config that must name it");
        return Some((what, SAVE_PRETRAINED));
    }
    if let Some(name) = find(&[".bin", ".bin.index.json", ".pt", ".pth", ".ckpt"]) {
        let what = format!("{name} is a pickle file, which can run code and is never read");
        let remedy =
            "if you trust it, load it in transformers; save_pretrained then writes safetensors";
        return Some((what, remedy));
    }
    let subdirectories = names.iter().filter_map(|name| {
        let (dir, file) = name.split_once('/')?;
        HfListing::CONFIG_FILES.contains(&file).then_some(dir)
    });
    let step = |dir: &&str| dir.strip_prefix("checkpoint-")?.parse::<u64>().ok();
    if let Some(dir) = subdirectories.max_by_key(step) {
        let what = format!("it has no weights of its own, but its subdirectory {dir} has a model");
        return Some((what, "name that subdirectory; from the Hub, download it first"));
    }
    let what = format!("{} is for llama.cpp", find(&[".gguf"])?);
    Some((what, "name the model in safetensors that it was converted from"))
}

/// The weights of a model that has only one file.
pub(super) const SINGLE_FILE: &str = "model.safetensors";
/// The index that maps tensors to files.
pub(super) const INDEX_FILE: &str = "model.safetensors.index.json";
pub(super) const ADAPTER_CONFIG: &str = "adapter_config.json";
pub(super) const ADAPTER_WEIGHTS: &str = "adapter_model.safetensors";
/// The file with the hash of an adapter's base model. It is not a key of the adapter's config,
/// because PEFT warns of unknown ones.
pub const BASE_HASH: &str = "base_model_hash.txt";
/// The pickles that transformers' Trainer writes beside the weights.
const TRAINER_STATE: [&str; 5] = ["training_args", "optimizer", "scheduler", "rng_state", "scaler"];
/// A path that is mistaken for a model may be a corpus of millions of files.
const MAX_SUBDIRECTORIES: usize = 1000;
const SAVE_PRETRAINED: &str =
    "name a model that transformers' save_pretrained or `neuroshard export` wrote";
const GET_ALL: &str = "get all files of the model again";
