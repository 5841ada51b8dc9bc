//! Which data-parallel rank owns which elements of a weight, its gradient and its moments.

use crate::collective::Partition;

/// A part consists of whole blocks of this many elements. These are the blocks of the global norm,
/// and complete subtrees of BLAKE3 (16 KiB).
pub const BLOCK_ELEMENTS: usize = 4096;

/// The parts of a tensor of `len` elements, one per data-parallel rank.
pub fn parts_of(len: usize, dp_size: usize) -> Partition {
    Partition::even(len, dp_size, BLOCK_ELEMENTS)
}
