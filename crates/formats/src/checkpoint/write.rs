//! Writing a checkpoint: under a temporary name, by all ranks, synced, then renamed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_base::files::{Storage, StoredFile};
use neuroshard_collective::{Communicator, agree_after_io, run_on_rank_zero};
use neuroshard_kernels::ops::digest::host_checksum;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use super::byte_range::WriteRange;
use super::flush::Flush;
use super::layout::{CheckpointLayout, FileLayout};
use super::manifest::{FileEntry, Manifest, TensorEntry};
use super::subtree::{Duplicates, HashPiece, Tree};
use super::{Error, Progress, TensorSlice, TensorSpec, digest, dir, flush, manifest, slice};

#[derive(Debug)]
pub struct Contents<'a> {
    /// Step, data position, seed and loss-spike statistics.
    pub progress: Progress,
    /// All tensors in canonical order: weights, first moments, second moments.
    pub table: Vec<TensorSpec>,
    /// The slices that this rank writes. Together the ranks cover each element exactly once.
    pub slices: Vec<TensorSlice<'a>>,
    /// Hash of the plan.
    pub plan_hash: Hash,
    /// What the plan hash covers, by key.
    pub plan: BTreeMap<String, String>,
    /// The model's configuration.
    pub model: serde_json::Value,
    /// The run's configuration as TOML.
    pub config: String,
    /// Further files, such as the tokenizer.
    pub attachments: Vec<Attachment>,
}

/// A small file stored with a checkpoint.
#[derive(Clone, Debug)]
pub struct Attachment {
    /// Name within the directory.
    pub name: String,
    pub bytes: Vec<u8>,
}

impl Attachment {
    pub(super) fn file_entry(&self) -> FileEntry {
        let size_bytes = self.bytes.len() as u64;
        let head_hash = digest::hash_bytes(&self.bytes);
        FileEntry { name: self.name.clone(), size_bytes, head_bytes: size_bytes, head_hash }
    }
}

/// Writes a checkpoint into `checkpoints`, as a directory named after its step. Collective: every
/// rank writes its slices; the bytes on disk do not depend on who wrote what.
///
/// An existing checkpoint of that step is replaced only once the new one is complete. If any rank
/// fails, all return the same error, nothing is left behind, and other checkpoints are untouched.
pub fn write(
    checkpoints: &Path,
    contents: &Contents<'_>,
    comm: &dyn Communicator,
) -> Result<(PathBuf, Hash), Error> {
    let layout = CheckpointLayout::new(&contents.table)?;
    write_from(Box::new(|sink| sink(&contents.slices)), checkpoints, contents, None, &layout, comm)
}

