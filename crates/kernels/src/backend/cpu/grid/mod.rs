//! The `grid` profile (docs/internals/arithmetic.md, section 21).
//!
//! `pack` rounds one group of k into the `layout` of the level, and `multiply` computes the exact
//! products of two packed groups. `matmul` and `attention` are loops around these two.

#[cfg(target_arch = "x86_64")]
pub(super) mod amx;
pub(super) mod attention;
#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "aarch64")]
mod bfmmla;
mod gather;
mod integer;
mod layout;
pub(super) mod matmul;
mod multiply;
mod pack;
pub(super) mod packed;
mod shared_operand;
mod table;
mod winograd;

use layout::{OperandSide, packed_words};
use multiply::{Accumulators, multiply};
use pack::GridOperand;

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
    let size = packed_words(LINES, GRID_GROUP);
    let [a_words, b_words, sums] = arrays.split([size, size, LINES * LINES]);
    let ones = GridOperand::rows(&[1.0f32; GRID_GROUP], [LINES, GRID_GROUP], 0);
    let a = ones.pack(level, OperandSide::Left, a_words);
    let b = ones.pack(level, OperandSide::Right, b_words);
    measure(&mut || {
        multiply(level, a, b, Accumulators::new(sums, LINES), AccumulatorInit::Zero);
        2 * LINES * LINES * GRID_GROUP
    })
}
