//! Splittable byte ranges in memory or in a file, which fuse hashing with reading and writing.
//!
//! Reading, writing and hashing go over the bytes once, piece by piece, while a piece is in cache.
//! Lengths count the bytes in memory, of which a file may store half.

use std::cell::RefCell;
use std::io;

use neuroshard_base::files::StoredFile;

use super::StoredDtype;
use super::blocks::FileBacked;
use super::flush::Flush;

/// A run of consecutive bytes.
pub(super) trait ByteRange: Sized + Send {
    /// Bytes brought into memory at a time: a power of two of BLAKE3 chunks.
    const PIECE_BYTES: u64;
    fn len(&self) -> u64;
    /// The first `at` bytes, and the others.
    fn split_at(self, at: u64) -> (Self, Self);
    /// Loads the bytes, at most [`Self::PIECE_BYTES`], and passes them to `look`.
    fn visit<R>(self, look: impl FnOnce(&[u8]) -> R) -> io::Result<R>;
}

/// Bytes that are in memory.
pub(super) struct MemoryRange<'a>(pub &'a [u8]);

impl ByteRange for MemoryRange<'_> {
    const PIECE_BYTES: u64 = CACHED_BYTES;

    fn len(&self) -> u64 {
        self.0.len() as u64
    }

    fn split_at(self, at: u64) -> (Self, Self) {
        let (a, b) = self.0.split_at(at as usize);
        (Self(a), Self(b))
    }

    fn visit<R>(self, look: impl FnOnce(&[u8]) -> R) -> io::Result<R> {
        Ok(look(self.0))
    }
}

/// This many zero bytes.
pub(super) struct ZeroRange(pub u64);

impl ByteRange for ZeroRange {
    const PIECE_BYTES: u64 = 64 << 10;

    fn len(&self) -> u64 {
        self.0
    }

    fn split_at(self, at: u64) -> (Self, Self) {
        (Self(at), Self(self.0 - at))
    }

    fn visit<R>(self, look: impl FnOnce(&[u8]) -> R) -> io::Result<R> {
        Ok(look(&vec![0; self.0 as usize]))
    }
}

/// Bytes to be written to a file.
pub(super) struct WriteRange<'a> {
    pub bytes: &'a [u8],
    pub file: &'a StoredFile,
    /// The file offset.
    pub at: u64,
    pub dtype: StoredDtype,
    pub flush: &'a Flush,
}

impl ByteRange for WriteRange<'_> {
    const PIECE_BYTES: u64 = TRANSFER_BYTES;

    fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn split_at(self, at: u64) -> (Self, Self) {
        let (a, b) = self.bytes.split_at(at as usize);
        (
            Self { bytes: a, ..self },
            Self { bytes: b, at: self.at + self.dtype.stored_bytes(at), ..self },
        )
    }

    fn visit<R>(self, look: impl FnOnce(&[u8]) -> R) -> io::Result<R> {
        let stored = self.dtype.encode(self.bytes);
        self.file.write_all_at(&stored, self.at)?;
        self.flush.add_written(stored.len() as u64);
        Ok(look(self.bytes))
    }
}

/// A buffer to be filled from a file.
pub(super) struct ReadRange<'a> {
    pub bytes: &'a mut [u8],
    pub file: &'a StoredFile,
    /// The file offset.
    pub at: u64,
    pub dtype: StoredDtype,
}

impl ByteRange for ReadRange<'_> {
    const PIECE_BYTES: u64 = TRANSFER_BYTES;

    fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn split_at(self, at: u64) -> (Self, Self) {
        let (a, b) = self.bytes.split_at_mut(at as usize);
        let rest = Self { bytes: b, at: self.at + self.dtype.stored_bytes(at), ..self };
        (Self { bytes: a, ..self }, rest)
    }

    fn visit<R>(self, look: impl FnOnce(&[u8]) -> R) -> io::Result<R> {
        self.dtype.read(self.file, self.at, self.bytes)?;
        Ok(look(self.bytes))
    }
}

impl FileBacked for ReadRange<'_> {
    fn location(&self) -> (&StoredFile, u64) {
        (self.file, self.at)
    }
}

/// A range of a file that is only hashed.
pub(super) struct FileRange<'a> {
    pub file: &'a StoredFile,
    /// The file offset.
    pub at: u64,
    pub dtype: StoredDtype,
    pub len: u64,
}

impl ByteRange for FileRange<'_> {
    const PIECE_BYTES: u64 = CACHED_BYTES;

    fn len(&self) -> u64 {
        self.len
    }

    fn split_at(self, at: u64) -> (Self, Self) {
        let rest = Self { at: self.at + self.dtype.stored_bytes(at), len: self.len - at, ..self };
        (Self { len: at, ..self }, rest)
    }

    fn visit<R>(self, look: impl FnOnce(&[u8]) -> R) -> io::Result<R> {
        thread_local! {
            static PIECE: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
        }
        PIECE.with_borrow_mut(|piece| {
            piece.resize(CACHED_BYTES as usize, 0);
            let piece = &mut piece[..self.len as usize];
            self.dtype.read(self.file, self.at, piece)?;
            Ok(look(piece))
        })
    }
}

impl FileBacked for FileRange<'_> {
    fn location(&self) -> (&StoredFile, u64) {
        (self.file, self.at)
    }
}

/// Fits in a core's private cache.
const CACHED_BYTES: u64 = 256 << 10;

/// Large enough for a network file system.
const TRANSFER_BYTES: u64 = 4 << 20;
