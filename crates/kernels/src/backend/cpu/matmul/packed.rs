//! Weights that are packed once and reused by many matmuls, for inference.
//!
//! A matmul with few rows reads every weight once and is memory-bound. A panel interleaves 32
//! columns of the right operand (rows of the weight) in ascending k, so each thread streams one
//! contiguous range. The layout is the same at all levels. The `grid` profile has its own, in
//! `grid::packed`.

use std::ops::Range;

use super::pack::PanelLayout;
use crate::backend::cpu::Cpu;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::at_level;
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::ops::packing::PackedWeight;
use crate::ops::{OpError, expect_shape, host_slice};

/// A packed weight, `(panels, depth, 32)` words. A line is the 32 words of a depth.
#[derive(Clone, Copy)]
pub(in crate::backend::cpu) struct Panels<'a> {
    pub words: &'a [f32],
    /// Words in a column.
    pub depth: usize,
}

/// Number of words of a packed weight `(O, I)`.
pub(super) fn packed_words([o, i]: [usize; 2]) -> usize {
    o.next_multiple_of(WIDTH) * i
}

/// Packs rows of `i` elements, from the start of a panel. Padding columns are left untouched.
pub(super) fn pack(weight: &[f32], i: usize, words: &mut [f32]) {
    for (panel, weight) in words.chunks_mut(i * WIDTH).zip(weight.chunks(i * WIDTH)) {
        // Some lines of all columns at a time, so that both sides stay in the L1 cache.
        for (lines, first) in panel.chunks_mut(LINES * WIDTH).zip((0..).step_by(LINES)) {
            for (column, row) in weight.chunks_exact(i).enumerate() {
                let to = lines[column..].iter_mut().step_by(WIDTH);
                to.zip(&row[first..]).for_each(|(to, x)| *to = *x);
            }
        }
    }
}

impl<'a> Panels<'a> {
    /// Fails if `weight` was packed by another device.
    pub fn new(what: &'static str, weight: &'a PackedWeight) -> Result<Self, OpError> {
        let all: &[f32] = host_slice(what, weight.elements())?;
        let blocks = weight.blocks();
        let ends = blocks.first().zip(blocks.last());
        let words = ends.map_or(&[][..], |(first, last)| &all[first.start..last.end]);
        expect_shape(what, &[words.len()], &[packed_words(weight.shape())])?;
        Ok(Self { words, depth: weight.shape()[1] })
    }

    /// Copies a row of the weight to `out`.
    pub fn copy_row(self, row: usize, out: &mut [f32]) {
        let panel = &self.words[row / WIDTH * self.depth * WIDTH..];
        for (out, line) in out.iter_mut().zip(panel.as_chunks::<WIDTH>().0) {
            *out = line[row % WIDTH];
        }
    }

