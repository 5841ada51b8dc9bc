//! A token shard: a 64-byte header, the tokens (little-endian), and the hashes of their groups.
//!
//! ```text
//! bytes  0..8   magic "NSTOKENS"
//!        8..12  version, 2; in version 1 no tree follows the tokens
//!       12..16  bytes of a token, 2 or 4
//!       16..24  number of tokens
//!       24..56  hash of the tokens' bytes, domain `TokenShard`
//!       56..64  zero
//! then          the tokens
//! then          per group of 16 KiB of the tokens' bytes the 32 bytes of its subtree's value
//! ```
//!
//! The top bit of a four-byte token is the loss mask ([`MASKED`]).
//!
//! The hash is the root of BLAKE3's tree, and the values are inner nodes of this tree. They let
//! each group be verified independently on first access.

use std::fs::File;
use std::io;
use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use memmap2::Mmap;
use neuroshard_base::crypto::{ByteTree, Domain, GROUP_BYTES, Hash};
use neuroshard_base::files;

use super::shard_header::ShardHeader;
use crate::DataError;

/// The flag of a stored token that the model reads but does not learn to predict. Because it is
/// part of the token, every hash and proof of the data covers it.
pub const MASKED: u32 = 1 << 31;

/// A shard on disk, memory-mapped. Its tokens are verified when they are first read.
#[derive(Debug)]
pub struct Shard {
    path: PathBuf,
    map: Mmap,
    header: ShardHeader,
    tree: ByteTree,
    /// Whether the values of the groups (in version 1: the tokens) match the hash.
    intact: OnceLock<bool>,
    /// One bit per group: whether it has been verified.
    verified: Vec<AtomicU64>,
    /// A new mapping of the file, after this one has failed.
    remapped: Mutex<Option<Arc<Self>>>,
}

impl Shard {
    /// Maps the shard, and checks its header and length. Does not read tokens.
    pub fn open(path: &Path) -> Result<Self, DataError> {
        Self::open_checked(path, &|_| true)
    }

    /// Like [`Self::open`]. First checks that the header matches the manifest, then the length.
    pub(crate) fn open_checked(
        path: &Path,
        agrees: &dyn Fn(&ShardHeader) -> bool,
    ) -> Result<Self, DataError> {
        files::retry(path, || Self::map_file(path, agrees))
    }

