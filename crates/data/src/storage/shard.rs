//! A token shard: a 64-byte header, the tokens (little-endian), and the hashes of their groups.
//!
//! ```text
//! bytes  0..8   magic "NSTOKENS"
//!        8..12  version, 2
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
//! each group be verified independently, on every read.

use std::fs::File;
use std::io;
use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use memmap2::Mmap;
use neuroshard_base::crypto::{ByteSlice, ByteTree, Domain, GROUP_BYTES, Hash};
use neuroshard_base::files;
use rayon::prelude::*;

use super::shard_header::{HeaderError, ShardHeader};
use crate::DataError;

/// The flag of a stored token that the model reads but does not learn to predict. Because it is
/// part of the token, every hash and proof of the data covers it.
pub const MASKED: u32 = 1 << 31;

/// A shard on disk, memory-mapped. Tokens leave it only as verified copies, because a file can
/// change at any time, and a member that trains on wrong tokens is slashed (I1).
#[derive(Debug)]
pub struct Shard {
    path: PathBuf,
    header: ShardHeader,
    /// Replaced when it fails.
    mapping: Mutex<Arc<Mapping>>,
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
        let mapping = Arc::new(files::retry(path, || Mapping::open(path, agrees))?);
        Ok(Self { path: path.to_path_buf(), header: mapping.header, mapping: mapping.into() })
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
    /// MiB is verified completely on the first read. Changed bytes, a token of `vocab_size` or
    /// more, and a range past the end are errors. Tokens keep their [`MASKED`] flag.
    pub fn read(&self, start: u64, out: &mut [u32], vocab_size: usize) -> Result<(), DataError> {
        let fail = |reason| DataError::Shard { path: self.path.clone(), bytes: None, reason };
        let end = start.checked_add(out.len() as u64).filter(|&end| end <= self.header.tokens);
        let Some(end) = end else {
            return Err(fail(format!("no tokens {start} + {}", out.len())));
        };
        let width = u64::from(self.header.token_bytes);
        let bytes = self.with_mapping(|mapping| mapping.read(&(start * width..end * width)))?;
        decode_tokens(&bytes, out);
        match out.iter().position(|&t| (t & !MASKED) as usize >= vocab_size) {
            None => Ok(()),
            Some(i) => {
                let at = start + i as u64;
                let token = out[i];
                let reason =
                    format!("token {token} at {at} is outside the vocabulary of {vocab_size}");
                Err(fail(reason))
            }
        }
    }

    /// Verifies all tokens and values in parallel. An error names the first corrupt bytes.
    pub fn verify(&self) -> Result<(), DataError> {
        self.with_mapping(Mapping::verify)
    }

    /// Opens the bytes `part` of the tokens to a verifier who has the shard's hash. `part` must not
    /// be empty and must be within the tokens. Damage to the tokens of other groups is no error.
    pub(crate) fn open_part(&self, part: &Range<u64>) -> Result<ByteSlice, DataError> {
        self.with_mapping(|mapping| mapping.open_part(part))
    }

    /// Runs `access`, and if that fails, again on a new mapping: a stale mapping stays stale, and a
    /// node replaces a purged or damaged shard with a new file.
    fn with_mapping<T>(
        &self,
        access: impl Fn(&Mapping) -> Result<T, DataError>,
    ) -> Result<T, DataError> {
        let current = || self.mapping.lock().unwrap_or_else(PoisonError::into_inner);
        files::retry(&self.path, || {
            let mapping = current().clone();
            access(&mapping).or_else(|error| {
                let reopened = Mapping::open(&self.path, &|header| *header == self.header);
                let mapping = Arc::new(reopened.or(Err(error))?);
                *current() = mapping.clone();
                access(&mapping)
            })
        })
    }
}

/// One mapping of a shard's file.
#[derive(Debug)]
struct Mapping {
    path: PathBuf,
    map: Mmap,
    header: ShardHeader,
    tree: ByteTree,
    /// A hash of every [`BLOCK_GROUPS`] values, set on the first read once the values have matched
    /// the shard's hash. That is 30 MB per TB of tokens; the values would take 2 GB on every rank.
    digests: OnceLock<Vec<Hash>>,
}

impl Mapping {
    /// Maps the file. First checks that the header `agrees` with the manifest, then the length.
    fn open(path: &Path, agrees: &dyn Fn(&ShardHeader) -> bool) -> Result<Self, DataError> {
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
        // Not through the mapping, where an I/O error would raise SIGBUS.
        let mut header = [0; ShardHeader::BYTES];
        (&file).read_exact(&mut header).map_err(DataError::read(path))?;
        let header = ShardHeader::parse(&header).map_err(|error| match error {
            HeaderError::Version(versions) => {
                DataError::Version { path: path.to_owned(), versions }
            }
            error => fail(0..header_bytes, error.to_string()),
        })?;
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
        let tree = ByteTree::new(Domain::TokenShard);
        Ok(Self { path: path.to_path_buf(), map, header, tree, digests: OnceLock::new() })
    }

