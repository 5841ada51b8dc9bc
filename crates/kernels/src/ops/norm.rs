//! Sum of squares of a tensor, in a fixed order that does not depend on sharding.
//!
//! Each block of [`BLOCK`] elements is a row sum in f32 (128 interleaved `fma(x, x, partial)`, then
//! a butterfly). The blocks are added in ascending order in f64.

use super::{Kernels, OpError, expect_dtype, expect_shape};
use crate::tensor::{DType, View};

/// Elements in a block.
pub const BLOCK: usize = 4096;

/// Number of blocks of a tensor with `len` elements.
pub const fn block_count(len: usize) -> usize {
    len.div_ceil(BLOCK)
}

/// Computes the sum of squares of every block of every tensor, and writes them to the host in one
/// call. `sums` has one element per block, in order of tensors and blocks. All tensors are f32.
pub fn block_sums(
    kernels: &dyn Kernels,
    sums: &mut [f32],
    tensors: &[View<'_>],
) -> Result<(), OpError> {
    let all = tensors.iter().map(|tensor| block_count(tensor.shape().len())).sum();
    expect_shape("norm::block_sums sums", &[sums.len()], &[all])?;
    for tensor in tensors {
        expect_dtype("norm::block_sums tensors", tensor.dtype(), DType::F32)?;
    }
    kernels.norm_block_sums(sums, tensors)
}

/// Adds the squares of all elements of `inp` to `before`.
pub fn sum_squares(kernels: &dyn Kernels, before: f64, inp: View<'_>) -> Result<f64, OpError> {
    let mut sums = vec![0.0; block_count(inp.shape().len())];
    block_sums(kernels, &mut sums, &[inp])?;
    Ok(add_in_order(before, &sums))
}

/// Adds `sums` to `before`, in order.
pub fn add_in_order(before: f64, sums: &[f32]) -> f64 {
    sums.iter().fold(before, |total, &sum| total + f64::from(sum))
}

/// Implemented by each backend. Shapes and types are already checked.
pub trait Kernel {
    /// See [`block_sums`].
    fn norm_block_sums(&self, sums: &mut [f32], tensors: &[View<'_>]) -> Result<(), OpError>;
}
