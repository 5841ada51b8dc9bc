//! Downloads models from the Hugging Face Hub, into the cache that Python's clients use.
//!
//! A download has two phases, so that an unsupported model is refused before its weights arrive:
//! [`HubSnapshot::open`] fetches the small files, and [`HubSnapshot::download_weights`] the rest.
//! Each file is locked while it arrives. Of many ranks that share a cache, one downloads it and the
//! others wait.

mod cache;
mod download;
mod environment;
mod error;
mod name;
mod server;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cache::ModelCache;
pub use download::matches_checksum;
use environment::Environment;
pub use error::HubError;
pub use name::HubName;
use name::{is_commit, is_plain_name};
use neuroshard_base::files;
use neuroshard_train::export::KeptFile;
use server::{FileLookup, HubServer};

/// One commit of a model or a LoRA adapter, as a directory in the format of transformers or PEFT.
pub struct HubSnapshot {
    server: HubServer,
    cache: ModelCache,
    commit: String,
    dir: PathBuf,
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

    fn open_in(environment: Environment, name: &HubName) -> Result<Self, HubError> {
        let cache = ModelCache::new(&environment.cache, name);
        let server = HubServer::new(environment, name.clone());
        let (commit, disconnection) = find_commit(&server, &cache)?;
        let snapshot = Self { dir: cache.snapshot(&commit), server, cache, commit };
        if let Some(error) = disconnection {
            // Python leaves no trace of files that it did not need, so a missing one may not exist.
            return if snapshot.has_weights() { Ok(snapshot) } else { Err(error) };
        }
        for file in CONFIG_FILES.iter().chain(&SIDE_FILES) {
            match snapshot.fetch(file, MAX_SIDE_FILE_BYTES) {
                Err(error) if is_disconnection(&error) && snapshot.has_weights() => break,
                fetched => _ = fetched?,
            }
        }
        match snapshot.fetch_further_files() {
            Ok(()) | Err(HubError::Offline { .. }) => {}
            Err(error) => {
                tracing::warn!("{name} may lack its card, a license or a template: {error}")
            }
        }
        // A read-only cache is still usable.
        if let Err(error) = snapshot.cache.remember_commit(name.revision(), &snapshot.commit) {
            tracing::warn!("{error}");
        }
        Ok(snapshot)
    }

    /// The directory with the files. They are symbolic links.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// `OWNER/MODEL@COMMIT`, which names these files forever.
    pub fn pinned_name(&self) -> HubName {
        HubName { revision: Some(self.commit.clone()), ..self.server.name.clone() }
    }

    /// Downloads the safetensors files that the cache lacks.
    ///
    /// # Errors
    /// If the model has none, or they cannot be downloaded or stored.
    pub fn download_weights(&self) -> Result<(), HubError> {
        for file in self.weight_files()? {
            if !self.fetch(&file, u64::MAX)? {
                return Err(self.server.no_such_file(&file));
            }
        }
        Ok(())
    }

    /// Whether the cache has all of the safetensors files.
    pub fn has_weights(&self) -> bool {
        self.weight_files().is_ok_and(|files| files.iter().all(|file| self.has(file)))
    }

    /// Downloads the model card, and the licenses, templates and vocabularies whose names vary.
    fn fetch_further_files(&self) -> Result<(), HubError> {
        if self.cache.is_known_missing(&self.commit, NO_FURTHER_FILES) {
            return Ok(());
        }
        let listed = self.server.list(&self.commit)?;
        let mut files = listed.unwrap_or_else(|| USUAL_FURTHER_FILES.map(str::to_owned).into());
        files.retain(|file| file == "README.md" || KeptFile::is_essential(file));
        for file in files.iter().take(MAX_FURTHER_FILES) {
            self.fetch(file, MAX_SIDE_FILE_BYTES)?;
        }
        self.cache.remember_missing(&self.commit, NO_FURTHER_FILES);
        Ok(())
    }

    fn has(&self, file: &str) -> bool {
        self.dir.join(file).is_file()
    }

