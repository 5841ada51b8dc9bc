//! Hashes of the training state: parallel BLAKE3 per tensor, and one hash over all.
//!
//! The state hash covers, in this order and nothing else (integers little-endian, strings with
//! their length as u64 before them): the layout's version, step, seed, next sequence (u64
//! each), the spike detector's words (count, then u64 each), the number of tensors (u64), and per
//! tensor in canonical order: group (u8), name, rank (u64), extents (u64), BLAKE3 of its bytes.
//! Random numbers are addressed by (seed, purpose, step, index), so seed and step are their whole
//! state. Threads, level, micro-batch and directory names do not enter.

use std::collections::BTreeMap;
use std::io;

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::files::StoredFile;
use neuroshard_collective::Communicator;
use neuroshard_kernels::ops::Kernels;
use serde::{Deserialize, Serialize};

use super::byte_range::{FileRange, ZeroRange};
use super::subtree::{Duplicates, Tree};
use super::{Error, StoredDtype, TensorSlice, TensorSpec, slice};

/// The state of a run apart from its tensors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Progress {
    /// Optimizer steps done.
    pub step: u64,
    /// Position of the next training sequence in the keyed order of all epochs.
    pub next_sequence: u64,
    /// The seed, which together with the step is the entire RNG state.
    pub seed: u64,
    /// State of the loss-spike detector, as 64-bit words.
    pub guard: Vec<u64>,
}

impl Progress {
    /// The bytes that hashes cover, which begin with the version of their layout.
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let Self { step, next_sequence, seed, guard } = self;
        let head = [u64::from(LAYOUT), *step, *seed, *next_sequence, guard.len() as u64];
        head.iter().chain(guard).flat_map(|word| word.to_le_bytes()).collect()
    }
}

/// The hash of a state in memory. This rank holds `slices`, in the memory of `kernels`; together
/// the ranks cover each element of `table` exactly once. Collective, with the same result
/// everywhere.
pub fn state_hash(
    kernels: &dyn Kernels,
    progress: &Progress,
    table: &[TensorSpec],
    slices: &[TensorSlice<'_>],
    comm: &dyn Communicator,
) -> Result<Hash, Error> {
    Ok(combine(progress, table, &tensor_hashes(kernels, table, slices, comm)?))
}

/// The hash of every tensor in memory, as in [`state_hash`]. Collective.
pub(super) fn tensor_hashes(
    kernels: &dyn Kernels,
    table: &[TensorSpec],
    slices: &[TensorSlice<'_>],
    comm: &dyn Communicator,
) -> Result<Vec<Hash>, Error> {
    let tree = Tree::new();
    let mine = slice::hash_slices(kernels, &tree, table, slices);
    let hashes = slice::hashes(&tree, table, mine, Duplicates::Refused, comm)?;
    slice::all(table, hashes)
}

/// BLAKE3 of `bytes` in the domain of checkpoint data, on all threads of the current pool.
pub fn hash_bytes(bytes: &[u8]) -> Hash {
    Hash::digest(Domain::CheckpointData, bytes)
}

/// The state hash from the hashes of the tensors.
pub(super) fn combine(progress: &Progress, table: &[TensorSpec], hashes: &[Hash]) -> Hash {
    let mut hasher = Hasher::new(Domain::TrainingState);
    hasher.update(&progress.to_bytes());
    hasher.update(&(table.len() as u64).to_le_bytes());
    for (row, hash) in table.iter().zip(hashes) {
        hasher.update(&[row.group as u8]);
        hasher.update(&tensor_record(row, hash));
    }
    hasher.finish()
}

/// A tensor as hashes cover it: its name, its shape, and the `hash` of its bytes.
pub(super) fn tensor_record(row: &TensorSpec, hash: &Hash) -> Vec<u8> {
    let word = |value: usize| (value as u64).to_le_bytes();
    let mut record = word(row.name.len()).to_vec();
    record.extend(row.name.as_bytes());
    record.extend(word(row.shape[..].len()));
    for &extent in &row.shape[..] {
        record.extend(word(extent));
    }
    record.extend(hash.as_bytes());
    record
}

/// [`hash_bytes`] of `len` bytes of `file` from `start`: pieces are read and hashed on all threads
/// of the current pool, through buffers that stay in cache.
pub fn hash_range(file: &StoredFile, start: u64, len: u64) -> io::Result<Hash> {
    Tree::new().root(FileRange { file, at: start, dtype: StoredDtype::F32, len })
}

/// The hashes of tensors of zeros. Each size is hashed once, without allocating it.
#[derive(Debug, Default)]
pub struct ZeroHashes(BTreeMap<usize, Hash>);

impl ZeroHashes {
    /// [`hash_bytes`] of `elements` zeros in f32.
    pub fn get(&mut self, elements: usize) -> Hash {
        *self.0.entry(elements).or_insert_with(|| {
            match Tree::new().root(ZeroRange(4 * elements as u64)) {
                Ok(hash) => hash,
                Err(_) => unreachable!("zeros need no I/O"),
            }
        })
    }
}

/// The version of docs/internals/arithmetic.md.
pub const ARITHMETIC: u32 = 4;

/// The version of the layout of a state hash, which begins with it.
const LAYOUT: u32 = 1;

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn zero_hashes_match_hashed_zero_bytes() {
        for elements in [0, 1, 65_536, 65_537, 300_001] {
            assert_eq!(ZeroHashes::default().get(elements), hash_bytes(&vec![0; 4 * elements]));
        }
    }

    #[test]
    fn file_range_hashes_match_in_memory_hashes() {
        let bytes: Vec<u8> = (0..3_000_017u32).map(|i| (i * 31 % 251) as u8).collect();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&bytes).unwrap();
        let file = file.into();
        for (start, len) in [
            (0, 0),
            (5, 1),
            (0, 256 << 10),
            (3, (256 << 10) + 1),
            (0, 512 << 10),
            (7, 1_000_003),
            (17, 3_000_000),
        ] {
            let got = hash_range(&file, start as u64, len as u64).unwrap();
            assert_eq!(got, hash_bytes(&bytes[start..start + len]), "{len} bytes from {start}");
        }
        assert!(hash_range(&file, 3_000_000, 18).is_err());
    }
}
