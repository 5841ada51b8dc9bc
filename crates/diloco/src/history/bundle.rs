//! Bundles: sets of files that travel between nodes, such as a dataset or the initial weights.
//!
//! A bundle is named by the [`BlobRef`] of its index, which lists each file with its own. Its
//! author may be Byzantine, so every name and size is bounded. In a history:
//!
//! * `bundles/HASH.SIZE/`: the files and `.index`. It appears once they are complete and verified.
//! * `bundles/HASH.SIZE.wanted`: the operator asks the node to fetch it.
//! * `bundles/HASH.SIZE.state`: the node's [`BundleState`], for whoever waits.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_base::units::format_si;
use neuroshard_data::{InputList, Manifest, TOKENIZER_CONFIG};
use neuroshard_protocol::BlobRef;
use serde::{Deserialize, Serialize};

use super::directory::{link, read, remove};
use super::initial_weights::ADAPTER_FILE;
use super::{Error, History, WEIGHTS_FILE, verify_blob};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bundle {
    /// Sorted by name.
    files: Vec<BundleFile>,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct BundleFile {
    /// Its name, without a directory.
    pub name: String,
    pub blob: BlobRef,
}

/// Why a bundle is not in a history yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BundleState {
    /// No member has sent its index.
    #[default]
    Unseen,
    /// The bytes downloaded so far, and the total. Once they are equal, the node is verifying.
    Fetching(u64, u64),
    /// It is unusable here, for this reason.
    Failed(String),
}

impl std::fmt::Display for BundleState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let bytes = |count: &u64| format_si(*count as f64, "B");
        match self {
            Self::Unseen => write!(f, "no connected member has sent anything yet"),
            Self::Fetching(done, total) if done >= total => write!(f, "verifying"),
            Self::Fetching(done, total) => write!(f, "{} of {}", bytes(done), bytes(total)),
            Self::Failed(why) => write!(f, "failed: {why}"),
        }
    }
}

impl BundleFile {
    /// Whether it is read in pieces. All other files are small enough for a node's memory.
    pub fn is_bulk(&self) -> bool {
        [WEIGHTS_FILE, ADAPTER_FILE, InputList::FILE].contains(&&*self.name)
            || self.name.ends_with(".tokens")
    }

    fn is_valid(&self) -> bool {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-+ ".contains(c);
        (1..=MAX_NAME_BYTES).contains(&self.name.len())
            && self.name.chars().all(is_plain)
            && !self.name.starts_with('.')
            && self.blob.size_bytes <= if self.is_bulk() { 1 << 40 } else { 64 << 20 }
    }
}

impl Bundle {
    /// The largest index: enough for 8 TB in shards of the default size.
    pub const MAX_INDEX_BYTES: u64 = 4 << 20;

    /// Hashes the files of `dir` that have these names.
    pub fn from_files(dir: &Path, mut names: Vec<String>) -> Result<Self, Error> {
        names.sort();
        let hash = |name: String| {
            let path = dir.join(&name);
            let mut hasher = blake3::Hasher::new();
            hasher.update_mmap_rayon(&path).map_err(files::Error::new("read", &path))?;
            let blob = BlobRef { hash: Hash(hasher.finalize().into()), size_bytes: hasher.count() };
            Ok(BundleFile { name, blob })
        };
        let files = names.into_iter().map(hash).collect::<Result<_, Error>>()?;
        Self::parse(&Self { files }.to_bytes())
    }

    /// Hashes a prepared dataset, without other files that may be in its directory.
    pub fn from_dataset(dir: &Path, manifest: &Manifest) -> Result<Self, Error> {
        let shards = manifest.shards.iter().map(|shard| shard.file.as_str());
        let settings = Some(TOKENIZER_CONFIG).filter(|name| files::exists(&dir.join(name)));
        let names = shards.chain([Manifest::FILE, Manifest::TOKENIZER_FILE]).chain(settings);
        let names = names.chain((!manifest.recipe.has_names()).then_some(InputList::FILE));
        Self::from_files(dir, names.map(str::to_owned).collect())
    }

    /// Parses and checks an index.
    pub fn parse(index: &[u8]) -> Result<Self, Error> {
        let body = index.strip_prefix(&FORMAT);
        let body = body.filter(|_| index.len() as u64 <= Self::MAX_INDEX_BYTES);
        let files: Option<Vec<BundleFile>> = body.and_then(|body| borsh::from_slice(body).ok());
        let files = files.filter(|files| files.is_sorted_by(|a, b| a.name < b.name));
        // Small files are copied, even if all of them are one blob.
        let is_bounded = |files: &Vec<BundleFile>| {
            files.iter().filter(|file| !file.is_bulk()).count() <= MAX_SMALL_FILES
        };
        // Each entry is hashed and may be copied, but its blob is uploaded only once.
        let has_few_repeats = |files: &Vec<BundleFile>| {
            let mut seen = BTreeSet::new();
            let repeats = files.iter().filter(|file| !seen.insert(file.blob.hash));
            repeats.map(|file| u128::from(file.blob.size_bytes)).sum::<u128>() <= MAX_REPEATED_BYTES
        };
        let files = files.filter(is_bounded).filter(has_few_repeats).ok_or(Error::InvalidIndex)?;
        match files.iter().find(|file| !file.is_valid()) {
            Some(file) => Err(Error::InvalidBundleFile(format!("{:.80}", file.name))),
            None => Ok(Self { files }),
        }
    }

