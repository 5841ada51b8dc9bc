//! Opens a checkpoint as untrusted input: it may be corrupt, foreign or malicious.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::files::{Storage, StoredFile, check_link};
use neuroshard_collective::{Communicator, agree_after_io, run_on_rank_zero};
use neuroshard_kernels::tensor::Shape;

use super::manifest::{FileEntry, Manifest, TensorEntry};
use super::{Attachment, Contents, Error, NamedShape, TensorGroup, TensorSpec, digest};

/// A checkpoint on disk whose manifest and file layout are verified, but not yet its tensors.
#[derive(Debug)]
pub struct SavedCheckpoint {
    path: PathBuf,
    manifest: Manifest,
    manifest_file: Option<StoredFile>,
    /// The manifest's tensors.
    table: Vec<TensorSpec>,
    /// The groups whose files are open.
    groups: Vec<TensorGroup>,
    files: BTreeMap<String, StoredFile>,
    /// The attachments of a checkpoint [without tensors](Self::without_tensors).
    in_memory: Vec<Attachment>,
}

impl SavedCheckpoint {
    /// Opens the checkpoint in directory `path`. Checks the manifest's seal, and each file's
    /// length, header and tensors against the manifest.
    pub fn open(path: &Path) -> Result<Self, Error> {
        Self::open_groups(path, &TensorGroup::ALL)
    }

    /// Like [`Self::open`], but opens only the files of `groups`. The others need not exist.
    pub fn open_groups(path: &Path, groups: &[TensorGroup]) -> Result<Self, Error> {
        Self::open_in(&Storage::Shared, path, groups)
    }

    /// Like [`Self::open_groups`], for a checkpoint in `storage`.
    pub fn open_in(storage: &Storage, path: &Path, groups: &[TensorGroup]) -> Result<Self, Error> {
        let (manifest, manifest_file) = Manifest::open_in(storage, path)?;
        check_file_list(path, &manifest.files)?;
        let is_file_of =
            |groups: &[TensorGroup], name: &str| groups.iter().any(|g| g.file() == name);
        let mut files = BTreeMap::new();
        for entry in &manifest.files {
            if is_file_of(groups, &entry.name) || !is_file_of(&TensorGroup::ALL, &entry.name) {
                files.insert(entry.name.clone(), open_file(storage, path, entry)?);
            }
        }
        let path = path.to_owned();
        let table = Vec::new();
        let groups = groups.to_vec();
        let manifest_file = Some(manifest_file);
        let in_memory = Vec::new();
        let mut saved = Self { path, manifest, manifest_file, table, groups, files, in_memory };
        saved.check_layout()?;
        let row = |entry: &TensorEntry| TensorSpec {
            group: entry.group,
            name: entry.name.clone(),
            // The shape was checked against a header that fits the file.
            shape: Shape::new(&entry.shape),
            zeros: entry.offset.is_none().then_some(entry.hash),
        };
        saved.table = saved.manifest.tensors.iter().map(row).collect();
        Ok(saved)
    }

    /// The settings and attachments of `contents`, in memory, for a model whose weights are in
    /// another format. It has neither tensors nor a state hash. Messages call it `path`.
    pub fn without_tensors(path: &Path, contents: Contents<'_>) -> Self {
        let files = contents.attachments.iter().map(Attachment::file_entry).collect();
        let manifest = Manifest::new(&contents, Hash([0; 32]), files, Vec::new());
        Self {
            path: path.to_owned(),
            manifest,
            manifest_file: None,
            table: Vec::new(),
            groups: Vec::new(),
            files: BTreeMap::new(),
            in_memory: contents.attachments,
        }
    }

