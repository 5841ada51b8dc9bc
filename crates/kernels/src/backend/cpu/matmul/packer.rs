//! Packs the matrices of a model into one allocation: those of small models would not fill huge
//! pages.
//!
//! A matrix is divided into blocks of rows, and each block has a home thread, which packs it and
//! later multiplies by it. In `grid`, the blocks of one thread are adjacent across all matrices.
//! So a thread is the first to touch its pages, which puts them on its NUMA node, and it reads them
//! in order for every token.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use half::bf16;

use super::packed;
use super::tasks::part;
use crate::backend::cpu::grid::packed::BlockLayout;
use crate::backend::cpu::scratch::{LINE, Scratch};
use crate::backend::cpu::{Cpu, expect_cpu_profile};
use crate::ops::packing::{
    MatrixSource, MatrixSpec, PACKED_WEIGHT, PackedElements, PackingBackend,
};
use crate::ops::{OpError, OperandFormat, Profile, host_slice};
use crate::tensor::{DType, Element, Tensor, ViewMut};

/// The packed matrices so far.
pub(super) struct HostPacker<'a> {
    cpu: &'a Cpu,
    specs: &'a [MatrixSpec],
    precision: Profile,
    words: Tensor,
    /// For each matrix, the words of each block. They ascend.
    blocks: Vec<Vec<Range<usize>>>,
}

impl<'a> HostPacker<'a> {
    pub fn new(cpu: &'a Cpu, specs: &'a [MatrixSpec], precision: Profile) -> Result<Self, OpError> {
        expect_cpu_profile(PACKED_WEIGHT, precision)?;
        let threads = cpu.threads();
        // The GEMM of `f32` needs each matrix in one piece.
        let regions = if precision.operand_format() == OperandFormat::Grid { threads } else { 1 };
        let mut blocks = vec![Vec::new(); specs.len()];
        let mut end = 0;
        for region in 0..regions {
            for (&spec, blocks) in specs.iter().zip(&mut blocks) {
                let division = RowBlocks::for_threads(spec.shape[0], precision, cpu);
                for block in part(0..division.count, 1, region, regions) {
                    let rows = division.rows(block).len();
                    let size = match precision.operand_format() {
                        OperandFormat::Grid => BlockLayout::new(cpu.level(), spec, rows).words(),
                        _ => packed::packed_words([rows, spec.shape[1]]),
                    };
                    blocks.push(end..end + size);
                    end += size;
                }
            }
        }
        let words = Tensor::try_zeros_in_huge_pages(DType::F32, &[end]);
        let words = words.ok_or_else(|| cpu.out_of_memory(DType::F32, &[end]))?;
        Ok(Self { cpu, specs, precision, words, blocks })
    }

    /// Calls `pack` with some rows of the matrix `index` at a time. It also gets the number of rows
    /// of their block, their first row in it, and the block's words.
    fn pack_rows<E: Element>(
        &mut self,
        index: usize,
        source: &MatrixSource<'_>,
        pack: impl Fn(&[E], usize, usize, &mut [f32]) + Sync,
    ) -> Result<(), OpError> {
        let [o, i] = self.specs[index].shape;
        let whole: &[E] = match source {
            MatrixSource::Tensor(tensor) => host_slice(PACKED_WEIGHT, tensor.view())?,
            MatrixSource::Rows(_) => &[],
        };
        if i == 0 {
            return Ok(());
        }
        let division = RowBlocks::new(o, self.precision, self.blocks[index].len());
        let blocks = split_ranges(self.words.host_mut(), &self.blocks[index]);
        let step = (READ_BYTES / (i * size_of::<E>())).max(1).next_multiple_of(packed::WIDTH);
        self.cpu.for_each_block(division.count, &|block| {
            let mut words = blocks[block].lock().unwrap_or_else(PoisonError::into_inner);
            let rows = division.rows(block);
            for first in rows.clone().step_by(step) {
                let count = step.min(rows.end - first);
                let mut scratch;
                let elements = if let MatrixSource::Rows(read) = source {
                    scratch = Scratch::take((count * i * size_of::<E>()).div_ceil(4));
                    let buffer = &mut bytemuck::cast_slice_mut(scratch.elements())[..count * i];
                    read(first, ViewMut::from_slice(buffer, &[count, i]));
                    &*buffer
                } else {
                    &whole[first * i..][..count * i]
                };
                pack(elements, rows.len(), first - rows.start, &mut words);
            }
        });
        Ok(())
    }
}

