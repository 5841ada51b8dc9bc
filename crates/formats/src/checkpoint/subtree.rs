//! Distributed BLAKE3: ranks hash subtrees of a tensor, which are then merged.
//!
//! A rank that holds a range of a tensor hashes the O(log n) maximal subtrees of the [`ByteTree`]
//! inside it. Merged with those of the other ranks, they give the hash of the whole tensor,
//! independent of how it was partitioned.

use std::io;
use std::ops::Range;

use blake3::hazmat::left_subtree_len;
use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{ByteTree, Domain, Hash};
use rayon::prelude::*;

use super::byte_range::ByteRange;

/// A subtree over a byte range of a tensor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct HashPiece {
    /// Which tensor of the table.
    pub tensor: u32,
    /// Its byte offset in the tensor.
    pub offset: u64,
    pub len: u64,
    /// Its chaining value; for the whole tensor, the hash.
    pub value: [u8; 32],
}

/// Why the pieces of a tensor cannot be merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MergeError {
    /// Two pieces overlap, or one is not a subtree.
    Overlap(u32),
    /// Two pieces of the same range differ.
    Differ(u32),
}

/// How to treat two pieces of the same range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Duplicates {
    /// As an error: every element has one owner.
    Refused,
    /// As replicas, which must be equal.
    Equal,
}

/// BLAKE3 in the domain of checkpoint data.
#[derive(Debug)]
pub(super) struct Tree(pub ByteTree);

impl Tree {
    pub fn new() -> Self {
        Self(ByteTree::new(Domain::CheckpointData))
    }

    /// The hash of a whole range, on all threads of the current pool.
    pub fn root<S: ByteRange>(&self, range: S) -> io::Result<Hash> {
        self.subtree(0, range, true).map(Hash)
    }

    /// The pieces of a range that begins at byte `first` of the `total` bytes of tensor `tensor`.
    /// `first` and the end are multiples of [`SLICE_BYTES`], or the tensor's end.
    pub fn pieces<S: ByteRange>(
        &self,
        tensor: u32,
        total: u64,
        first: u64,
        range: S,
    ) -> io::Result<Vec<HashPiece>> {
        if range.len() == total {
            let value = self.root(range)?.0;
            return Ok(vec![HashPiece { tensor, offset: 0, len: total, value }]);
        }
        let nodes = ByteTree::cover(total, &(first..first + range.len()), true);
        let mut parts = Vec::with_capacity(nodes.len());
        let mut rest = range;
        for node in nodes {
            let (part, next) = rest.split_at(node.end - node.start);
            parts.push((node.start, part));
            rest = next;
        }
        let piece = |(offset, part): (u64, S)| {
            let len = part.len();
            Ok(HashPiece { tensor, offset, len, value: self.subtree(offset, part, false)? })
        };
        parts.into_par_iter().map(piece).collect()
    }

    /// Merges pieces as far as possible. `totals`: bytes of every tensor. The result is sorted.
    pub fn merge(
        &self,
        mut pieces: Vec<HashPiece>,
        totals: &[u64],
        copies: Duplicates,
    ) -> Result<Vec<HashPiece>, MergeError> {
        pieces.sort_unstable_by_key(|p| (p.tensor, p.offset, p.len));
        let same = |a: &HashPiece, b: &HashPiece| {
            (a.tensor, a.offset, a.len) == (b.tensor, b.offset, b.len)
        };
        if let Some(pair) = pieces.windows(2).find(|pair| same(&pair[0], &pair[1])) {
            if copies == Duplicates::Refused {
                return Err(MergeError::Overlap(pair[0].tensor));
            }
            let differ = pieces.windows(2).find(|p| same(&p[0], &p[1]) && p[0] != p[1]);
            if let Some(pair) = differ {
                return Err(MergeError::Differ(pair[0].tensor));
            }
            pieces.dedup();
        }
        let mut merged = Vec::new();
        for group in pieces.chunk_by(|a, b| a.tensor == b.tensor) {
            let tensor = group[0].tensor;
            let total = totals.get(tensor as usize).copied().unwrap_or(0);
            merged.extend(self.reduce(0..total, total, group).ok_or(MergeError::Overlap(tensor))?);
        }
        Ok(merged)
    }

