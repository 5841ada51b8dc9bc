//! Weights that are packed once, for inference.
//!
//! A matrix consists of blocks of rows (see `matmul::packer`). In a block, the groups of k follow
//! each other, each with the panels of all its rows. The steps make a weight 0.8% larger than in
//! bf16. The panels of an embedding table are not rounded yet (see `table`).

use std::ops::Range;

use half::bf16;

use super::layout::OperandSide::{Left, Right};
use super::layout::{PANEL, PackedGroup, PanelRow, packed_words, panel_depth};
use super::matmul::{load_rows, store_rows, tiles};
use super::multiply::{Accumulators, multiply};
use super::pack::GridOperand;
use super::table;
use crate::backend::cpu::Cpu;
use crate::backend::cpu::level::SimdLevel;
use crate::backend::cpu::matmul::packer::RowBlocks;
use crate::backend::cpu::scratch::{LINE, ScratchArrays};
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::ops::matmul::{AccumulatorInit, GRID_GROUP};
use crate::ops::packing::{MatrixSpec, MatrixUsage, PackedWeight};
use crate::ops::{OpError, Profile, expect_shape, host_slice};

/// Where the panels of one block are.
#[derive(Clone, Copy)]
pub struct BlockLayout {
    level: SimdLevel,
    lines: usize,
    k: usize,
    is_table: bool,
}

impl BlockLayout {
    /// The layout of a block with `lines` of the rows of a matrix.
    pub fn new(level: SimdLevel, matrix: MatrixSpec, lines: usize) -> Self {
        Self { level, lines, k: matrix.shape[1], is_table: matrix.usage != MatrixUsage::Matmul }
    }

    /// The size of the block, in words.
    pub fn words(self) -> usize {
        let depth: usize = tiles(0..self.k, GRID_GROUP).map(|k| self.depth(k.len())).sum();
        self.lines.next_multiple_of(PANEL) * depth
    }

    /// Packs `rows` as the block's lines from `first` on, which is the start of a panel.
    pub fn pack(self, rows: &[bf16], first: usize, block: &mut [f32]) {
        let count = rows.len() / self.k;
        let rows = GridOperand::rows(rows, [count, self.k], self.k);
        for k in tiles(0..self.k, GRID_GROUP) {
            let to = &mut block[self.panels(first..first + count, &k)];
            let group = rows.part(0..count, k);
            if self.is_table {
                table::pack(self.level, &group, to.as_chunks_mut().0);
            } else {
                group.pack(self.level, Right, to);
            }
        }
    }

    /// The rows of a panel whose group has `k` elements.
    fn depth(self, k: usize) -> usize {
        if self.is_table { table::depth(k) } else { panel_depth(self.level, k) }
    }

    /// The words of the panels that have `lines`, in the group `k`.
    fn panels(self, lines: Range<usize>, k: &Range<usize>) -> Range<usize> {
        let group_words = self.lines.next_multiple_of(PANEL) * self.depth(GRID_GROUP);
        let group = k.start / GRID_GROUP * group_words;
        let panel = PANEL * self.depth(k.len());
        group + lines.start / PANEL * panel..group + lines.end.div_ceil(PANEL) * panel
    }
}

/// A packed matrix in host memory.
#[derive(Clone, Copy)]
pub struct PackedMatrix<'a> {
    level: SimdLevel,
    spec: MatrixSpec,
    words: &'a [f32],
    blocks: &'a [Range<usize>],
    division: RowBlocks,
}

/// One block of a [`PackedMatrix`].
struct PackedBlock<'a> {
    /// Its rows of the matrix.
    lines: Range<usize>,
    layout: BlockLayout,
    words: &'a [f32],
}

impl<'a> PackedMatrix<'a> {
    /// Fails if `weight` was packed by another device, or for another layout.
    pub fn new(
        what: &'static str,
        level: SimdLevel,
        weight: &'a PackedWeight,
    ) -> Result<Self, OpError> {
        let spec = MatrixSpec { shape: weight.shape(), usage: weight.usage() };
        let blocks = weight.blocks();
        let division = RowBlocks::new(spec.shape[0], Profile::Grid, blocks.len());
        let words = host_slice(what, weight.elements())?;
        let this = Self { level, spec, words, blocks, division };
        if let Some(first) = blocks.first() {
            expect_shape(what, &[first.len()], &[this.block(0).layout.words()])?;
        }
        Ok(this)
    }

    /// Its rows, which are the columns of a product.
    pub fn lines(&self) -> usize {
        self.spec.shape[0]
    }

