//! Merkle trees over short records, with inclusion proofs.
//!
//! The tree has the shape of RFC 6962 and BLAKE3: of `n > 1` leaves, the left subtree has the
//! largest power of two below `n`. A leaf is the hash of its record in [`Domain::MerkleLeaf`]. A
//! node is the hash of its two children in [`Domain::MerkleNode`]. So a leaf is never valid as a
//! node. The root does not contain the number of leaves, so this must be signed or stored with it.

use super::{Domain, Hash, Hasher};

/// The hash of a leaf's record.
pub fn hash_leaf(record: &[u8]) -> Hash {
    Hash::digest(Domain::MerkleLeaf, record)
}

/// The root over the leaves. `None` if there are no leaves.
pub fn root(leaves: &[Hash]) -> Option<Hash> {
    match leaves {
        [] => None,
        [only] => Some(*only),
        _ => {
            let (left, right) = leaves.split_at(left_leaves(leaves.len() as u64) as usize);
            Some(node(&root(left)?, &root(right)?))
        }
    }
}

/// The sibling hashes from leaf `index` up to the root. `None` if the leaf does not exist.
pub fn prove(leaves: &[Hash], index: usize) -> Option<Vec<Hash>> {
    if index >= leaves.len() {
        return None;
    }
    if leaves.len() == 1 {
        return Some(Vec::new());
    }
    let middle = left_leaves(leaves.len() as u64) as usize;
    let (left, right) = leaves.split_at(middle);
    let (mut path, sibling) = if index < middle {
        (prove(left, index)?, root(right)?)
    } else {
        (prove(right, index - middle)?, root(left)?)
    };
    path.push(sibling);
    Some(path)
}

/// The root of `count` leaves, given `leaf` at `index` and its sibling hashes `path`. `None` if
/// `path` has the wrong length.
pub fn root_from_path(leaf: Hash, index: u64, count: u64, path: &[Hash]) -> Option<Hash> {
    let sides = sides(index, count);
    if index >= count || path.len() != sides.len() {
        return None;
    }
    // The sides are found from the root down, but the path starts at the leaf.
    Some(path.iter().zip(sides.iter().rev()).fold(leaf, |value, (sibling, &right)| {
        if right { node(sibling, &value) } else { node(&value, sibling) }
    }))
}

/// The number of siblings on the path of leaf `index` of `count`.
pub fn path_len(index: u64, count: u64) -> usize {
    sides(index, count).len()
}

/// For each node from the root down to leaf `index` of `count`, whether the leaf is on its right.
fn sides(mut index: u64, mut count: u64) -> Vec<bool> {
    let mut sides = Vec::new();
    while count > 1 {
        let left = left_leaves(count);
        sides.push(index >= left);
        (index, count) = if index >= left { (index - left, count - left) } else { (index, left) };
    }
    sides
}

fn node(left: &Hash, right: &Hash) -> Hash {
    let mut hasher = Hasher::new(Domain::MerkleNode);
    hasher.update(left.as_bytes()).update(right.as_bytes());
    hasher.finish()
}

/// Leaves in the left subtree: the largest power of two below `count` (at least 2).
fn left_leaves(count: u64) -> u64 {
    1 << (count - 1).ilog2()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaves(n: u64) -> Vec<Hash> {
        (0..n).map(|i| hash_leaf(&i.to_le_bytes())).collect()
    }

    #[test]
    fn proofs_verify_only_their_leaf() {
        for n in 1..40 {
            let leaves = leaves(n);
            let root = root(&leaves).unwrap();
            for i in 0..n {
                let path = prove(&leaves, i as usize).unwrap();
                let at = |leaf, index, path: &[Hash]| root_from_path(leaf, index, n, path);
                let mine = leaves[i as usize];
                assert_eq!(at(mine, i, &path), Some(root), "{i} of {n}");
                assert_ne!(at(hash_leaf(b"x"), i, &path), Some(root));
                for other in (0..n).filter(|&o| o != i) {
                    assert_ne!(at(mine, other, &path), Some(root), "{i} as {other} of {n}");
                }
                let longer = [&path[..], &[mine]].concat();
                assert_eq!(at(mine, i, &longer), None);
                for k in 0..path.len() {
                    assert_eq!(at(mine, i, &path[..k]), None);
                    let mut bad = path.clone();
                    bad[k].0[31] ^= 1;
                    assert_ne!(at(mine, i, &bad), Some(root));
                }
            }
            assert_eq!(prove(&leaves, n as usize), None);
        }
        assert_eq!(super::root(&[]), None);
    }

    #[test]
    fn untrusted_indices_do_not_panic() {
        let hash = hash_leaf(b"");
        assert_eq!(root_from_path(hash, 0, 0, &[]), None);
        assert_eq!(root_from_path(hash, 5, 5, &[]), None);
        assert_eq!(path_len(0, u64::MAX), 64);
        assert_eq!(path_len(u64::MAX - 1, u64::MAX), 63);
        let path = vec![hash; 64];
        assert!(root_from_path(hash, 0, u64::MAX, &path).is_some());
        assert!(root_from_path(hash, u64::MAX - 1, u64::MAX, &path).is_none());
    }

    #[test]
    fn leaves_and_nodes_are_domain_separated() {
        let pair = leaves(2);
        let both = [pair[0].0, pair[1].0].concat();
        assert_ne!(root(&pair), Some(hash_leaf(&both)));
    }
}
