//! The layout of a rounded group of k.
//!
//! A *line* is a row or a column along k. A *panel* has 16 lines, one in each lane: first their
//! steps, then their integers in pairs of i16, padded with zeros.
//!
//! With AMX or `bfmmla` a panel has no steps, and its pairs are the rounded values in bf16. A left
//! operand is then rearranged: for AMX, every 16 rows are a tile, which is transposed; for
//! `bfmmla`, every two rows are interleaved.

use std::ops::Range;

use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::math::ROUND;

/// One rounded group of k, for all lines of an operand.
#[derive(Clone, Copy)]
pub(super) struct PackedGroup<'a> {
    /// `(panels, depth)`.
    pub words: &'a [PanelRow],
    pub lines: usize,
    /// See [`panel_depth`].
    pub depth: usize,
    pub side: OperandSide,
}

/// Whether the lines of an operand become the rows or the columns of a product.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OperandSide {
    Left,
    Right,
}

/// A word for each line of a panel.
pub(super) type PanelRow = [f32; PANEL];

/// The rows of a panel with `k` elements in each line.
pub(super) fn panel_depth(level: SimdLevel, k: usize) -> usize {
    let pairs = k.div_ceil(2);
    first_pair(level) + pairs.next_multiple_of(if level.has_amx() { PANEL } else { UNROLL })
}

/// The row of a panel that has its first pair.
#[inline(always)]
pub(super) fn first_pair(level: SimdLevel) -> usize {
    usize::from(!level.has_bf16_panels())
}

/// Enough words for a [`PackedGroup`] at any level.
pub(super) fn packed_words(lines: usize, k: usize) -> usize {
    lines.next_multiple_of(PANEL) * (1 + k.div_ceil(2).next_multiple_of(PANEL))
}

impl<'a> PackedGroup<'a> {
    /// A group in `to`. `fill` gets its panels and their depth, and writes a right operand.
    pub fn new(
        level: SimdLevel,
        side: OperandSide,
        [lines, k]: [usize; 2],
        to: &'a mut [f32],
        fill: impl FnOnce(&mut [PanelRow], usize),
    ) -> Self {
        let depth = panel_depth(level, k);
        let words = &mut to.as_chunks_mut().0[..lines.div_ceil(PANEL) * depth];
        fill(words, depth);
        if level.has_amx() && side == OperandSide::Left {
            at_level!(level, transpose_tiles(words: &mut [PanelRow]));
        }
        #[cfg(target_arch = "aarch64")]
        if level.has_bfmmla() && side == OperandSide::Left {
            super::bfmmla::interleave_rows(words);
        }
        Self { words, lines, depth, side }
    }

    /// The panel that has `line`.
    #[inline(always)]
    pub fn panel(&self, line: usize) -> &'a [PanelRow] {
        &self.words[line / PANEL * self.depth..][..self.depth]
    }

    /// Some of its lines, from the start of a panel.
    pub fn part(self, lines: Range<usize>) -> Self {
        assert!(lines.start.is_multiple_of(PANEL) && lines.end <= self.lines, "whole panels");
        Self { words: &self.words[lines.start / PANEL * self.depth..], lines: lines.len(), ..self }
    }
}

/// Writes a vector of lines to their panel.
pub(super) struct PanelWriter<'a, V> {
    /// A row for each pair, including the padding.
    pairs: &'a mut [PanelRow],
    lane: usize,
    steps: V,
    is_bf16: bool,
}

impl<'a, V: Lanes> PanelWriter<'a, V> {
    /// Starts the lines from `lane` on, which have these `steps`.
    ///
    /// # Safety
    /// `V`'s instruction set is available, and `lane + V::LEN <= PANEL`.
    #[inline(always)]
    pub unsafe fn new(level: SimdLevel, panel: &'a mut [PanelRow], lane: usize, steps: V) -> Self {
        if level.has_bf16_panels() {
            return Self { pairs: panel, lane, steps, is_bf16: true };
        }
        // SAFETY: by this function's contract.
        unsafe { steps.store(panel[0].as_mut_ptr().add(lane)) };
        Self { pairs: &mut panel[1..], lane, steps, is_bf16: false }
    }

    /// The two bf16 values that were copied to the place of pair `index`, to be rounded there.
    #[inline(always)]
    pub fn read(&self, index: usize, odd_mask: V) -> [V; 2] {
        // SAFETY: by the contract of `new`.
        unsafe { V::load_pairs(self.pairs[index].as_ptr().add(self.lane).cast(), odd_mask) }
    }

    /// Writes pair `index`, given as integers plus [`ROUND`]. A NaN counts as some finite integer.
    #[inline(always)]
    pub fn write(&mut self, index: usize, pair: [V; 2]) {
        if self.is_bf16 {
            self.write_as::<true>(index, pair);
        } else {
            self.write_as::<false>(index, pair);
        }
    }

    /// [`Self::write`] without its branch, for hot loops. `BF16` is whether the level has bf16
    /// panels.
    #[inline(always)]
    pub fn write_as<const BF16: bool>(&mut self, index: usize, mut pair: [V; 2]) {
        // SAFETY: by the contract of `new`.
        unsafe {
            let to = self.pairs[index].as_mut_ptr().add(self.lane);
            if !BF16 {
                return V::pair_i16(pair[0], pair[1]).store(to);
            }
            for x in &mut pair {
                *x = x.sub(V::splat(ROUND)).max(V::splat(LOWEST_INTEGER)).mul(self.steps);
            }
            V::store_pairs(pair[0], pair[1], to.cast());
        }
    }

    /// Writes zeros from pair `first` on.
    #[inline(always)]
    pub fn pad(self, first: usize) {
        for row in &mut self.pairs[first..] {
            row[self.lane..][..V::LEN].fill(0.0);
        }
    }
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn transpose_tiles<V: Lanes>(words: &mut [PanelRow]) {
    for tile in words.as_chunks_mut::<PANEL>().0 {
        let copy = *tile;
        for i in 0..PANEL / V::LEN {
            for j in 0..PANEL / V::LEN {
                let from = copy.as_flattened()[(i * PANEL + j) * V::LEN..].as_ptr();
                let to = tile.as_flattened_mut()[(j * PANEL + i) * V::LEN..].as_mut_ptr();
                // SAFETY: squares within both tiles; the rest is this function's contract.
                unsafe { V::transpose(from, PANEL, (V::LEN, V::LEN), to, PANEL) };
            }
        }
    }
}

/// Lines of a panel: the lanes of the widest vector, and the side of an AMX tile in words.
pub(super) const PANEL: usize = 16;
/// The pairs of a panel are a multiple of this, so that a kernel can take as many at once.
pub(super) const UNROLL: usize = 2;
/// No integer of a rounded group is lower.
const LOWEST_INTEGER: f32 = -4096.0;
