//! The GEMM micro-kernel: a register tile of `MR x 2` output vectors, one FMA chain each.

use super::prefetch::{Prefetcher, TURN_WORDS};
use crate::backend::cpu::lanes::Lanes;

/// The packed operands of a tile.
#[derive(Clone, Copy)]
pub(in crate::backend::cpu) struct Factors {
    /// Words in a chain.
    pub words: usize,
    /// The left operand: word `p` of row `i` is at `a + i * a_row + p * a_k`.
    pub a: *const f32,
    pub a_row: usize,
    pub a_k: usize,
    /// The right operand: word `p` of `2·LEN` columns is at `b + p * b_k`.
    pub b: *const f32,
    pub b_k: usize,
}

/// A tile of outputs, at most `MR` rows by `2·LEN` columns.
#[derive(Clone, Copy)]
pub(in crate::backend::cpu) struct Outputs {
    pub at: *mut f32,
    /// Row stride.
    pub stride: usize,
    pub rows: usize,
    pub columns: usize,
    /// Whether to accumulate into the output instead of starting at 0.
    pub load: bool,
}

/// Accumulates a tile of outputs. Advances `next` once per [`TURN_WORDS`] words.
///
/// # Safety
/// `V`'s instruction set is available. The operands hold `MR` rows and `2·LEN` columns. `out` is
/// valid for its rows and columns.
#[inline(always)]
pub(in crate::backend::cpu) unsafe fn tile<V: Lanes, const MR: usize>(
    mut factors: Factors,
    out: Outputs,
    next: &mut Prefetcher,
) {
    let full = out.columns == 2 * V::LEN;
    // SAFETY: offsets stay within the extents that this function's contract names.
    unsafe {
        let mut acc = [[V::splat(0.0); 2]; MR];
        for (i, acc) in acc.iter_mut().enumerate() {
            if out.load && i < out.rows {
                let row = out.at.add(i * out.stride);
                *acc = if full { [V::load(row), V::load(row.add(V::LEN))] } else { part(row, out) };
            }
        }
        for _ in 0..factors.words / TURN_WORDS {
            next.advance();
            for _ in 0..TURN_WORDS / 2 {
                two_steps::<V, MR>(&mut factors, &mut acc);
            }
        }
        for _ in 0..factors.words % TURN_WORDS / 2 {
            two_steps::<V, MR>(&mut factors, &mut acc);
        }
        if factors.words % 2 == 1 {
            step::<V, MR>(factors, 0, &mut acc);
        }
        // A copy, so that the accumulators stay in registers even if this loop is not unrolled.
        for (i, acc) in { acc }.iter().enumerate() {
            if i < out.rows {
                let row = out.at.add(i * out.stride);
                if full {
                    acc[0].store(row);
                    acc[1].store(row.add(V::LEN));
                } else {
                    let low = out.columns.min(V::LEN);
                    acc[0].store_first(row, low);
                    if out.columns > low {
                        acc[1].store_first(row.add(V::LEN), out.columns - low);
                    }
                }
            }
        }
    }
}

/// Accumulates two words and advances. Without this unrolling, loop overhead would delay the FMAs.
///
/// # Safety
/// As [`tile`].
#[inline(always)]
unsafe fn two_steps<V: Lanes, const MR: usize>(factors: &mut Factors, acc: &mut [[V; 2]; MR]) {
    // SAFETY: by this function's contract.
    unsafe {
        step::<V, MR>(*factors, 0, acc);
        step::<V, MR>(*factors, 1, acc);
    }
    factors.a = factors.a.wrapping_add(2 * factors.a_k);
    factors.b = factors.b.wrapping_add(2 * factors.b_k);
}

/// Accumulates word `p` into all chains.
///
/// # Safety
/// As [`tile`].
#[inline(always)]
unsafe fn step<V: Lanes, const MR: usize>(factors: Factors, p: usize, acc: &mut [[V; 2]; MR]) {
    // SAFETY: by this function's contract.
    unsafe {
        let a = factors.a.add(p * factors.a_k);
        let b = factors.b.add(p * factors.b_k);
        let b0 = V::load(b);
        let b1 = V::load(b.add(V::LEN));
        for (i, acc) in acc.iter_mut().enumerate() {
            let x = V::load_factor(a.add(i * factors.a_row));
            *acc = [x.fma(b0, acc[0]), x.fma(b1, acc[1])];
        }
    }
}

/// The first columns of a row.
///
/// # Safety
/// As [`tile`].
#[inline(always)]
unsafe fn part<V: Lanes>(row: *const f32, out: Outputs) -> [V; 2] {
    // SAFETY: by this function's contract.
    unsafe {
        let low = out.columns.min(V::LEN);
        let high = match out.columns - low {
            0 => V::splat(0.0),
            count => V::load_first(row.add(V::LEN), count),
        };
        [V::load_first(row, low), high]
    }
}
