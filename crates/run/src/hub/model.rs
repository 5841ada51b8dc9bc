//! [`HubSnapshot`]: the files of a model on the Hub.
//!
//! A download has two phases, so that an unsupported model is refused before its weights arrive:
//! [`HubSnapshot::open`] fetches the small files, and [`HubSnapshot::download`] the weights that
//! its [`HfListing`] chooses.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use neuroshard_data::InputList;
use neuroshard_formats::export;
use neuroshard_formats::export::{HfListing, KeptFile};
use walkdir::WalkDir;

use super::environment::Environment;
use super::name::RepositoryKind;
use super::repository::Repository;
use super::{HubError, HubName};

/// One commit of a model or a LoRA adapter, as a directory in the format of transformers or PEFT.
pub struct HubSnapshot {
    repository: Repository,
    /// The paths of its files, whether they are here or not.
    files: BTreeSet<String>,
}

impl HubSnapshot {
    /// Finds the commit that `name` stands for, and downloads its settings and its tokenizer. If
    /// the lookup fails, it uses the commit that the cache has.
    ///
    /// # Errors
    /// If the cache lacks the model, and the server does not supply it.
    pub fn open(name: &HubName) -> Result<Self, HubError> {
        Self::open_in(Environment::from_process(RepositoryKind::Model)?, name)
    }

    pub(super) fn open_in(environment: Environment, name: &HubName) -> Result<Self, HubError> {
        let repository = Repository::open(environment, RepositoryKind::Model, name)?;
        let mut snapshot = match list_files(&repository) {
            Ok(files) => Self { repository, files },
            // Python keeps no listing, so a file that it has not downloaded may not exist.
            Err(error) => {
                let cached = Self { files: cached_files(repository.dir()), repository };
                return if cached.is_complete() { Ok(cached) } else { Err(error) };
            }
        };
        snapshot.fetch_small_files()?;
        snapshot.find_unlisted_shards()?;
        snapshot.repository.remember_revision();
        Ok(snapshot)
    }

    /// The directory with the files.
    pub fn dir(&self) -> &Path {
        self.repository.dir()
    }

    /// `OWNER/MODEL@COMMIT`, which names these files forever.
    pub fn pinned_name(&self) -> HubName {
        self.repository.pinned_name()
    }

    /// All of its files, including those that have not been downloaded.
    pub fn listing(&self) -> HfListing {
        HfListing::new(self.dir(), self.files.iter().cloned())
    }

    /// The bytes of every file, by its path. `None` from a server that will not list them.
    ///
    /// # Errors
    /// If the list is neither in the cache nor within reach.
    pub fn file_sizes(&self) -> Result<Option<BTreeMap<String, u64>>, HubError> {
        file_sizes(&self.repository)
    }

    /// Downloads those of `files` that the cache lacks.
    ///
    /// # Errors
    /// If they cannot be downloaded or stored.
    pub fn download(&self, files: &[String]) -> Result<(), HubError> {
        files.iter().try_for_each(|file| self.fetch(file, u64::MAX))
    }

    fn is_complete(&self) -> bool {
        let listing = self.listing();
        listing.weight_files(listing.main_part()).is_ok()
    }

    fn fetch_small_files(&self) -> Result<(), HubError> {
        let name = &self.repository.server.name;
        let is_needed = |file: &&str| {
            HfListing::CONFIG_FILES.contains(file) || HfListing::SIDE_FILES.contains(file)
        };
        let (needed, mut further): (Vec<_>, Vec<_>) =
            self.files.iter().map(String::as_str).partition(is_needed);
        let fetch = |file: &&str| self.fetch(file, MAX_SIDE_FILE_BYTES);
        needed.iter().try_for_each(fetch)?;
        // Exports carry these. A read-only cache that Python has filled is usable without them.
        further.retain(|file| FURTHER_FILES.contains(file) || KeptFile::is_essential(file));
        if let Err(error) = further.iter().take(MAX_FURTHER_FILES).try_for_each(fetch) {
            tracing::warn!("{name} may lack its card, a license or a template: {error}");
        }
        // An export of this program lists its inputs, which a run compares with its own.
        let has = |file: &str| self.files.contains(file);
        if has(export::PROVENANCE_FILE)
            && has(InputList::FILE)
            && let Err(error) = self.fetch(InputList::FILE, InputList::MAX_BYTES)
        {
            tracing::warn!("{name} may lack the list of its inputs: {error}");
        }
        Ok(())
    }

    /// Asks a mirror that does not list files for those that the index names.
    fn find_unlisted_shards(&mut self) -> Result<(), HubError> {
        // A damaged index is reported when the weights are chosen.
        let mut shards = self.listing().shards().unwrap_or_default();
        shards.retain(|shard| !self.files.contains(shard));
        if !shards.is_empty() && self.file_sizes()?.is_none() {
            let shards = shards.iter().take(MAX_UNLISTED_SHARDS).map(String::as_str);
            self.files.extend(find_files(&self.repository, shards)?);
        }
        Ok(())
    }

    /// Downloads `file` unless the cache has it.
    ///
    /// # Errors
    /// Also if it has more than `max_bytes`.
    pub fn fetch(&self, file: &str, max_bytes: u64) -> Result<(), HubError> {
        if self.repository.fetch(file, max_bytes)? {
            return Ok(());
        }
        Err(self.repository.server.no_such_file(file))
    }
}

/// A model needs no listing, and many mirrors have none. If the refusal is about the repository,
/// it comes again for its first file.
fn file_sizes(repository: &Repository) -> Result<Option<BTreeMap<String, u64>>, HubError> {
    match repository.list() {
        Err(error) if error.is_final_answer() => Ok(None),
        listed => Ok(Some(listed?.sizes)),
    }
}

/// The paths of a model's files. A mirror that does not list them is asked for the usual ones.
fn list_files(repository: &Repository) -> Result<BTreeSet<String>, HubError> {
    if let Some(sizes) = file_sizes(repository)? {
        return Ok(sizes.into_keys().collect());
    }
    let usual = [
        &HfListing::CONFIG_FILES[..],
        &HfListing::SIDE_FILES,
        &HfListing::WEIGHT_FILES,
        &FURTHER_FILES,
        &[InputList::FILE, export::MergedAdapter::FILE],
        &PICKLES,
    ];
    find_files(repository, BTreeSet::from_iter(usual.concat()))
}

/// Those of the `candidates` that the commit has.
fn find_files<'a>(
    repository: &Repository,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Result<BTreeSet<String>, HubError> {
    let mut files = BTreeSet::new();
    for file in candidates {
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

/// These are never downloaded, but a refusal names them.
const PICKLES: [&str; 3] =
    ["pytorch_model.bin", "pytorch_model.bin.index.json", "adapter_model.bin"];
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
const MAX_UNLISTED_SHARDS: usize = 1024;
const MAX_FURTHER_FILES: usize = 64;
const MAX_SIDE_FILE_BYTES: u64 = 64 << 20;
