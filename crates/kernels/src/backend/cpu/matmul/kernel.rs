//! The GEMM micro-kernel: a register tile of `MR x 2` output vectors, one FMA chain each.

use super::chain::Chain;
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
/// The requirements of `C`. The operands hold `MR` rows and `2·LEN` columns. `out` is valid for its
/// rows and columns.
#[inline(always)]
pub(in crate::backend::cpu) unsafe fn tile<C: Chain, const MR: usize>(
    mut factors: Factors,
    out: Outputs,
    next: &mut Prefetcher,
) {
    let (full, start) = (out.columns == 2 * C::V::LEN, factors);
    // SAFETY: offsets stay within the extents that this function's contract names.
    unsafe {
        let mut acc = [[C::V::splat(0.0); 2]; MR];
        for (i, acc) in acc.iter_mut().enumerate() {
            if out.load && i < out.rows {
                let row = out.at.add(i * out.stride);
                *acc = if full {
                    [C::V::load(row), C::V::load(row.add(C::V::LEN))]
                } else {
                    part(row, out)
                };
            }
        }
        for _ in 0..factors.words / TURN_WORDS {
            next.advance();
            for _ in 0..TURN_WORDS / 2 {
                two_steps::<C, MR>(&mut factors, &mut acc);
            }
        }
        for _ in 0..factors.words % TURN_WORDS / 2 {
            two_steps::<C, MR>(&mut factors, &mut acc);
        }
        if !C::ODD_FIRST && factors.words % 2 == 1 {
            step::<C, MR>(factors, 0, &mut acc);
        }
        if const { C::IS_SPECULATIVE } && C::V::take_underflow(acc.as_flattened()) {
            return repeat::<C::Exact>(start, out);
        }
        // A copy, so that the accumulators stay in registers even if this loop is not unrolled.
        for (i, acc) in { acc }.iter().enumerate() {
            if i < out.rows {
                let row = out.at.add(i * out.stride);
                if full {
                    acc[0].store(row);
                    acc[1].store(row.add(C::V::LEN));
                } else {
                    let low = out.columns.min(C::V::LEN);
                    acc[0].store_first(row, low);
                    if out.columns > low {
                        acc[1].store_first(row.add(C::V::LEN), out.columns - low);
                    }
                }
            }
        }
    }
}

/// Computes a tile whose speculation has failed, one row at a time.
///
/// # Safety
/// As [`tile`].
#[cold]
#[inline(never)]
unsafe fn repeat<C: Chain>(factors: Factors, out: Outputs) {
    // SAFETY: rows of the tile; the rest is this function's contract.
    unsafe {
        for i in 0..out.rows {
            let factors = Factors { a: factors.a.add(i * factors.a_row), ..factors };
            let row = Outputs { at: out.at.add(i * out.stride), rows: 1, ..out };
            tile::<C, 1>(factors, row, &mut Prefetcher::default());
        }
        // The next tile starts with a clear flag.
        C::V::take_underflow(&[]);
    }
}

/// Accumulates two words and advances. Without this unrolling, loop overhead would delay the FMAs.
///
/// # Safety
/// As [`tile`].
#[inline(always)]
unsafe fn two_steps<C: Chain, const MR: usize>(factors: &mut Factors, acc: &mut [[C::V; 2]; MR]) {
    // SAFETY: by this function's contract.
    unsafe {
        step::<C, MR>(*factors, usize::from(C::ODD_FIRST), acc);
        step::<C, MR>(*factors, usize::from(!C::ODD_FIRST), acc);
    }
    factors.a = factors.a.wrapping_add(2 * factors.a_k);
    factors.b = factors.b.wrapping_add(2 * factors.b_k);
}

/// Accumulates word `p` into all chains.
///
/// # Safety
/// As [`tile`].
#[inline(always)]
unsafe fn step<C: Chain, const MR: usize>(factors: Factors, p: usize, acc: &mut [[C::V; 2]; MR]) {
    // SAFETY: by this function's contract.
    unsafe {
        let (a, b) = (factors.a.add(p * factors.a_k), factors.b.add(p * factors.b_k));
        let (b0, b1) = (C::V::load(b), C::V::load(b.add(C::V::LEN)));
        for (i, acc) in acc.iter_mut().enumerate() {
            let x = C::V::load_factor(a.add(i * factors.a_row));
            *acc = [C::step(x, b0, acc[0]), C::step(x, b1, acc[1])];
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
