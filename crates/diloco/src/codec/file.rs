//! Random access to an update on disk.

use std::path::{Path, PathBuf};

use neuroshard_base::files::{Storage, StoredFile};

use super::update::{Source, check_header};
use super::{Codec, Error, Layout, MAX_HEADER_BYTES, Slab, Update, UpdateId};

/// An update in a file, which must have been validated. It keeps no file open and only a few
/// bytes, so that a node can read thousands of updates in one pass.
#[derive(Clone, Debug)]
pub struct UpdateFile {
    path: PathBuf,
    /// A remote file needs no descriptor, so it stays open to keep its read-ahead buffer.
    remote: Option<StoredFile>,
    /// The position of the first block in the file.
    start: usize,
    /// The number and the position of the block after the last slab that was read.
    next: (usize, usize),
}

impl UpdateFile {
    /// Reads the header. The update must have this `layout`, `codec` and `id`.
    pub fn open(
        storage: &Storage,
        path: &Path,
        codec: &dyn Codec,
        layout: &Layout,
        id: &UpdateId,
    ) -> Result<Self, Error> {
        let file = storage.open(path)?;
        let header = file.read_start(MAX_HEADER_BYTES as u64)?;
        let start = check_header(&header, codec, layout, id)?;
        Ok(Self {
            path: path.to_owned(),
            remote: storage.is_remote().then_some(file),
            start,
            next: (0, start),
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The blocks of a slab. Consecutive slabs are the cheapest to read.
    pub fn slab<'a>(
        &mut self,
        codec: &'a dyn Codec,
        layout: &Layout,
        slab: &Slab,
    ) -> Result<Update<'a>, Error> {
        let file = self.remote.clone().map_or_else(|| Storage::Shared.open(&self.path), Ok)?;
        let first = slab.blocks.start;
        let mut blocks = Vec::new();
        let (start, mut position) = if self.next.0 <= first { self.next } else { (0, self.start) };
        for index in start..slab.blocks.end {
            let block = &layout.blocks()[index];
            let length = codec.max_bytes(block.len());
            position += 4 + length;
            blocks.extend((index >= first).then(|| (position - length..position, block.len())));
        }
        self.next = (slab.blocks.end, position);
        Ok(Update { source: Source::File(file), codec, first, blocks })
    }
}
