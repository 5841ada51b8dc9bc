//! [`HubSnapshot`]: the files of a model on the Hub.
//!
//! A download has two phases, so that an unsupported model is refused before its weights arrive:
//! [`HubSnapshot::open`] fetches the small files, and [`HubSnapshot::download_weights`] the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_train::export::KeptFile;
use walkdir::WalkDir;

use super::environment::Environment;
use super::name::{RepositoryKind, is_plain_name};
use super::repository::Repository;
use super::server::HubServer;
use super::{HubError, HubName};

/// One commit of a model or a LoRA adapter, as a directory in the format of transformers or PEFT.
pub struct HubSnapshot {
    repository: Repository,
    /// The paths of its files, whether they are here or not. If the server does not list them, the
    /// parts of split weights are missing.
    files: BTreeSet<String>,
}

impl HubSnapshot {
    /// Finds the commit that `name` stands for, and downloads its settings and its tokenizer. If
    /// the server cannot be reached, it uses the commit that the cache has.
    ///
    /// # Errors
    /// If the model is missing or gated, or is neither in the cache nor within reach.
    pub fn open(name: &HubName) -> Result<Self, HubError> {
        Self::open_in(Environment::read(|variable| std::env::var(variable).ok())?, name)
    }

    pub(super) fn open_in(environment: Environment, name: &HubName) -> Result<Self, HubError> {
        let repository = Repository::open(environment, RepositoryKind::Model, name, find_commit)?;
        let snapshot = match list_files(&repository) {
            Ok(files) => Self { repository, files },
            // Python keeps no listing, so a file that it has not downloaded may not exist.
            Err(error) if error.is_disconnection() => {
                let cached = Self { files: cached_files(repository.dir()), repository };
                return if cached.has_weights() { Ok(cached) } else { Err(error) };
            }
            Err(error) => return Err(error),
        };
        snapshot.fetch_small_files()?;
        snapshot.repository.remember_revision();
        Ok(snapshot)
    }

    /// The directory with the files. They are symbolic links.
    pub fn dir(&self) -> &Path {
        self.repository.dir()
    }

    /// `OWNER/MODEL@COMMIT`, which names these files forever.
    pub fn pinned_name(&self) -> HubName {
        self.repository.pinned_name()
    }

    /// Downloads the safetensors files that the cache lacks.
    ///
    /// # Errors
    /// If the model has none, or they cannot be downloaded or stored.
    pub fn download_weights(&self) -> Result<(), HubError> {
        self.weight_files()?.iter().try_for_each(|file| self.fetch(file, u64::MAX))
    }

    /// Whether the cache has all of the safetensors files.
    pub fn has_weights(&self) -> bool {
        self.weight_files().is_ok_and(|files| files.iter().all(|file| self.repository.has(file)))
    }

    fn fetch_small_files(&self) -> Result<(), HubError> {
        let name = &self.repository.server.name;
        if !CONFIG_FILES.iter().any(|file| self.files.contains(*file)) {
            return Err(no_such_file(name, CONFIG_FILES[0]));
        }
        let is_needed = |file: &&str| CONFIG_FILES.contains(file) || SIDE_FILES.contains(file);
        let (needed, mut further): (Vec<_>, Vec<_>) =
            self.files.iter().map(String::as_str).partition(is_needed);
        let fetch = |file: &&str| self.fetch(file, MAX_SIDE_FILE_BYTES);
        needed.iter().try_for_each(fetch)?;
        // Exports carry these. A read-only cache that Python has filled is usable without them.
        further.retain(|file| FURTHER_FILES.contains(file) || KeptFile::is_essential(file));
        if let Err(error) = further.iter().take(MAX_FURTHER_FILES).try_for_each(fetch) {
            tracing::warn!("{name} may lack its card, a license or a template: {error}");
        }
        Ok(())
    }

