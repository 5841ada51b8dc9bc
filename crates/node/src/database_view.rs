//! The database's file for those who only read it.
//!
//! redb writes to a file when it opens it, and repairs one that a killed node has left. Those
//! changes stay in memory here, so the file may be read-only.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use neuroshard_base::files;
use redb::{BackendError, StorageBackend};

/// A file, and the changes to it.
#[derive(Debug)]
pub(crate) struct FileView {
    path: PathBuf,
    file: File,
    changes: Mutex<Changes>,
}

#[derive(Debug)]
struct Changes {
    size_bytes: u64,
    /// The part of the file that has not been cut off. Zeros follow it.
    kept_bytes: u64,
    /// The pages that have been written to, by their offset.
    pages: BTreeMap<u64, Vec<u8>>,
}

impl FileView {
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = files::retry(path, || files::open_regular(path))?;
        let size_bytes = file.metadata()?.len();
        let changes = Changes { size_bytes, kept_bytes: size_bytes, pages: BTreeMap::new() };
        Ok(Self { path: path.to_owned(), file, changes: Mutex::new(changes) })
    }

    fn changes(&self) -> MutexGuard<'_, Changes> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read_file(&self, kept_bytes: u64, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let stored = kept_bytes.saturating_sub(offset).min(out.len() as u64);
        let (stored, zeros) = out.split_at_mut(stored as usize);
        zeros.fill(0);
        files::retry(&self.path, || self.file.read_exact_at(stored, offset))
    }
}

impl StorageBackend for FileView {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.changes().size_bytes)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let changes = self.changes();
        if offset.saturating_add(out.len() as u64) > changes.size_bytes {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        self.read_file(changes.kept_bytes, offset, out)?;
        for (start, in_page, in_buffer) in pages(offset, out.len()) {
            if let Some(page) = changes.pages.get(&start) {
                out[in_buffer].copy_from_slice(&page[in_page]);
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut changes = self.changes();
        changes.size_bytes = len;
        changes.kept_bytes = changes.kept_bytes.min(len);
        changes.pages.split_off(&len);
        if let Some(page) = changes.pages.get_mut(&(len - len % PAGE_BYTES)) {
            page[(len % PAGE_BYTES) as usize..].fill(0);
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let changes = &mut *self.changes();
        changes.size_bytes = changes.size_bytes.max(offset + data.len() as u64);
        for (start, in_page, in_buffer) in pages(offset, data.len()) {
            let page = match changes.pages.entry(start) {
                Entry::Occupied(page) => page.into_mut(),
                Entry::Vacant(place) => {
                    let mut page = vec![0; PAGE_BYTES as usize];
                    self.read_file(changes.kept_bytes, start, &mut page)?;
                    place.insert(page)
                }
            };
            page[in_page].copy_from_slice(&data[in_buffer]);
        }
        Ok(())
    }
}

/// The offset of each page that a buffer of `len` bytes at `offset` touches, with their common
/// bytes in the page and in the buffer.
fn pages(offset: u64, len: usize) -> impl Iterator<Item = (u64, Range<usize>, Range<usize>)> {
    let end = offset + len as u64;
    (offset - offset % PAGE_BYTES..end).step_by(PAGE_BYTES as usize).map(move |start| {
        let common = start.max(offset)..end.min(start + PAGE_BYTES);
        let after = |first: u64| (common.start - first) as usize..(common.end - first) as usize;
        (start, after(start), after(offset))
    })
}

const PAGE_BYTES: u64 = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_read_back_and_never_reach_the_file() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("database");
        let original = Vec::from_iter((0..10_000).map(|i| (i % 251) as u8 + 1));
        std::fs::write(&path, &original).unwrap();
        let view = FileView::open(&path).unwrap();
        let mut expected = original.clone();
        // The first write crosses two borders of pages, and each cut falls within a page.
        for (offset, bytes, len) in [(4000, 4300, 9000), (10, 5, 5000), (0, 0, 20_000)] {
            view.write(offset as u64, &vec![255; bytes]).unwrap();
            expected[offset..][..bytes].fill(255);
            view.set_len(len as u64).unwrap();
            expected.resize(len, 0);
            let mut found = vec![7; len - 3];
            view.read(3, &mut found).unwrap();
            assert_eq!(found, expected[3..]);
            assert!(view.read(4, &mut found).is_err());
        }
        assert_eq!(std::fs::read(&path).unwrap(), original);
    }
}