    /// Serializes the index.
    pub fn to_bytes(&self) -> Vec<u8> {
        // Writing to memory cannot fail for this type.
        [&FORMAT[..], &borsh::to_vec(&self.files).unwrap_or_default()].concat()
    }

    /// The hash and size of the index, which identify the bundle.
    pub fn id(&self) -> BlobRef {
        let index = self.to_bytes();
        BlobRef { hash: Hash(blake3::hash(&index).into()), size_bytes: index.len() as u64 }
    }

    /// The file `name` of the bundle `id`, if `index` is that bundle's.
    pub(super) fn verified_file(id: BlobRef, index: &[u8], name: &str) -> Option<BlobRef> {
        let bundle = Self::parse(index).ok().filter(|bundle| bundle.id() == id)?;
        bundle.files.iter().find(|file| file.name == name).map(|file| file.blob)
    }

    pub fn files(&self) -> &[BundleFile] {
        &self.files
    }
}

impl History {
    /// The directory for the files of a bundle.
    pub fn bundle_dir(&self, id: BlobRef) -> PathBuf {
        self.bundle_path(id, "")
    }

    /// The directory that has those of all bundles.
    pub fn bundles_dir(&self) -> PathBuf {
        self.dir().join(BUNDLES)
    }

    /// Whether a bundle is here.
    pub fn has_bundle(&self, id: BlobRef) -> bool {
        files::exists(&self.bundle_dir(id).join(INDEX_FILE))
    }

    /// Like [`Self::has_bundle`], with an error that says how far the node is.
    pub fn require_bundle(&self, id: BlobRef) -> Result<(), Error> {
        let missing = || Error::NotFetched(self.bundle_dir(id), self.bundle_state(id));
        self.has_bundle(id).then_some(()).ok_or_else(missing)
    }

    /// The bundles that are here.
    pub fn bundles(&self) -> Result<Vec<BlobRef>, Error> {
        self.list_bundles("")
    }

    /// The index of a bundle. Verifies all but its bulk files, which carry their own checksums.
    pub fn open_bundle(&self, id: BlobRef) -> Result<Bundle, Error> {
        self.require_bundle(id)?;
        let path = self.bundle_dir(id).join(INDEX_FILE);
        verify_blob(&path, id)?;
        let bundle = Bundle::parse(&read(&path, Bundle::MAX_INDEX_BYTES)?.unwrap_or_default())?;
        let small = bundle.files.iter().filter(|file| !file.is_bulk());
        for file in small {
            verify_blob(&path.with_file_name(&file.name), file.blob)?;
        }
        Ok(bundle)
    }

    /// Like [`Self::open_bundle`], and also hashes the bulk files.
    pub fn verify_bundle(&self, id: BlobRef) -> Result<(), Error> {
        let dir = self.bundle_dir(id);
        let bundle = self.open_bundle(id)?;
        let mut bulk = bundle.files.iter().filter(|file| file.is_bulk());
        bulk.try_for_each(|file| verify_blob(&dir.join(&file.name), file.blob))
    }

    /// Adds or repairs a bundle, if `check` accepts a directory with its files. `locate` gives each
    /// file. Bulk files are hard-linked if possible; small ones may be edited, so they are copied.
    pub fn add_bundle<E: From<Error>>(
        &self,
        bundle: &Bundle,
        locate: impl Fn(&BundleFile) -> PathBuf,
        check: impl FnOnce(&Path) -> Result<(), E>,
    ) -> Result<BlobRef, E> {
        let id = bundle.id();
        let failed = |error: files::Error| Error::from(error);
        let dir = self.bundle_dir(id);
        files::create_dir(&self.dir().join(BUNDLES), 0o755).map_err(failed)?;
        let staged = files::StagedDir::create(&dir).map_err(failed)?;
        staged.write(INDEX_FILE, &bundle.to_bytes()).map_err(failed)?;
        for file in &bundle.files {
            let from = locate(file);
            let from = files::retry(&from, || fs::canonicalize(&from))
                .map_err(|error| Error::from_io(&from, error))?;
            if file.is_bulk() {
                link(&from, &staged.dir().join(&file.name))?;
            } else {
                let bytes = read(&from, file.blob.size_bytes)?.unwrap_or_default();
                staged.write(&file.name, &bytes).map_err(failed)?;
            }
        }
        check(staged.dir())?;
        files::replace_dir(staged.dir(), &dir).map_err(failed)?;
        Ok(id)
    }

