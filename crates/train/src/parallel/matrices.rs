//! Distributed Muon: which data-parallel rank orthogonalizes which matrix, and at what cost.

use std::cmp::Reverse;
use std::ops::Range;

use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::tensor::DType;
use neuroshard_model::optim::{InnerOptimizer, Orthogonalizer};
use neuroshard_model::{BlockMatrix, BlockParams, Dims};

use super::config::Zero;
use super::memory::{JobShape, RankPosition};
use super::zero::BLOCK_ELEMENTS;

/// A matrix of one layer.
#[derive(Clone, Debug)]
pub struct LayerMatrix {
    pub layer: usize,
    pub matrix: BlockMatrix,
    /// The number of elements of the weight that contains it.
    pub weight_len: usize,
}

impl LayerMatrix {
    /// Its elements within the weight.
    pub fn elements(&self) -> Range<usize> {
        let BlockMatrix { rows, columns, .. } = &self.matrix;
        rows.start * columns..rows.end * columns
    }

    /// Those of its elements that lie in `range` of the weight. Even if there are none, the result
    /// is within `range`.
    pub fn overlap(&self, range: Range<usize>) -> Range<usize> {
        let Range { start, end } = self.elements();
        start.clamp(range.start, range.end)..end.clamp(range.start, range.end)
    }
}

/// The matrices of `layers`, in the groups that are orthogonalized together.
///
/// With several ranks, rank r takes matrix r of each group. Matrices are sorted by cost, so the
/// ranks finish a group at about the same time. A single rank takes one layer at a time.
pub fn matrix_groups(dims: &Dims, layers: Range<usize>, dp_size: usize) -> Vec<Vec<LayerMatrix>> {
    let shapes = BlockParams::shapes(dims);
    let of_block = BlockMatrix::all(dims);
    let mut all = Vec::new();
    for layer in layers {
        for matrix in &of_block {
            let weight_len = matrix.weight.select(shapes.as_ref()).iter().product();
            all.push(LayerMatrix { layer, matrix: matrix.clone(), weight_len });
        }
    }
    if dp_size == 1 {
        return all.chunks(of_block.len()).map(<[_]>::to_vec).collect();
    }
    all.sort_by_key(|it| Reverse(Orthogonalizer::flops(it.matrix.shape())));
    all.chunks(dp_size).map(<[_]>::to_vec).collect()
}

/// The type in which update directions travel between ranks.
///
/// The iteration reads and writes the matmul input type, but needs the norm of the f32 direction.
/// Senders can compute its block sums if every matrix starts at a block of the ZeRO partition, as
/// it does if all extents are multiples of 64. Otherwise the receiver needs the f32 values.
pub(crate) fn direction_dtype(dims: &Dims, precision: Profile) -> DType {
    let is_aligned = |matrix: &BlockMatrix| {
        (matrix.rows.start as u128 * matrix.columns as u128).is_multiple_of(BLOCK_ELEMENTS as u128)
    };
    if BlockMatrix::all(dims).iter().all(is_aligned) {
        precision.activation_dtype()
    } else {
        DType::F32
    }
}

/// Muon's FLOPs per step on the most loaded rank. 0 without Muon.
pub(super) fn muon_flops(job: &JobShape, position: &RankPosition) -> u128 {
    if job.optimizer != InnerOptimizer::Muon {
        return 0;
    }
    let mut flops: Vec<_> = shapes(&job.dims).into_iter().map(Orthogonalizer::flops).collect();
    flops.sort_by_key(|&flops| Reverse(flops));
    // Rank 0 has the most expensive matrix of every group.
    let sorted = (0..flops.len() * position.layers).map(|nth| flops[nth / position.layers]);
    sorted.step_by(position.dp_size).sum()
}

/// Bytes of the directions of a stage, as they travel one way. 0 without Muon.
pub(super) fn muon_traffic(job: &JobShape, position: &RankPosition) -> u128 {
    if job.optimizer != InnerOptimizer::Muon {
        return 0;
    }
    let width = direction_dtype(&job.dims, job.precision).size_bytes() as u128;
    width * position.layers as u128 * sizes(&job.dims).sum::<u128>()
}

/// Muon's extra memory in bytes: directions, transfer buffers and the orthogonalizer's scratch.
pub(super) fn muon_bytes(job: &JobShape, position: &RankPosition) -> u128 {
    if job.optimizer != InnerOptimizer::Muon {
        return 0;
    }
    let scratch = Orthogonalizer::bytes(job.precision, &shapes(&job.dims));
    let largest = sizes(&job.dims).max().unwrap_or(0);
    if position.dp_size == 1 {
        return scratch + 4 * (sizes(&job.dims).sum::<u128>() + largest);
    }
    // A weight stacks up to three matrices, so a rank's piece of one can exceed the even share.
    let piece = largest.min(3 * largest / position.dp_size as u128);
    let pieces = largest + piece / 2;
    let zeros = if job.zero == Zero::Nothing { largest } else { piece };
    let width = direction_dtype(&job.dims, job.precision).size_bytes() as u128;
    // Between hosts, the messages of an all-to-all are one more copy.
    let copies = GROUPS_IN_FLIGHT as u128 + 1;
    scratch + 4 * (pieces + zeros) + copies * width * (pieces + largest)
}

fn shapes(dims: &Dims) -> Vec<[usize; 2]> {
    BlockMatrix::all(dims).iter().map(BlockMatrix::shape).collect()
}

fn sizes(dims: &Dims) -> impl Iterator<Item = u128> {
    shapes(dims).into_iter().map(|[rows, columns]| rows as u128 * columns as u128)
}

/// One group travels to its owners, one is orthogonalized, and one travels back.
pub(crate) const GROUPS_IN_FLIGHT: usize = 3;