    /// Widens a row of an embedding table into `out`.
    pub fn copy_row(&self, row: usize, out: &mut [f32]) {
        let block = self.block(self.division.block_of(row));
        for k in tiles(0..out.len(), GRID_GROUP) {
            table::copy_line(block.panels(row..row + 1, &k), row % PANEL, &mut out[k]);
        }
    }

    /// The group `k` of `lines`, which begin with a panel. It is assembled in `scratch`, for which
    /// `packed_words` suffice, unless one block has it as it is.
    pub(super) fn group<'b>(
        &'b self,
        lines: Range<usize>,
        k: Range<usize>,
        scratch: &'b mut [f32],
    ) -> PackedGroup<'b> {
        let level = self.level;
        let [first, last] = [lines.start, lines.end - 1].map(|it| self.division.block_of(it));
        if first == last && self.spec.usage == MatrixUsage::Matmul {
            let words = self.block(first).panels(lines.clone(), &k);
            let depth = panel_depth(level, k.len());
            return PackedGroup { words, lines: lines.len(), depth, side: Right };
        }
        PackedGroup::new(level, Right, [lines.len(), k.len()], scratch, |to, depth| {
            for block in (first..=last).map(|block| self.block(block)) {
                let own = block.lines.start.max(lines.start)..block.lines.end.min(lines.end);
                let to = &mut to[(own.start - lines.start) / PANEL * depth..];
                let from = block.panels(own, &k);
                if block.layout.is_table {
                    table::round(level, from, k.len(), to);
                } else {
                    to[..from.len()].copy_from_slice(from);
                }
            }
        })
    }

    /// `out = start + a · selfᵀ` for a few rows. That is bound by memory, so each thread
    /// streams the blocks that it has packed.
    pub(super) fn multiply_few_rows(
        &self,
        cpu: &Cpu,
        a: GridOperand<'_, bf16>,
        out: &mut [bf16],
        start: AccumulatorInit,
    ) {
        if a.k == 0 && start == AccumulatorInit::Zero || out.is_empty() {
            return out.fill(bf16::ZERO);
        }
        let out = SharedMatrix::new(out, self.lines());
        cpu.for_each_block(self.division.count, &|block| {
            let columns = self.division.rows(block);
            let stride = columns.len().next_multiple_of(TABLE_LINES) + LINE;
            let sizes = [a.lines, TABLE_LINES].map(|lines| packed_words(lines, GRID_GROUP));
            let mut arrays = ScratchArrays::default();
            // The spare row lets accumulators begin at any column.
            let [a_words, b_words, sums] =
                arrays.split([sizes[0], sizes[1], (a.lines + 1) * stride]);
            let is_table = self.spec.usage != MatrixUsage::Matmul;
            let step = if is_table { TABLE_LINES } else { columns.len() };
            if start == AccumulatorInit::Existing {
                // SAFETY: no other task has these columns.
                unsafe { load_rows(self.level, sums, stride, &out, 0..a.lines, &columns) };
            }
            for k in tiles(0..a.k, GRID_GROUP) {
                let start = if k.start == 0 { start } else { AccumulatorInit::Existing };
                let left = a.part(0..a.lines, k.clone()).pack(self.level, Left, a_words);
                for first in columns.clone().step_by(step) {
                    let right =
                        self.group(first..columns.end.min(first + step), k.clone(), b_words);
                    let to = Accumulators::new(&mut sums[first - columns.start..], stride);
                    multiply(self.level, left, right, to, start);
                }
            }
            // SAFETY: no other task has these columns.
            unsafe { store_rows(self.level, sums, stride, &out, 0..a.lines, &columns) };
        });
    }

    fn block(&self, block: usize) -> PackedBlock<'a> {
        let lines = self.division.rows(block);
        let layout = BlockLayout::new(self.level, self.spec, lines.len());
        PackedBlock { lines, layout, words: &self.words[self.blocks[block].clone()] }
    }
}

impl<'a> PackedBlock<'a> {
    /// The panels that have these rows of the matrix, in the group `k`.
    fn panels(&self, lines: Range<usize>, k: &Range<usize>) -> &'a [PanelRow] {
        let first = self.lines.start;
        self.words[self.layout.panels(lines.start - first..lines.end - first, k)].as_chunks().0
    }
}

/// Lines of a table that are rounded at a time: one tile, which stays in the L1 cache.
const TABLE_LINES: usize = 2 * PANEL;
