//! Cache blocking and task partitioning for GEMM on AMX.
//!
//! A task keeps some strips of the left operand in L2 and streams the right operand through L1, one
//! piece at a time. The sums of one block are written out while the tiles compute the next.

use super::pack::{Packed, STRIP_LINES, STRIP_WORDS, Side, Source, blocks};
use super::tiles::Tiles;
use crate::backend::cpu::activation::Activation;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::matmul::prefetch::Prefetcher;
use crate::backend::cpu::scratch::Scratch;
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::backend::cpu::split::fence;
use crate::backend::cpu::split::parallel_for;
use crate::backend::cpu::tc::fma_chains::one_nan;
use crate::backend::cpu::tc::gemm::{Gemm, Output, words};

/// Computes all of `out`, which is not empty, on the current rayon pool. `level` has tiles.
pub(in crate::backend::cpu::tc) fn run(gemm: &Gemm<'_>, level: SimdLevel, out: &Output<'_>) {
    let (k, (rows, columns)) = (gemm.k, out.extents());
    let strips = [rows, columns].map(|lines| lines.div_ceil(STRIP_LINES));
    // Packs at most this many words of each operand at a time.
    let strip_words = blocks(k) * STRIP_WORDS;
    let [left_words, right_words] =
        strips.map(|strips| strips.min((MAX_WORDS / strip_words).max(1)) * strip_words);
    let mut scratch = Scratch::take(left_words + right_words);
    let (left_words, rest) = words(scratch.elements()).split_at_mut(left_words);
    let right_words = &mut rest[..right_words];
    let left = Source { operand: gemm.a, side: Side::Left, lines: rows, k, first: 0 };
    let right = Source { operand: gemm.b, side: Side::Right, lines: columns, k, first: 0 };
    let mut row = 0;
    while row < strips[0] {
        let left = Packed::new(level, Source { first: row, ..left }, left_words);
        let mut column = 0;
        while column < strips[1] {
            let right = Packed::new(level, Source { first: column, ..right }, right_words);
            let factors = Factors { left, right, first: (row, column) };
            match out {
                Output::Bf16(out) => factors.multiply(level, out, false),
                Output::F32(out, add) => factors.multiply(level, out, *add),
            }
            column += right.strips;
        }
        row += left.strips;
    }
}

/// Packed strips of both operands.
struct Factors<'a> {
    left: Packed<'a>,
    right: Packed<'a>,
    /// The first strips.
    first: (usize, usize),
}

/// Strips of both operands, and parts of k.
struct Task {
    rows: std::ops::Range<usize>,
    columns: std::ops::Range<usize>,
    /// Number of parts of k. Sums are spilled to memory between parts.
    parts: usize,
}

impl Factors<'_> {
    fn multiply<E: Activation>(&self, level: SimdLevel, out: &SharedMatrix<'_, E>, add: bool) {
        let Self { left, right, .. } = self;
        let parts = if left.blocks > LONG { left.blocks.div_ceil(LONG / 2) } else { 1 };
        let kept = (KEPT_WORDS / (left.blocks.div_ceil(parts) * STRIP_WORDS)).clamp(1, left.strips);
        let tasks = match rayon::current_num_threads() {
            1 => 1,
            threads => TASKS_PER_THREAD * threads,
        };
        let row_ranges = left.strips.div_ceil(kept);
        let widest = if parts > 1 { (MAX_SUMS / kept).max(1) } else { right.strips };
        let column_ranges = tasks.div_ceil(row_ranges).max(right.strips.div_ceil(widest));
        let column_ranges = column_ranges.min(right.strips);
        // With few columns, rows are divided further.
        let row_ranges = row_ranges.max(tasks.div_ceil(column_ranges)).min(left.strips);
        parallel_for(row_ranges * column_ranges, &|i| {
            let task = &Task {
                rows: part(i / column_ranges, row_ranges, left.strips),
                columns: part(i % column_ranges, column_ranges, right.strips),
                parts,
            };
            let factors = self;
            at_level!(level, run_task<E: Activation>(
                level: SimdLevel,
                factors: &Factors<'_>,
                task: &Task,
                out: &SharedMatrix<'_, E>,
                add: bool,
            ));
        });
    }

    /// Where the sums of a strip of rows and one of columns go.
    fn output<E: Activation>(
        &self,
        (row, column): (usize, usize),
        out: &SharedMatrix<'_, E>,
    ) -> Place<E> {
        let (row, column) =
            ((self.first.0 + row) * STRIP_LINES, (self.first.1 + column) * STRIP_LINES);
        let (rows, columns) =
            (STRIP_LINES.min(out.rows() - row), STRIP_LINES.min(out.width() - column));
        let to = out.tile((row, rows), (column, columns));
        Place { to, stride: out.width(), rows, columns }
    }
}

/// A block of the output.
#[derive(Clone, Copy)]
struct Place<E> {
    to: *mut E,
    stride: usize,
    rows: usize,
    columns: usize,
}

/// Finished sums `(32, 32)` not yet written to the output.
#[derive(Clone, Copy)]
struct Waiting<E> {
    sums: *const f32,
    place: Place<E>,
    add: bool,
    streams: bool,
    /// Rows that are written.
    done: usize,
}

