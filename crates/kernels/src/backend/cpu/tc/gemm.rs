//! Cache blocking and task partitioning for GEMM. They do not affect results.

use half::bf16;
use rayon::prelude::*;

use super::fields::{panel_fields, row_fields};
use super::kernel::{Chains, Left, Right};
use super::lanes::TensorCoreLanes;
use super::{K_STEP, pack};
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::scratch::Scratch;
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::backend::cpu::split::parallel_for;
use crate::ops::TensorCore;

/// One operand, as rows (of outputs) by k.
#[derive(Clone, Copy)]
pub(super) struct Operand<'a> {
    data: &'a [bf16],
    /// Stride between two rows of outputs.
    row_stride: usize,
    /// Stride between two elements of k.
    k_stride: usize,
}

impl<'a> Operand<'a> {
    /// An operand that is stored as `(rows, k)`.
    pub fn rows_by_k(data: &'a [bf16], k: usize) -> Self {
        Self { data, row_stride: k, k_stride: 1 }
    }

    /// An operand that is stored as `(k, rows)`.
    pub fn k_by_rows(data: &'a [bf16], rows: usize) -> Self {
        Self { data, row_stride: 1, k_stride: rows }
    }
}

/// The output of a matmul.
pub(super) enum Output<'a> {
    /// Rounded to bf16.
    Bf16(SharedMatrix<'a, bf16>),
    /// In f32. If the flag is true, the result is added to the old value.
    F32(SharedMatrix<'a>, bool),
}

impl<'a> Output<'a> {
    /// An output with rows of `width` bf16 values, overwritten.
    pub fn bf16(data: &'a mut [bf16], width: usize) -> Self {
        Self::Bf16(SharedMatrix::new(data, width))
    }

    /// An output with rows of `width` f32 values. If `add`, it is added to, else overwritten.
    pub fn f32(data: &'a mut [f32], width: usize, add: bool) -> Self {
        Self::F32(SharedMatrix::new(data, width), add)
    }

    /// Rows and columns.
    fn extents(&self) -> (usize, usize) {
        match self {
            Self::Bf16(out) => (out.rows(), out.width()),
            Self::F32(out, _) => (out.rows(), out.width()),
        }
    }
}

/// `out(M, N) = a(M, k) · b(N, k)ᵀ`. Each output is one chain.
pub(super) struct Gemm<'a> {
    pub core: TensorCore,
    pub a: Operand<'a>,
    pub b: Operand<'a>,
    pub k: usize,
}

/// Some packed rows of the left operand.
struct Rows<'a> {
    gemm: &'a Gemm<'a>,
    first: usize,
    count: usize,
    /// `(blocks, count, DEPTH)`.
    data: &'a [f32],
    /// The exponent fields, in the same order.
    fields: &'a [u32],
    /// `(blocks, count)`.
    largest: &'a [u32],
}

/// Memory of a thread for a block of k of one panel.
struct Panel<'a> {
    /// `(DEPTH, 2·LEN)`.
    data: &'a mut [f32],
    /// `(DEPTH, LEN)`.
    fields: &'a mut [u32],
}

impl Gemm<'_> {
    /// Computes all of `out` on the current rayon pool.
    pub fn run(&self, level: SimdLevel, out: &Output<'_>) {
        let (m, n) = out.extents();
        if m == 0 || n == 0 {
            return;
        }
        // An empty sum is computed as one group of zeros, which gives +0.
        let blocks = self.k.div_ceil(DEPTH).max(1);
        let at_once = (PACKED_ELEMENTS / (blocks * DEPTH)).clamp(MIN_ROWS, MAX_ROWS).min(m);
        let width = 2 * level.lanes();
        let mut scratch = Scratch::take(blocks * at_once * (2 * DEPTH + 1));
        for first in (0..m).step_by(at_once) {
            let count = at_once.min(m - first);
            let (data, rest) = scratch.elements().split_at_mut(blocks * count * DEPTH);
            let (fields, rest) = words(rest).split_at_mut(blocks * count * DEPTH);
            let largest = &mut rest[..blocks * count];
            self.pack_rows(level, (first, count), data, fields, largest);
            let rows = Rows { gemm: self, first, count, data, fields, largest };
            let panels = n.div_ceil(width);
            let tasks = panels.min(TASKS_PER_THREAD * rayon::current_num_threads());
            // Split rows only if there are few columns, because each part repacks the panels.
            let cuts = match rayon::current_num_threads() {
                1 => 1,
                threads => (2 * threads).div_ceil(tasks).min(count.div_ceil(MIN_ROWS)),
            };
            parallel_for(tasks * cuts, &|task| {
                let part = |i: usize, of: usize, all: usize| i * all / of..(i + 1) * all / of;
                let panels = part(task / cuts, tasks, panels);
                let range = part(task % cuts, cuts, count);
                rows.multiply(level, panels, range, out);
            });
        }
    }

    fn pack_rows(
        &self,
        level: SimdLevel,
        (first, count): (usize, usize),
        data: &mut [f32],
        fields: &mut [u32],
        largest: &mut [u32],
    ) {
        let some = count.div_ceil(4 * rayon::current_num_threads()).next_multiple_of(MIN_ROWS);
        let blocks = data.par_chunks_mut(count * DEPTH).zip(fields.par_chunks_mut(count * DEPTH));
        let blocks = blocks.zip(largest.par_chunks_mut(count)).enumerate();
        blocks.for_each(|(block, ((data, fields), largest))| {
            let parts = data.par_chunks_mut(some * DEPTH).zip(fields.par_chunks_mut(some * DEPTH));
            let parts = parts.zip(largest.par_chunks_mut(some)).enumerate();
            parts.for_each(|(i, ((data, fields), largest))| {
                let gemm = self;
                let row = first + i * some;
                let k = block * DEPTH;
                at_level!(level, pack_left(
                    gemm: &Gemm<'_>,
                    row: usize,
                    k: usize,
                    data: &mut [f32],
                    fields: &mut [u32],
                    largest: &mut [u32],
                ));
            });
        });
    }

    /// Length of a block of k, without and with the last group's zero padding.
    fn block(&self, k: usize) -> (usize, usize) {
        let count = self.k.saturating_sub(k).min(DEPTH);
        (count, count.next_multiple_of(K_STEP).max(K_STEP))
    }
}

