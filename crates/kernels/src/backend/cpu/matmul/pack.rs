//! Operand packing for matmuls and attention. The source is always read in memory order.

use std::ops::Range;

use super::chain::{Chain, ChainKind, with_chain};
use super::prefetch::Prefetcher;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::scratch::{LINE, Scratch};

/// An operand as *lines* of k elements: one per output row (left operand) or column (right).
#[derive(Clone, Copy)]
pub(in crate::backend::cpu) struct Operand<'a> {
    /// Begins with the first element of the first line.
    data: &'a [f32],
    lines: usize,
    k: usize,
    k_is_adjacent: bool,
    /// Distance between the rows in which it is stored.
    stride: usize,
}

/// Panel layout. A panel interleaves its lines: word `p` of line `i` is at `p * width + i`.
#[derive(Clone, Copy)]
pub(in crate::backend::cpu) struct PanelLayout {
    /// Lines of a panel.
    pub width: usize,
    /// Distance between panels.
    pub stride: usize,
}

impl PanelLayout {
    /// Panels of `width` lines with `words` words, one after the other.
    pub const fn new(width: usize, words: usize) -> Self {
        // Whole vectors are written, so the last one may need more space.
        Self { width, stride: (width * words).next_multiple_of(LINE) + LINE }
    }
}

impl<'a> Operand<'a> {
    /// An operand that is stored as `(lines, k)`, with rows that are `stride` apart.
    pub fn lines_by_k(data: &'a [f32], [lines, k]: [usize; 2], stride: usize) -> Self {
        assert!(lines * k == 0 || data.len() >= (lines - 1) * stride + k, "size of a factor");
        Self { data, lines, k, k_is_adjacent: true, stride }
    }

    /// An operand that is stored as `(k, lines)`, with rows that are `stride` apart.
    pub fn k_by_lines(data: &'a [f32], [k, lines]: [usize; 2], stride: usize) -> Self {
        Self::lines_by_k(data, [k, lines], stride).transposed()
    }

    pub fn lines(self) -> usize {
        self.lines
    }

    /// Elements of a line.
    pub fn k(self) -> usize {
        self.k
    }

    /// Whether it is stored as `(lines, k)`, else as `(k, lines)`.
    pub fn k_is_adjacent(self) -> bool {
        self.k_is_adjacent
    }

    /// The transposed view.
    pub fn transposed(self) -> Self {
        Self { lines: self.k, k: self.lines, k_is_adjacent: !self.k_is_adjacent, ..self }
    }

    /// Some elements of some lines. Neither range is empty.
    pub fn part(self, lines: Range<usize>, k: Range<usize>) -> Self {
        assert!(lines.end <= self.lines && k.end <= self.k, "part of a factor");
        let (row, column) =
            if self.k_is_adjacent { (lines.start, k.start) } else { (k.start, lines.start) };
        let data = &self.data[row * self.stride + column..];
        Self { data, lines: lines.len(), k: k.len(), ..self }
    }

    /// Whether both are the same view of the same memory.
    pub fn is_same(self, other: Self) -> bool {
        std::ptr::eq(self.data, other.data)
            && (self.lines, self.k_is_adjacent) == (other.lines, other.k_is_adjacent)
    }

    /// Spreads prefetches of its elements over this many calls of [`Prefetcher::advance`].
    pub fn prefetcher(self, turns: usize) -> Prefetcher {
        let shape = if self.k_is_adjacent { [self.lines, self.k] } else { [self.k, self.lines] };
        Prefetcher::new(self.data.as_ptr(), shape, self.stride, turns)
    }

