//! BLAKE3 with a state that can be saved, so that a fraud proof can check one step of a long hash.

use super::{ByteTree, CHUNK_BYTES, Domain, Hash};

/// Like [`Hasher`](super::Hasher), but slower: it hashes one chunk at a time.
#[derive(Clone, Debug)]
pub struct ResumableHasher {
    tree: ByteTree,
    /// The number of chunks before `tail`.
    chunks: u64,
    /// The chaining values of their maximal subtrees: one for each bit set in `chunks`.
    stack: Vec<[u8; 32]>,
    /// The last chunk, which may turn out to be the root. Empty only if the input is.
    tail: Vec<u8>,
}

impl ResumableHasher {
    /// The length of a saved state: the input's length, its last chunk, and the stack.
    pub const STATE_BYTES: usize = 8 + CHUNK + 32 * MAX_DEPTH;

    /// An empty stream in `domain`, or without one for plain BLAKE3.
    pub fn new(domain: Option<Domain>) -> Self {
        let tree = domain.map_or(ByteTree::PLAIN, ByteTree::new);
        Self { tree, chunks: 0, stack: Vec::new(), tail: Vec::new() }
    }

    /// Appends `bytes`.
    pub fn update(&mut self, mut bytes: &[u8]) -> &mut Self {
        while !bytes.is_empty() {
            if self.tail.len() == CHUNK {
                let finished = self.stack.len() - self.chunks.trailing_ones() as usize;
                let value = self.merge_tail(finished, false);
                self.stack.truncate(finished);
                self.stack.push(value);
                self.tail.clear();
                self.chunks += 1;
            }
            let (now, later) = bytes.split_at(bytes.len().min(CHUNK - self.tail.len()));
            self.tail.extend_from_slice(now);
            bytes = later;
        }
        self
    }

    /// The number of bytes so far.
    pub fn len(&self) -> u64 {
        self.chunks * CHUNK_BYTES + self.tail.len() as u64
    }

    /// Whether nothing has been appended.
    pub fn is_empty(&self) -> bool {
        self.tail.is_empty()
    }

    /// The hash of everything that was appended.
    pub fn finish(&self) -> Hash {
        Hash(self.merge_tail(0, true))
    }

    /// The state, in [`Self::STATE_BYTES`] bytes. It depends only on the input, not on its split.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = [&self.len().to_le_bytes(), &self.tail[..]].concat();
        bytes.resize(8 + CHUNK, 0);
        bytes.extend(self.stack.as_flattened());
        bytes.resize(Self::STATE_BYTES, 0);
        bytes
    }

    /// Resumes from a saved state. Any bytes give some hasher: they are cut or padded with zeros.
    pub fn from_bytes(domain: Option<Domain>, bytes: &[u8]) -> Self {
        let state: [u8; Self::STATE_BYTES] = std::array::from_fn(|i| *bytes.get(i).unwrap_or(&0));
        // Leaves room for more input than anyone can append.
        let len = u64::from_le_bytes(std::array::from_fn(|i| state[i])) % (1 << 62);
        let chunks = len.saturating_sub(1) / CHUNK_BYTES;
        let tail = state[8..][..(len - chunks * CHUNK_BYTES) as usize].to_vec();
        let stack = state[8 + CHUNK..].as_chunks().0[..chunks.count_ones() as usize].to_vec();
        Self { chunks, stack, tail, ..Self::new(domain) }
    }

    /// The value of the subtree over the tail and the stack from `first` on.
    fn merge_tail(&self, first: usize, is_root: bool) -> [u8; 32] {
        let offset = self.chunks * CHUNK_BYTES;
        let tail = self.tree.leaf(offset, &self.tail, is_root && self.stack.is_empty());
        let subtrees = self.stack.iter().enumerate().skip(first);
        subtrees.rfold(tail, |right, (i, left)| self.tree.parent(left, &right, is_root && i == 0))
    }
}

const CHUNK: usize = CHUNK_BYTES as usize;
/// The height of the tree over 2^64 bytes.
const MAX_DEPTH: usize = 54;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_split_with_saved_states_gives_the_hash_of_the_whole() {
        let input: Vec<u8> = (0..40_000u32).map(|i| (i % 251) as u8).collect();
        for len in [0, 1, 64, 1023, 1024, 1025, 2048, 2049, 3072, 7169, 8192, 32_768, 40_000] {
            let (input, domain) = (&input[..len], Domain::ExecutionKey);
            let plain = Hash(blake3::hash(input).into());
            for (domain, hash) in [(None, plain), (Some(domain), Hash::digest(domain, input))] {
                let whole = ResumableHasher::new(domain).update(input).to_bytes();
                assert_eq!(whole.len(), ResumableHasher::STATE_BYTES);
                for piece in [333, 1024, 5000] {
                    let mut hasher = ResumableHasher::new(domain);
                    for piece in input.chunks(piece) {
                        let state = hasher.update(piece).to_bytes();
                        hasher = ResumableHasher::from_bytes(domain, &state);
                    }
                    assert_eq!((hasher.finish(), hasher.len()), (hash, len as u64));
                    assert_eq!(hasher.to_bytes(), whole);
                }
            }
        }
    }

    #[test]
    fn any_bytes_are_a_state() {
        let lengths = (0..64).flat_map(|bit| [1u64 << bit, (1 << bit) + 1, u64::MAX >> bit]);
        for (len, bytes) in lengths.zip([0, 3, 8, 1500, 5000].into_iter().cycle()) {
            let state = len.to_le_bytes().repeat(1000);
            let mut hasher = ResumableHasher::from_bytes(None, &state[..bytes]);
            let (before, len) = (hasher.finish(), hasher.len());
            assert_ne!(hasher.update(&[7; 3000]).finish(), before);
            assert_eq!(hasher.len(), len + 3000);
            assert_eq!(hasher.to_bytes().len(), ResumableHasher::STATE_BYTES);
        }
    }
}
