//! Chains over factors that are kept as f32, as attention has them.
//!
//! The factors are narrowed to bf16 for each call. That is a small part of the work: a number takes part
//! in at least 32 products.

use super::registers::TilePair;
use super::tiles::SIDE;
use super::tiles::Tiles;
use super::tiles::reorder;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::SimdLevel;
use crate::backend::cpu::level::at_level;
use crate::backend::cpu::scratch::Scratch;
use crate::backend::cpu::tc::fma_chains::one_nan;
use crate::backend::cpu::tc::kernel::Chains;
use crate::backend::cpu::tc::product::narrow;
use crate::backend::cpu::tc::product::words;

/// Writes to `out`. Its rows have `2·LEN` values and are `stride` apart. `level` has tiles.
pub(in crate::backend::cpu::tc) fn run(
    level: SimdLevel,
    chains: &Chains<'_>,
    out: &mut [f32],
    stride: usize,
) {
    at_level!(level, all_rows(level: SimdLevel, chains: &Chains<'_>, out: &mut [f32], stride: usize));
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
pub(super) unsafe fn all_rows<V: Lanes>(
    level: SimdLevel,
    chains: &Chains<'_>,
    out: &mut [f32],
    stride: usize,
) {
    let (rows, width, k) = (chains.left.largest.len(), 2 * V::LEN, chains.k);
    if rows == 0 {
        return;
    }
    chains.assert_sizes(width, out.len(), stride);
    let (row_words, padded) = (k / 2, rows.next_multiple_of(SIDE));
    let mut scratch = Scratch::take((padded + SIDE) * row_words);
    let (left, rest) = words(scratch.elements()).split_at_mut(padded * row_words);
    let right = &mut rest[..SIDE * row_words];
    // SAFETY: by this function's contract.
    unsafe {
        pack_left::<V>(chains, left);
        pack_right::<V>(chains, right);
    }
    reorder(level, left, 1);
    reorder(level, right, SIDE);
    // SAFETY: the offsets are within the packed factors, and `assert_sizes` has checked `out`; the rest
    // is this function's contract.
    unsafe {
        let mut tiles = Tiles::new(level);
        for row in (0..rows).step_by(SIDE) {
            let left = left.as_ptr().add(row * row_words);
            let (out, count) = (out.as_mut_ptr().add(row * stride), SIDE.min(rows - row));
            if count == SIDE && width == SIDE {
                square(&mut tiles, chains, (left, right), out, stride);
                continue;
            }
            let mut sums = [0.0f32; SIDE * SIDE];
            for r in (0..count).filter(|_| chains.load) {
                let from = std::slice::from_raw_parts(out.add(r * stride), width);
                sums[r * SIDE..][..width].copy_from_slice(from);
            }
            square(&mut tiles, chains, (left, right), sums.as_mut_ptr(), SIDE);
            for r in 0..count {
                let to = std::slice::from_raw_parts_mut(out.add(r * stride), width);
                to.copy_from_slice(&sums[r * SIDE..][..width]);
            }
        }
        for row in 0..rows {
            for half in [0, V::LEN] {
                let at = out.as_mut_ptr().add(row * stride + half);
                one_nan(V::load(at)).store(at);
            }
        }
    }
}

/// Computes 32 by 32 chains. The rows of `out` are `stride` elements apart.
///
/// # Safety
/// The factors are packed for `chains`, with 32 rows from `left` on. `out` has 32 rows of 32 elements.
#[inline(always)]
unsafe fn square(
    tiles: &mut Tiles,
    chains: &Chains<'_>,
    (left, right): (*const u32, &[u32]),
    out: *mut f32,
    stride: usize,
) {
    let row_words = chains.k / 2;
    let stride = stride * size_of::<f32>();
    // SAFETY: by this function's contract.
    unsafe {
        if chains.load {
            tiles.load(out, stride);
        } else {
            tiles.clear();
        }
        for pairs in (0..row_words).step_by(PAIRS) {
            let (left, right) = (left.add(pairs), right.as_ptr().add(pairs * SIDE));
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

/// Narrows the rows of the left factor. Missing rows are zero.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn pack_left<V: Lanes>(chains: &Chains<'_>, to: &mut [u32]) {
    let (left, k) = (chains.left, chains.k);
    let (full, missing) = to.split_at_mut(left.largest.len() * k / 2);
    missing.fill(0);
    for (row, to) in full.chunks_exact_mut(k / 2).enumerate() {
        // SAFETY: by this function's contract.
        unsafe { narrow::<V>(&left.data[row * left.stride..][..k], bytemuck::cast_slice_mut(to)) };
    }
}

/// Narrows the columns of the right factor, which are bf16 numbers, and joins pairs of rows. Missing columns are zero.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn pack_right<V: Lanes>(chains: &Chains<'_>, to: &mut [u32]) {
    let width = 2 * V::LEN;
    for (to, lines) in to.chunks_exact_mut(SIDE).zip(chains.right.data.chunks_exact(2 * width)) {
        to[width..].fill(0);
        for half in [0, V::LEN] {
            // SAFETY: vectors within both lines, and within `to`. (Of a plain loop, the compiler makes gathers.)
            unsafe {
                let even = lines.as_ptr().add(half);
                V::store_pairs(V::load(even), V::load(even.add(width)), to.as_mut_ptr().add(half));
            }
        }
    }
}

/// Pairs of k in a tile.
const PAIRS: usize = 16;
