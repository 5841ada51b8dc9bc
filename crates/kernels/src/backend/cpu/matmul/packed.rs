//! Weights that are packed once and reused by many matmuls, for inference.
//!
//! A matmul with few rows reads every weight once and is memory-bound. A panel interleaves 32
//! columns of the right operand (rows of the weight) in ascending k, so each thread streams one
//! contiguous range. In the bf16 profile a word is a pre-rounded pair, which halves the bytes. The
//! layout is the same at all levels. The `grid` profile has its own, in `grid::packed`.

use std::ops::Range;

use rayon::prelude::*;

use super::chain::{Chain, ChainKind, Flushed, Plain, with_chain};
use super::pack::PanelLayout;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::scratch::Scratch;
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::backend::cpu::split::parallel_for;
use crate::backend::cpu::{flush, grid};
use crate::ops::Precision;

/// A packed weight, `(panels, depth, 32)` words. A line is the 32 words of a depth.
#[derive(Clone, Copy)]
pub(super) struct Panels<'a> {
    pub words: &'a [u32],
    /// Words in a column.
    pub depth: usize,
}

/// Number of lines of a packed weight `(O, I)`.
pub(super) fn packed_lines(level: SimdLevel, [o, i]: [usize; 2], precision: Precision) -> usize {
    if precision == Precision::Grid {
        return grid::packed::size(level, [o, i]).div_ceil(WIDTH);
    }
    o.div_ceil(WIDTH) * depth(i, precision)
}

/// Words in a column of a weight with `i` elements of k.
pub(super) fn depth(i: usize, precision: Precision) -> usize {
    i.div_ceil(per_word(precision))
}

/// Packs a weight with rows of `i` elements. Padding columns are left untouched.
pub(super) fn pack(weight: &[f32], i: usize, precision: Precision, words: &mut [u32]) {
    if weight.is_empty() {
        return;
    }
    let depth = depth(i, precision);
    let panels = words.par_chunks_mut(depth * WIDTH).zip(weight.par_chunks(i * WIDTH));
    panels.for_each(|(panel, weight)| {
        // Some lines of all columns at a time, so that both sides stay in the L1 cache.
        for (lines, first) in panel.chunks_mut(LINES * WIDTH).zip((0..).step_by(LINES)) {
            for (column, row) in weight.chunks_exact(i).enumerate() {
                let row = &row[first * per_word(precision)..];
                let to = lines[column..].iter_mut().step_by(WIDTH);
                match precision {
                    Precision::Bf16 => to.zip(row.chunks(2)).for_each(|(to, x)| *to = pair(x)),
                    _ => to.zip(row).for_each(|(to, x)| *to = x.to_bits()),
                }
            }
        }
    });
}

