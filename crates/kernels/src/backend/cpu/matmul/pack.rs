//! Operand packing for matmuls and attention. The source is always read in memory order.

use std::ops::Range;

use super::prefetch::Prefetcher;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::scratch::{LINE, Scratch};

/// An operand as *lines* of k elements: one per output row (left operand) or column (right).
#[derive(Clone, Copy)]
pub(in crate::backend::cpu) struct Operand<'a> {
    /// Begins with the first element of the first line.
    data: &'a [f32],
    lines: usize,
    k: usize,
    k_is_adjacent: bool,
    /// Row stride in the source.
    stride: usize,
}

/// Panel layout. A panel interleaves its lines: word `p` of line `i` is at `p * width + i`.
#[derive(Clone, Copy)]
pub(in crate::backend::cpu) struct PanelLayout {
    /// Lines of a panel.
    pub width: usize,
    /// Panel stride.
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
    pub fn pack_rows(self, level: SimdLevel, to: &mut [f32], stride: usize) {
        let from = self;
        assert!(self.k_is_adjacent && stride >= self.k.next_multiple_of(LINE), "packed rows");
        assert!(to.len() >= self.lines * stride, "packed rows");
        at_level!(level, rows(from: Operand<'_>, to: &mut [f32], stride: usize));
    }

    /// Packs the lines into panels, zero-padding the last. If `k_is_adjacent`, the width must be a
    /// multiple of the vector width.
    pub fn pack_panels(self, level: SimdLevel, to: &mut [f32], layout: PanelLayout) {
        let from = self;
        assert!(layout.stride >= PanelLayout::new(layout.width, self.k).stride, "a panel");
        assert!(to.len() >= self.lines.div_ceil(layout.width) * layout.stride, "panels");
        if self.k_is_adjacent {
            at_level!(level, transpose(from: Operand<'_>, to: &mut [f32], layout: PanelLayout));
        } else {
            at_level!(level, interleave(from: Operand<'_>, to: &mut [f32], layout: PanelLayout));
        }
    }
}

/// # Safety
/// `V`'s instruction set is available, and what [`Operand::pack_rows`] asserts.
#[inline(always)]
unsafe fn rows<V: Lanes>(from: Operand<'_>, to: &mut [f32], stride: usize) {
    let ahead = (AHEAD / from.k.max(1) + 1) * from.stride;
    for line in 0..from.lines {
        // SAFETY: the elements of a line, and whole vectors of its row.
        unsafe {
            let mut at = from.data.as_ptr().wrapping_add(line * from.stride);
            let mut to = to.as_mut_ptr().add(line * stride);
            for _ in 0..from.k / V::LEN {
                V::prefetch(at.wrapping_add(ahead));
                V::load(at).store(to);
                at = at.add(V::LEN);
                to = to.add(V::LEN);
            }
            if !from.k.is_multiple_of(V::LEN) {
                V::load_first(at, from.k % V::LEN).store(to);
            }
        }
    }
}

/// Panels from `(lines, k)`: stages a few lines at a time in L1, then transposes them.
///
/// # Safety
/// `V`'s instruction set is available, and what [`Operand::pack_panels`] asserts.
#[inline(always)]
unsafe fn transpose<V: Lanes>(from: Operand<'_>, to: &mut [f32], layout: PanelLayout) {
    let len = V::LEN;
    let width = layout.width;
    let words = from.k;
    let stride = words.next_multiple_of(LINE) + LINE;
    assert!(width.is_multiple_of(len), "whole vectors");
    let mut scratch = Scratch::take(len * stride);
    let block = &mut scratch.elements()[..len * stride];
    for first in (0..from.lines.next_multiple_of(width)).step_by(len) {
        let lines = len.min(from.lines.saturating_sub(first));
        // SAFETY: `block` has `len` rows with whole vectors, and the panel has `words` rows with
        // `len` lines from here on. Vectors of f32 keep all bits when they are only moved.
        unsafe {
            if lines > 0 {
                rows::<V>(from.part(first..first + lines, 0..from.k), block, stride);
            }
            let to = to.as_mut_ptr().add(first / width * layout.stride + first % width);
            for p in (0..words).step_by(len) {
                let from = block.as_ptr().add(p);
                let to = to.add(p * width);
                if lines == len && p + len <= words {
                    V::transpose(from, stride, (len, len), to, width);
                } else {
                    V::transpose(from, stride, (lines, len.min(words - p)), to, width);
                }
            }
        }
    }
}

/// Panels from `(k, lines)`.
///
/// # Safety
/// `V`'s instruction set is available, and what [`Operand::pack_panels`] asserts.
#[inline(always)]
unsafe fn interleave<V: Lanes>(from: Operand<'_>, to: &mut [f32], layout: PanelLayout) {
    let len = V::LEN;
    let width = layout.width;
    let ahead = (AHEAD / from.lines.max(1) + 1) * from.stride;
    let panels = from.lines.div_ceil(width);
    let vectors = width.div_ceil(len);
    // Panels that need no padding. A vector may be wider than its panel.
    let whole = (from.lines + width).saturating_sub(vectors * len) / width;
    let whole = if vectors <= 2 { whole } else { 0 };
    for p in 0..from.k {
        let row = from.data.as_ptr().wrapping_add(p * from.stride);
        // SAFETY: only elements that exist are read. A vector that ends after the width of its
        // panel is overwritten because `p` ascends, and the layout has space for the last one.
        unsafe {
            let to = to.as_mut_ptr().add(p * width);
            for panel in 0..whole {
                let at = row.add(panel * width);
                let to = to.add(panel * layout.stride);
                for line in [0, len] {
                    if line < width {
                        V::prefetch(at.wrapping_add(line + ahead));
                        V::load(at.add(line)).store(to.add(line));
                    }
                }
            }
            for panel in whole..panels {
                for line in (0..width).step_by(len) {
                    let first = panel * width + line;
                    let x = match from.lines.saturating_sub(first) {
                        0 => V::splat(0.0),
                        rest if rest < len => V::load_first(row.add(first), rest),
                        _ => V::load(row.add(first)),
                    };
                    x.store(to.add(panel * layout.stride + line));
                }
            }
        }
    }
}

/// Prefetch distance in elements. The hardware prefetcher misses the next row of a submatrix.
const AHEAD: usize = 768;
