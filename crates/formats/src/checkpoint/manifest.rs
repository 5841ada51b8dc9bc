//! `manifest.json`: what a checkpoint holds, sealed by a hash of the manifest itself (`seal.rs`).

use std::collections::BTreeMap;
use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::files::{Storage, StoredFile};
use neuroshard_base::format;
use neuroshard_base::format::Evidence;
use serde::{Deserialize, Serialize};

use super::digest::ARITHMETIC;
use super::seal::{UNSEALED, is_seal_valid, seal};
use super::{Contents, Error, Progress, StoredDtype, TensorGroup};

/// The value of the `format` field.
pub const FORMAT: &str = "neuroshard checkpoint";

/// The version of the checkpoint format.
pub const VERSION: u64 = 3;

/// Contents of `manifest.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// BLAKE3 (plain) of this file with zeros in place of this field's digits.
    pub seal: String,
    /// `FORMAT`.
    pub format: String,
    /// [`VERSION`].
    pub version: u64,
    /// Version of docs/internals/arithmetic.md. It does not matter for reading the weights.
    pub arithmetic: u32,
    /// Hash of the whole training state; see `digest.rs`.
    pub state_hash: Hash,
    /// Step, data position, seed and loss-spike statistics.
    pub progress: Progress,
    /// Hash of the plan: of everything that decides the numbers of the run.
    pub plan_hash: Hash,
    /// What the plan hash covers, by key, so that a mismatch can be reported.
    pub plan: BTreeMap<String, String>,
    /// The model's configuration.
    pub model: serde_json::Value,
    /// The run's configuration as TOML.
    pub config: String,
    /// Every other file of the directory.
    pub files: Vec<FileEntry>,
    /// Every tensor, in canonical order: weights, first moments, second moments.
    pub tensors: Vec<TensorEntry>,
}

/// One file of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileEntry {
    /// Name within the directory.
    pub name: String,
    pub size_bytes: u64,
    /// The number of leading bytes that `head_hash` covers: up to the first tensor, or all.
    pub head_bytes: u64,
    /// BLAKE3 of those.
    pub head_hash: Hash,
}

/// One tensor of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TensorEntry {
    pub group: TensorGroup,
    /// The weight's name.
    pub name: String,
    pub dtype: StoredDtype,
    pub shape: Vec<usize>,
    /// Its byte offset in the file. `None`: it is all zeros, and not stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// BLAKE3 of its bytes as f32.
    pub hash: Hash,
}

impl TensorEntry {
    /// Its size in bytes as f32; `None` on overflow.
    pub fn size_bytes(&self) -> Option<u64> {
        let count = self.shape.iter().try_fold(4u64, |n, &d| n.checked_mul(d as u64))?;
        (count <= isize::MAX as u64 / 8).then_some(count)
    }
}

impl Manifest {
    /// The manifest of `contents`, without its seal.
    pub(super) fn new(
        contents: &Contents<'_>,
        state_hash: Hash,
        files: Vec<FileEntry>,
        tensors: Vec<TensorEntry>,
    ) -> Self {
        Self {
            seal: String::new(),
            format: FORMAT.into(),
            version: VERSION,
            arithmetic: ARITHMETIC,
            state_hash,
            progress: contents.progress.clone(),
            plan_hash: contents.plan_hash,
            plan: contents.plan.clone(),
            model: contents.model.clone(),
            config: contents.config.clone(),
            files,
            tensors,
        }
    }

    /// The text of the file, with its seal.
    pub(super) fn sealed_text(mut self) -> String {
        self.seal = UNSEALED.into();
        let mut text = serde_json::to_string_pretty(&self).unwrap_or_default();
        text.push('\n');
        seal(&text)
    }

    /// Reads and checks the manifest of the checkpoint in `dir`.
    pub fn read(dir: &Path) -> Result<Self, Error> {
        Self::open_in(&Storage::Shared, dir).map(|(manifest, _)| manifest)
    }

    /// Like [`Self::read`], for a checkpoint in `storage`. Also returns the open file.
    pub(super) fn open_in(storage: &Storage, dir: &Path) -> Result<(Self, StoredFile), Error> {
        let path = dir.join(FILE);
        let malformed = |why: String| Error::Malformed { path: path.clone(), why };
        let file = match storage.open(&path) {
            Ok(file) => file,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
                return Err(Error::NotACheckpoint { path: dir.to_owned() });
            }
            Err(e) => return Err(Error::io("open", &path)(e)),
        };
        let text = file.read_start(MAX_BYTES + 1).map_err(Error::io("read", &path))?;
        if text.len() as u64 > MAX_BYTES {
            return Err(malformed(format!("more than {MAX_BYTES} bytes")));
        }
        let head: Head =
            serde_json::from_slice(&text).map_err(|e| malformed(format!("not a manifest: {e}")))?;
        if head.format != FORMAT {
            return Err(malformed(format!("format is {:?}, not {FORMAT:?}", head.format)));
        }
        match VERSIONS.parse(&text) {
            Err(format::Error::Version(versions)) => Err(Error::Version { path, versions }),
            _ if !is_seal_valid(&text, &head.seal) => {
                Err(Error::Corrupt { path, what: "the manifest".into() })
            }
            Err(format::Error::Damaged(why)) => Err(malformed(format!("not a manifest: {why}"))),
            Ok(manifest) => Ok((manifest, file)),
        }
    }

    /// The entry of file `name`.
    pub fn file(&self, name: &str) -> Option<&FileEntry> {
        self.files.iter().find(|f| f.name == name)
    }
}

/// The fields that every version has.
#[derive(Deserialize)]
struct Head {
    #[serde(default)]
    seal: String,
    #[serde(default)]
    format: String,
}

const VERSIONS: Evidence<Manifest> = Evidence(&[(VERSION, |bytes| serde_json::from_slice(bytes))]);

pub(super) const FILE: &str = "manifest.json";

/// The largest model's manifest has a few thousand lines; a larger file is corrupt or malicious.
const MAX_BYTES: u64 = 64 << 20;
