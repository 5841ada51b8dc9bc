//! Attention (docs/reference/arithmetic.md, 21.5). A task has one key/value head of one sequence.

mod backward;
mod forward;

use std::ops::Range;

pub use backward::backward;
pub use forward::{decode, forward};
use half::bf16;

use super::pack::{GridOperand, exponent, step_of};
use crate::backend::cpu::activation::Activation;
use crate::backend::cpu::math::ROUND;
use crate::ops::OpError;
use crate::ops::attention::Extents;
use crate::ops::matmul::GRID_GROUP;

/// `(tokens, D)`: one head of some tokens.
type Head<'a> = GridOperand<'a, bf16>;

/// Checks that a head is one group.
fn expect_head(what: &'static str, e: Extents) -> Result<Extents, OpError> {
    if e.head_dim <= GRID_GROUP {
        return Ok(e);
    }
    let why = format!(
        "head width {}, but the grid profile supports at most {GRID_GROUP}; use another profile",
        e.head_dim
    );
    Err(OpError::Extent { what, why })
}

/// Range `index` among consecutive ranges of `len`.
fn nth(index: usize, len: usize) -> Range<usize> {
    index * len..(index + 1) * len
}

/// Rounds one token's `value` to `integers` of at most 356, and returns their step. Any 128 of them
/// have a norm below 4,064, so packing them leaves them as they are, whatever the later tokens.
fn round_value(value: &[bf16], integers: &mut [f32]) -> f32 {
    let mut largest = 0;
    for x in value {
        largest = largest.max(x.to_bits() & 0x7fff);
    }
    let largest = bf16::from_bits(largest).value();
    if !largest.is_finite() {
        integers.fill(0.0);
        return f32::NAN;
    }
    let step = step_of(exponent(largest * (23.0 / 32.0)) - 7);
    let inverse = 1.0 / step;
    for (i, integer) in integers[..value.len()].iter_mut().enumerate() {
        *integer = (value[i].value() * inverse + ROUND) - ROUND;
    }
    step
}

/// The number of each lane, for the causal mask.
const LANE_NUMBERS: [f32; 16] =
    [0.0, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0, 8.0, 9.0, 10.0, 11.0, 12.0, 13.0, 14.0, 15.0];
