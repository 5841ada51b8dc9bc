//! BLAKE3's Merkle tree, exposed so that parts of a byte string can be hashed and verified alone.
//!
//! A hash in a [`Domain`] is the root of a binary tree over 1 KiB chunks (BLAKE3 paper, section
//! 2.1). The chaining values of groups of [`GROUP_BYTES`] locate a corrupted group, and a
//! [slice](ByteTree::prove) of chunks is verified against the root with the siblings on its path.
//! Hashing group by group is as fast as hashing all at once, because a group fills the widest SIMD
//! vectors. Checkpoints use the same tree to hash tensors that are partitioned over ranks.

use std::io::{self, Read};
use std::ops::Range;

use blake3::hazmat::{
    ChainingValue, ContextKey, HasherExt, Mode, hash_derive_key_context, left_subtree_len,
    merge_subtrees_non_root, merge_subtrees_root,
};
use borsh::{BorshDeserialize, BorshSerialize};
use rayon::prelude::*;

use super::{Domain, Hash};

/// Bytes of a chunk, the smallest part that can be verified alone.
pub const CHUNK_BYTES: u64 = blake3::CHUNK_LEN as u64;
/// Bytes of a group of chunks. A change can be located to one group.
pub const GROUP_BYTES: u64 = 16 * CHUNK_BYTES;

/// The tree of one domain.
#[derive(Clone, Debug)]
pub struct ByteTree {
    key: ContextKey,
    is_plain: bool,
}

/// The chunks that contain a part of a byte string, and the siblings on their path to its hash.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub struct ByteSlice {
    data: Vec<u8>,
    siblings: Vec<[u8; 32]>,
}

impl ByteSlice {
    /// Opens the bytes `part` of the string of `len` bytes that `reader` yields, in one pass over
    /// it. `part` must not be empty and must be within the string.
    pub fn read(
        tree: &ByteTree,
        mut reader: impl Read,
        len: u64,
        part: &Range<u64>,
    ) -> io::Result<Self> {
        let slice = ByteTree::slice_range(part, len);
        let mut data = vec![0; (slice.end - slice.start) as usize];
        let mut siblings = Vec::new();
        for node in ByteTree::cover(len, &slice, false) {
            if node.start == slice.end {
                reader.read_exact(&mut data)?;
            }
            let mut hasher = tree.hasher();
            let bytes = node.end - node.start;
            hasher.set_input_offset(node.start).update_reader(reader.by_ref().take(bytes))?;
            if hasher.count() != bytes {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            siblings.push(hasher.finalize_non_root());
        }
        if slice.end == len {
            reader.read_exact(&mut data)?;
        }
        Ok(Self { data, siblings })
    }

    /// Like [`Self::read`], given the `values` of the groups of `bytes`. It reads only the groups
    /// that contain `part`.
    pub fn from_groups(
        tree: &ByteTree,
        bytes: &[u8],
        values: &[[u8; 32]],
        part: &Range<u64>,
    ) -> Self {
        let slice = ByteTree::slice_range(part, bytes.len() as u64);
        let data = bytes[slice.start as usize..slice.end as usize].to_vec();
        Self { data, siblings: tree.prove(bytes, values, &slice) }
    }

    /// The bytes of its chunks, unverified.
    pub fn data(&self) -> &[u8] {
        &self.data
    }

    /// The siblings, in the order that [`ByteTree::slice_root`] expects.
    pub fn siblings(&self) -> &[[u8; 32]] {
        &self.siblings
    }

    /// The bytes `part` of the string with this `hash`, if this is their opening. The caller must
    /// authenticate `len`, as for [`ByteTree::slice_root`].
    pub fn verify(
        &self,
        tree: &ByteTree,
        hash: Hash,
        len: u64,
        part: &Range<u64>,
    ) -> Option<&[u8]> {
        let slice = ByteTree::slice_range(part, len);
        tree.slice_root(len, &slice, &self.data, &self.siblings).filter(|root| *root == hash)?;
        let end = part.end.checked_sub(slice.start)?;
        self.data.get((part.start - slice.start) as usize..end as usize)
    }
}

impl ByteTree {
    /// The tree of plain BLAKE3, which names blobs. It has no [`Self::key`].
    pub const PLAIN: Self = Self { key: [0; 32], is_plain: true };

    pub fn new(domain: Domain) -> Self {
        Self { key: hash_derive_key_context(domain.context()), is_plain: false }
    }

    /// The BLAKE3 context key of the domain.
    pub fn key(&self) -> &ContextKey {
        &self.key
    }

    /// Number of groups in a string of `len` bytes. The empty string has one.
    pub fn groups(len: u64) -> u64 {
        len.div_ceil(GROUP_BYTES).max(1)
    }

    /// The bytes of group `index` of a string of `len` bytes.
    pub fn group_range(index: u64, len: u64) -> Range<u64> {
        let start = (index * GROUP_BYTES).min(len);
        start..(start + GROUP_BYTES).min(len)
    }

    /// The chaining value of group `index`, with contents `group`, in a string of `len` bytes. For
    /// a single group, this is the string's hash.
    pub fn group_value(&self, index: u64, group: &[u8], len: u64) -> [u8; 32] {
        self.subtree(index * GROUP_BYTES, group, len)
    }