impl Panels<'_> {
    /// Multiplies a few rows by all columns, on the current rayon pool. `out` has rows of `n`.
    pub fn multiply_rows(
        self,
        level: SimdLevel,
        precision: Precision,
        inp: &[f32],
        out: &mut [f32],
        n: usize,
    ) {
        if self.depth == 0 || out.is_empty() {
            return out.fill(0.0);
        }
        let k = inp.len() / (out.len() / n);
        // A single row is memory-bound, and the loop below uses the bandwidth better.
        #[cfg(target_arch = "x86_64")]
        if let ChainKind::Pairs(token) = ChainKind::new(level, precision)
            && out.len() > n
        {
            return super::packed_pairs::multiply_rows(
                token,
                self,
                inp,
                &SharedMatrix::new(out, n),
            );
        }
        let padded = self.depth * per_word(precision);
        let mut scratch = Scratch::take(out.len() / n * padded);
        let rows = &mut scratch.elements()[..out.len() / n * padded];
        for (row, inp) in rows.chunks_exact_mut(padded).zip(inp.chunks_exact(k)) {
            row[k..].fill(0.0);
            match precision {
                Precision::Bf16 => {
                    row.iter_mut().zip(inp).for_each(|(to, &x)| *to = flush::bf16(x))
                }
                _ => row[..k].copy_from_slice(inp),
            }
        }
        let rows = &Rows { elements: rows, k: padded, out: SharedMatrix::new(out, n) };
        self.for_each_task(|words, first| match precision {
            Precision::Bf16 => flush::with_ftz(level, || {
                at_level!(level, multiply_pairs(rows: &Rows<'_>, words: &[u32], first: usize));
            }),
            _ => at_level!(level, multiply_f32(rows: &Rows<'_>, words: &[u32], first: usize)),
        });
    }

    /// Splits the panels among threads. `task` receives a range of panels and its first column.
    pub fn for_each_task(self, task: impl Fn(&[u32], usize) + Sync) {
        let panels = self.words.len() / (self.depth * WIDTH);
        let some = panels.div_ceil(TASKS_PER_THREAD * rayon::current_num_threads());
        let parts: Vec<_> = self.words.chunks(some * self.depth * WIDTH).collect();
        parallel_for(parts.len(), &|i| task(parts[i], i * some * WIDTH));
    }

    /// Copies some elements of some columns to panels of `2·LEN` columns. `columns` begins with
    /// such a panel, and `k` with a pair.
    pub fn unpack(
        self,
        kind: ChainKind,
        columns: Range<usize>,
        k: Range<usize>,
        to: &mut [f32],
        layout: PanelLayout,
    ) {
        let per_word = if let ChainKind::Plain(_) = kind { 1 } else { 2 };
        let lines = k.start / per_word * WIDTH..k.end.div_ceil(per_word) * WIDTH;
        for (first, panel) in columns.step_by(layout.width).zip(to.chunks_mut(layout.stride)) {
            let lines = &self.words[first / WIDTH * self.depth * WIDTH..][lines.clone()];
            with_chain!(kind, unpack(lines: &[u32], first: usize, panel: &mut [f32]));
        }
    }
}

/// Copies `2·LEN` columns of `lines`, from `first` on.
///
/// # Safety
/// The requirements of `C`.
#[inline(always)]
unsafe fn unpack<C: Chain>(lines: &[u32], first: usize, panel: &mut [f32]) {
    let width = 2 * C::V::LEN;
    // This chain has a word for each element of a pair.
    let per_line = if C::ODD_FIRST { 2 * width } else { width };
    // SAFETY: by this function's contract.
    let mask = unsafe { C::V::odd_mask() };
    for (to, line) in panel.chunks_exact_mut(per_line).zip(lines.chunks_exact(WIDTH)) {
        let line = &line[first % WIDTH..][..width];
        for half in [0, C::V::LEN] {
            // SAFETY: within `line` and `to`; the rest is this function's contract.
            unsafe {
                let from = line.as_ptr().add(half);
                let to = to.as_mut_ptr().add(half);
                if C::ODD_FIRST {
                    let [even, odd] = C::V::load_pairs(from, mask);
                    even.store(to);
                    odd.store(to.add(width));
                } else {
                    C::V::load(from.cast()).store(to);
                }
            }
        }
    }
}

/// Elements of k in a word.
fn per_word(precision: Precision) -> usize {
    if precision == Precision::Bf16 { 2 } else { 1 }
}

/// One or two elements, rounded to bf16, with the first one in the low half.
fn pair(x: &[f32]) -> u32 {
    let odd = x.get(1).map_or(0, |&x| flush::bf16(x).to_bits());
    flush::bf16(x[0]).to_bits() >> 16 | odd
}

/// A few rows of the left operand, and their outputs.
struct Rows<'a> {
    /// All elements, rounded.
    elements: &'a [f32],
    /// Elements of a row; even for bf16.
    k: usize,
    out: SharedMatrix<'a>,
}

/// # Safety
/// `V`'s instruction set is available, within `flush::with_ftz`. No other thread has these columns.
#[inline(always)]
unsafe fn multiply_pairs<V: Lanes>(rows: &Rows<'_>, words: &[u32], first: usize) {
    // SAFETY: by this function's contract.
    unsafe { multiply::<Flushed<V>>(rows, words, first) }
}

/// # Safety
/// `V`'s instruction set is available. No other thread has these columns.
#[inline(always)]
unsafe fn multiply_f32<V: Lanes>(rows: &Rows<'_>, words: &[u32], first: usize) {
    // SAFETY: by this function's contract.
    unsafe { multiply::<Plain<V>>(rows, words, first) }
}

/// Multiplies the rows by one panel after the other. Column `first` is the first one of `words`.
///
/// # Safety
/// As [`multiply_pairs`] or [`multiply_f32`], with their chain.
#[inline(always)]
unsafe fn multiply<C: Chain>(rows: &Rows<'_>, words: &[u32], first: usize) {
    let panels = words.chunks_exact(rows.k / if C::ODD_FIRST { 2 } else { 1 } * WIDTH);
    for (panel, first) in panels.zip((first..).step_by(WIDTH)) {
        let mut row = 0;
        while row < rows.out.rows() {
            // SAFETY: by this function's contract. The chains fit the registers of every level.
            row += unsafe {
                let panels = [panel, &panel[WIDTH / 2..]];
                let firsts = [first, first + WIDTH / 2];
                match (C::V::LEN, rows.out.rows() - row) {
                    (16, 1) => tile::<C, 1, 2>(rows, row, panel, first),
                    (16, 2) => tile::<C, 2, 2>(rows, row, panel, first),
                    (16, _) => tile::<C, 4, 2>(rows, row, panel, first),
                    (_, 1) => tile::<C, 1, 4>(rows, row, panel, first),
                    (_, 2) => tile::<C, 2, 4>(rows, row, panel, first),
                    (_, 3 | 5 | 6) => {
                        tile::<C, 3, 2>(rows, row, panels[0], firsts[0]);
                        tile::<C, 3, 2>(rows, row, panels[1], firsts[1])
                    }
                    _ => {
                        tile::<C, 4, 2>(rows, row, panels[0], firsts[0]);
                        tile::<C, 4, 2>(rows, row, panels[1], firsts[1])
                    }
                }
            };
        }
        // SAFETY: by this function's contract.
        unsafe {
            if const { C::IS_SPECULATIVE } && C::V::take_underflow(&[]) {
                multiply::<C::Exact>(rows, panel, first);
                C::V::take_underflow(&[]);
            }
        }
    }
}

/// Multiplies at most `MR` rows from `row` on by `N` vectors of a panel. Each output is a chain
/// over k. Returns `MR`. The loop over k avoids `zip`, which only LTO would inline.
///
/// # Safety
/// As [`multiply`]; the lines of `panel` have `N` vectors.
#[inline(always)]
unsafe fn tile<C: Chain, const MR: usize, const N: usize>(
    rows: &Rows<'_>,
    row: usize,
    panel: &[u32],
    first: usize,
) -> usize {
    let last = rows.out.rows() - 1;
    let per_word = if C::ODD_FIRST { 2 } else { 1 };
    let mut at = [rows.elements.as_ptr(); MR];
    for (r, at) in at.iter_mut().enumerate() {
        // Padding rows repeat the last row.
        *at = rows.elements[(row + r).min(last) * rows.k..][..rows.k].as_ptr();
    }
    // SAFETY: a line has `N` vectors, and a row has `per_word` elements for each line; prefetching
    // is harmless anywhere; the rest is this function's contract.
    unsafe {
        let mask = C::V::odd_mask();
        let mut acc = [[C::V::splat(0.0); N]; MR];
        for q in 0..rows.k / per_word {
            let line = panel.as_ptr().add(q * WIDTH);
            for i in (0..N * C::V::LEN).step_by(LINE_WORDS) {
                C::V::prefetch(line.wrapping_add(AHEAD * WIDTH + i).cast());
            }
            if C::ODD_FIRST {
                // In each pair, the odd element comes first.
                let x = elements::<C::V, MR>(at, 2 * q + 1);
                for i in 0..N {
                    let [_, odd] = C::V::load_pairs(line.add(i * C::V::LEN), mask);
                    for (r, acc) in acc.iter_mut().enumerate() {
                        acc[i] = C::step(x[r], odd, acc[i]);
                    }
                }
                let x = elements::<C::V, MR>(at, 2 * q);
                for i in 0..N {
                    let [even, _] = C::V::load_pairs(line.add(i * C::V::LEN), mask);
                    for (r, acc) in acc.iter_mut().enumerate() {
                        acc[i] = C::step(x[r], even, acc[i]);
                    }
                }
            } else {
                let x = elements::<C::V, MR>(at, q);
                for i in 0..N {
                    let weight = C::V::load(line.add(i * C::V::LEN).cast());
                    for (r, acc) in acc.iter_mut().enumerate() {
                        acc[i] = C::step(x[r], weight, acc[i]);
                    }
                }
            }
        }
        let columns = (N * C::V::LEN).min(rows.out.width().saturating_sub(first));
        // A copy, as in `kernel::tile`.
        for (r, acc) in { acc }.iter().enumerate().take(last + 1 - row) {
            let out = rows.out.row(row + r, first.min(rows.out.width()), columns);
            for (acc, out) in acc.iter().zip(out.chunks_mut(C::V::LEN)) {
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
