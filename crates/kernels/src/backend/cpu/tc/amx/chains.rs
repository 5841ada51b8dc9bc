//! Small AMX matmuls for attention. Producers pack their own rows and panels.

use super::registers::TilePair;
use super::tiles::{SIDE, Tiles, reorder};
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::tc::fma_chains::one_nan;
use crate::backend::cpu::tc::kernel::Chains;

/// Writes to `out`. Its rows have 32 values and are `stride` apart. `level` has tiles, and the
/// `fields` of the operands are from [`pack_row`] and [`pack_panel`] for it.
pub(in crate::backend::cpu::tc) fn run(
    level: SimdLevel,
    chains: &Chains<'_>,
    out: &mut [f32],
    stride: usize,
) {
    at_level!(level, all_rows(
        level: SimdLevel, chains: &Chains<'_>, out: &mut [f32], stride: usize
    ));
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn all_rows<V: Lanes>(
    level: SimdLevel,
    chains: &Chains<'_>,
    out: &mut [f32],
    stride: usize,
) {
    let Chains { left, right, k, load, .. } = *chains;
    let rows = left.largest.len();
    if rows == 0 {
        return;
    }
    chains.assert_sizes(SIDE, out.len(), stride);
    assert!(k.is_multiple_of(2 * PAIRS), "whole tiles");
    let last = (rows - 1) * left.stride + k / 2;
    assert!(left.fields.len() >= last && right.fields.len() >= k / 2 * SIDE, "packed factors");
    // SAFETY: the assertions cover all whole squares; the rest is this function's contract.
    unsafe {
        let mut tiles = Tiles::new(level);
        let whole = rows / SIDE * SIDE;
        for row in (0..whole).step_by(SIDE) {
            let words = &left.fields[row * left.stride..];
            square(
                &mut tiles,
                chains,
                words,
                left.stride,
                out.as_mut_ptr().add(row * stride),
                stride,
            );
        }
        if whole < rows {
            let (mut words, mut sums) = (vec![0; SIDE * k / 2], [[0.0f32; SIDE]; SIDE]);
            for ((row, words), sums) in (whole..rows).zip(words.chunks_mut(k / 2)).zip(&mut sums) {
                words.copy_from_slice(&left.fields[row * left.stride..][..k / 2]);
                if load {
                    sums.copy_from_slice(&out[row * stride..][..SIDE]);
                }
            }
            square(&mut tiles, chains, &words, k / 2, sums.as_mut_ptr().cast(), SIDE);
            for (row, sums) in (whole..rows).zip(&sums) {
                out[row * stride..][..SIDE].copy_from_slice(sums);
            }
        }
        for row in 0..rows {
            for i in (0..SIDE).step_by(V::LEN) {
                let at = out.as_mut_ptr().add(row * stride + i);
                one_nan(V::load(at)).store(at);
            }
        }
    }
}

/// Computes 32 by 32 chains. The rows of `out` are `stride` elements apart.
///
/// # Safety
/// `left` has 32 packed rows, `row_words` apart, and the right operand is whole. `out` has 32 rows
/// of 32 elements.
#[inline(always)]
unsafe fn square(
    tiles: &mut Tiles,
    chains: &Chains<'_>,
    left: &[u32],
    row_words: usize,
    out: *mut f32,
    stride: usize,
) {
    let stride = stride * size_of::<f32>();
    // SAFETY: by this function's contract.
    unsafe {
        if chains.load {
            tiles.load(out, stride);
        } else {
            tiles.clear();
        }
        for pairs in (0..chains.k / 2).step_by(PAIRS) {
            let (left, right) =
                (left.as_ptr().add(pairs), chains.right.fields.as_ptr().add(pairs * SIDE));
            tiles.multiply(
                TilePair {
                    first: left,
                    second: left.add(SIDE / 2 * row_words),
                    stride: row_words * size_of::<u32>(),
                },
                TilePair {
                    first: right,
                    second: right.add(SIDE / 2),
                    stride: SIDE * size_of::<u32>(),
                },
            );
        }
        tiles.store(out, stride);
    }
}

/// Narrows a row of a left operand.
///
/// # Safety
/// `V`'s instruction set is available. `from` has `k` bf16 numbers, a multiple of 32, and `to`
/// space for half as many words.
#[inline(always)]
pub(in crate::backend::cpu::tc) unsafe fn pack_row<V: Lanes>(
    level: SimdLevel,
    from: *const f32,
    to: *mut u32,
    k: usize,
) {
    // SAFETY: by this function's contract.
    unsafe {
        for i in (0..k).step_by(V::LEN) {
            V::load(from.add(i)).store_bf16(to.add(i / 2).cast());
        }
        reorder(level, std::slice::from_raw_parts_mut(to, k / 2), 1);
    }
}

/// Narrows a panel `(k, 32)` of a right operand, and joins pairs of rows.
///
/// # Safety
/// `V`'s instruction set is available. `from` has bf16 numbers, `k` is a multiple of 32, and `to`
/// has space for half as many words.
#[inline(always)]
pub(in crate::backend::cpu::tc) unsafe fn pack_panel<V: Lanes>(
    level: SimdLevel,
    from: *const f32,
    to: *mut u32,
    k: usize,
) {
    // SAFETY: by this function's contract.
    unsafe {
        for pair in 0..k / 2 {
            for i in (0..SIDE).step_by(V::LEN) {
                let even = from.add(2 * pair * SIDE + i);
                V::store_pairs(V::load(even), V::load(even.add(SIDE)), to.add(pair * SIDE + i));
            }
        }
        reorder(level, std::slice::from_raw_parts_mut(to, k / 2 * SIDE), SIDE);
    }
}

/// Pairs of k in a tile.
const PAIRS: usize = 16;