    /// Copies the bytes `part` of the tokens, and verifies the copy.
    fn read(&self, part: &Range<u64>) -> Result<Vec<u8>, DataError> {
        let groups = part.start / GROUP_BYTES..part.end.div_ceil(GROUP_BYTES);
        let values = self.group_values(groups.clone())?;
        let bytes = round_out(part, GROUP_BYTES, self.payload_bytes());
        let copy = self.load(bytes.clone())?.to_vec();
        if bytes.end - bytes.start >= STREAMED_BYTES {
            self.unload(bytes.clone());
        }
        self.check_groups(groups.start, &copy, &values)?;
        Ok(copy_range(&copy, bytes.start, part))
    }

    fn open_part(&self, part: &Range<u64>) -> Result<ByteSlice, DataError> {
        let len = self.payload_bytes();
        let values = self.group_values(0..ByteTree::groups(len))?;
        // Loads the only groups that `from_groups` touches.
        self.read(part)?;
        let payload = &self.map[ShardHeader::BYTES..][..len as usize];
        let slice = ByteSlice::from_groups(&self.tree, payload, &values, part);
        match slice.verify(&self.tree, self.header.hash, len, part) {
            Some(_) => Ok(slice),
            None => Err(self.locate_damage()),
        }
    }

    fn verify(&self) -> Result<(), DataError> {
        let len = self.payload_bytes();
        let values = self.computed_values()?;
        let whole = self.tree.root(&values) == Some(self.header.hash);
        let stored = self.stored_values(0..ByteTree::groups(len))?;
        match stored.iter().zip(&values).position(|(a, b)| a != b) {
            None if whole => Ok(()),
            // Tokens and values match each other, so the hash in the header is wrong.
            None => {
                Err(self
                    .fail(Some(ShardHeader::HASH_RANGE), "corrupt: the hash in its header".into()))
            }
            Some(group) if whole => {
                let at = self.in_file(len + 32 * group as u64..0).start;
                Err(self.fail(Some(at..at + 32), "corrupt: the hash of a group".into()))
            }
            Some(group) => Err(self.changed_group(group as u64)),
        }
    }

    /// A verified copy of the values of `groups`.
    fn group_values(&self, groups: Range<u64>) -> Result<Vec<[u8; 32]>, DataError> {
        let digests = match self.digests.get() {
            Some(digests) => digests,
            None => self.check_values().map(|digests| self.digests.get_or_init(|| digests))?,
        };
        let digests = &digests[(groups.start / BLOCK_GROUPS) as usize..];
        let blocks = round_out(&groups, BLOCK_GROUPS, ByteTree::groups(self.payload_bytes()));
        let values = self.stored_values(blocks.clone())?;
        if !digests.starts_with(&block_digests(&values)) {
            return Err(self.locate_damage());
        }
        Ok(copy_range(&values, blocks.start, &groups))
    }

    /// Checks the values of all groups against the hash, and returns their digests.
    fn check_values(&self) -> Result<Vec<Hash>, DataError> {
        let len = self.payload_bytes();
        let values = self.stored_values(0..ByteTree::groups(len))?;
        if self.tree.root(&values) != Some(self.header.hash) {
            return Err(self.locate_damage());
        }
        // Hashing one block takes less time than the normal variation of a step.
        if len <= BLOCK_GROUPS * GROUP_BYTES {
            self.check_groups(0, self.load(0..len)?, &values)?;
        }
        Ok(block_digests(&values))
    }

    /// Compares the `bytes` of the groups from `first` on with their `values`.
    fn check_groups(&self, first: u64, bytes: &[u8], values: &[[u8; 32]]) -> Result<(), DataError> {
        for ((group, bytes), value) in (first..).zip(bytes.chunks(GROUP_BYTES as usize)).zip(values)
        {
            if self.tree.group_value(group, bytes, self.payload_bytes()) != *value {
                return Err(self.changed_group(group));
            }
        }
        Ok(())
    }

