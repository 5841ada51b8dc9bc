//! A partially downloaded blob.

use std::fs::{File, OpenOptions};
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::RANGE_BYTES;
use super::verified::{VerifiedFile, tree_of};
use crate::crypto::Hash;
use crate::files::Error;

/// The files of a blob that is being fetched. There is no index: the hash tree shows which bytes on
/// disk are valid, so a crash costs only unsynced data.
#[derive(Debug)]
pub(super) struct PartialBlob {
    pub(super) file: VerifiedFile,
    pub(super) data_path: PathBuf,
    pub(super) tree_path: PathBuf,
    is_new: bool,
}

impl PartialBlob {
    /// Opens or creates the files, which are sparse.
    pub(super) fn open(
        hash: Hash,
        size_bytes: u64,
        data_path: PathBuf,
        tree_path: PathBuf,
    ) -> Result<Self, Error> {
        let (data, is_new) = open_sized(&data_path, size_bytes)?;
        let (tree, _) = open_sized(&tree_path, tree_of(size_bytes).outboard_size())?;
        let file = VerifiedFile { hash, size_bytes, data, tree };
        Ok(Self { file, data_path, tree_path, is_new })
    }

    /// The missing ranges, in order.
    pub(super) fn missing(&self) -> Result<Vec<Range<u64>>, Error> {
        let size = self.file.size_bytes;
        let starts = (0..size.div_ceil(RANGE_BYTES)).map(|i| i * RANGE_BYTES);
        let mut missing = Vec::new();
        for range in starts.map(|start| start..(start + RANGE_BYTES).min(size)) {
            if self.is_new
                || self.file.encode(&range).map_err(Error::new("read", &self.data_path))?.is_none()
            {
                missing.push(range);
            }
        }
        Ok(missing)
    }
}

/// Returns the file, and whether it was empty.
fn open_sized(path: &Path, bytes: u64) -> Result<(File, bool), Error> {
    let mut options = OpenOptions::new();
    let options = options.read(true).write(true).create(true).truncate(false);
    let file = options.open(path).map_err(Error::new("open", path))?;
    let is_empty = file.metadata().map_err(Error::new("read", path))?.len() == 0;
    file.set_len(bytes).map_err(Error::new("write", path))?;
    Ok((file, is_empty))
}