    /// Merges the pieces of one tensor that lie in its node over the bytes `node`; `None` if they
    /// overlap or are not subtrees.
    fn reduce(&self, node: Range<u64>, total: u64, pieces: &[HashPiece]) -> Option<Vec<HashPiece>> {
        let exactly = |p: &HashPiece, range: &Range<u64>| {
            p.offset == range.start && p.len == range.end - range.start
        };
        match pieces {
            [] => return Some(Vec::new()),
            [one] if exactly(one, &node) => return Some(vec![*one]),
            _ if node.end - node.start <= blake3::CHUNK_LEN as u64 => return None,
            _ => {}
        }
        let middle = node.start + left_subtree_len(node.end - node.start);
        let (left, right) = pieces.split_at(pieces.partition_point(|p| p.offset < middle));
        let inside = |p: &HashPiece, end| p.offset.checked_add(p.len).is_some_and(|e| e <= end);
        if !left.iter().all(|p| inside(p, middle)) || !right.iter().all(|p| inside(p, node.end)) {
            return None;
        }
        let left = self.reduce(node.start..middle, total, left)?;
        let right = self.reduce(middle..node.end, total, right)?;
        match (&left[..], &right[..]) {
            ([a], [b]) if exactly(a, &(node.start..middle)) && exactly(b, &(middle..node.end)) => {
                let len = node.end - node.start;
                let value = self.0.parent(&a.value, &b.value, len == total);
                Some(vec![HashPiece { tensor: a.tensor, offset: node.start, len, value }])
            }
            _ => Some([left, right].concat()),
        }
    }

    /// The chaining value of the subtree over `range` at byte `offset`; for the root, the hash.
    /// Loads at most [`ByteRange::PIECE_BYTES`] at a time on each thread.
    fn subtree<S: ByteRange>(&self, offset: u64, range: S, is_root: bool) -> io::Result<[u8; 32]> {
        if range.len() <= S::PIECE_BYTES {
            return range.visit(|bytes| self.0.leaf(offset, bytes, is_root));
        }
        let left_len = left_subtree_len(range.len());
        let (left, right) = range.split_at(left_len);
        let (a, b) = rayon::join(
            || self.subtree(offset, left, false),
            || self.subtree(offset + left_len, right, false),
        );
        Ok(self.0.parent(&a?, &b?, is_root))
    }
}

#[cfg(test)]
mod tests {
    use super::super::byte_range::MemoryRange;
    use super::super::digest::hash_bytes;
    use super::*;

    const SLICE: usize = super::super::SLICE_ELEMENTS * 4;

    fn bytes(len: usize) -> Vec<u8> {
        (0..len).map(|i| (i * 31 % 251) as u8).collect()
    }

    /// Pieces of `bytes` cut at `cuts` slices.
    fn cut(tree: &Tree, bytes: &[u8], cuts: &[usize]) -> Vec<HashPiece> {
        let ends = cuts.iter().map(|c| (c * SLICE).min(bytes.len())).chain([bytes.len()]);
        let mut start = 0;
        let mut pieces = Vec::new();
        for end in ends {
            if end > start {
                let range = MemoryRange(&bytes[start..end]);
                pieces.extend(tree.pieces(0, bytes.len() as u64, start as u64, range).unwrap());
            }
            start = end;
        }
        pieces
    }

    #[test]
    fn hash_is_independent_of_byte_splits() {
        let tree = Tree::new();
        for len in [1, 1024, SLICE, SLICE + 1, 3 * SLICE, 64 * SLICE, 77 * SLICE + 13] {
            let bytes = bytes(len);
            let total = len as u64;
            for cuts in [&[][..], &[1], &[1, 2, 3], &[2, 40], &[5, 6, 33, 70]] {
                let mut pieces = cut(&tree, &bytes, cuts);
                assert!(pieces.len() <= (cuts.len() + 1) * 14, "{} pieces", pieces.len());
                pieces.reverse();
                let merged = tree.merge(pieces, &[total], Duplicates::Refused).unwrap();
                let value = hash_bytes(&bytes).0;
                let want = HashPiece { tensor: 0, offset: 0, len: total, value };
                assert_eq!(merged, [want], "{len} bytes cut at {cuts:?}");
            }
        }
    }

    #[test]
    fn gaps_are_kept_and_duplicates_differ_from_overlaps() {
        let tree = Tree::new();
        let bytes = bytes(8 * SLICE);
        let totals = [bytes.len() as u64];
        let pieces = cut(&tree, &bytes, &[1, 3, 5]);
        let holes = tree.merge(pieces[1..].to_vec(), &totals, Duplicates::Refused).unwrap();
        assert!(holes.iter().all(|p| p.offset > 0));
        let twice = [&pieces[..], &pieces[..1]].concat();
        let refused = tree.merge(twice.clone(), &totals, Duplicates::Refused);
        assert_eq!(refused, Err(MergeError::Overlap(0)));
        assert_eq!(tree.merge(twice.clone(), &totals, Duplicates::Equal).unwrap().len(), 1);
        let mut differ = twice;
        differ.last_mut().unwrap().value[0] ^= 1;
        assert_eq!(tree.merge(differ, &totals, Duplicates::Equal), Err(MergeError::Differ(0)));
        let nested = [&pieces[..], &cut(&tree, &bytes, &[])[..]].concat();
        assert_eq!(tree.merge(nested, &totals, Duplicates::Equal), Err(MergeError::Overlap(0)));
        let nonsense = HashPiece { tensor: 0, offset: 7, len: u64::MAX, value: [0; 32] };
        assert_eq!(
            tree.merge(vec![nonsense], &totals, Duplicates::Equal),
            Err(MergeError::Overlap(0))
        );
    }
}
