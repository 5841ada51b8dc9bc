//! A map with an incrementally updated hash: a Merkle radix tree.
//!
//! The tree is binary over the key bits (Morrison 1968, "PATRICIA"): a branch stores the first bit
//! in which its keys differ, so the shape is independent of insertion order. Clones share memory,
//! and an update costs one hash per level.

use std::io;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};

use super::{Domain, Hash, Hasher};

/// A map from keys of 32 bytes to values.
#[derive(Clone, Debug)]
pub struct MerkleMap<V> {
    root: Option<Arc<Node<V>>>,
    len: usize,
}

#[derive(Debug)]
enum Node<V> {
    Leaf {
        key: [u8; 32],
        value: V,
        hash: Hash,
    },
    Branch {
        /// Keys below agree in all earlier bits. Bit 0 is the first byte's highest bit.
        bit: u8,
        /// The children for bit values 0 and 1.
        children: [Arc<Node<V>>; 2],
        hash: Hash,
    },
}

impl<V> Default for MerkleMap<V> {
    fn default() -> Self {
        Self { root: None, len: 0 }
    }
}

impl<V: BorshSerialize + Clone> MerkleMap<V> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The hash of all keys and values. `None` if there are none.
    pub fn root(&self) -> Option<Hash> {
        self.root.as_ref().map(|node| node.hash())
    }

    pub fn get(&self, key: &[u8; 32]) -> Option<&V> {
        match self.root.as_ref()?.nearest(key) {
            (found, value) if found == key => Some(value),
            _ => None,
        }
    }

    pub fn insert(&mut self, key: [u8; 32], value: V) {
        let leaf = Node::leaf(key, value);
        let Some(root) = &self.root else {
            self.root = Some(leaf);
            self.len = 1;
            return;
        };
        let differs = first_difference(root.nearest(&key).0, &key);
        self.len += usize::from(differs.is_some());
        self.root = Some(insert(root, &key, leaf, differs));
    }

    /// Removes a key, if it is there.
    pub fn remove(&mut self, key: &[u8; 32]) {
        if self.get(key).is_some()
            && let Some(root) = &self.root
        {
            self.root = remove(root, key);
            self.len -= 1;
        }
    }

    /// All keys and values, in the order of the keys.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8; 32], &V)> {
        let mut waiting: Vec<_> = self.root.iter().collect();
        std::iter::from_fn(move || {
            loop {
                match &**waiting.pop()? {
                    Node::Leaf { key, value, .. } => return Some((key, value)),
                    Node::Branch { children: [zero, one], .. } => waiting.extend([one, zero]),
                }
            }
        })
    }
}

impl<V: BorshSerialize> Node<V> {
    fn leaf(key: [u8; 32], value: V) -> Arc<Self> {
        let hash = hash_leaf(&key, &value);
        Arc::new(Self::Leaf { key, value, hash })
    }

    fn branch(bit: u8, children: [Arc<Self>; 2]) -> Arc<Self> {
        let hash = hash_branch(bit, &children[0].hash(), &children[1].hash());
        Arc::new(Self::Branch { bit, children, hash })
    }

    fn hash(&self) -> Hash {
        match self {
            Self::Leaf { hash, .. } | Self::Branch { hash, .. } => *hash,
        }
    }

    /// The leaf at which a search for a key ends.
    fn nearest(&self, key: &[u8; 32]) -> (&[u8; 32], &V) {
        let mut node = self;
        loop {
            match node {
                Self::Leaf { key, value, .. } => return (key, value),
                Self::Branch { bit, children: [zero, one], .. } => {
                    node = if is_set(key, *bit) { one } else { zero };
                }
            }
        }
    }
}

/// The tree of `entries`, whose keys ascend. This takes two hashes per entry, whereas inserting
/// keys that an attacker has chosen takes up to 256.
fn build<V: BorshSerialize + Clone>(entries: &[([u8; 32], V)]) -> Option<Arc<Node<V>>> {
    let (first, value) = entries.first()?;
    let Some(bit) = first_difference(first, &entries.last()?.0) else {
        return Some(Node::leaf(*first, value.clone()));
    };
    let (zero, one) = entries.split_at(entries.partition_point(|(key, _)| !is_set(key, bit)));
    Some(Node::branch(bit, [build(zero)?, build(one)?]))
}

/// Inserts a leaf whose key first differs from the nearest key in bit `differs`.
fn insert<V: BorshSerialize>(
    node: &Arc<Node<V>>,
    key: &[u8; 32],
    leaf: Arc<Node<V>>,
    differs: Option<u8>,
) -> Arc<Node<V>> {
    match &**node {
        Node::Branch { bit, children: [zero, one], .. } if differs.is_none_or(|d| *bit < d) => {
            let children = if is_set(key, *bit) {
                [zero.clone(), insert(one, key, leaf, differs)]
            } else {
                [insert(zero, key, leaf, differs), one.clone()]
            };
            Node::branch(*bit, children)
        }
        _ => match differs {
            None => leaf,
            Some(bit) if is_set(key, bit) => Node::branch(bit, [node.clone(), leaf]),
            Some(bit) => Node::branch(bit, [leaf, node.clone()]),
        },
    }
}

