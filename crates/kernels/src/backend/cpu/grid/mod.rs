//! The `grid` profile (docs/reference/arithmetic.md, section 21).
//!
//! `pack` rounds one group of k to 16-bit integers, and `multiply` computes the exact products of
//! two packed groups. `matmul` and `attention` are loops around these two.

pub(super) mod attention;
pub(super) mod matmul;
mod multiply;
mod pack;

use multiply::{Accumulators, multiply};
use pack::{GridOperand, packed_words};

use super::level::SimdLevel;
use super::scratch::ScratchArrays;
use crate::ops::matmul::{AccumulatorInit, GRID_GROUP};

/// Calls `measure` with a function that multiplies L1-resident operands and returns its FLOPs.
pub(super) fn with_burst(
    level: SimdLevel,
    measure: impl FnOnce(&mut dyn FnMut() -> usize) -> f64,
) -> f64 {
    const LINES: usize = 32;
    let mut arrays = ScratchArrays::default();
    let [words, sums] = arrays.split([packed_words(LINES, GRID_GROUP), LINES * LINES]);
    let ones = GridOperand::rows(&[1.0f32; GRID_GROUP], [LINES, GRID_GROUP], 0).pack(level, words);
    measure(&mut || {
        multiply(level, ones, ones, Accumulators::new(sums, LINES), AccumulatorInit::Zero);
        2 * LINES * LINES * GRID_GROUP
    })
}