    /// The chaining values of all groups of `bytes`, computed in parallel.
    pub fn group_values(&self, bytes: &[u8]) -> Vec<[u8; 32]> {
        let len = bytes.len() as u64;
        if bytes.is_empty() {
            return vec![self.group_value(0, bytes, len)];
        }
        let groups = bytes.par_chunks(GROUP_BYTES as usize).enumerate();
        groups.map(|(i, group)| self.group_value(i as u64, group, len)).collect()
    }

    /// The hash of a string, from the values of its groups. `None` if there are no values.
    pub fn root(&self, values: &[[u8; 32]]) -> Option<Hash> {
        (!values.is_empty()).then(|| Hash(self.merged(values, true)))
    }

    /// The range of bytes of the chunks that contain the bytes `part` of a string of `len` bytes.
    /// `part` must not be empty and must be within the string.
    pub fn slice_range(part: &Range<u64>, len: u64) -> Range<u64> {
        let start = part.start / CHUNK_BYTES * CHUNK_BYTES;
        start..part.end.div_ceil(CHUNK_BYTES).saturating_mul(CHUNK_BYTES).min(len)
    }

    /// The sibling values on the path of the chunks `slice` (from [`Self::slice_range`]), in the
    /// order that [`Self::slice_root`] expects. `values` are the group values of `bytes`.
    pub fn prove(&self, bytes: &[u8], values: &[[u8; 32]], slice: &Range<u64>) -> Vec<[u8; 32]> {
        let siblings = Self::cover(bytes.len() as u64, slice, false);
        siblings.iter().map(|node| self.node(bytes, values, node)).collect()
    }

    /// The number of siblings on the path of `slice` in a string of `len` bytes.
    pub fn sibling_count(len: u64, slice: &Range<u64>) -> usize {
        Self::cover(len, slice, false).len()
    }

    /// The maximal subtrees `within` a slice of a string of `len` bytes, or else those outside it,
    /// from left to right.
    pub fn cover(len: u64, slice: &Range<u64>, within: bool) -> Vec<Range<u64>> {
        let mut found = Vec::new();
        let mut pending = Vec::new();
        pending.push(0..len);
        while let Some(node) = pending.pop() {
            let is_outside = node.end <= slice.start || slice.end <= node.start;
            if !is_outside && (node.start < slice.start || slice.end < node.end) {
                let middle = node.start + left_subtree_len(node.end - node.start);
                pending.extend([middle..node.end, node.start..middle]);
            } else if is_outside != within {
                found.push(node);
            }
        }
        found
    }

    /// The hash of a string of `len` bytes that has `data` at `slice`, a range of whole chunks.
    /// `None` if `data` or `siblings` has the wrong length. Unless the slice contains the last
    /// chunk, the result depends only on the number of chunks, so the caller must authenticate
    /// `len` itself.
    pub fn slice_root(
        &self,
        len: u64,
        slice: &Range<u64>,
        data: &[u8],
        siblings: &[[u8; 32]],
    ) -> Option<Hash> {
        let whole = slice.start < slice.end && slice.end <= len;
        if !whole || *slice != Self::slice_range(slice, len) {
            return None;
        }
        if data.len() as u64 != slice.end - slice.start
            || siblings.len() != Self::sibling_count(len, slice)
        {
            return None;
        }
        let mut rest = siblings.iter();
        let value = self.rebuild(0..len, len, slice, data, &mut rest)?;
        Some(Hash(value))
    }

    /// The value of a node inside, outside or overlapping the slice.
    fn rebuild(
        &self,
        node: Range<u64>,
        len: u64,
        slice: &Range<u64>,
        data: &[u8],
        siblings: &mut std::slice::Iter<'_, [u8; 32]>,
    ) -> Option<[u8; 32]> {
        if node.end <= slice.start || slice.end <= node.start {
            return siblings.next().copied();
        }
        if slice.start <= node.start && node.end <= slice.end {
            let at = (node.start - slice.start) as usize;
            let bytes = data.get(at..at + (node.end - node.start) as usize)?;
            return Some(self.subtree(node.start, bytes, len));
        }
        let middle = node.start + left_subtree_len(node.end - node.start);
        let root = node.start == 0 && node.end == len;
        let left = self.rebuild(node.start..middle, len, slice, data, siblings)?;
        let right = self.rebuild(middle..node.end, len, slice, data, siblings)?;
        Some(self.parent(&left, &right, root))
    }

    /// The value of a node of the tree over `bytes`. The node must not be the root.
    fn node(&self, bytes: &[u8], values: &[[u8; 32]], node: &Range<u64>) -> ChainingValue {
        // The last group may be short, but has a value too.
        let group = Self::group_range(node.start / GROUP_BYTES, bytes.len() as u64);
        if node.end - node.start < group.end - group.start {
            let part = &bytes[node.start as usize..node.end as usize];
            return self.subtree(node.start, part, bytes.len() as u64);
        }
        let groups = node.start / GROUP_BYTES..node.end.div_ceil(GROUP_BYTES);
        self.merged(&values[groups.start as usize..groups.end as usize], false)
    }