    /// Writes the words of each line to a row of `to`. Rows are `stride` apart, and have space for
    /// whole vectors of 16. `k_is_adjacent` must hold.
    pub fn pack_rows(self, kind: ChainKind, to: &mut [f32], stride: usize) {
        let (from, words) = (self, kind.words(self.k));
        assert!(self.k_is_adjacent && stride >= words.next_multiple_of(LINE), "packed rows");
        assert!(to.len() >= self.lines * stride, "packed rows");
        with_chain!(kind, rows(from: Operand<'_>, to: &mut [f32], stride: usize));
    }

    /// Packs the lines into panels, zero-padding the last. If `k_is_adjacent`, the width must be a
    /// multiple of the vector width.
    pub fn pack_panels(self, kind: ChainKind, to: &mut [f32], layout: PanelLayout) {
        let (from, words) = (self, kind.words(self.k));
        assert!(layout.stride >= PanelLayout::new(layout.width, words).stride, "a panel");
        assert!(to.len() >= self.lines.div_ceil(layout.width) * layout.stride, "panels");
        if self.k_is_adjacent {
            with_chain!(kind, transpose(
                from: Operand<'_>, words: usize, to: &mut [f32], layout: PanelLayout
            ));
        } else {
            with_chain!(kind, interleave(
                from: Operand<'_>, words: usize, to: &mut [f32], layout: PanelLayout
            ));
        }
    }
}

/// # Safety
/// The requirements of `C`, and what [`Operand::pack_rows`] asserts.
#[inline(always)]
unsafe fn rows<C: Chain>(from: Operand<'_>, to: &mut [f32], stride: usize) {
    let at_once = C::V::LEN * C::PER_WORD;
    let ahead = (AHEAD / from.k.max(1) + 1) * from.stride;
    for line in 0..from.lines {
        // SAFETY: the elements of a line, and whole vectors of its row. The zero that completes a
        // pair is in the last one.
        unsafe {
            let mut at = from.data.as_ptr().wrapping_add(line * from.stride);
            let mut to = to.as_mut_ptr().add(line * stride);
            for _ in 0..from.k / at_once {
                for i in 0..C::PER_WORD {
                    C::V::prefetch(at.wrapping_add(ahead + i * LINE));
                }
                C::along_k(at, at_once).store(to);
                (at, to) = (at.add(at_once), to.add(C::V::LEN));
            }
            if !from.k.is_multiple_of(at_once) {
                C::along_k(at, from.k % at_once).store(to);
            }
        }
    }
}

/// Panels from `(lines, k)`: stages a few lines at a time in L1, then transposes them.
///
/// # Safety
/// The requirements of `C`, and what [`Operand::pack_panels`] asserts.
#[inline(always)]
unsafe fn transpose<C: Chain>(
    from: Operand<'_>,
    words: usize,
    to: &mut [f32],
    layout: PanelLayout,
) {
    let (len, width, stride) = (C::V::LEN, layout.width, words.next_multiple_of(LINE) + LINE);
    assert!(width.is_multiple_of(len), "whole vectors");
    let mut scratch = Scratch::take(len * stride);
    let block = &mut scratch.elements()[..len * stride];
    for first in (0..from.lines.next_multiple_of(width)).step_by(len) {
        let lines = len.min(from.lines.saturating_sub(first));
        // SAFETY: `block` has `len` rows with whole vectors, and the panel has `words` rows with
        // `len` lines from here on. Vectors of f32 keep all bits when they are only moved.
        unsafe {
            if lines > 0 {
                rows::<C>(from.part(first..first + lines, 0..from.k), block, stride);
            }
            let to = to.as_mut_ptr().add(first / width * layout.stride + first % width);
            for p in (0..words).step_by(len) {
                let (from, to) = (block.as_ptr().add(p), to.add(p * width));
                if lines == len && p + len <= words {
                    C::V::transpose(from, stride, (len, len), to, width);
                } else {
                    C::V::transpose(from, stride, (lines, len.min(words - p)), to, width);
                }
            }
        }
    }
}

/// Panels from `(k, lines)`.
///
/// # Safety
/// The requirements of `C`, and what [`Operand::pack_panels`] asserts.
#[inline(always)]
unsafe fn interleave<C: Chain>(
    from: Operand<'_>,
    words: usize,
    to: &mut [f32],
    layout: PanelLayout,
) {
    let (len, width) = (C::V::LEN, layout.width);
    let ahead = (AHEAD / from.lines.max(1) + C::PER_WORD) * from.stride;
    let (panels, vectors) = (from.lines.div_ceil(width), width.div_ceil(len));
    // Panels that need no padding. A vector may be wider than its panel.
    let whole = (from.lines + width).saturating_sub(vectors * len) / width;
    for p in 0..words {
        let k = p * C::PER_WORD;
        let row = from.data.as_ptr().wrapping_add(k * from.stride);
        let next = (k + C::PER_WORD <= from.k).then_some(from.stride);
        let whole = if next.is_some() && vectors <= 2 { whole } else { 0 };
        // SAFETY: only elements that exist are read. A vector that ends after the width of its
        // panel is overwritten because `p` ascends, and the layout has space for the last one.
        unsafe {
            let to = to.as_mut_ptr().add(p * width);
            for panel in 0..whole {
                let (at, to) = (row.add(panel * width), to.add(panel * layout.stride));
                for line in [0, len] {
                    if line < width {
                        for i in 0..C::PER_WORD {
                            C::V::prefetch(at.wrapping_add(line + ahead + i * from.stride));
                        }
                        C::across_k(at.add(line), len, Some(from.stride)).store(to.add(line));
                    }
                }
            }
            // The word after an odd number of elements is zero.
            let lines = if k < from.k { from.lines } else { 0 };
            for panel in whole..panels {
                for line in (0..width).step_by(len) {
                    let first = panel * width + line;
                    let x = match lines.saturating_sub(first) {
                        0 => C::V::splat(0.0),
                        rest => C::across_k(row.add(first), rest.min(len), next),
                    };
                    x.store(to.add(panel * layout.stride + line));
                }
            }
        }
    }
}

/// Prefetch distance in elements. The hardware prefetcher misses the next row of a submatrix.
const AHEAD: usize = 768;