    fn weight_files(&self) -> Result<BTreeSet<String>, HubError> {
        #[derive(serde::Deserialize)]
        struct WeightIndex {
            weight_map: BTreeMap<String, String>,
        }
        let [model_config, adapter_config] = CONFIG_FILES.map(|file| self.has(file));
        let mut names = BTreeSet::new();
        if adapter_config {
            names.insert("adapter_model.safetensors".to_owned());
        }
        if self.has(INDEX_FILE) {
            let path = self.dir.join(INDEX_FILE);
            let bytes = files::read_bounded(&path, MAX_SIDE_FILE_BYTES);
            let index = serde_json::from_slice(&bytes.map_err(files::Error::new("read", &path))?);
            let is_safe =
                |index: &WeightIndex| index.weight_map.values().all(|it| is_plain_name(it));
            let invalid = || self.server.invalid(INDEX_FILE, "is not a list of plain file names");
            names.extend(index.ok().filter(is_safe).ok_or_else(invalid)?.weight_map.into_values());
        } else if model_config && !adapter_config || names.is_empty() {
            names.insert("model.safetensors".to_owned());
        }
        Ok(names)
    }

    /// Puts `file` into the directory. Returns false if the commit has no such file.
    fn fetch(&self, file: &str, max_bytes: u64) -> Result<bool, HubError> {
        if self.has(file) || self.cache.is_known_missing(&self.commit, file) {
            return Ok(self.has(file));
        }
        let remote = match self.server.describe(&self.commit, file)? {
            FileLookup::Found(remote) => remote,
            FileLookup::Missing { is_certain } => {
                if is_certain {
                    self.cache.remember_missing(&self.commit, file);
                }
                return Ok(false);
            }
        };
        if remote.size_bytes > max_bytes {
            return Err(self.server.invalid(file, &format!("has more than {max_bytes} bytes")));
        }
        let waiting = format!("waiting for another process that downloads {file}");
        let is_slow = remote.size_bytes > MAX_SIDE_FILE_BYTES;
        let _lock = self.cache.lock(&remote.etag, is_slow.then_some(&waiting))?;
        let blob = self.cache.blob(&remote.etag)?;
        if !blob.is_file() {
            download::download(&self.server, file, &remote, &blob)?;
        }
        self.cache.link(&self.commit, file, &remote.etag)?;
        Ok(true)
    }
}

/// The commit of the model's revision. If only the cache could tell, also why the server could not.
fn find_commit(
    server: &HubServer,
    cache: &ModelCache,
) -> Result<(String, Option<HubError>), HubError> {
    let revision = server.name.revision();
    if is_commit(revision) && cache.snapshot(revision).is_dir() {
        return Ok((revision.to_owned(), None));
    }
    for file in CONFIG_FILES {
        match server.describe(revision, file) {
            Ok(FileLookup::Found(remote)) => return Ok((remote.commit, None)),
            Ok(FileLookup::Missing { .. }) => {}
            Err(error) => {
                let cached = cache.commit_of(revision).filter(|_| is_disconnection(&error));
                let Some(commit) = cached else { return Err(error) };
                if let HubError::Unreachable { name, reason, .. } = &error {
                    tracing::warn!("cannot check {name} for updates ({reason}); using the cache");
                }
                return Ok((commit, Some(error)));
            }
        }
    }
    Err(server.no_such_file(CONFIG_FILES[0]))
}

fn is_disconnection(error: &HubError) -> bool {
    matches!(error, HubError::Unreachable { .. } | HubError::Offline { .. })
}

/// A model has the first of these, and an adapter the second.
const CONFIG_FILES: [&str; 2] = ["config.json", "adapter_config.json"];
/// Lists the files of a model whose weights are split.
const INDEX_FILE: &str = "model.safetensors.index.json";
/// The other small files that affect a model's behavior, or that its exports must carry.
const SIDE_FILES: [&str; 12] = [
    INDEX_FILE,
    "generation_config.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
    "provenance.json",
    "LICENSE",
    "LICENSE.txt",
    "NOTICE",
    "USE_POLICY.md",
];
/// What to ask of a mirror that does not list files.
const USUAL_FURTHER_FILES: [&str; 5] = [
    "README.md",
    "LICENSE.md",
    "vocab.json",
    "merges.txt",
    "additional_chat_templates/tool_use.jinja",
];
/// Recorded as missing once a commit has no further files to download.
const NO_FURTHER_FILES: &str = ".further-files";
const MAX_FURTHER_FILES: usize = 64;
const MAX_SIDE_FILE_BYTES: u64 = 64 << 20;
