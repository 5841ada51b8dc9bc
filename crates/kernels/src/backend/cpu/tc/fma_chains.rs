//! Bitwise exact emulation of AMX accumulation with FMAs.
//!
//! A sum of 32 products has one chain over even and one over odd indices. Registers hold one of the
//! two at a time, for many rows. Cost per output vector: 32 FMAs, two additions, and a load and a
//! store of the accumulators.

use super::kernel::Chains;
use super::sum::NOT_A_NUMBER;
use crate::backend::cpu::flush;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::ops::TensorCore;

/// Writes to `out`. Its rows have `2·LEN` values and are `stride` apart. Exponent fields are not
/// read.
pub(super) fn run(level: SimdLevel, chains: &Chains<'_>, out: &mut [f32], stride: usize) {
    flush::with_ftz(level, || {
        at_level!(level, all_rows(chains: &Chains<'_>, out: &mut [f32], stride: usize));
    });
}

/// # Safety
/// `V`'s instruction set is available, within `flush::with_ftz`.
#[inline(always)]
unsafe fn all_rows<V: Lanes>(chains: &Chains<'_>, out: &mut [f32], stride: usize) {
    let (rows, width) = (chains.left.largest.len(), 2 * V::LEN);
    if rows == 0 {
        return;
    }
    chains.assert_sizes(width, out.len(), stride);
    let mut row = 0;
    while row < rows {
        let rest = rows - row;
        // SAFETY: the sizes were checked above, and there are that many rows.
        row += unsafe {
            match (V::LEN, rest) {
                (16, 12..) => tile::<V, 12>(chains, row, out, stride),
                (16, 4..) => tile::<V, 4>(chains, row, out, stride),
                (8, 6..) => tile::<V, 6>(chains, row, out, stride),
                (_, 2..) => tile::<V, 2>(chains, row, out, stride),
                _ => tile::<V, 1>(chains, row, out, stride),
            }
        };
    }
}

/// `ROWS` rows from `row` on. Returns their number.
///
/// # Safety
/// As [`all_rows`], which has checked the sizes; there are `ROWS` rows.
#[inline(always)]
unsafe fn tile<V: Lanes, const ROWS: usize>(
    chains: &Chains<'_>,
    row: usize,
    out: &mut [f32],
    stride: usize,
) -> usize {
    let Chains { left, right, k, load, .. } = chains;
    // SAFETY: all offsets are within the sizes that `all_rows` checked.
    unsafe {
        let (a, out) =
            (left.data.as_ptr().add(row * left.stride), out.as_mut_ptr().add(row * stride));
        let one = V::splat(1.0);
        for group in (0..*k).step_by(GROUP) {
            let mut sums = [[[V::splat(0.0); 2]; ROWS]; 2];
            for (odd, sums) in sums.iter_mut().enumerate() {
                let mut chain = [[V::splat(0.0); 2]; ROWS];
                let mut a = a.add(group + odd);
                let mut b = right.data.as_ptr().add((group + odd) * 2 * V::LEN);
                for _ in 0..GROUP / 2 {
                    let line = [V::load(b), V::load(b.add(V::LEN))];
                    let mut at = a;
                    for chain in &mut chain {
                        let x = V::splat(*at);
                        *chain =
                            [x.fma_flushed(line[0], chain[0]), x.fma_flushed(line[1], chain[1])];
                        at = at.wrapping_add(left.stride);
                    }
                    (a, b) = (a.wrapping_add(2), b.wrapping_add(4 * V::LEN));
                }
                *sums = chain;
            }
            let is_last = group + GROUP == *k;
            let [even, odd] = &sums;
            for (r, (even, odd)) in even.iter().zip(odd).enumerate() {
                for (half, (even, &odd)) in even.iter().zip(odd).enumerate() {
                    let at = out.add(r * stride + half * V::LEN);
                    let c = if *load || group > 0 { V::load(at) } else { V::splat(0.0) };
                    let sum = even.fma_flushed(one, odd).fma_flushed(one, c);
                    (if is_last { one_nan(sum) } else { sum }).store(at);
                }
            }
        }
    }
    ROWS
}

/// `x`, with NaNs replaced by the tensor cores' canonical NaN.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
pub(super) unsafe fn one_nan<V: Lanes>(x: V) -> V {
    // SAFETY: by this function's contract.
    unsafe {
        let nan = V::splat(f32::from_bits(NOT_A_NUMBER));
        // `-|x|`, or NaN. It is below 1 unless it is NaN.
        let negative = x.max(x.mul(V::splat(-1.0))).mul(V::splat(-1.0));
        V::select_less(negative, V::splat(1.0), x, nan)
    }
}

/// Products in a sum.
const GROUP: usize = TensorCore::Amx.group();
