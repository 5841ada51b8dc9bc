//! ZeRO partitioning: which elements of its stage's tensors a rank stores and which it owns.

use std::ops::Range;

use neuroshard_collective::Partition;
use neuroshard_kernels::ops::Profile;

use super::config::Zero;

/// How the data-parallel ranks of a pipeline stage partition every tensor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ZeroLayout {
    pub zero: Zero,
    pub precision: Profile,
    /// Number of data-parallel ranks.
    pub ranks: usize,
    /// This data-parallel rank.
    pub rank: usize,
}

impl ZeroLayout {
    /// The elements that this rank owns. It saves them and adds them to the norm.
    pub fn owned(&self, len: usize) -> Range<usize> {
        let start = |rank| Partition::even_start(len, self.ranks, BLOCK_ELEMENTS, rank);
        start(self.rank)..start(self.rank + 1)
    }

    /// The elements whose moments this rank stores. It updates these elements.
    pub fn updated(&self, len: usize) -> Range<usize> {
        if self.zero >= Zero::Moments { self.owned(len) } else { 0..len }
    }

    /// The elements whose gradient this rank stores between backward and update.
    pub fn gradient(&self, len: usize) -> Range<usize> {
        if self.zero >= Zero::Gradients { self.owned(len) } else { 0..len }
    }

    /// The elements whose f32 master weights this rank stores between steps.
    pub fn weights(&self, len: usize) -> Range<usize> {
        if self.has_whole_masters() { 0..len } else { self.owned(len) }
    }

    /// Whether every rank stores all f32 master weights of its stage.
    pub fn has_whole_masters(&self) -> bool {
        !self.zero.partitions_masters(self.precision) || self.ranks == 1
    }

    /// Whether every rank stores all weights of its stage, as the passes read them.
    pub fn has_whole_weights(&self) -> bool {
        self.zero < Zero::Weights || self.ranks == 1
    }
}

/// The parts of a tensor of `len` elements, one per data-parallel rank.
pub fn parts_of(len: usize, dp_size: usize) -> Partition {
    Partition::even(len, dp_size, BLOCK_ELEMENTS)
}

/// A part consists of whole blocks of this many elements. These are the blocks of the global norm,
/// and complete subtrees of BLAKE3 (16 KiB).
pub const BLOCK_ELEMENTS: usize = 4096;
