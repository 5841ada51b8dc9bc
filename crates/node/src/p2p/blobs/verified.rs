//! A file with the hash tree that proves every range of it.

use std::fs::File;
use std::io;
use std::ops::Range;

use bao_tree::io::outboard::PreOrderOutboard;
use bao_tree::io::sync::{decode_ranges, encode_ranges_validated};
use bao_tree::io::{DecodeError, EncodeError};
use bao_tree::iter::BaoChunk;
use bao_tree::{BaoTree, BlockSize, ChunkNum, ChunkRanges};

use crate::crypto::{GROUP_BYTES, Hash};

/// A complete or partial blob, and the inner nodes of its hash tree.
#[derive(Debug)]
pub struct VerifiedFile {
    /// The root of the tree.
    pub hash: Hash,
    /// The size of the whole blob.
    pub size_bytes: u64,
    /// The bytes of the blob.
    pub data: File,
    /// Pairs of hashes, the root's first.
    pub tree: File,
}

/// Why received bytes were not stored.
#[derive(Debug, thiserror::Error)]
pub enum DecodeFailure {
    /// They are not the blob's.
    #[error("corrupt data ({0})")]
    Wrong(String),
    /// The disk failed.
    #[error("cannot write: {0}")]
    Disk(io::Error),
}

impl VerifiedFile {
    /// A range with the hashes that prove it. `None` if the disk does not have the right bytes.
    /// `range` must begin and end at a group of chunks or at the end of the blob.
    pub fn encode(&self, range: &Range<u64>) -> io::Result<Option<Vec<u8>>> {
        let mut encoded = Vec::with_capacity(encoded_bytes(self.size_bytes, range));
        match encode_ranges_validated(
            &self.data,
            self.nodes(&self.tree),
            &chunks(range),
            &mut encoded,
        ) {
            Ok(()) => Ok(Some(encoded)),
            Err(EncodeError::Io(e)) if e.kind() != io::ErrorKind::UnexpectedEof => Err(e),
            Err(_) => Ok(None),
        }
    }

    /// Verifies an encoded range and writes it with its hashes.
    pub fn decode(&self, range: &Range<u64>, encoded: &[u8]) -> Result<(), DecodeFailure> {
        if encoded.len() != encoded_bytes(self.size_bytes, range) {
            return Err(DecodeFailure::Wrong(format!("{} bytes", encoded.len())));
        }
        // bao-tree writes through `&mut File`. A second handle lets several threads write.
        let mut data = self.data.try_clone().map_err(DecodeFailure::Disk)?;
        let tree = self.tree.try_clone().map_err(DecodeFailure::Disk)?;
        decode_ranges(encoded, &chunks(range), &mut data, self.nodes(tree)).map_err(|e| match e {
            DecodeError::Io(e) => DecodeFailure::Disk(e),
            wrong => DecodeFailure::Wrong(io::Error::from(wrong).to_string()),
        })
    }

    fn nodes<T>(&self, tree: T) -> PreOrderOutboard<T> {
        let root = blake3::Hash::from_bytes(self.hash.0);
        PreOrderOutboard { root, tree: tree_of(self.size_bytes), data: tree }
    }
}

/// The tree's shape. Leaves are groups of 16 chunks, so it takes 0.4% of the data's size.
pub(super) fn tree_of(size_bytes: u64) -> BaoTree {
    BaoTree::new(size_bytes, BlockSize::from_chunk_log(CHUNKS_PER_GROUP.ilog2() as u8))
}

/// The exact length of an encoded range.
pub(super) fn encoded_bytes(size_bytes: u64, range: &Range<u64>) -> usize {
    let chunks = chunks(range);
    let parts =
        tree_of(size_bytes).ranges_pre_order_chunks_iter_ref(&chunks, 0).map(|part| match part {
            BaoChunk::Parent { .. } => 64,
            BaoChunk::Leaf { size, .. } => size,
        });
    parts.sum()
}

fn chunks(range: &Range<u64>) -> ChunkRanges {
    ChunkRanges::from(ChunkNum::full_chunks(range.start)..ChunkNum::chunks(range.end))
}

const CHUNKS_PER_GROUP: u64 = GROUP_BYTES / crate::crypto::CHUNK_BYTES;
