//! The tensor layout of an update, divided into blocks and chunks.

use std::ops::Range;

use crate::crypto::{Domain, Hash, Hasher};

/// Elements in a chunk, which share one power of two. Only the last chunk of a tensor may be
/// shorter.
pub const CHUNK: usize = 4096;

/// Elements in a block, which one thread encodes or decodes at a time. Only the last block of a
/// tensor may be shorter.
pub const BLOCK: usize = 64 * CHUNK;

/// A tensor of an update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TensorRange {
    /// The name of the weight.
    pub name: String,
    /// Its elements in the flat vector.
    pub range: Range<usize>,
}

/// The tensors of an update in canonical order, concatenated in a flat f32 vector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    tensors: Vec<TensorRange>,
    blocks: Vec<Range<usize>>,
    hash: Hash,
}

impl Layout {
    /// A layout from the names and sizes of the tensors.
    pub fn new<S: Into<String>>(named_sizes: impl IntoIterator<Item = (S, usize)>) -> Self {
        let (mut tensors, mut blocks, mut end) = (Vec::new(), Vec::new(), 0);
        let mut hasher = Hasher::new(Domain::UpdateLayout);
        for (name, elements) in named_sizes {
            let (name, range) = (name.into(), end..end + elements);
            hasher.update(&(name.len() as u64).to_le_bytes()).update(name.as_bytes());
            hasher.update(&(elements as u64).to_le_bytes());
            let starts = range.clone().step_by(BLOCK);
            blocks.extend(starts.map(|start| start..range.end.min(start + BLOCK)));
            end = range.end;
            tensors.push(TensorRange { name, range });
        }
        Self { tensors, blocks, hash: hasher.finish() }
    }

    /// Number of elements in the flat vector.
    pub fn elements(&self) -> usize {
        self.tensors.last().map_or(0, |tensor| tensor.range.end)
    }

    /// The tensors.
    pub fn tensors(&self) -> &[TensorRange] {
        &self.tensors
    }

    /// The ranges of the blocks in the flat vector. Each block is part of one tensor.
    pub fn blocks(&self) -> &[Range<usize>] {
        &self.blocks
    }

    /// The numbers of the blocks of tensor number `tensor`.
    pub fn blocks_of(&self, tensor: usize) -> Range<usize> {
        let Range { start, end } = self.tensors[tensor].range;
        let first_at = |element| self.blocks.partition_point(|block| block.start < element);
        first_at(start)..first_at(end)
    }

    /// A hash of names, sizes and order.
    pub fn hash(&self) -> Hash {
        self.hash
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_cover_all_and_straddle_no_tensor() {
        let sizes = [0, 1, CHUNK, BLOCK - 1, BLOCK, BLOCK + 1, 3 * BLOCK + 7];
        let layout = Layout::new(sizes.iter().enumerate().map(|(i, &n)| (format!("w{i}"), n)));
        assert_eq!(layout.elements(), sizes.iter().sum::<usize>());
        let mut next = 0;
        for block in layout.blocks() {
            assert_eq!(block.start, next);
            assert!(!block.is_empty() && block.len() <= BLOCK);
            let inside =
                |s: &&TensorRange| s.range.start <= block.start && block.end <= s.range.end;
            let section = layout.tensors().iter().find(inside);
            assert_eq!((block.start - section.expect("one tensor").range.start) % BLOCK, 0);
            next = block.end;
        }
        assert_eq!(next, layout.elements());
    }

    #[test]
    fn the_identity_is_of_names_lengths_and_order() {
        let of = |tensors: &[(&str, usize)]| Layout::new(tensors.iter().copied()).hash();
        let hash = of(&[("a", 3), ("b", 5)]);
        for other in [&[("b", 5), ("a", 3)][..], &[("a", 5), ("b", 3)], &[("ab", 8)], &[("a", 3)]] {
            assert_ne!(of(other), hash);
        }
    }
}