    fn weight_files(&self) -> Result<BTreeSet<String>, HubError> {
        #[derive(serde::Deserialize)]
        struct WeightIndex {
            weight_map: BTreeMap<String, String>,
        }
        let [model_config, adapter_config] = CONFIG_FILES.map(|file| self.files.contains(file));
        let mut names = BTreeSet::new();
        if adapter_config {
            names.insert("adapter_model.safetensors".to_owned());
        }
        if self.files.contains(INDEX_FILE) {
            let path = self.dir().join(INDEX_FILE);
            let bytes = files::read_bounded(&path, MAX_SIDE_FILE_BYTES);
            let index = serde_json::from_slice(&bytes.map_err(files::Error::new("read", &path))?);
            let is_safe =
                |index: &WeightIndex| index.weight_map.values().all(|it| is_plain_name(it));
            let server = &self.repository.server;
            let invalid = || server.invalid(INDEX_FILE, "is not a list of plain file names");
            names.extend(index.ok().filter(is_safe).ok_or_else(invalid)?.weight_map.into_values());
        } else if model_config && !adapter_config || names.is_empty() {
            names.insert("model.safetensors".to_owned());
        }
        Ok(names)
    }

    fn fetch(&self, file: &str, max_bytes: u64) -> Result<(), HubError> {
        if self.repository.fetch(file, max_bytes)? {
            return Ok(());
        }
        Err(no_such_file(&self.repository.server.name, file))
    }
}

/// Asks for a file instead of the revision, since not every mirror has the Hub's API.
pub(super) fn find_commit(server: &HubServer) -> Result<String, HubError> {
    for file in CONFIG_FILES {
        if let Some(remote) = server.describe(server.name.revision(), file)? {
            return Ok(remote.commit);
        }
    }
    Err(no_such_file(&server.name, CONFIG_FILES[0]))
}

/// The paths of a model's files. A mirror that does not list them is asked for the usual ones.
fn list_files(repository: &Repository) -> Result<BTreeSet<String>, HubError> {
    if let Some(listing) = repository.list()? {
        return Ok(listing.sizes.into_keys().collect());
    }
    let mut files = BTreeSet::new();
    for file in [&CONFIG_FILES[..], &SIDE_FILES, &FURTHER_FILES, &WEIGHT_FILES].concat() {
        if repository.has(file) || repository.server.describe(&repository.commit, file)?.is_some() {
            files.insert(file.to_owned());
        }
    }
    Ok(files)
}

fn cached_files(dir: &Path) -> BTreeSet<String> {
    let paths = WalkDir::new(dir).into_iter().flatten().map(walkdir::DirEntry::into_path);
    let relative = |path: &Path| Some(path.strip_prefix(dir).ok()?.to_str()?.to_owned());
    paths.filter(|path| path.is_file()).filter_map(|path| relative(&path)).collect()
}

fn no_such_file(name: &HubName, file: &str) -> HubError {
    Diagnostic::new(format!("{name} has no {file}"))
        .with_remedy("name a model in the format of transformers, with safetensors")
        .into()
}

/// A model has the first of these, and an adapter the second.
const CONFIG_FILES: [&str; 2] = ["config.json", "adapter_config.json"];
const WEIGHT_FILES: [&str; 2] = ["model.safetensors", "adapter_model.safetensors"];
/// Lists the files of a model whose weights are split.
pub(super) const INDEX_FILE: &str = "model.safetensors.index.json";
/// The other small files that affect a model's behavior.
const SIDE_FILES: [&str; 8] = [
    INDEX_FILE,
    "generation_config.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
    "provenance.json",
];
/// The usual names of the card, licenses, vocabularies and further templates.
const FURTHER_FILES: [&str; 9] = [
    "README.md",
    "LICENSE",
    "LICENSE.md",
    "LICENSE.txt",
    "NOTICE",
    "USE_POLICY.md",
    "vocab.json",
    "merges.txt",
    "additional_chat_templates/tool_use.jinja",
];
const MAX_FURTHER_FILES: usize = 64;
const MAX_SIDE_FILE_BYTES: u64 = 64 << 20;