    /// The value of the subtree over `part`, at `offset` in a string of `len` bytes. For the whole
    /// string, this is its hash.
    fn subtree(&self, offset: u64, part: &[u8], len: u64) -> [u8; 32] {
        self.leaf(offset, part, part.len() as u64 == len)
    }

    /// The chaining value of the subtree over `part` at byte `offset`; for the root, the hash.
    pub fn leaf(&self, offset: u64, part: &[u8], is_root: bool) -> [u8; 32] {
        let mut hasher = self.hasher();
        if is_root {
            return *hasher.update(part).finalize().as_bytes();
        }
        hasher.set_input_offset(offset).update(part).finalize_non_root()
    }

    /// The chaining value of the parent of two subtrees; for the root, the hash.
    pub fn parent(&self, left: &ChainingValue, right: &ChainingValue, is_root: bool) -> [u8; 32] {
        let mode = if self.is_plain { Mode::Hash } else { Mode::DeriveKeyMaterial(&self.key) };
        if is_root {
            return *merge_subtrees_root(left, right, mode).as_bytes();
        }
        merge_subtrees_non_root(left, right, mode)
    }

    fn hasher(&self) -> blake3::Hasher {
        match self.is_plain {
            true => blake3::Hasher::new(),
            false => blake3::Hasher::new_from_context_key(&self.key),
        }
    }

    fn merged(&self, values: &[ChainingValue], is_root: bool) -> [u8; 32] {
        if let [only] = values {
            return *only;
        }
        // The left subtree has the largest power of two below the number of groups.
        let (left, right) = values.split_at(values.len().next_power_of_two() / 2);
        let left = || self.merged(left, false);
        let right = || self.merged(right, false);
        let (a, b) = if values.len() > PARALLEL_GROUPS {
            rayon::join(left, right)
        } else {
            (left(), right())
        };
        self.parent(&a, &b, is_root)
    }
}

/// Fewer groups are not worth another thread.
const PARALLEL_GROUPS: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(len: u64) -> Vec<u8> {
        (0..len).map(|i| (i * 31 % 251) as u8).collect()
    }

    const LENGTHS: &[u64] = &[
        1, 2, 1023, 1024, 1025, 2048, 5000, 16_384, 16_385, 17_408, 32_768, 40_001, 81_920, 262_145,
    ];

    #[test]
    fn groups_merge_to_the_hash_of_the_whole() {
        let tree = ByteTree::new(Domain::TokenShard);
        for &len in [0].iter().chain(LENGTHS) {
            let bytes = bytes(len);
            let values = tree.group_values(&bytes);
            assert_eq!(values.len() as u64, ByteTree::groups(len));
            let want = Hash(blake3::derive_key(Domain::TokenShard.context(), &bytes));
            assert_eq!(tree.root(&values), Some(want), "{len}");
        }
        assert_eq!(tree.root(&[]), None);
    }

    #[test]
    fn slice_proofs_verify_only_their_slice() {
        let tree = ByteTree::new(Domain::TokenShard);
        for &len in LENGTHS {
            let bytes = bytes(len);
            let values = tree.group_values(&bytes);
            let root = tree.root(&values);
            for (start, part) in [(0, 1), (0, len), (len / 2, 2050), (len - 1, 1), (1000, 40)] {
                let part = start..(start + part).min(len);
                if part.start >= part.end {
                    continue;
                }
                let slice = ByteTree::slice_range(&part, len);
                let mut data = bytes[slice.start as usize..slice.end as usize].to_vec();
                let mut siblings = tree.prove(&bytes, &values, &slice);
                assert_eq!(tree.slice_root(len, &slice, &data, &siblings), root, "{len} {part:?}");
                assert!(siblings.len() <= 2 * 9);
                let opened = ByteSlice::read(&ByteTree::PLAIN, &bytes[..], len, &part).unwrap();
                let hash = Hash(blake3::hash(&bytes).into());
                let found = opened.verify(&ByteTree::PLAIN, hash, len, &part);
                assert_eq!(found, bytes.get(part.start as usize..part.end as usize));
                assert!(ByteSlice::read(&tree, &bytes[1..], len, &part).is_err());
                data[0] ^= 1;
                assert_ne!(tree.slice_root(len, &slice, &data, &siblings), root);
                data[0] ^= 1;
                siblings.push([0; 32]);
                assert_eq!(tree.slice_root(len, &slice, &data, &siblings), None);
                for i in 0..siblings.len() - 1 {
                    let mut other = siblings[..siblings.len() - 1].to_vec();
                    other[i][7] ^= 0x20;
                    assert_ne!(tree.slice_root(len, &slice, &data, &other), root);
                }
            }
        }
    }

    #[test]
    fn invalid_slices_are_rejected() {
        let tree = ByteTree::new(Domain::TokenShard);
        for slice in [0..0, 0..1025, 1..1024, 1024..4096, 0..u64::MAX, u64::MAX - 1..u64::MAX] {
            assert_eq!(tree.slice_root(3000, &slice, &[0; 1024], &[]), None, "{slice:?}");
        }
    }
}
