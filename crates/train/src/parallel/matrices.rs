//! Distributed Muon: which data-parallel rank orthogonalizes which matrix, and at what cost.

use std::cmp::Reverse;

use super::memory::{RankPosition, TrainingJob};
use crate::model::{BlockMatrix, Dims, WeightSizes};
use crate::optim::{InnerOptimizer, Orthogonalizer};

/// The matrices of a block, each with the data-parallel rank that orthogonalizes it.
pub fn matrix_owners(dims: &Dims, dp_size: usize) -> Vec<(BlockMatrix, usize)> {
    let mut matrices = BlockMatrix::all(dims);
    // Greedy balancing: largest first, each to the least loaded rank.
    matrices.sort_by_key(|matrix| Reverse(Orthogonalizer::flops(matrix.shape())));
    let mut flops = vec![0; dp_size];
    let with_owner = |matrix: BlockMatrix| {
        let owner = (0..dp_size).min_by_key(|&rank| flops[rank]).unwrap_or(0);
        flops[owner] += Orthogonalizer::flops(matrix.shape());
        (matrix, owner)
    };
    matrices.into_iter().map(with_owner).collect()
}

/// Muon's FLOPs per step on the most loaded rank. 0 without Muon.
pub(super) fn muon_flops(job: &TrainingJob, position: &RankPosition) -> u128 {
    if job.optimizer != InnerOptimizer::Muon {
        return 0;
    }
    let mut flops = vec![0; position.dp_size];
    for (matrix, owner) in matrix_owners(&job.dims, position.dp_size) {
        flops[owner] += Orthogonalizer::flops(matrix.shape());
    }
    position.layers as u128 * flops.into_iter().max().unwrap_or(0)
}

/// Elements of Muon's directions that the ranks of a stage communicate per step. 0 without Muon.
pub(super) fn muon_traffic(job: &TrainingJob, position: &RankPosition) -> u128 {
    match job.optimizer {
        InnerOptimizer::AdamW => 0,
        InnerOptimizer::Muon => position.layers as u128 * block_elements(&job.dims),
    }
}

/// Muon's extra memory in bytes: the directions of a block, and the orthogonalizer's scratch.
pub(super) fn muon_bytes(job: &TrainingJob) -> u128 {
    if job.optimizer != InnerOptimizer::Muon {
        return 0;
    }
    let shapes: Vec<_> = BlockMatrix::all(&job.dims).iter().map(BlockMatrix::shape).collect();
    4 * block_elements(&job.dims) + Orthogonalizer::bytes(job.precision, &shapes)
}

fn block_elements(dims: &Dims) -> u128 {
    WeightSizes::new(dims).block.iter().sum()
}