    /// Multiplies a few rows by all columns. `out` has rows of `n`.
    pub fn multiply_rows(self, cpu: &Cpu, inp: &[f32], out: &mut [f32], n: usize) {
        if self.depth == 0 || out.is_empty() {
            return out.fill(0.0);
        }
        let level = cpu.level();
        let rows = &Rows { elements: inp, k: self.depth, out: SharedMatrix::new(out, n) };
        let some = n.div_ceil(WIDTH).div_ceil(TASKS_PER_THREAD * cpu.threads());
        let parts: Vec<_> = self.words.chunks(some * self.depth * WIDTH).collect();
        cpu.for_each_block(parts.len(), &|part| {
            let words = parts[part];
            let first = part * some * WIDTH;
            at_level!(level, multiply(rows: &Rows<'_>, words: &[f32], first: usize));
        });
    }

    /// Copies some elements of some columns to panels of `2·LEN` columns. `columns` begins with
    /// such a panel.
    pub(super) fn unpack(
        self,
        columns: Range<usize>,
        k: Range<usize>,
        to: &mut [f32],
        layout: PanelLayout,
    ) {
        let lines = k.start * WIDTH..k.end * WIDTH;
        for (first, panel) in columns.step_by(layout.width).zip(to.chunks_mut(layout.stride)) {
            let lines = &self.words[first / WIDTH * self.depth * WIDTH..][lines.clone()];
            let (lines, _) = lines.as_chunks::<WIDTH>();
            for (to, line) in panel.chunks_exact_mut(layout.width).zip(lines) {
                to.copy_from_slice(&line[first % WIDTH..][..layout.width]);
            }
        }
    }
}

/// A few rows of the left operand, and their outputs.
struct Rows<'a> {
    elements: &'a [f32],
    /// Elements of a row.
    k: usize,
    out: SharedMatrix<'a>,
}

/// Multiplies the rows by one panel after the other. Column `first` is the first one of `words`.
///
/// # Safety
/// `V`'s instruction set is available. No other thread has these columns.
#[inline(always)]
unsafe fn multiply<V: Lanes>(rows: &Rows<'_>, words: &[f32], first: usize) {
    let panels = words.chunks_exact(rows.k * WIDTH);
    for (panel, first) in panels.zip((first..).step_by(WIDTH)) {
        let mut row = 0;
        while row < rows.out.rows() {
            // SAFETY: by this function's contract. The chains fit the registers of every level.
            row += unsafe {
                let panels = [panel, &panel[WIDTH / 2..]];
                let firsts = [first, first + WIDTH / 2];
                match (V::LEN, rows.out.rows() - row) {
                    (16, 1) => tile::<V, 1, 2>(rows, row, panel, first),
                    (16, 2) => tile::<V, 2, 2>(rows, row, panel, first),
                    (16, _) => tile::<V, 4, 2>(rows, row, panel, first),
                    (_, 1) => tile::<V, 1, 4>(rows, row, panel, first),
                    (_, 2) => tile::<V, 2, 4>(rows, row, panel, first),
                    (_, 3 | 5 | 6) => {
                        tile::<V, 3, 2>(rows, row, panels[0], firsts[0]);
                        tile::<V, 3, 2>(rows, row, panels[1], firsts[1])
                    }
                    _ => {
                        tile::<V, 4, 2>(rows, row, panels[0], firsts[0]);
                        tile::<V, 4, 2>(rows, row, panels[1], firsts[1])
                    }
                }
            };
        }
    }
}

/// Multiplies at most `MR` rows from `row` on by `N` vectors of a panel. Each output is a chain
/// over k. Returns `MR`. The loop over k avoids `zip`, which only LTO would inline.
///
/// # Safety
/// As [`multiply`]; the lines of `panel` have `N` vectors.
#[inline(always)]
unsafe fn tile<V: Lanes, const MR: usize, const N: usize>(
    rows: &Rows<'_>,
    row: usize,
    panel: &[f32],
    first: usize,
) -> usize {
    let last = rows.out.rows() - 1;
    let mut at = [rows.elements.as_ptr(); MR];
    for (r, at) in at.iter_mut().enumerate() {
        // Padding rows repeat the last row.
        *at = rows.elements[(row + r).min(last) * rows.k..][..rows.k].as_ptr();
    }
    // SAFETY: a line has `N` vectors, and a row has an element for each line; prefetching
    // is harmless anywhere; the rest is this function's contract.
    unsafe {
        let mut acc = [[V::splat(0.0); N]; MR];
        for q in 0..rows.k {
            let line = panel.as_ptr().add(q * WIDTH);
            for i in (0..N * V::LEN).step_by(LINE_WORDS) {
                V::prefetch(line.wrapping_add(AHEAD * WIDTH + i));
            }
            let x = elements::<V, MR>(at, q);
            for i in 0..N {
                let weight = V::load(line.add(i * V::LEN));
                for (r, acc) in acc.iter_mut().enumerate() {
                    acc[i] = x[r].fma(weight, acc[i]);
                }
            }
        }
        let columns = (N * V::LEN).min(rows.out.width().saturating_sub(first));
        // A copy, as in `kernel::tile`.
        for (r, acc) in { acc }.iter().enumerate().take(last + 1 - row) {
            let out = rows.out.row(row + r, first.min(rows.out.width()), columns);
            for (acc, out) in acc.iter().zip(out.chunks_mut(V::LEN)) {
                acc.store_first(out.as_mut_ptr(), out.len());
            }
        }
    }
    MR
}

/// Broadcasts element `k` of each row. A closure would not inherit the target features.
///
/// # Safety
/// `V`'s instruction set is available, and the rows have this element.
#[inline(always)]
unsafe fn elements<V: Lanes, const MR: usize>(rows: [*const f32; MR], k: usize) -> [V; MR] {
    // SAFETY: by this function's contract.
    unsafe {
        let mut all = [V::splat(0.0); MR];
        for (r, x) in all.iter_mut().enumerate() {
            *x = V::load_factor(rows[r].add(k));
        }
        all
    }
}

/// Columns of a panel: two vectors of 16 lanes, or four of 8.
pub(super) const WIDTH: usize = 32;
/// Lines that are packed at a time.
const LINES: usize = 16;
/// With more rows, the left operand spills from the caches and blocking over k pays off.
pub(super) const MAX_ROWS: usize = 64;
/// Words in a cache line.
const LINE_WORDS: usize = 16;
/// How many lines of a panel to prefetch ahead.
const AHEAD: usize = 16;
/// For load balance when a thread is delayed.
const TASKS_PER_THREAD: usize = 2;