/// # Safety
/// `V`'s instruction set is available. No other task has these rows and columns.
#[inline(always)]
unsafe fn run_task<V: Lanes, E: Activation>(
    level: SimdLevel,
    factors: &Factors<'_>,
    task: &Task,
    out: &SharedMatrix<'_, E>,
    add: bool,
) {
    let Factors { left, right, .. } = factors;
    let (rows, blocks) = (task.rows.len(), left.blocks);
    let slots = if task.parts > 1 { rows * task.columns.len() } else { rows.max(2) };
    let mut scratch = Scratch::take(slots * SUMS);
    let slots = scratch.elements().as_mut_ptr();
    let streams = !add && streams(out);
    let mut waiting: Option<Waiting<E>> = None;
    // SAFETY: by this function's contract. All strips and blocks are within the operands, and there
    // is a slot for each sum.
    unsafe {
        let mut tiles = Tiles::new(level);
        for k in 0..task.parts {
            let k = part(k, task.parts, blocks);
            let pieces = k.len().div_ceil(DEPTH);
            for column in task.columns.clone() {
                for piece in 0..pieces {
                    let piece = part(piece, pieces, k.len());
                    let (from, to) = (k.start + piece.start, k.start + piece.end);
                    // The next piece of the right operand, a part for each strip of the left one.
                    let words = piece.len() * STRIP_WORDS;
                    let next = right.tiles(column, from).first.wrapping_add(words);
                    let mut next = Prefetcher::new(next, [1, words], 0, rows * piece.len());
                    let at_once = STRIP_LINES.div_ceil(piece.len());
                    for row in task.rows.clone() {
                        let slot = match (task.parts, pieces) {
                            (1, 1) => row % 2,
                            (1, _) => row - task.rows.start,
                            _ => (column - task.columns.start) * rows + row - task.rows.start,
                        };
                        let sums = slots.add(slot * SUMS);
                        if from > 0 {
                            tiles.load(sums, ROW_BYTES);
                        } else {
                            tiles.clear();
                        }
                        let place = (to == blocks).then(|| factors.output((row, column), out));
                        if let Some(place) = place.filter(|_| !streams) {
                            place.prefetch();
                        }
                        for block in from..to {
                            tiles.multiply(left.tiles(row, block), right.tiles(column, block));
                            next.advance();
                            if let Some(waiting) = &mut waiting {
                                waiting.put::<V>(at_once);
                            }
                        }
                        tiles.store(sums, ROW_BYTES);
                        waiting = place.map(|place| Waiting { sums, place, add, streams, done: 0 });
                    }
                }
            }
        }
        if let Some(waiting) = &mut waiting {
            waiting.put::<V>(STRIP_LINES);
        }
    }
    fence(streams);
}

impl<E> Place<E> {
    /// Prefetches the rows, which the hardware prefetcher would miss.
    #[inline(always)]
    fn prefetch(&self) {
        Prefetcher::new(self.to, [self.rows, self.columns], self.stride, 1).finish();
    }
}

impl<E: Activation> Waiting<E> {
    /// Writes the next rows, if there are any.
    ///
    /// # Safety
    /// `V`'s instruction set is available, and no other task has this part of the output.
    #[inline(always)]
    unsafe fn put<V: Lanes>(&mut self, count: usize) {
        let Place { to, stride, rows, columns } = self.place;
        let first = self.done;
        self.done = rows.min(first + count);
        for row in first..self.done {
            // SAFETY: rows and columns of the place, with this function's contract.
            unsafe {
                let (from, to) = (self.sums.add(row * STRIP_LINES), to.add(row * stride));
                if columns == STRIP_LINES {
                    for i in (0..STRIP_LINES).step_by(V::LEN) {
                        let (x, to) = (one_nan(V::load(from.add(i))), to.add(i));
                        let x = if self.add { E::load::<V>(to).add(x) } else { x };
                        if self.streams { E::put::<V, true>(x, to) } else { E::store(x, to) }
                    }
                    continue;
                }
                for i in (0..columns).step_by(V::LEN) {
                    let (x, to) = (one_nan(V::load(from.add(i))), to.add(i));
                    let count = V::LEN.min(columns - i);
                    let x = if self.add { E::load_first::<V>(to, count).add(x) } else { x };
                    E::store_first(x, to, count);
                }
            }
        }
    }
}

/// Whether stores to `out` should bypass the caches: a large output would evict the operands.
fn streams<E: Activation>(out: &SharedMatrix<'_, E>) -> bool {
    let row_bytes = out.width() * size_of::<E>();
    let aligned = out.tile((0, 0), (0, 0)).addr().is_multiple_of(64);
    let whole = row_bytes.is_multiple_of(64);
    aligned && whole && out.rows() * row_bytes >= STREAM_BYTES
}

/// Part `i` of `of` parts of `0..all`.
pub(super) fn part(i: usize, of: usize, all: usize) -> std::ops::Range<usize> {
    i * all / of..(i + 1) * all / of
}

/// Elements of 32 by 32 sums.
const SUMS: usize = STRIP_LINES * STRIP_LINES;
/// Bytes of a row of them.
const ROW_BYTES: usize = STRIP_LINES * size_of::<f32>();
/// Blocks of k of a piece: 32 KiB of the right operand, which stay in the L1 cache.
const DEPTH: usize = 16;
/// With more blocks, k is divided into parts of half as many.
const LONG: usize = 64;
/// Words of the left operand that stay in the L2 cache (1 MiB).
const KEPT_WORDS: usize = 1 << 18;
/// Maximum number of words of a packed operand (8 MiB), unless one strip has more.
const MAX_WORDS: usize = 1 << 21;
/// Maximum number of blocks of sums that a task keeps between parts of k (4 MiB).
const MAX_SUMS: usize = 1 << 10;
/// Larger outputs bypass the caches.
const STREAM_BYTES: usize = 8 << 20;
/// For load balance.
const TASKS_PER_THREAD: usize = 4;