fn remove<V: BorshSerialize>(node: &Arc<Node<V>>, key: &[u8; 32]) -> Option<Arc<Node<V>>> {
    let Node::Branch { bit, children: [zero, one], .. } = &**node else { return None };
    let is_one = is_set(key, *bit);
    let (on_way, other) = if is_one { (one, zero) } else { (zero, one) };
    Some(match remove(on_way, key) {
        None => other.clone(),
        Some(rest) if is_one => Node::branch(*bit, [other.clone(), rest]),
        Some(rest) => Node::branch(*bit, [rest, other.clone()]),
    })
}

fn is_set(key: &[u8; 32], bit: u8) -> bool {
    key[usize::from(bit / 8)] >> (7 - bit % 8) & 1 == 1
}

fn first_difference(a: &[u8; 32], b: &[u8; 32]) -> Option<u8> {
    let byte = a.iter().zip(b).position(|(a, b)| a != b)?;
    Some((byte * 8) as u8 + (a[byte] ^ b[byte]).leading_zeros() as u8)
}

fn hash_leaf(key: &[u8; 32], value: &impl BorshSerialize) -> Hash {
    let mut hasher = Hasher::new(Domain::MapLeaf);
    // Writing to memory cannot fail for these types.
    hasher.update(key).update(&borsh::to_vec(value).unwrap_or_default());
    hasher.finish()
}

fn hash_branch(bit: u8, zero: &Hash, one: &Hash) -> Hash {
    let mut hasher = Hasher::new(Domain::MapBranch);
    hasher.update(&[bit]).update(&zero.0).update(&one.0);
    hasher.finish()
}

impl<V: BorshSerialize + Clone> PartialEq for MerkleMap<V> {
    fn eq(&self, other: &Self) -> bool {
        self.root() == other.root()
    }
}

impl<V: BorshSerialize + Clone> Eq for MerkleMap<V> {}

/// The number of keys, and then each with its value, in ascending order.
impl<V: BorshSerialize + Clone> BorshSerialize for MerkleMap<V> {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        (self.len as u64).serialize(writer)?;
        self.iter().try_for_each(|entry| entry.serialize(writer))
    }
}

impl<V: BorshSerialize + BorshDeserialize + Clone> BorshDeserialize for MerkleMap<V> {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        let mut entries: Vec<([u8; 32], V)> = Vec::new();
        for _ in 0..u64::deserialize_reader(reader)? {
            let (key, value) = <([u8; 32], V)>::deserialize_reader(reader)?;
            if entries.last().is_some_and(|(last, _)| *last >= key) {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "keys do not ascend"));
            }
            entries.push((key, value));
        }
        Ok(Self { root: build(&entries), len: entries.len() })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// Keys that share many bits, and differ in the first, the last and some middle bits.
    fn key(number: u16) -> [u8; 32] {
        let mut key = [0; 32];
        key[0] = (number >> 8) as u8 & 0x83;
        key[17] = number as u8 >> 4;
        key[31] = number as u8;
        key
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn behaves_as_a_map_with_a_history_independent_root(
            changes in proptest::collection::vec((0..1024u16, 0..3u8), 0..80)
        ) {
            let mut map = MerkleMap::default();
            let mut plain = BTreeMap::new();
            for &(number, value) in &changes {
                let before = map.clone();
                let root = before.root();
                if value == 0 {
                    map.remove(&key(number));
                    plain.remove(&key(number));
                } else {
                    map.insert(key(number), value);
                    plain.insert(key(number), value);
                }
                prop_assert_eq!(before.root(), root, "a clone has changed");
            }
            prop_assert_eq!(map.len(), plain.len());
            prop_assert!(map.iter().eq(plain.iter()));
            // The shape does not depend on the history.
            let mut again = MerkleMap::default();
            for (key, value) in plain.iter().rev() {
                again.insert(*key, *value);
            }
            prop_assert_eq!(again.root(), map.root());
            let bytes = borsh::to_vec(&map).unwrap();
            prop_assert_eq!(&borsh::from_slice::<MerkleMap<u8>>(&bytes).unwrap(), &map);
            for key in (0..1024).map(key) {
                prop_assert_eq!(map.get(&key), plain.get(&key));
            }
        }
    }

    #[test]
    fn malformed_bytes_are_rejected() {
        let mut map = MerkleMap::default();
        for number in 0..9u16 {
            map.insert(key(number), number);
        }
        let mut bytes = borsh::to_vec(&map).unwrap();
        bytes.copy_within(8..42, 42);
        assert!(borsh::from_slice::<MerkleMap<u16>>(&bytes).is_err(), "a duplicate key");
        // An oversized count allocates nothing.
        assert!(borsh::from_slice::<MerkleMap<u16>>(&[255; 8]).is_err());
    }

    #[test]
    fn deepest_tree_round_trips() {
        let mut map = MerkleMap::default();
        let mut key = [0; 32];
        map.insert(key, 0);
        for bit in 0..=255u8 {
            key[usize::from(bit / 8)] |= 0x80 >> (bit % 8);
            map.insert(key, bit);
        }
        let decoded: MerkleMap<u8> = borsh::from_slice(&borsh::to_vec(&map).unwrap()).unwrap();
        assert_eq!((decoded.root(), decoded.len()), (map.root(), 257));
    }
}