    /// Hashes all groups, a block at a time, so that no page is evicted between load and use.
    fn computed_values(&self) -> Result<Vec<[u8; 32]>, DataError> {
        let len = self.payload_bytes();
        let mut values = vec![[0; 32]; ByteTree::groups(len) as usize];
        let blocks = values.par_chunks_mut(BLOCK_GROUPS as usize).enumerate();
        blocks.try_for_each(|(block, values)| {
            let first = block as u64 * BLOCK_GROUPS;
            let end = len.min((first + BLOCK_GROUPS) * GROUP_BYTES);
            let mut groups = self.load(first * GROUP_BYTES..end)?.chunks(GROUP_BYTES as usize);
            for (group, value) in (first..).zip(values) {
                // An empty shard has one empty group.
                *value = self.tree.group_value(group, groups.next().unwrap_or_default(), len);
            }
            Ok::<_, DataError>(())
        })?;
        Ok(values)
    }

    /// An unverified copy of the values of `groups`.
    fn stored_values(&self, groups: Range<u64>) -> Result<Vec<[u8; 32]>, DataError> {
        let len = self.payload_bytes();
        Ok(self.load(len + 32 * groups.start..len + 32 * groups.end)?.as_chunks().0.to_vec())
    }

    fn payload_bytes(&self) -> u64 {
        // `open` has compared it with the length of the file.
        self.header.tokens * u64::from(self.header.token_bytes)
    }

    /// The bytes `range` after the header. Loads their pages first, because an I/O error in a page
    /// fault would kill the process with SIGBUS. That needs Linux 5.14, and is skipped elsewhere.
    fn load(&self, range: Range<u64>) -> Result<&[u8], DataError> {
        let Range { start, end } = self.in_file(range);
        let range = start as usize..end as usize;
        #[cfg(target_os = "linux")]
        {
            const EIO: i32 = 5;
            const EFAULT: i32 = 14;
            const EHWPOISON: i32 = 133;
            let advice = memmap2::Advice::PopulateRead;
            let loaded = self.map.advise_range(advice, range.start, range.len());
            if loaded.is_err_and(|error| matches!(error.raw_os_error(), Some(EFAULT | EHWPOISON))) {
                return Err(DataError::read(&self.path)(io::Error::from_raw_os_error(EIO)));
            }
        }
        Ok(&self.map[range])
    }

    /// Unmaps those pages again, so that a pass over a corpus does not count as memory of the
    /// process. They stay in the page cache.
    fn unload(&self, range: Range<u64>) {
        // A page fault may have mapped a whole huge page.
        let Range { start, end } = round_out(&self.in_file(range), 2 << 20, self.map.len() as u64);
        let advice = memmap2::UncheckedAdvice::DontNeed;
        // SAFETY: the mapping is shared and read-only, so its next access gets the same bytes.
        _ = unsafe {
            self.map.unchecked_advise_range(advice, start as usize, (end - start) as usize)
        };
    }

    /// The error for a shard that did not match its hash.
    fn locate_damage(&self) -> DataError {
        self.verify().err().unwrap_or_else(|| self.fail(None, "changed while it was read".into()))
    }

    fn changed_group(&self, group: u64) -> DataError {
        let range = ByteTree::group_range(group, self.payload_bytes());
        self.fail(Some(self.in_file(range)), CHANGED.into())
    }

    fn in_file(&self, payload: Range<u64>) -> Range<u64> {
        payload.start + ShardHeader::BYTES as u64..payload.end + ShardHeader::BYTES as u64
    }

    fn fail(&self, bytes: Option<Range<u64>>, reason: String) -> DataError {
        DataError::Shard { path: self.path.clone(), bytes, reason }
    }
}

fn block_digests(values: &[[u8; 32]]) -> Vec<Hash> {
    let digest = |block: &[[u8; 32]]| Hash(ByteTree::PLAIN.leaf(0, block.as_flattened(), true));
    values.chunks(BLOCK_GROUPS as usize).map(digest).collect()
}

/// Extends `range` to multiples of `unit`, but not beyond `limit`.
fn round_out(range: &Range<u64>, unit: u64, limit: u64) -> Range<u64> {
    range.start / unit * unit..range.end.next_multiple_of(unit).min(limit)
}

/// Copies the positions `range` from `items`, the first of which has position `first`.
fn copy_range<T: Copy>(items: &[T], first: u64, range: &Range<u64>) -> Vec<T> {
    items[(range.start - first) as usize..(range.end - first) as usize].to_vec()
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

/// Reads a whole regular file. An error if it has more than `limit` bytes.
pub(crate) fn read_bounded(path: &Path, limit: u64) -> Result<Vec<u8>, DataError> {
    files::read_regular(path, limit).map_err(DataError::read(path))
}

/// A read of this size is part of a pass over the corpus, and no sequence of a batch.
const STREAMED_BYTES: u64 = 1 << 18;
const CHANGED: &str = "corrupt: its hash does not match";
/// The groups in a block of 1 MiB.
const BLOCK_GROUPS: u64 = 64;