impl PackingBackend for HostPacker<'_> {
    fn pack(&mut self, index: usize, source: MatrixSource<'_>) -> Result<(), OpError> {
        let spec = self.specs[index];
        let level = self.cpu.level();
        if self.precision.operand_format() == OperandFormat::Grid {
            return self.pack_rows::<bf16>(index, &source, |rows, block_rows, first, words| {
                BlockLayout::new(level, spec, block_rows).pack(rows, first, words);
            });
        }
        let i = spec.shape[1];
        self.pack_rows::<f32>(index, &source, |rows, _, first, words| {
            packed::pack(rows, i, &mut words[first * i..]);
        })
    }

    fn finish(self: Box<Self>) -> Vec<PackedElements> {
        let tensor = Arc::new(self.words);
        let elements = |blocks| PackedElements { tensor: tensor.clone(), blocks, table: None };
        self.blocks.into_iter().map(elements).collect()
    }
}

/// The parts of `words` in the ascending `ranges`, for different threads.
fn split_ranges<'a>(
    mut words: &'a mut [f32],
    ranges: &[Range<usize>],
) -> Vec<Mutex<&'a mut [f32]>> {
    let mut parts = Vec::new();
    let mut end = 0;
    for range in ranges {
        let (part, rest) = words[range.start - end..].split_at_mut(range.len());
        parts.push(Mutex::new(part));
        words = rest;
        end = range.end;
    }
    parts
}

/// The division of a matrix's rows into nearly equal blocks of whole panels.
#[derive(Clone, Copy, Debug)]
pub(in crate::backend::cpu) struct RowBlocks {
    all_rows: usize,
    /// Blocks begin at multiples of this many rows.
    unit: usize,
    pub count: usize,
}

impl RowBlocks {
    /// `count` blocks, which must be a result of [`Self::for_threads`].
    pub fn new(all_rows: usize, precision: Profile, count: usize) -> Self {
        // A tile has two panels of `grid`. Splitting one pays only if the blocks are small.
        let is_small = precision.operand_format() == OperandFormat::Grid
            && all_rows < 4 * packed::WIDTH * count;
        Self { all_rows, unit: if is_small { LINE } else { packed::WIDTH }, count }
    }

    /// The same number of blocks for each thread, unless the matrix has too few panels.
    fn for_threads(all_rows: usize, precision: Profile, cpu: &Cpu) -> Self {
        let panel =
            if precision.operand_format() == OperandFormat::Grid { LINE } else { packed::WIDTH };
        let wanted = all_rows.div_ceil(cpu.launches.decode_block_rows);
        let wanted = wanted.next_multiple_of(cpu.threads());
        Self::new(all_rows, precision, wanted.min(all_rows.div_ceil(panel)))
    }

    /// The rows of a block. There is at least one.
    pub fn rows(self, block: usize) -> Range<usize> {
        part(0..self.all_rows, self.unit, block, self.count)
    }

    /// The block that has `row`.
    pub fn block_of(self, row: usize) -> usize {
        ((row / self.unit + 1) * self.count - 1) / self.all_rows.div_ceil(self.unit)
    }
}

impl Cpu {
    /// Runs `task` for each of `count` blocks, on its home thread if possible. A thread that has
    /// finished its own takes those of others, so none waits for a thread that is delayed.
    pub(in crate::backend::cpu) fn for_each_block(
        &self,
        count: usize,
        task: &(dyn Fn(usize) + Sync),
    ) {
        let taken = Vec::from_iter((0..count).map(|_| AtomicBool::new(false)));
        let take = |&block: &usize| {
            !taken[block].load(Ordering::Relaxed) && !taken[block].swap(true, Ordering::Relaxed)
        };
        self.parallel_for(count, &|_| {
            let thread = rayon::current_thread_index().unwrap_or(0) % self.threads();
            let home = part(0..count, 1, thread, self.threads());
            // The others are taken from the end, which their home threads reach last.
            let others = (0..home.start).rev().chain((home.end..count).rev());
            task(home.chain(others).find(take).expect("there are as many blocks as tasks"));
        });
    }
}

/// Rows are read in pieces of about this size, which stay in the L2 cache until they are packed.
const READ_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::cpu::SimdLevel;

    #[test]
    fn every_thread_gets_a_block_and_every_row_has_one() {
        for threads in [1, 2, 7, 64] {
            for rows in [1, 17, 130, 576, 1024, 3072, 49_153] {
                let cpu = Cpu::serial(SimdLevel::PORTABLE, threads);
                let blocks = RowBlocks::for_threads(rows, Profile::Grid, &cpu);
                assert!(blocks.count >= threads.min(rows.div_ceil(16)), "{blocks:?}");
                assert!((0..blocks.count).all(|block| !blocks.rows(block).is_empty()));
                assert!((0..rows).all(|row| blocks.rows(blocks.block_of(row)).contains(&row)));
            }
        }
    }
}