/// Writes some slices that are in host memory.
pub(super) type SliceSink<'a> = &'a mut dyn FnMut(&[TensorSlice<'_>]) -> Result<(), Error>;
/// Passes each of a rank's slices to a sink once.
pub(super) type SliceSource<'a> = Box<dyn FnOnce(SliceSink<'_>) -> Result<(), Error> + 'a>;

/// [`write()`] with the slices of `source`. If that fails, all ranks fail together. Nothing is
/// committed unless the slices still have `checksum` once they are written.
pub(super) fn write_from(
    source: SliceSource<'_>,
    checkpoints: &Path,
    contents: &Contents<'_>,
    checksum: Option<u64>,
    layout: &CheckpointLayout,
    comm: &dyn Communicator,
) -> Result<(PathBuf, Hash), Error> {
    let mut made = None;
    let begun = run_on_rank_zero(comm, || {
        let name = begin(checkpoints, contents.progress.step, layout)?;
        made = Some(checkpoints.join(&name));
        Ok(name)
    });
    let written = begun.and_then(|name| {
        finish(source, checkpoints, &checkpoints.join(name), contents, checksum, layout, comm)
    });
    if let (Err(_), Some(unfinished)) = (&written, made) {
        // The error that matters is the first one.
        let _ = fs::remove_dir_all(&unfinished);
    }
    written
}

/// Creates the temporary directory with both files at full length, and returns its name.
fn begin(checkpoints: &Path, step: u64, layout: &CheckpointLayout) -> Result<String, Error> {
    files::create_dir(checkpoints, 0o777)?;
    files::remove_unfinished(checkpoints, &format!("{step:08}"))?;
    let dir = files::unfinished_path(checkpoints, &fresh_name(&format!("{step:08}")));
    let made = fs::create_dir(&dir)
        .map_err(Error::io("create", &dir))
        .and_then(|()| layout.files.iter().try_for_each(|file| reserve(&dir, file)));
    match made {
        Ok(()) => Ok(dir.file_name().unwrap_or_default().to_string_lossy().into_owned()),
        Err(error) => {
            let _ = fs::remove_dir_all(&dir);
            Err(error)
        }
    }
}

/// Creates a file with its header and preallocates it, so that a full disk fails early.
fn reserve(dir: &Path, layout: &FileLayout) -> Result<(), Error> {
    let path = dir.join(layout.name);
    let mut file = File::create_new(&path).map_err(Error::io("create", &path))?;
    match fallocate(&file, FallocateFlags::empty(), 0, layout.size_bytes) {
        Ok(()) => {}
        // Without `fallocate`, a full disk is detected while the tensors are written.
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => {
            file.set_len(layout.size_bytes).map_err(Error::io("extend", &path))?;
        }
        Err(error) => return Err(Error::io("reserve room for", &path)(error.into())),
    }
    file.write_all(&layout.head).map_err(Error::io("write", &path))?;
    file.sync_all().map_err(Error::io("sync", &path))
}

/// Fills the files on all ranks and publishes the directory.
fn finish(
    source: SliceSource<'_>,
    checkpoints: &Path,
    unfinished: &Path,
    contents: &Contents<'_>,
    checksum: Option<u64>,
    layout: &CheckpointLayout,
    comm: &dyn Communicator,
) -> Result<(PathBuf, Hash), Error> {
    let tree = Tree::new();
    let table = &contents.table;
    let mut found = 0;
    let summing_source: SliceSource<'_> = Box::new(|sink| {
        source(&mut |slices| {
            sink(slices)?;
            if checksum.is_some() {
                let sums = slices.iter().filter_map(|slice| slice.view.host()).map(host_checksum);
                found = sums.fold(found, u64::wrapping_add);
            }
            Ok(())
        })
    });
    let mine = write_slices(summing_source, &comm.storage(), unfinished, table, layout, &tree);
    let hashes = slice::hashes(&tree, table, mine, Duplicates::Refused, comm)?;
    let hashes = slice::all(table, hashes)?;
    checksum.map_or(Ok(()), |expected| compare_checksums(found, expected, comm))?;
    let hash = digest::combine(&contents.progress, table, &hashes);
    let path = dir::path_for_step(checkpoints, contents.progress.step);
    run_on_rank_zero(comm, || -> Result<(), Error> {
        if matches!(comm.storage(), Storage::Served) {
            // The other ranks' slices may have arrived after this rank's own sync.
            for path in layout.files.iter().map(|file| unfinished.join(file.name)) {
                File::open(&path).and_then(|it| it.sync_all()).map_err(Error::io("sync", &path))?;
            }
        }
        describe(unfinished, contents, layout, &hashes, hash)?;
        // The commit point.
        Ok(files::replace_dir(unfinished, &path)?)
    })?;
    Ok((path, hash))
}

/// Fails on all ranks if the checksum that any has `found` is not the one that it `expected`.
fn compare_checksums(found: u64, expected: u64, comm: &dyn Communicator) -> Result<(), Error> {
    let mut all = vec![0; comm.size()];
    comm.all_gather(&[u8::from(found != expected)], &mut all)?;
    let ranks: Vec<_> = (0..all.len()).filter(|&rank| all[rank] != 0).collect();
    if ranks.is_empty() { Ok(()) } else { Err(Error::CorruptedCopy { ranks }) }
}

/// Writes and syncs this rank's slices, and returns their hash pieces.
fn write_slices(
    source: SliceSource<'_>,
    storage: &Storage,
    dir: &Path,
    table: &[TensorSpec],
    layout: &CheckpointLayout,
    tree: &Tree,
) -> Result<Vec<HashPiece>, Error> {
    let mut files = Vec::new();
    for file in &layout.files {
        let path = dir.join(file.name);
        let opened = open_shared(storage, &path)?;
        files.push((file.name, path, opened));
    }
    let local = Vec::from_iter(files.iter().filter_map(|(_, _, file)| file.local()));
    let open: Vec<&File> = local.iter().map(AsRef::as_ref).collect();
    let write = |flush: &Flush, slices: &[TensorSlice<'_>]| {
        slice::pieces_of(table, slices, |i, first, bytes| {
            let name = table[i].group.file();
            let Some((_, path, file)) = files.iter().find(|f| f.0 == name) else {
                return Err(Error::NotACheckpoint { path: dir.join(name) });
            };
            let dtype = layout.dtypes[i];
            let at = layout.offsets[i] + dtype.stored_bytes(first);
            let range = WriteRange { bytes, file, at, dtype, flush };
            tree.pieces(i as u32, layout.sizes[i], first, range).map_err(Error::io("write", path))
        })
    };
    let mut pieces = Vec::new();
    let write_all =
        |flush: &Flush| source(&mut |slices| write(flush, slices).map(|new| pieces.extend(new)));
    flush::write_and_flush(&open, write_all, Error::io("sync", dir))?;
    Ok(pieces)
}