    /// Opens the checkpoint at `path` on all ranks and checks that they see the same one.
    /// Collective: all succeed, or all get the error of the first rank that failed.
    pub fn open_on_all_ranks(path: &Path, comm: &dyn Communicator) -> Result<Self, Error> {
        let mut opened = None;
        let seal = run_on_rank_zero(comm, || -> Result<_, Error> {
            let saved = Self::open(path)?;
            Ok(opened.insert(saved).manifest.seal.clone())
        })?;
        let not_shared = || Error::NotShared { path: path.to_owned() };
        let mine = match opened {
            Some(saved) => Ok(saved),
            None if !comm.storage().sees(&path.join(super::FILES[0])) => Err(not_shared()),
            None => match Self::open_in(&comm.storage(), path, &TensorGroup::ALL) {
                Ok(saved) if saved.manifest.seal == seal => Ok(saved),
                Ok(_) | Err(Error::NotACheckpoint { .. }) => Err(not_shared()),
                Err(error) => Err(error),
            },
        };
        agree_after_io(comm, mine)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// All its tensors, in canonical order.
    pub fn table(&self) -> &[TensorSpec] {
        &self.table
    }

    /// Whether the tensors of a group can be read.
    pub fn has(&self, group: TensorGroup) -> bool {
        self.groups.contains(&group)
    }

    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The open manifest, weights and attachments, with their names. Link or copy only these: a
    /// path in the directory may lead to a secret instead of the file that was checked.
    pub fn model_files(&self) -> impl Iterator<Item = (&str, &StoredFile)> {
        let moments =
            [TensorGroup::FirstMoments, TensorGroup::SecondMoments].map(TensorGroup::file);
        self.files().filter(move |(name, _)| !moments.contains(name))
    }

    /// All its open files, by name.
    pub fn files(&self) -> impl Iterator<Item = (&str, &StoredFile)> {
        let files = self.files.iter().map(|(name, file)| (name.as_str(), file));
        files.chain(self.manifest_file.iter().map(|file| (super::manifest::FILE, file)))
    }

    /// Checks that the tensors of `groups` match the parameters `expected`. This is cheap; call it
    /// before allocating.
    pub fn check_tensors(
        &self,
        groups: &[TensorGroup],
        expected: &[NamedShape],
    ) -> Result<(), Error> {
        let differs = |what: String| Error::Mismatch { path: self.path.clone(), what };
        for &group in groups {
            let found: Vec<_> = self.manifest.tensors.iter().filter(|t| t.group == group).collect();
            for (entry, (name, shape)) in found.iter().zip(expected) {
                if entry.name != *name {
                    return Err(differs(format!("has {}, expected {name}", entry.name)));
                }
                if entry.shape[..] != shape[..] {
                    let got = &entry.shape;
                    let want = &shape[..];
                    return Err(differs(format!("{name} is {got:?}, expected {want:?}")));
                }
            }
            if found.len() != expected.len() {
                let got = found.len();
                let want = expected.len();
                return Err(differs(format!("{got} tensors, expected {want}")));
            }
        }
        Ok(())
    }

    /// Reads all attachments and verifies them.
    pub fn attachments(&self) -> Result<Vec<Attachment>, Error> {
        let files = self.manifest.files.iter().map(|file| file.name.clone());
        let names = files.filter(|name| TensorGroup::ALL.iter().all(|group| group.file() != name));
        let mut all = Vec::new();
        for name in names {
            if let Some(bytes) = self.attachment(&name)? {
                all.push(Attachment { name, bytes });
            }
        }
        Ok(all)
    }

    /// Reads an attachment and verifies it; `None` if the checkpoint has none of that name.
    pub fn attachment(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        let (Some(entry), Some(file)) = (self.manifest.file(name), self.files.get(name)) else {
            let held = self.in_memory.iter().find(|file| file.name == name);
            return Ok(held.map(|file| file.bytes.clone()));
        };
        let path = self.path.join(name);
        if entry.head_bytes != entry.size_bytes || entry.size_bytes > MAX_ATTACHMENT_BYTES {
            return Err(Error::Malformed { path, why: "not an attachment".into() });
        }
        let mut bytes = vec![0; entry.size_bytes as usize];
        file.read_exact_at(&mut bytes, 0).map_err(Error::io("read", &path))?;
        if digest::hash_bytes(&bytes) != entry.head_hash {
            return Err(Error::Corrupt { path, what: "the file".into() });
        }
        Ok(Some(bytes))
    }

    pub(super) fn file(&self, group: TensorGroup) -> Result<(PathBuf, &StoredFile), Error> {
        let path = self.path.join(group.file());
        match self.files.get(group.file()) {
            Some(file) => Ok((path, file)),
            None => Err(Error::Malformed { path, why: "not in the manifest".into() }),
        }
    }

    /// Compares the manifest's tensor table with the headers of the files.
    fn check_layout(&self) -> Result<(), Error> {
        let mut left = BTreeMap::new();
        for group in &self.groups {
            let (path, file) = self.file(*group)?;
            let hashed_bytes = self.manifest.file(group.file()).map_or(0, |it| it.head_bytes);
            for (key, range) in offsets(&path, file, hashed_bytes)? {
                left.insert((group.file(), key), range);
            }
        }
        let weights = self.manifest.tensors.iter().filter(|t| t.group == TensorGroup::Weights);
        let shapes: BTreeMap<_, _> = weights.map(|entry| (&entry.name, &entry.shape)).collect();
        for entry in &self.manifest.tensors {
            let key = entry.group.key(&entry.name);
            let is_there = match (entry.offset, entry.size_bytes()) {
                (_, None) => false,
                (Some(offset), Some(size)) => {
                    let size = entry.dtype.stored_bytes(size);
                    !self.has(entry.group)
                        || left.remove(&(entry.group.file(), key.clone())) == Some((offset, size))
                }
                // The stored weight bounds the size of its moments.
                (None, Some(_)) => {
                    entry.group != TensorGroup::Weights
                        && shapes.get(&entry.name) == Some(&&entry.shape)
                }
            };
            if entry.shape.len() > 4 || !is_there {
                let path = self.path.join(entry.group.file());
                let why = format!("tensor {key} is not where the manifest says");
                return Err(Error::Malformed { path, why });
            }
        }
        match left.into_keys().next() {
            None => Ok(()),
            Some((file, key)) => Err(Error::Malformed {
                path: self.path.join(file),
                why: format!("tensor {key} is not in the manifest"),
            }),
        }
    }
}

/// Checks that attachments are hashed, and bounds their total size: all may be links to one file.
fn check_file_list(dir: &Path, files: &[FileEntry]) -> Result<(), Error> {
    let names: BTreeSet<_> = files.iter().map(|file| &file.name).collect();
    // An attachment must be all head. Otherwise it could link to any secret of a known size.
    let is_unhashed = |file: &&FileEntry| {
        file.head_bytes < file.size_bytes
            && TensorGroup::ALL.iter().all(|group| group.file() != file.name)
    };
    let bytes = files.iter().fold(0u64, |sum, file| sum.saturating_add(file.head_bytes));
    let why = if names.len() < files.len() {
        "a file is listed twice".into()
    } else if let Some(file) = files.iter().find(is_unhashed) {
        format!("the hash of {:?} covers only a part of it", file.name)
    } else if files.len() > MAX_FILES || bytes > MAX_TOTAL_BYTES {
        format!("more than {MAX_FILES} attachments, or more than {MAX_TOTAL_BYTES} bytes of them")
    } else {
        return Ok(());
    };
    Err(Error::Malformed { path: dir.join(super::manifest::FILE), why })
}

/// Opens one file of a checkpoint and checks its length and the hash of its head.
fn open_file(storage: &Storage, dir: &Path, entry: &FileEntry) -> Result<StoredFile, Error> {
    let plain = !entry.name.is_empty() && !entry.name.contains(['/', '\\', '\0']);
    if !plain || entry.name.starts_with('.') {
        let why = format!("{:?} is not a file name", entry.name);
        return Err(Error::Malformed { path: dir.join(super::manifest::FILE), why });
    }
    let path = dir.join(&entry.name);
    let file = storage.open(&path).map_err(Error::io("open", &path))?;
    let got = file.size_bytes().map_err(Error::io("inspect", &path))?;
    if got != entry.size_bytes {
        return Err(Error::WrongSize { path, want: entry.size_bytes, got });
    }
    if got == 0 {
        // Anyone knows this hash, and the target may be in /proc or be filled later.
        check_link(&path).map_err(Error::io("open", &path))?;
    }
    if entry.head_bytes > entry.size_bytes {
        let why = "its header is longer than the file".into();
        return Err(Error::Malformed { path, why });
    }
    let hash = digest::hash_range(&file, 0, entry.head_bytes).map_err(Error::io("read", &path))?;
    if hash != entry.head_hash {
        return Err(Error::Corrupt { path, what: "the header".into() });
    }
    Ok(file)
}

/// Offset in the file and size of every tensor of a safetensors file, in bytes, by name. Fails
/// unless the header lies within the first `hashed_bytes`.
fn offsets(
    path: &Path,
    file: &StoredFile,
    hashed_bytes: u64,
) -> Result<BTreeMap<String, (u64, u64)>, Error> {
    let size_bytes = file.size_bytes().map_err(Error::io("inspect", path))?;
    let (head_bytes, metadata) = header(path, file, size_bytes)?;
    if hashed_bytes < head_bytes {
        let why = "the manifest's hash covers only a part of its header".into();
        return Err(Error::Malformed { path: path.to_owned(), why });
    }
    let place = |(name, info): (String, &safetensors::tensor::TensorInfo)| {
        let (start, end) = info.data_offsets;
        (name, (head_bytes + start as u64, (end - start) as u64))
    };
    Ok(metadata.tensors().into_iter().map(place).collect())
}

/// Length of the part before the tensors of a safetensors file, and its tensor table.
fn header(
    path: &Path,
    file: &StoredFile,
    size_bytes: u64,
) -> Result<(u64, safetensors::tensor::Metadata), Error> {
    let malformed = |why: String| Error::Malformed { path: path.to_owned(), why };
    let mut length = [0; 8];
    if size_bytes < 8 {
        return Err(malformed("no safetensors header".into()));
    }
    file.read_exact_at(&mut length, 0).map_err(Error::io("read", path))?;
    let length = u64::from_le_bytes(length);
    if length > MAX_HEADER_BYTES.min(size_bytes - 8) {
        return Err(malformed(format!("a header of {length} bytes is impossible")));
    }
    let mut text = vec![0; length as usize];
    file.read_exact_at(&mut text, 8).map_err(Error::io("read", path))?;
    let metadata: safetensors::tensor::Metadata = serde_json::from_slice(&text)
        .map_err(|e| malformed(format!("not a safetensors header: {e}")))?;
    if metadata.data_len() as u64 != size_bytes - 8 - length {
        return Err(malformed("the tensors do not fill the file".into()));
    }
    Ok((8 + length, metadata))
}

/// A header takes a few hundred bytes per tensor; a longer one is corrupt or malicious.
const MAX_HEADER_BYTES: u64 = 64 << 20;

/// A tokenizer has a few MB.
const MAX_ATTACHMENT_BYTES: u64 = 256 << 20;
/// Well above what an import keeps of a model and its adapter.
const MAX_FILES: usize = 512;
const MAX_TOTAL_BYTES: u64 = 1 << 30;