impl Rows<'_> {
    /// Runs a task. One block of k after the other, so that its rows stay in the L2 cache.
    fn multiply(
        &self,
        level: SimdLevel,
        panels: std::ops::Range<usize>,
        rows: std::ops::Range<usize>,
        out: &Output<'_>,
    ) {
        let width = 2 * level.lanes();
        let size = width * rows.len();
        let at_once = (MAX_SUMS / size).max(1);
        let mut scratch = Scratch::take(2 * width * DEPTH + at_once.min(panels.len()) * size);
        let (data, rest) = scratch.elements().split_at_mut(width * DEPTH);
        let (fields, sums) = rest.split_at_mut(width * DEPTH);
        let panel = &mut Panel { data, fields: words(fields) };
        let this = self;
        for first in panels.clone().step_by(at_once) {
            let panels = first..panels.end.min(first + at_once);
            for block in 0..self.gemm.k.div_ceil(DEPTH).max(1) {
                for (i, sums) in panels.clone().zip(sums.chunks_exact_mut(size)) {
                    let at = (block, i);
                    let rows = rows.clone();
                    at_level!(level, multiply_block(
                        level: SimdLevel,
                        this: &Rows<'_>,
                        at: (usize, usize),
                        rows: std::ops::Range<usize>,
                        panel: &mut Panel<'_>,
                        sums: &mut [f32],
                        out: &Output<'_>,
                    ));
                }
            }
            for (i, sums) in panels.zip(sums.chunks_exact(size)) {
                let rows = self.first + rows.start..self.first + rows.end;
                at_level!(level, write(
                    i: usize, rows: std::ops::Range<usize>, sums: &[f32], out: &Output<'_>
                ));
            }
        }
    }
}

/// Continues the chains of some rows and a panel with a block of k. `sums` is `(rows, 2·LEN)`.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn multiply_block<V: TensorCoreLanes>(
    level: SimdLevel,
    rows: &Rows<'_>,
    (block, index): (usize, usize),
    range: std::ops::Range<usize>,
    panel: &mut Panel<'_>,
    sums: &mut [f32],
    out: &Output<'_>,
) {
    let Rows { gemm, count, .. } = rows;
    let width = 2 * V::LEN;
    let columns = width.min(out.extents().1 - index * width);
    let (_, k) = gemm.block(block * DEPTH);
    // SAFETY: as this function.
    let largest = unsafe {
        pack_panel::<V>(gemm, (index * width, columns), block * DEPTH, panel.data);
        panel_fields::<V>(panel.data.as_ptr(), panel.fields.as_mut_ptr(), k)
    };
    let at = (block * count + range.start) * DEPTH;
    let left = Left {
        data: &rows.data[at..],
        fields: &rows.fields[at..],
        stride: DEPTH,
        largest: &rows.largest[block * count..][range],
    };
    let right = Right { data: panel.data, fields: panel.fields, largest };
    Chains { core: gemm.core, left, right, k, load: block > 0 }.run(level, sums, width);
}

