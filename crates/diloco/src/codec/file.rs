//! Random access to an update on disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::update::{Source, check_header, check_length};
use super::{Codec, Error, Layout, MAX_HEADER_BYTES, Slab, Update, UpdateId};
use crate::files::{Storage, StoredFile};

/// An update in a file, which must have been validated. It keeps no file open and only a few bytes
/// per tensor, so that a node can read thousands of updates in one pass.
#[derive(Debug)]
pub struct UpdateFile {
    path: PathBuf,
    /// A file of another machine needs no descriptor, and stays open for its read-ahead.
    remote: Option<StoredFile>,
    /// Whether every block has the maximum length, so that their positions need no reading.
    is_full: bool,
    /// The positions of some blocks: the first of each tensor so far, and the next.
    positions: BTreeMap<usize, usize>,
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
        let longest = layout.blocks().iter().map(|block| 4 + codec.max_bytes(block.len()));
        let is_full = file.size_bytes()? == (start + longest.sum::<usize>()) as u64;
        Ok(Self {
            path: path.to_owned(),
            remote: storage.is_remote().then_some(file),
            is_full,
            positions: [(0, start)].into(),
            next: (0, start),
        })
    }

    /// Its path.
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
        let (first, mut blocks) = (slab.blocks.start, Vec::new());
        let known = self.positions.range(..=first).map(|(block, position)| (*block, *position));
        let nearest = known.rev().take(1).chain(Some(self.next).filter(|it| it.0 <= first)).max();
        let (start, mut position) = nearest.unwrap_or(self.next);
        for index in start..slab.blocks.end {
            let block = &layout.blocks()[index];
            if block.start == layout.tensors()[slab.tensor].range.start {
                self.positions.insert(index, position);
            }
            let mut length = codec.max_bytes(block.len());
            if !self.is_full {
                let mut prefix = [0; 4];
                file.read_exact_at(&mut prefix, position as u64)?;
                length = check_length(prefix, codec, block.len())?;
            }
            position += 4 + length;
            blocks.extend((index >= first).then(|| (position - length..position, block.len())));
        }
        self.next = (slab.blocks.end, position);
        Ok(Update { source: Source::File(file), codec, first, blocks })
    }
}