    fn map_file(path: &Path, agrees: &dyn Fn(&ShardHeader) -> bool) -> Result<Self, DataError> {
        let file = File::open(path).map_err(DataError::read(path))?;
        let length = file.metadata().map_err(DataError::read(path))?.len();
        let fail = |bytes: Range<u64>, reason| DataError::Shard {
            path: path.to_path_buf(),
            bytes: Some(bytes),
            reason,
        };
        let header_bytes = ShardHeader::BYTES as u64;
        if length < header_bytes {
            let reason = format!("truncated: {length} bytes, less than a header");
            return Err(fail(length..header_bytes, reason));
        }
        // SAFETY: a mapping is sound while nobody changes the file. Shards are written under
        // another name and then renamed, and this program never opens one for writing afterwards.
        // The user must ensure that no other program does.
        let map = unsafe { Mmap::map(&file) }.map_err(DataError::read(path))?;
        let header = ShardHeader::parse(&map).map_err(|e| fail(0..header_bytes, e.to_string()))?;
        if !agrees(&header) {
            return Err(fail(0..header_bytes, "its header does not match the manifest".into()));
        }
        let want = header.file_bytes();
        if Some(length) != want || map.len() as u64 != length {
            return Err(match want {
                Some(want) if want > length => {
                    fail(length..want, format!("truncated: {length} of {want} bytes"))
                }
                _ => {
                    fail(0..length, format!("{length} bytes do not hold {} tokens", header.tokens))
                }
            });
        }
        let groups = ByteTree::groups(header.payload_bytes().unwrap_or(0));
        let words = if header.version >= 2 { groups.div_ceil(64) } else { 0 };
        Ok(Self {
            path: path.to_path_buf(),
            map,
            header,
            tree: ByteTree::new(Domain::TokenShard),
            intact: OnceLock::new(),
            remapped: Mutex::default(),
            // The file is long enough for one value per group.
            verified: (0..words).map(|_| AtomicU64::new(0)).collect(),
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn tokens(&self) -> u64 {
        self.header.tokens
    }

    /// The hash in the header.
    pub fn hash(&self) -> Hash {
        self.header.hash
    }

    /// Copies the tokens from `start` on to `out`, after verifying their groups. A shard of up to 1
    /// MiB, or of version 1, is verified completely. Changed bytes, a token of `vocab_size` or
    /// more, and a range past the end are errors. Tokens keep their [`MASKED`] flag.
    pub fn read(&self, start: u64, out: &mut [u32], vocab_size: usize) -> Result<(), DataError> {
        let remapped = || self.remapped.lock().unwrap_or_else(PoisonError::into_inner);
        files::retry(&self.path, || {
            let newer = remapped().clone();
            let read = newer.as_deref().unwrap_or(self).read_mapped(start, out, vocab_size);
            // A stale mapping stays stale. A node may also be about to restore a purged shard.
            if matches!(read, Err(DataError::Read { .. }))
                && let Ok(shard) = Self::map_file(&self.path, &|header| *header == self.header)
            {
                let shard = remapped().insert(Arc::new(shard)).clone();
                return shard.read_mapped(start, out, vocab_size);
            }
            read
        })
    }

    fn read_mapped(&self, start: u64, out: &mut [u32], vocab_size: usize) -> Result<(), DataError> {
        let end = start.checked_add(out.len() as u64).filter(|&end| end <= self.header.tokens);
        let Some(end) = end else {
            return Err(self.fail(None, format!("no tokens {start} + {}", out.len())));
        };
        let width = u64::from(self.header.token_bytes);
        let range = start * width..end * width;
        self.page_in(range.clone())?;
        self.verify_range(&range)?;
        let bytes = &self.payload()[range.start as usize..range.end as usize];
        decode_tokens(bytes, out);
        match out.iter().position(|&t| (t & !MASKED) as usize >= vocab_size) {
            None => Ok(()),
            Some(i) => {
                let at = start + i as u64;
                let token = out[i];
                let reason =
                    format!("token {token} at {at} is outside the vocabulary of {vocab_size}");
                Err(self.fail(None, reason))
            }
        }
    }

    /// Verifies all tokens and values in parallel. An error names the first corrupt bytes.
    pub fn verify(&self) -> Result<(), DataError> {
        let values = self.tree.group_values(self.payload());
        let whole = self.tree.root(&values) == Some(self.header.hash);
        if self.header.version < 2 {
            let payload = self.in_file(0..self.payload().len() as u64);
            return if whole { Ok(()) } else { Err(self.fail(Some(payload), CHANGED.into())) };
        }
        let differing = self.values().iter().zip(&values).position(|(a, b)| a != b);
        match differing {
            None if whole => Ok(()),
            // Tokens and values match each other, so the hash in the header is wrong.
            None => {
                Err(self
                    .fail(Some(ShardHeader::HASH_RANGE), "corrupt: the hash in its header".into()))
            }
            Some(group) if whole => {
                let at = self.in_file(self.payload().len() as u64 + 32 * group as u64..0).start;
                Err(self.fail(Some(at..at + 32), "corrupt: the hash of a group".into()))
            }
            Some(group) => Err(self.changed_group(group as u64)),
        }
    }

    /// The bytes of the tokens.
    pub(crate) fn payload(&self) -> &[u8] {
        &self.map[ShardHeader::BYTES..ShardHeader::BYTES + self.payload_bytes()]
    }

    /// The values of the groups. Empty in version 1.
    pub(crate) fn values(&self) -> &[[u8; 32]] {
        self.map[ShardHeader::BYTES + self.payload_bytes()..].as_chunks().0
    }

    fn payload_bytes(&self) -> usize {
        // `open` has compared it with the length of the file.
        (self.header.tokens * u64::from(self.header.token_bytes)) as usize
    }

    /// Verifies the groups that contain the bytes `range`, unless this was already done.
    fn verify_range(&self, range: &Range<u64>) -> Result<(), DataError> {
        if self.header.version < 2 {
            let intact = self.intact.get_or_init(|| self.verify().is_ok());
            return if *intact { Ok(()) } else { self.verify() };
        }
        let values = self.values();
        let len = self.payload_bytes() as u64;
        if self.intact.get().is_none() {
            self.page_in(len..len + size_of_val(values) as u64)?;
        }
        if !self.intact.get_or_init(|| self.tree.root(values) == Some(self.header.hash)) {
            self.verify()?;
            return Err(self.fail(None, "changed while it was read".into()));
        }
        let mut groups = range.start / GROUP_BYTES..range.end.div_ceil(GROUP_BYTES);
        if self.verified.len() == 1 {
            // Verifies a small shard completely: hashing up to 1 MiB takes less time than the
            // normal variation of a step.
            groups = 0..ByteTree::groups(len);
        }
        for group in groups {
            let word = &self.verified[(group / 64) as usize];
            let bit = 1 << (group % 64);
            if word.load(Ordering::Relaxed) & bit != 0 {
                continue;
            }
            let bytes = ByteTree::group_range(group, len);
            self.page_in(bytes.clone())?;
            self.page_in(len + 32 * group..len + 32 * (group + 1))?;
            let bytes = &self.payload()[bytes.start as usize..bytes.end as usize];
            if self.tree.group_value(group, bytes, len) != values[group as usize] {
                return Err(self.changed_group(group));
            }
            // Two threads may both hash a group, but neither reads it before it was verified.
            word.fetch_or(bit, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Loads the pages of the bytes `range` after the header. An I/O error in a page fault would
    /// kill the process with SIGBUS. Needs Linux 5.14, and does nothing elsewhere.
    #[cfg_attr(not(target_os = "linux"), allow(unused_variables))]
    fn page_in(&self, range: Range<u64>) -> Result<(), DataError> {
        #[cfg(target_os = "linux")]
        {
            const EIO: i32 = 5;
            const EFAULT: i32 = 14;
            let Range { start, end } = self.in_file(range);
            let advice = memmap2::Advice::PopulateRead;
            let loaded = self.map.advise_range(advice, start as usize, (end - start) as usize);
            if loaded.is_err_and(|error| error.raw_os_error() == Some(EFAULT)) {
                return Err(DataError::read(&self.path)(io::Error::from_raw_os_error(EIO)));
            }
        }
        Ok(())
    }

    fn changed_group(&self, group: u64) -> DataError {
        let range = ByteTree::group_range(group, self.payload_bytes() as u64);
        self.fail(Some(self.in_file(range)), CHANGED.into())
    }

    fn in_file(&self, payload: Range<u64>) -> Range<u64> {
        payload.start + ShardHeader::BYTES as u64..payload.end + ShardHeader::BYTES as u64
    }

    fn fail(&self, bytes: Option<Range<u64>>, reason: String) -> DataError {
        DataError::Shard { path: self.path.clone(), bytes, reason }
    }
}

/// Overwrites `out` with the tokens in `bytes`, which has two or four bytes for each.
pub(crate) fn decode_tokens(bytes: &[u8], out: &mut [u32]) {
    if bytes.len() == 2 * out.len() {
        let tokens = bytes.as_chunks().0.iter().map(|token| u32::from(u16::from_le_bytes(*token)));
        out.iter_mut().zip(tokens).for_each(|(out, token)| *out = token);
    } else {
        let tokens = bytes.as_chunks().0.iter().map(|token| u32::from_le_bytes(*token));
        out.iter_mut().zip(tokens).for_each(|(out, token)| *out = token);
    }
}

/// Reads a whole file. An error if it has more than `limit` bytes.
pub(crate) fn read_bounded(path: &Path, limit: u64) -> Result<Vec<u8>, DataError> {
    let mut bytes = Vec::new();
    let read = || {
        bytes.clear();
        File::open(path)?.take(limit + 1).read_to_end(&mut bytes)
    };
    files::retry(path, read).map_err(DataError::read(path))?;
    if bytes.len() as u64 > limit {
        let source = io::Error::new(io::ErrorKind::FileTooLarge, format!("over {limit} bytes"));
        return Err(DataError::Read { path: path.to_path_buf(), source });
    }
    Ok(bytes)
}

const CHANGED: &str = "corrupt: its hash does not match";