/// Writes the sums `(rows, 2·LEN)` of a panel.
///
/// # Safety
/// `V`'s instruction set is available; no other task has these rows and columns.
#[inline(always)]
unsafe fn write<V: Lanes>(
    index: usize,
    rows: std::ops::Range<usize>,
    sums: &[f32],
    out: &Output<'_>,
) {
    let width = 2 * V::LEN;
    let columns = width.min(out.extents().1 - index * width);
    for (row, sums) in rows.zip(sums.chunks_exact(width)) {
        let sums = &sums[..columns];
        // SAFETY: by this function's contract.
        unsafe {
            match out {
                Output::Bf16(out) => narrow::<V>(sums, out.row(row, index * width, columns)),
                Output::F32(out, add) => {
                    let to = out.row(row, index * width, columns);
                    for (to, sum) in to.iter_mut().zip(sums) {
                        *to = if *add { *to + sum } else { *sum };
                    }
                }
            }
        }
    }
}

/// Packs a block of k of some rows of the left operand from `row` on.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn pack_left<V: TensorCoreLanes>(
    gemm: &Gemm<'_>,
    row: usize,
    k: usize,
    data: &mut [f32],
    fields: &mut [u32],
    largest: &mut [u32],
) {
    let (count, padded) = gemm.block(k);
    let Operand { data: source, row_stride, k_stride } = gemm.a;
    let rows = largest.len();
    let last = (row + rows - 1) * row_stride + (k + count).saturating_sub(1) * k_stride;
    assert!(count == 0 || last < source.len(), "left factor");
    // SAFETY: the assertion covers these rows and elements of k; rows of `DEPTH` can be written.
    unsafe {
        let source = source.as_ptr().wrapping_add(row * row_stride + k * k_stride);
        if k_stride == 1 {
            for (r, line) in data.chunks_exact_mut(DEPTH).enumerate() {
                let source = source.wrapping_add(r * row_stride);
                pack::widen::<V>(source, count, line.as_mut_ptr(), padded);
            }
        } else {
            pack::transpose::<V>(source, k_stride, (count, rows), data.as_mut_ptr(), DEPTH);
            for line in data.chunks_exact_mut(DEPTH) {
                line[count..padded].fill(0.0);
            }
        }
        for (r, largest) in largest.iter_mut().enumerate() {
            let data = data.as_ptr().add(r * DEPTH);
            let fields = fields.as_mut_ptr().add(r * DEPTH);
            *largest = row_fields::<V>(data, fields, padded);
        }
    }
}

/// Packs a block of k of `columns` columns of the right operand.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn pack_panel<V: Lanes>(
    gemm: &Gemm<'_>,
    (first, columns): (usize, usize),
    k: usize,
    panel: &mut [f32],
) {
    let (count, padded) = gemm.block(k);
    let width = 2 * V::LEN;
    let Operand { data: source, row_stride, k_stride } = gemm.b;
    let last = (first + columns - 1) * row_stride + (k + count).saturating_sub(1) * k_stride;
    assert!(count == 0 || last < source.len(), "right factor");
    assert!(panel.len() >= padded * width, "panel");
    // SAFETY: the assertions cover these columns and elements of k.
    unsafe {
        let source = source.as_ptr().wrapping_add(first * row_stride + k * k_stride);
        if k_stride == 1 {
            if columns <= V::LEN {
                panel.fill(0.0);
            }
            pack::transpose::<V>(source, row_stride, (columns, count), panel.as_mut_ptr(), width);
        } else {
            for (p, line) in panel.chunks_exact_mut(width).take(count).enumerate() {
                let source = source.wrapping_add(p * k_stride);
                pack::widen::<V>(source, columns, line.as_mut_ptr(), width);
            }
        }
        panel[count * width..padded * width].fill(0.0);
    }
}

/// Rounds one row.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn narrow<V: Lanes>(from: &[f32], to: &mut [bf16]) {
    let count = from.len().min(to.len());
    let from = from.as_ptr();
    let to = to.as_mut_ptr();
    for i in (0..count).step_by(V::LEN) {
        // SAFETY: elements below `count`.
        unsafe {
            if i + V::LEN <= count {
                V::load(from.add(i)).store_bf16(to.add(i));
            } else {
                V::load_first(from.add(i), count - i).store_bf16_first(to.add(i), count - i);
            }
        }
    }
}

/// The same memory as words.
pub(super) fn words(elements: &mut [f32]) -> &mut [u32] {
    bytemuck::cast_slice_mut(elements)
}

/// Depth of a block of k. A panel of this depth fits L1.
const DEPTH: usize = 128;
/// Maximum number of packed rows at a time.
const MAX_ROWS: usize = 1024;
/// Minimum rows per task.
const MIN_ROWS: usize = 16;
/// Maximum number of packed elements of the left operand at a time (16 MiB with their fields).
const PACKED_ELEMENTS: usize = 2 << 20;
/// Maximum number of sums that a task keeps between blocks of k (4 MiB), unless one panel has more.
const MAX_SUMS: usize = 1 << 20;
/// Column tasks per thread, for load balance.
const TASKS_PER_THREAD: usize = 8;
