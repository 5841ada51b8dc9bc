//! `out[row][lane] (+)= sum_k a[row][k] * b[k][lane]` for 32 lanes, one chain over k each.

use super::LANES;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::matmul::kernel::{Factors, Outputs, tile};
use crate::backend::cpu::matmul::prefetch::Prefetcher;

/// A packed left operand: word `p` of a row is at `row * row_stride + p * k_stride`.
#[derive(Clone, Copy)]
pub(super) struct Left<'a> {
    words: &'a [f32],
    row_stride: usize,
    k_stride: usize,
}

impl<'a> Left<'a> {
    /// Rows that are `stride` apart.
    pub fn rows(words: &'a [f32], stride: usize) -> Self {
        Self { words, row_stride: stride, k_stride: 1 }
    }

    /// A panel of `width` rows.
    pub fn panel(words: &'a [f32], width: usize) -> Self {
        Self { words, row_stride: 1, k_stride: width }
    }
}

pub(super) struct Gemm<'a> {
    pub rows: usize,
    /// Lanes that are needed; the others may be undefined.
    pub lanes: usize,
    pub k: usize,
    pub a: Left<'a>,
    /// The right operand: a panel of 32 lanes.
    pub b: &'a [f32],
    /// Row stride of the output.
    pub out_stride: usize,
    /// Whether to accumulate into the output instead of starting at 0.
    pub load: bool,
}

impl Gemm<'_> {
    pub fn run(&self, level: SimdLevel, out: &mut [f32]) {
        if self.rows == 0 || self.k == 0 {
            return;
        }
        let gemm = self;
        let last = self.rows - 1;
        let words = self.k;
        let Left { words: a, row_stride, k_stride } = self.a;
        assert!(a.len() > last * row_stride + (words - 1) * k_stride, "left factor");
        assert!(self.b.len() >= words * LANES && self.lanes <= LANES, "right factor");
        assert!(out.len() >= last * self.out_stride + LANES, "output");
        at_level!(level, all_rows(gemm: &Gemm<'_>, words: usize, out: &mut [f32]));
    }
}

/// # Safety
/// `V`'s instruction set is available; extents as `Gemm::run` checks.
#[inline(always)]
unsafe fn all_rows<V: Lanes>(gemm: &Gemm<'_>, words: usize, out: &mut [f32]) {
    let Gemm { a, out_stride: stride, load, .. } = *gemm;
    let columns = 2 * V::LEN;
    for lane in (0..gemm.lanes).step_by(columns) {
        let mut row = 0;
        while row < gemm.rows {
            let rows = match (V::LEN, gemm.rows - row) {
                (16, 8..) => 8,
                // Two FMA units with five-cycle latency need ten chains, but 8 rows split as 4 + 4.
                (8, 6 | 7 | 9..) => 6,
                (_, 4..) => 4,
                (_, rest) => rest,
            };
            let factors = Factors {
                words,
                a: a.words[row * a.row_stride..].as_ptr(),
                a_row: a.row_stride,
                a_k: a.k_stride,
                b: gemm.b[lane..].as_ptr(),
                b_k: LANES,
            };
            let at = out[row * stride + lane..].as_mut_ptr();
            let out = Outputs { at, stride, rows, columns, load };
            let nothing = &mut Prefetcher::default();
            // SAFETY: rows and lanes are within the extents that the caller checked.
            unsafe {
                match rows {
                    1 => tile::<V, 1>(factors, out, nothing),
                    2 => tile::<V, 2>(factors, out, nothing),
                    3 => tile::<V, 3>(factors, out, nothing),
                    4 => tile::<V, 4>(factors, out, nothing),
                    _ if const { V::LEN == 8 } => tile::<V, 6>(factors, out, nothing),
                    _ => tile::<V, 8>(factors, out, nothing),
                }
            }
            row += rows;
        }
    }
}
