//! Factors as tiles.
//!
//! A packed factor has strips of 32 rows (of the left factor) or columns (of the right one). A strip has
//! two tiles for each 32 elements of k, one after the other. Missing elements are zero. The words of a
//! tile are pairs of k: `(row, pair)` for the left factor, and `(pair, column)` for the right one.

use half::bf16;
use rayon::prelude::*;

use super::registers::TilePair;
use super::tiles::reorder;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::SimdLevel;
use crate::backend::cpu::level::at_level;
use crate::backend::cpu::tc::product::Operand;

/// Which factor a matrix is.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Side {
    Left,
    Right,
}

/// Some packed strips.
#[derive(Clone, Copy)]
pub(super) struct Packed<'a> {
    words: &'a [u32],
    /// Blocks of 32 elements of k.
    pub blocks: usize,
    /// Number of strips.
    pub strips: usize,
}

/// A factor, and which strips of it to pack.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub operand: Operand<'a>,
    pub side: Side,
    /// Rows or columns.
    pub lines: usize,
    pub k: usize,
    /// The first strip.
    pub first: usize,
}

impl<'a> Packed<'a> {
    /// Packs as many strips as `words` has space for, or as there are.
    pub fn new(level: SimdLevel, source: Source<'_>, words: &'a mut [u32]) -> Self {
        let blocks = blocks(source.k);
        let strips = (words.len() / (blocks * STRIP_WORDS))
            .min(source.lines.div_ceil(STRIP_LINES) - source.first);
        let words = &mut words[..strips * blocks * STRIP_WORDS];
        // Some strips at a time: then each row of a matrix with adjacent lines is read in long pieces.
        let some = strips.div_ceil(TASKS_PER_THREAD * rayon::current_num_threads());
        words.par_chunks_mut(some * blocks * STRIP_WORDS).enumerate().for_each(|(i, words)| {
            let source = Source { first: source.first + i * some, ..source };
            at_level!(level, pack(level: SimdLevel, source: Source<'_>, words: &mut [u32]));
        });
        Self { words, blocks, strips }
    }

    /// The tiles of a strip for a block of k.
    ///
    /// # Safety
    /// There is such a strip, and such a block.
    #[inline(always)]
    pub unsafe fn tiles(&self, strip: usize, block: usize) -> TilePair {
        // SAFETY: by this function's contract.
        let first = unsafe { self.words.as_ptr().add((strip * self.blocks + block) * STRIP_WORDS) };
        TilePair { first, second: first.wrapping_add(STRIP_WORDS / 2), stride: 64 }
    }
}

/// Number of blocks for `k` elements, at least one.
pub(super) fn blocks(k: usize) -> usize {
    k.div_ceil(BLOCK).max(1)
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn pack<V: Lanes>(level: SimdLevel, source: Source<'_>, words: &mut [u32]) {
    let blocks = blocks(source.k);
    let strips = words.len() / (blocks * STRIP_WORDS);
    for i in 0..strips * blocks {
        // The order of the source in memory.
        let (strip, block) = match source.operand.k_stride {
            1 => (i / blocks, i % blocks),
            _ => (i % strips, i / strips),
        };
        let words = &mut words[(strip * blocks + block) * STRIP_WORDS..][..STRIP_WORDS];
        for (half, tile) in words.chunks_exact_mut(STRIP_WORDS / 2).enumerate() {
            let line = (source.first + strip) * STRIP_LINES + half * TILE_ROWS;
            // SAFETY: by this function's contract.
            unsafe { pack_tile::<V>(source, line, block * BLOCK, tile) };
        }
        reorder(level, words, if source.side == Side::Left { 1 } else { TILE_ROWS });
    }
}

/// Packs 16 lines from `line` on, and 32 elements from `k` on.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn pack_tile<V: Lanes>(source: Source<'_>, line: usize, k: usize, tile: &mut [u32]) {
    let Source { operand, side, lines, .. } = source;
    let (lines, count) =
        (lines.saturating_sub(line).min(16), source.k.saturating_sub(k).min(BLOCK));
    if lines == 0 || count == 0 {
        tile.fill(0);
        return;
    }
    let k_is_adjacent = operand.k_stride == 1;
    let is_transposed = k_is_adjacent != (side == Side::Left);
    let mut block = [0u32; STRIP_WORDS / 2];
    let to = if is_transposed { &mut block[..] } else { &mut *tile };
    let at = line * operand.row_stride + k * operand.k_stride;
    let (rows, stride) =
        if k_is_adjacent { (lines, operand.row_stride) } else { (count, operand.k_stride) };
    for row in 0..rows {
        // SAFETY: by this function's contract. The CPU does not foresee so many rows at once.
        unsafe {
            V::prefetch(operand.data.as_ptr().wrapping_add(at + (row + BLOCK) * stride).cast())
        };
    }
    if k_is_adjacent {
        copy_lines(&operand.data[at..], operand.row_stride, (lines, count), to);
    } else {
        join_pairs(&operand.data[at..], operand.k_stride, (lines, count), to);
    }
    if is_transposed {
        for row in (0..TILE_ROWS).step_by(V::LEN) {
            for column in (0..TILE_ROWS).step_by(V::LEN) {
                // SAFETY: a square of vectors in both tiles; the rest is this function's contract.
                // Vectors of f32 keep all bits when they are only moved.
                unsafe {
                    let from = block.as_ptr().add(row * TILE_ROWS + column).cast();
                    let to = tile.as_mut_ptr().add(column * TILE_ROWS + row).cast();
                    V::transpose(from, TILE_ROWS, (V::LEN, V::LEN), to, TILE_ROWS);
                }
            }
        }
    }
}

/// `(line, pair)`: copies `count` elements of each line. Lines are `stride` apart.
#[inline(always)]
fn copy_lines(from: &[bf16], stride: usize, (lines, count): (usize, usize), to: &mut [u32]) {
    for (line, to) in to.chunks_exact_mut(TILE_ROWS).enumerate() {
        let to: &mut [bf16] = bytemuck::cast_slice_mut(to);
        if line < lines && count == BLOCK {
            to.copy_from_slice(&from[line * stride..][..BLOCK]);
        } else {
            let count = if line < lines { count } else { 0 };
            to[..count].copy_from_slice(&from[(line * stride).min(from.len())..][..count]);
            to[count..].fill(bf16::ZERO);
        }
    }
}

/// `(pair, line)`: joins rows 2q and 2q+1 of `count` rows, which have `lines` elements and are `stride`
/// apart.
#[inline(always)]
fn join_pairs(from: &[bf16], stride: usize, (lines, count): (usize, usize), to: &mut [u32]) {
    for (pair, to) in to.chunks_exact_mut(TILE_ROWS).enumerate() {
        let row = |i: usize| if i < count { &from[i * stride..][..lines] } else { &[] };
        let (even, odd) = (row(2 * pair), row(2 * pair + 1));
        if lines == TILE_ROWS && odd.len() == TILE_ROWS {
            for ((to, even), odd) in to.iter_mut().zip(even).zip(odd) {
                *to = u32::from(even.to_bits()) | u32::from(odd.to_bits()) << 16;
            }
        } else {
            let bits = |x: &[bf16], i: usize| x.get(i).map_or(0, |x| u32::from(x.to_bits()));
            for (i, to) in to.iter_mut().enumerate() {
                *to = bits(even, i) | bits(odd, i) << 16;
            }
        }
    }
}

/// Rows or columns of a strip.
pub(super) const STRIP_LINES: usize = 32;
/// Words of a strip for a block of k: two tiles of 1 KiB.
pub(super) const STRIP_WORDS: usize = 512;
/// Elements of k in a tile.
const BLOCK: usize = 32;
/// Rows of a tile, and words in a row.
const TILE_ROWS: usize = 16;
/// So all threads end at about the same time.
const TASKS_PER_THREAD: usize = 4;