    /// Asks the node to fetch a dataset.
    pub fn request_bundle(&self, id: BlobRef) -> Result<(), Error> {
        self.set_bundle_state(id, &BundleState::Unseen)?;
        Ok(files::replace(&self.bundle_path(id, WANTED), b"")?)
    }

    /// The datasets that the operator has asked for.
    pub fn requested_bundles(&self) -> Result<Vec<BlobRef>, Error> {
        self.list_bundles(WANTED)
    }

    /// Withdraws a request, if there is one.
    pub fn end_request(&self, id: BlobRef) -> Result<(), Error> {
        remove(&self.bundle_path(id, WANTED))
    }

    /// The download state of a bundle that is not here yet.
    pub fn bundle_state(&self, id: BlobRef) -> BundleState {
        let bytes = read(&self.bundle_path(id, STATE), 1 << 16).ok().flatten();
        bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
    }

    /// Records the download state of a bundle.
    pub fn set_bundle_state(&self, id: BlobRef, state: &BundleState) -> Result<(), Error> {
        let path = self.bundle_path(id, STATE);
        if *state == BundleState::Unseen {
            files::create_dir(&self.dir().join(BUNDLES), 0o755)?;
            return remove(&path);
        }
        Ok(files::replace(&path, &serde_json::to_vec(state).unwrap_or_default())?)
    }

    fn bundle_path(&self, id: BlobRef, suffix: &str) -> PathBuf {
        self.bundles_dir().join(format!("{}.{}{suffix}", id.hash, id.size_bytes))
    }

    fn list_bundles(&self, suffix: &str) -> Result<Vec<BlobRef>, Error> {
        let parse = |name: &String| {
            let (hash, size_bytes) = name.strip_suffix(suffix)?.split_once('.')?;
            Some(BlobRef { hash: hash.parse().ok()?, size_bytes: size_bytes.parse().ok()? })
        };
        Ok(files::list_names(&self.dir().join(BUNDLES))?.iter().filter_map(parse).collect())
    }
}

const BUNDLES: &str = "bundles";
/// No file of a bundle can have this name.
pub(super) const INDEX_FILE: &str = ".index";
const WANTED: &str = ".wanted";
const STATE: &str = ".state";
const FORMAT: [u8; 4] = *b"NSB1";
const MAX_NAME_BYTES: usize = 200;
const MAX_REPEATED_BYTES: u128 = 1 << 30;
const MAX_SMALL_FILES: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    fn index(files: &[(&str, u64)]) -> Vec<u8> {
        let file = |&(name, size_bytes): &(&str, u64)| BundleFile {
            name: name.into(),
            blob: BlobRef { hash: Hash([size_bytes as u8; 32]), size_bytes },
        };
        Bundle { files: files.iter().map(file).collect() }.to_bytes()
    }

    #[test]
    fn a_hostile_index_is_refused() {
        let good = index(&[("a.json", 5), ("b.tokens", 1 << 40)]);
        assert_eq!(Bundle::parse(&good).unwrap().to_bytes(), good);
        let long = "a".repeat(MAX_NAME_BYTES + 1);
        for name in ["", "..", "../key", "/etc/passwd", "a/b", ".index", "a\n", &long] {
            assert!(Bundle::parse(&index(&[(name, 1)])).is_err(), "{name}");
        }
        let names = Vec::from_iter((10..50).map(|number| format!("{number}.json")));
        let many = Vec::from_iter(names.iter().map(|name| (name.as_str(), 1)));
        assert!(Bundle::parse(&index(&many)).is_err());
        assert!(Bundle::parse(&index(&[("a.tokens", 1 << 31), ("b.tokens", 1 << 31)])).is_err());
        let endless = [&FORMAT[..], &[0xff; 8]].concat();
        let sizes = [("a.json", 1 << 27), ("a.tokens", u64::MAX)].map(|file| index(&[file]));
        for bad in [index(&[("a", 1), ("a", 2)]), endless, good[..20].into()].iter().chain(&sizes) {
            assert!(Bundle::parse(bad).is_err());
        }
    }

    #[test]
    fn a_bundle_appears_only_if_accepted_and_forgery_is_detected() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let history = History::new(&temp.path().join("history"));
        fs::write(dir.join("a.json"), "true").unwrap();
        let bundle = Bundle::from_files(dir, vec!["a.json".into()]).unwrap();
        let add = |verdict| history.add_bundle(&bundle, |file| dir.join(&file.name), |_| verdict);
        assert!(add(Err(Error::InvalidIndex)).is_err());
        assert!(files::list_names(&history.dir().join(BUNDLES)).unwrap().is_empty());
        let id = add(Ok(())).unwrap();
        assert_eq!(
            (history.bundles().unwrap(), history.open_bundle(id).unwrap()),
            (vec![id], bundle)
        );
        fs::write(history.bundle_dir(id).join("a.json"), "null").unwrap();
        assert!(matches!(history.open_bundle(id), Err(Error::Damaged { .. })));
    }
}