/// Opens a file that rank 0 has reported to have created, to write parts of it.
fn open_shared(storage: &Storage, path: &Path) -> Result<StoredFile, Error> {
    let not_shared = || Error::NotShared { path: path.parent().unwrap_or(path).to_owned() };
    if !storage.sees(path) {
        return Err(not_shared());
    }
    storage.open_to_write(path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => not_shared(),
        _ => Error::io("open", path)(error),
    })
}

/// Checks that every rank can write to a new file in `checkpoints`, as it must for each checkpoint.
/// Otherwise a run would find out only after hours of training. Collective.
pub fn check_shared(checkpoints: &Path, comm: &dyn Communicator) -> Result<(), Error> {
    let storage = comm.storage();
    // Files that rank 0 serves are the same for all ranks.
    if comm.size() == 1 || !matches!(storage, Storage::Shared) {
        return Ok(());
    }
    let name = run_on_rank_zero(comm, || -> Result<_, Error> {
        let name = fresh_name("probe");
        let dir = files::unfinished_path(checkpoints, &name);
        files::create_dir(&dir, 0o777)?;
        files::write_new(&dir.join(PROBE_FILE), &[])?;
        Ok(name)
    })?;
    let dir = files::unfinished_path(checkpoints, &name);
    let probe = dir.join(PROBE_FILE);
    let mine = match files::retry(&probe, || open_shared(&storage, &probe)) {
        Err(Error::NotShared { .. }) => Err(Error::NotShared { path: checkpoints.to_owned() }),
        opened => opened.map(drop),
    };
    let checked = agree_after_io(comm, mine);
    if comm.rank() == 0 {
        // The next start removes what is left.
        _ = fs::remove_dir_all(&dir);
    }
    checked
}

/// A name that no other host has a stale cache entry for, or another directory.
fn fresh_name(prefix: &str) -> String {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    format!("{prefix}-{:x}", now.as_nanos())
}

const PROBE_FILE: &str = "probe";

/// Writes the attachments, then the manifest.
fn describe(
    dir: &Path,
    contents: &Contents<'_>,
    layout: &CheckpointLayout,
    hashes: &[Hash],
    state_hash: Hash,
) -> Result<(), Error> {
    let mut files = Vec::new();
    for file in &layout.files {
        files.push(check_file(dir, file)?);
    }
    for attachment in &contents.attachments {
        files::write_new(&dir.join(&attachment.name), &[&attachment.bytes])?;
        files.push(attachment.file_entry());
    }
    let rows = contents.table.iter().zip(hashes).enumerate();
    let tensors = rows.map(|(i, (row, &hash))| TensorEntry {
        group: row.group,
        name: row.name.clone(),
        dtype: layout.dtypes[i],
        shape: row.shape.to_vec(),
        offset: row.zeros.is_none().then_some(layout.offsets[i]),
        hash,
    });
    let manifest = Manifest::new(contents, state_hash, files, tensors.collect());
    Ok(files::write_new(&dir.join(manifest::FILE), &[manifest.sealed_text().as_bytes()])?)
}

/// Checks that a file still has the length it was given, and describes it.
fn check_file(dir: &Path, file: &FileLayout) -> Result<FileEntry, Error> {
    let path = dir.join(file.name);
    let got = fs::metadata(&path).map_err(Error::io("inspect", &path))?.len();
    if got != file.size_bytes {
        return Err(Error::WrongSize { path, want: file.size_bytes, got });
    }
    Ok(FileEntry {
        name: file.name.into(),
        size_bytes: file.size_bytes,
        head_bytes: file.head.len() as u64,
        head_hash: digest::hash_bytes(&file.head),
    })
}
