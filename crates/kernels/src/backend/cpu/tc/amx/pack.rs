//! Packs operands into AMX tiles.
//!
//! A packed operand consists of zero-padded strips of 32 rows (left operand) or columns (right). A
//! strip has two consecutive tiles per 32 elements of k. Tile words are pairs of k, indexed
//! `(row, pair)` on the left and `(pair, column)` on the right.

use std::ops::Range;

use half::bf16;

use super::gemm::part;
use super::registers::TilePair;
use super::tiles::{SIDE, reorder};
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::matmul::prefetch::Prefetcher;
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::backend::cpu::split::parallel_for;
use crate::backend::cpu::tc::gemm::Operand;

/// Which operand a matrix is.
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
    pub strips: usize,
}

/// An operand, and which strips of it to pack.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub operand: Operand<'a>,
    pub side: Side,
    /// Rows or columns.
    pub lines: usize,
    pub k: usize,
    pub first: usize,
}

impl<'a> Packed<'a> {
    /// Packs as many strips as `words` has space for, or as there are.
    pub fn new(level: SimdLevel, source: Source<'_>, words: &'a mut [u32]) -> Self {
        let blocks = blocks(source.k);
        let strips = (words.len() / (blocks * STRIP_WORDS))
            .min(source.lines.div_ceil(STRIP_LINES) - source.first);
        let words = &mut words[..strips * blocks * STRIP_WORDS];
        let (stored, to) =
            (&StoredFactor::new(source, strips), &SharedMatrix::new(words, STRIP_WORDS));
        let tasks = stored.pieces().min(TASKS_PER_THREAD * rayon::current_num_threads());
        parallel_for(tasks, &|task| {
            let pieces = part(task, tasks, stored.pieces());
            at_level!(level, pack(
                level: SimdLevel,
                stored: &StoredFactor<'_>,
                pieces: Range<usize>,
                to: &SharedMatrix<'_, u32>,
            ));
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

/// Some strips of an operand, as they are in memory. Each *square* of 32 by 32 elements becomes two
/// tiles. A *piece* is some squares side by side.
struct StoredFactor<'a> {
    data: &'a [bf16],
    /// Rows and columns.
    shape: [usize; 2],
    stride: usize,
    /// Squares down and across.
    squares: [usize; 2],
    /// Whether a row has elements of k.
    k_is_adjacent: bool,
    side: Side,
}

impl<'a> StoredFactor<'a> {
    fn new(Source { operand, side, lines, k, first }: Source<'a>, strips: usize) -> Self {
        let first = first * STRIP_LINES;
        let lines = (lines - first).min(strips * STRIP_LINES);
        let k_is_adjacent = operand.k_stride == 1;
        let (shape, stride, squares) = match k_is_adjacent {
            true => ([lines, k], operand.row_stride, [strips, blocks(k)]),
            false => ([k, lines], operand.k_stride, [blocks(k), strips]),
        };
        let data = operand.data.get(first * operand.row_stride..).unwrap_or_default();
        assert!(k == 0 || data.len() >= (shape[0] - 1) * stride + shape[1], "size of a factor");
        Self { data, shape, stride, squares, k_is_adjacent, side }
    }

    fn pieces(&self) -> usize {
        self.squares[0] * self.squares[1].div_ceil(PIECE_SQUARES)
    }

    /// The row and the columns of the squares of a piece. Pieces are numbered in the order of
    /// memory.
    fn piece(&self, piece: usize) -> (usize, Range<usize>) {
        let across = self.squares[1].div_ceil(PIECE_SQUARES);
        let first = piece % across * PIECE_SQUARES;
        (piece / across, first..self.squares[1].min(first + PIECE_SQUARES))
    }

    /// The address of a square.
    #[inline(always)]
    fn square(&self, row: usize, column: usize) -> *const bf16 {
        self.data.as_ptr().wrapping_add((row * self.stride + column) * SIDE)
    }

    /// Copies a partial square and zero-pads it.
    fn copy_square(&self, row: usize, column: usize, to: &mut [bf16]) {
        to.fill(bf16::ZERO);
        let columns = self.shape[1].saturating_sub(column * SIDE).min(SIDE);
        for (row, to) in (row * SIDE..self.shape[0]).zip(to.chunks_exact_mut(SIDE)) {
            let first = row * self.stride + column * SIDE;
            to[..columns].copy_from_slice(&self.data[first..first + columns]);
        }
    }
}

/// Packs some pieces while prefetching the next: the hardware cannot track 32 rows at once.
///
/// # Safety
/// `V`'s instruction set is available. No other task has these pieces.
#[inline(always)]
unsafe fn pack<V: Lanes>(
    level: SimdLevel,
    stored: &StoredFactor<'_>,
    pieces: Range<usize>,
    to: &SharedMatrix<'_, u32>,
) {
    let StoredFactor { shape, stride, squares, k_is_adjacent, side, .. } = *stored;
    let rows_are_aligned =
        stored.data.as_ptr().cast::<u32>().is_aligned() && stride.is_multiple_of(2);
    let (mut edge, mut pairs) = ([0u32; STRIP_WORDS], [0u32; STRIP_WORDS]);
    for piece in pieces {
        let ((row, columns), (next_row, next)) = (stored.piece(piece), stored.piece(piece + 1));
        let first = stored.square(next_row, next.start);
        let mut next = Prefetcher::new(first, [SIDE, next.len() * SIDE], stride, columns.len());
        for column in columns {
            next.advance();
            let is_whole = (row + 1) * SIDE <= shape[0] && (column + 1) * SIDE <= shape[1];
            let (from, stride) = if is_whole && rows_are_aligned {
                (stored.square(row, column), stride)
            } else {
                stored.copy_square(row, column, bytemuck::cast_slice_mut(&mut edge));
                (edge.as_ptr().cast(), SIDE)
            };
            let at =
                if k_is_adjacent { row * squares[1] + column } else { column * squares[0] + row };
            // SAFETY: a whole square, which `StoredFactor::new` has checked, and its two tiles; the
            // rest is this function's contract.
            unsafe {
                let tiles = to.row(at, 0, STRIP_WORDS);
                let (to, pairs) = (tiles.as_mut_ptr(), pairs.as_mut_ptr());
                match (k_is_adjacent, side) {
                    (true, Side::Left) => copy::<V>(from.cast(), stride / 2, to),
                    (true, Side::Right) => transpose::<V>(from.cast(), stride / 2, to),
                    (false, Side::Right) => join_pairs::<V>(from, stride, to),
                    (false, Side::Left) => {
                        join_pairs::<V>(from, stride, pairs);
                        transpose::<V>(pairs, TILE_ROWS, to);
                    }
                }
                reorder(level, tiles, if side == Side::Left { 1 } else { TILE_ROWS });
            }
        }
    }
}

/// Copies two tiles whose rows are `stride` apart. (Vectors of f32 keep all bits when they are only
/// moved.)
///
/// # Safety
/// `V`'s instruction set is available. 32 rows of 16 words can be read, and two tiles written.
#[inline(always)]
unsafe fn copy<V: Lanes>(from: *const u32, stride: usize, to: *mut u32) {
    for row in 0..SIDE {
        for i in (0..TILE_ROWS).step_by(V::LEN) {
            // SAFETY: by this function's contract.
            unsafe {
                V::load(from.add(row * stride + i).cast()).store(to.add(row * TILE_ROWS + i).cast())
            };
        }
    }
}

/// As [`copy`], but each tile is transposed.
///
/// # Safety
/// As [`copy`].
#[inline(always)]
unsafe fn transpose<V: Lanes>(from: *const u32, stride: usize, to: *mut u32) {
    for row in (0..SIDE).step_by(V::LEN) {
        for column in (0..TILE_ROWS).step_by(V::LEN) {
            let at = (row / TILE_ROWS * TILE_ROWS + column) * TILE_ROWS + row % TILE_ROWS;
            // SAFETY: by this function's contract.
            unsafe {
                let (from, to) = (from.add(row * stride + column).cast(), to.add(at).cast());
                V::transpose(from, stride, (V::LEN, V::LEN), to, TILE_ROWS);
            }
        }
    }
}

/// Two tiles `(pair, column)`: joins rows 2q and 2q+1 of a square.
///
/// # Safety
/// `V`'s instruction set is available. 32 rows of 32 elements can be read, and two tiles written.
#[inline(always)]
unsafe fn join_pairs<V: Lanes>(from: *const bf16, stride: usize, to: *mut u32) {
    for pair in 0..TILE_ROWS {
        for column in (0..SIDE).step_by(V::LEN) {
            let at = (column / TILE_ROWS * TILE_ROWS + pair) * TILE_ROWS + column % TILE_ROWS;
            // SAFETY: by this function's contract.
            unsafe {
                let even = from.add(2 * pair * stride + column);
                V::store_pairs(V::load_bf16(even), V::load_bf16(even.add(stride)), to.add(at));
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
/// With the next one, a piece takes a small part of the L2 cache.
const PIECE_SQUARES: usize = 32;
/// For load balance.
const TASKS_PER_THREAD: usize = 4;
