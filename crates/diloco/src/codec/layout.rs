//! The tensor layout of an update, divided into slabs, blocks and chunks.

use std::ops::Range;

use crate::crypto::{Domain, Hash, Hasher};

/// Elements in a chunk, which share one power of two. Only the last chunk of a tensor may be
/// shorter.
pub const CHUNK: usize = 4096;

/// Elements in a block, which one thread encodes or decodes at a time. Only the last block of a
/// tensor may be shorter.
pub const BLOCK: usize = 64 * CHUNK;

/// Elements in a slab, the unit of aggregation, hashing and ownership by a rank. It bounds the
/// memory of a node. Only the last slab of a tensor may be shorter.
pub const SLAB: usize = 16 * BLOCK;

/// Up to [`SLAB`] consecutive elements of one tensor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slab {
    /// The number of its tensor in the layout.
    pub tensor: usize,
    /// Its elements in the flat vector.
    pub range: Range<usize>,
    /// The numbers of its blocks.
    pub blocks: Range<usize>,
}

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
    slabs: Vec<Slab>,
    blocks: Vec<Range<usize>>,
    hash: Hash,
}

impl Layout {
    /// A layout from the names and sizes of the tensors.
    pub fn new<S: Into<String>>(named_sizes: impl IntoIterator<Item = (S, usize)>) -> Self {
        let (mut tensors, mut slabs, mut blocks, mut end) = (Vec::new(), Vec::new(), Vec::new(), 0);
        let mut hasher = Hasher::new(Domain::UpdateLayout);
        for (name, elements) in named_sizes {
            let (name, range) = (name.into(), end..end + elements);
            hasher.update(&(name.len() as u64).to_le_bytes()).update(name.as_bytes());
            hasher.update(&(elements as u64).to_le_bytes());
            for slab in split(&range, SLAB) {
                let first = blocks.len();
                blocks.extend(split(&slab, BLOCK));
                slabs.push(Slab {
                    tensor: tensors.len(),
                    range: slab,
                    blocks: first..blocks.len(),
                });
            }
            end = range.end;
            tensors.push(TensorRange { name, range });
        }
        Self { tensors, slabs, blocks, hash: hasher.finish() }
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

    /// The slabs, in order.
    pub fn slabs(&self) -> &[Slab] {
        &self.slabs
    }

    /// A slab's elements within its tensor.
    pub fn within_tensor(&self, slab: &Slab) -> Range<usize> {
        let start = self.tensors[slab.tensor].range.start;
        slab.range.start - start..slab.range.end - start
    }

    /// The numbers of the slabs that `rank` of `ranks` owns. The ranks' slices are consecutive, and
    /// differ from an even share by at most one slab.
    pub fn slice(&self, rank: usize, ranks: usize) -> Range<usize> {
        let first_of = |rank: usize| {
            let boundary = (self.elements() as u128 * rank as u128 / ranks as u128) as usize;
            self.slabs.partition_point(|slab| slab.range.start.midpoint(slab.range.end) < boundary)
        };
        first_of(rank)..first_of(rank + 1)
    }

    /// The elements of these slabs in the flat vector.
    pub fn elements_in(&self, slabs: &Range<usize>) -> Range<usize> {
        let start = |slab| self.slabs.get(slab).map_or(self.elements(), |it: &Slab| it.range.start);
        start(slabs.start)..start(slabs.end)
    }

    /// A hash of names, sizes and order.
    pub fn hash(&self) -> Hash {
        self.hash
    }
}

fn split(range: &Range<usize>, length: usize) -> impl Iterator<Item = Range<usize>> {
    range.clone().step_by(length).map(move |start| start..range.end.min(start + length))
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
    fn slices_cover_every_slab_once_and_are_nearly_even() {
        let layout = Layout::new([("a", 9 * SLAB + 5), ("b", 0), ("c", 1), ("d", 3 * SLAB)]);
        assert_eq!(layout.slabs().len(), 14);
        assert_eq!(layout.within_tensor(&layout.slabs()[12]), SLAB..2 * SLAB);
        for ranks in [1, 2, 3, 8, 40] {
            let slices: Vec<_> = (0..ranks).map(|rank| layout.slice(rank, ranks)).collect();
            assert!(slices.iter().cloned().flatten().eq(0..14), "{slices:?}");
            let share = layout.elements() / ranks;
            assert!(slices.iter().all(|it| layout.elements_in(it).len().abs_diff(share) <= SLAB));
        }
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
