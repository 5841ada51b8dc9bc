//! Rounds each token's value with its own step, to integers of at most 356. Any 128 of them have a
//! norm below 4,064, so they are a rounded group as they are, whatever the later tokens.

use half::bf16;

use super::Head;
use crate::backend::cpu::activation::Activation;
use crate::backend::cpu::grid::layout::{OperandSide, PANEL, PackedGroup, PanelRow, PanelWriter};
use crate::backend::cpu::grid::pack::{exponent, step_of};
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::math::ROUND;
use crate::ops::attention::KEY_TILE;

/// Up to [`KEY_TILE`] rounded values.
pub(super) struct PackedValues<'a> {
    /// A line for each element of the head. Where a step is NaN, they are arbitrary.
    pub integers: PackedGroup<'a>,
    pub steps: [f32; KEY_TILE],
}

impl<'a> PackedValues<'a> {
    pub fn new(level: SimdLevel, side: OperandSide, values: Head<'_>, to: &'a mut [f32]) -> Self {
        let mut steps = [0.0; KEY_TILE];
        let inverses = &mut [0.0; KEY_TILE];
        for j in 0..values.lines {
            steps[j] = step(values.row(j));
            inverses[j] = 1.0 / steps[j];
        }
        let integers =
            PackedGroup::new(level, side, [values.k, values.lines], to, |words, depth| {
                at_level!(
                    level,
                    pack(
                        level: SimdLevel,
                        values: Head<'_>,
                        inverses: &[f32; KEY_TILE],
                        words: &mut [PanelRow],
                        depth: usize,
                    )
                );
            });
        Self { integers, steps }
    }
}

/// Writes the integers of one token's `value` times their step.
pub(super) fn round_value(value: &[bf16], rounded: &mut [f32]) {
    let step = step(value);
    let inverse = 1.0 / step;
    for (i, x) in rounded[..value.len()].iter_mut().enumerate() {
        *x = ((value[i].value() * inverse + ROUND) - ROUND) * step;
    }
}

/// The step of one token's `value`. NaN unless that is finite.
#[inline(always)]
pub(super) fn step(value: &[bf16]) -> f32 {
    // Signed, because SSE2 has no unsigned maximum.
    let mut largest = 0;
    for x in value {
        largest = largest.max(x.to_bits() as i16 & i16::MAX);
    }
    let largest = bf16::from_bits(largest as u16).value();
    if largest.is_finite() { step_of(exponent(largest * (23.0 / 32.0)) - 7) } else { f32::NAN }
}

/// `inverses` are those of the steps.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn pack<V: Lanes>(
    level: SimdLevel,
    values: Head<'_>,
    inverses: &[f32; KEY_TILE],
    words: &mut [PanelRow],
    depth: usize,
) {
    let (start, stride) = values.first_row();
    for vector in 0..values.k.div_ceil(V::LEN) {
        let first = vector * V::LEN;
        let count = V::LEN.min(values.k - first);
        let panel = &mut words[first / PANEL * depth..][..depth];
        let mut at = start.wrapping_add(first);
        // SAFETY: `count` elements of each row; the rest is this function's contract.
        unsafe {
            let mut to = PanelWriter::new(level, panel, first % PANEL, V::splat(1.0));
            let pairs = values.lines.div_ceil(2);
            for i in 0..pairs {
                let mut pair = [V::splat(ROUND); 2];
                for half in 0..2 {
                    if 2 * i + half < values.lines {
                        let x = if count == V::LEN {
                            V::load_bf16(at)
                        } else {
                            V::load_bf16_first(at, count)
                        };
                        pair[half] = pair[half].add_product(x, V::splat(inverses[2 * i + half]));
                        at = at.wrapping_add(stride);
                    }
                }
                to.write(i, pair);
            }
            to.pad(pairs);
        }
    }
}
