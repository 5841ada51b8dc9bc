//! Sums of squares. The blocks of all tensors run in parallel.

use super::Cpu;
use super::lanes::Lanes;
use super::level::at_level;
use super::math::row_sum_squares;
use crate::ops::norm::{BLOCK, Kernel, block_count};
use crate::ops::{OpError, host_slice};
use crate::tensor::View;

impl Kernel for Cpu {
    fn norm_block_sums(&self, sums: &mut [f32], tensors: &[View<'_>]) -> Result<(), OpError> {
        let level = self.level();
        let task = self.rows_per_task(sums.len(), BLOCK);
        let mut rest = sums;
        let mut elements = 0;
        let mut parts = Vec::new();
        for tensor in tensors {
            let inp: &[f32] = host_slice("norm::block_sums tensors", *tensor)?;
            let (sums, later) = std::mem::take(&mut rest).split_at_mut(block_count(inp.len()));
            rest = later;
            elements += inp.len();
            parts.extend(sums.chunks_mut(task).zip(inp.chunks(task * BLOCK)));
        }
        self.for_each(elements, parts.into_iter(), |(sums, inp)| {
            at_level!(level, sum_blocks(sums: &mut [f32], inp: &[f32]));
        });
        Ok(())
    }
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn sum_blocks<V: Lanes>(sums: &mut [f32], inp: &[f32]) {
    for (sum, block) in sums.iter_mut().zip(inp.chunks(BLOCK)) {
        // SAFETY: the block's own extent; the rest is this function's contract.
        *sum = unsafe { row_sum_squares::<V>(block.as_ptr(), block.len()) };
    }
}
