//! The three matmuls of a linear layer (docs/internals/arithmetic.md, 21.3).
//!
//! For each group of k, a task packs an L2-resident block of the right operand, and then multiplies
//! a strip of the left one at a time. Of a symmetric product, as in Muon, it computes only half.
//! Many threads pack the operands together beforehand (see `shared_operand`).

use std::ops::Range;

use half::bf16;

use super::layout::OperandSide::{Left, Right};
use super::layout::{PackedGroup, packed_words};
use super::multiply::{Accumulators, Lookahead, TURN_OUTPUTS, multiply_prefetching};
use super::pack::GridOperand;
use super::packed::PackedMatrix;
use super::shared_operand::{SharedOperands, pack_shared};
use crate::backend::cpu::Cpu;
use crate::backend::cpu::activation::{Activation, convert};
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::matmul::tasks::{GemmExtents, TaskGrid, part};
use crate::backend::cpu::scratch::{LINE, ScratchArrays};
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::backend::tuning::Launches;
use crate::ops::matmul::{
    AccumulatorInit, BackwardInput, BackwardWeight, Forward, ForwardPacked, GRID_GROUP,
};
use crate::ops::{OpError, host_slice, host_slice_mut};
use crate::tensor::View;

pub fn forward(cpu: &Cpu, args: Forward<'_>, start: AccumulatorInit) -> Result<(), OpError> {
    let a = rows_of("matmul::forward inp", args.inp)?;
    let b = RightOperand::Plain(rows_of("matmul::forward weight", args.weight)?);
    multiply_to_bf16(cpu, a, b, host_slice_mut("matmul::forward out", args.out)?, start);
    Ok(())
}

pub fn forward_packed(
    cpu: &Cpu,
    args: ForwardPacked<'_>,
    start: AccumulatorInit,
) -> Result<(), OpError> {
    let a = rows_of("matmul::forward_packed inp", args.inp)?;
    let b = PackedMatrix::new("matmul::forward_packed weight", cpu.level(), args.weight)?;
    let out = host_slice_mut("matmul::forward_packed out", args.out)?;
    if a.lines <= cpu.launches.decode_streamed_tokens {
        b.multiply_few_rows(cpu, a, out, start);
    } else {
        multiply_to_bf16(cpu, a, RightOperand::Packed(b), out, start);
    }
    Ok(())
}

pub fn backward_input(cpu: &Cpu, args: BackwardInput<'_>) -> Result<(), OpError> {
    let a = rows_of("matmul::backward_input dout", args.dout)?.dithered();
    let b =
        RightOperand::Plain(rows_of("matmul::backward_input weight", args.weight)?.transposed());
    multiply_to_bf16(
        cpu,
        a,
        b,
        host_slice_mut("matmul::backward_input dinp", args.dinp)?,
        AccumulatorInit::Zero,
    );
    Ok(())
}

pub fn backward_weight(cpu: &Cpu, args: BackwardWeight<'_>) -> Result<(), OpError> {
    let a = rows_of("matmul::backward_weight dout", args.dout)?.transposed();
    let b = RightOperand::Plain(rows_of("matmul::backward_weight inp", args.inp)?.transposed());
    let out = host_slice_mut("matmul::backward_weight dweight", args.dweight)?;
    if a.k == 0 && args.start == AccumulatorInit::Zero {
        out.fill(0.0);
    }
    let out = Output::F32(SharedMatrix::new(out, b.lines()));
    Gemm { a, b, out, start: args.start }.run(cpu);
    Ok(())
}

/// The rows of a matrix argument.
pub(super) fn rows_of<'a>(
    what: &'static str,
    matrix: View<'a>,
) -> Result<GridOperand<'a, bf16>, OpError> {
    let shape = [matrix.shape()[0], matrix.shape()[1]];
    Ok(GridOperand::rows(host_slice(what, matrix)?, shape, shape[1]))
}

fn multiply_to_bf16(
    cpu: &Cpu,
    a: GridOperand<'_, bf16>,
    b: RightOperand<'_>,
    out: &mut [bf16],
    start: AccumulatorInit,
) {
    if a.k == 0 && start == AccumulatorInit::Zero {
        out.fill(bf16::ZERO);
    }
    let out = Output::Bf16(SharedMatrix::new(out, b.lines()));
    Gemm { a, b, out, start }.run(cpu);
}

/// `out(M, N) = start + a(M, k) · b(N, k)ᵀ`.
struct Gemm<'a> {
    a: GridOperand<'a, bf16>,
    b: RightOperand<'a>,
    out: Output<'a>,
    start: AccumulatorInit,
}

enum RightOperand<'a> {
    Plain(GridOperand<'a, bf16>),
    Packed(PackedMatrix<'a>),
}

impl RightOperand<'_> {
    fn lines(&self) -> usize {
        match self {
            Self::Plain(b) => b.lines,
            Self::Packed(b) => b.lines(),
        }
    }

    /// The packed `lines` of the group `k`, in `words` unless they are stored that way.
    fn group<'b>(
        &'b self,
        level: SimdLevel,
        lines: Range<usize>,
        k: Range<usize>,
        words: &'b mut [f32],
    ) -> PackedGroup<'b> {
        match self {
            Self::Plain(b) => b.part(lines, k).pack(level, Right, words),
            Self::Packed(b) => b.group(lines, k, words),
        }
    }
}

enum Output<'a> {
    /// Holds the sums between the groups.
    F32(SharedMatrix<'a>),
    /// Receives them, rounded, after the last group.
    Bf16(SharedMatrix<'a, bf16>),
}

impl Gemm<'_> {
    fn run(&self, cpu: &Cpu) {
        let outputs = [self.a.lines, self.b.lines()];
        if outputs.contains(&0) {
            return;
        }
        let extents = GemmExtents { outputs, tile: [TILE; 2], is_triangle: self.is_symmetric() };
        let Launches { matmul_block_columns, matmul_block_rows, matmul_tasks, .. } = cpu.launches;
        let tasks = TaskGrid::new(extents, matmul_block_columns, matmul_tasks * cpu.threads());
        let blocks = |all: Range<usize>, most| {
            let count = all.len().div_ceil(most);
            (0..count).map(move |i| part(all.clone(), TILE, i, count))
        };
        // With one group, no sums are kept, and more blocks would only repack the right operand.
        let block_rows = if self.a.k <= GRID_GROUP { self.a.lines } else { matmul_block_rows };
        let [row_parts, column_parts] =
            if self.is_symmetric() { [cpu.threads(); 2] } else { tasks.parts() };
        let b = if let RightOperand::Plain(b) = self.b { Some((b, row_parts)) } else { None };
        let scratch = &mut None;
        let shared = pack_shared(cpu, [Some((self.a, column_parts)), b], scratch);
        if self.is_symmetric() && shared.iter().all(Option::is_some) {
            // Nothing is repacked, so small tasks cost nothing, and they balance a triangle.
            let blocks = triangle_blocks(self.a.lines, cpu);
            cpu.parallel_for(blocks.len(), &|task| {
                let (rows, columns) = blocks[task].clone();
                self.run_block(cpu, shared, rows, columns);
            });
        } else {
            cpu.parallel_for(tasks.tasks(), &|task| {
                let (rows, columns) = tasks.task(task);
                for columns in blocks(columns, matmul_block_columns) {
                    for rows in blocks(rows.clone(), block_rows) {
                        self.run_block(cpu, shared, rows, columns.clone());
                    }
                }
            });
        }
        if self.is_symmetric() {
            match &self.out {
                Output::F32(out) => mirror(cpu, out),
                Output::Bf16(out) => mirror(cpu, out),
            }
        }
    }

    /// Whether it suffices to compute each strip up to the diagonal.
    fn is_symmetric(&self) -> bool {
        matches!(&self.b, RightOperand::Plain(b) if self.a.is_same(b))
            && self.start == AccumulatorInit::Zero
    }

    /// Computes outputs that no other task has.
    fn run_block(
        &self,
        cpu: &Cpu,
        [shared_a, shared_b]: SharedOperands<'_>,
        rows: Range<usize>,
        columns: Range<usize>,
    ) {
        let level = cpu.level();
        let strip_rows = cpu.launches.matmul_strip_rows;
        // A power of two would map all rows to the same cache sets.
        let stride = columns.len().next_multiple_of(TILE) + LINE;
        let kept_rows = self.kept_rows(rows.len(), strip_rows);
        let [a_size, b_size] =
            [strip_rows, columns.len()].map(|lines| packed_words(lines, GRID_GROUP));
        let mut arrays = ScratchArrays::default();
        let [a_words, b_words, sums] = arrays.split([a_size, b_size, kept_rows * stride]);
        for k in tiles(0..self.a.k, GRID_GROUP) {
            let start = if k.start == 0 { self.start } else { AccumulatorInit::Existing };
            let b = match shared_b {
                Some(shared) => shared.group(columns.clone(), &k),
                None => self.b.group(level, columns.clone(), k.clone(), b_words),
            };
            for first in rows.clone().step_by(strip_rows) {
                let strip = first..rows.end.min(first + strip_rows);
                let end = if self.is_symmetric() { strip.end } else { columns.end };
                let columns = columns.start..columns.end.min(end);
                if columns.is_empty() {
                    continue;
                }
                let a = match shared_a {
                    Some(shared) => shared.group(strip.clone(), &k),
                    None => self.a.part(strip.clone(), k.clone()).pack(level, Left, a_words),
                };
                let b = b.part(0..columns.len());
                // A shared operand is contiguous, which the hardware prefetches by itself.
                let end = if shared_a.is_some() { strip.end } else { rows.end };
                let lookahead = self.lookahead(&strip, end, &columns, &k);
                match &self.out {
                    Output::F32(out) => {
                        // SAFETY: no other task has these outputs.
                        let out = unsafe { Accumulators::within(out, &strip, &columns) };
                        multiply_prefetching(level, a, b, out, start, lookahead);
                    }
                    Output::Bf16(out) => {
                        let sums = &mut sums[(strip.start - rows.start) % kept_rows * stride..];
                        if k.start == 0 && start == AccumulatorInit::Existing {
                            // SAFETY: no other task has these outputs.
                            unsafe { load_rows(level, sums, stride, out, strip.clone(), &columns) };
                        }
                        let to = Accumulators::new(sums, stride);
                        multiply_prefetching(level, a, b, to, start, lookahead);
                        if k.end == self.a.k {
                            // SAFETY: no other task has these outputs.
                            unsafe { store_rows(level, sums, stride, out, strip, &columns) };
                        }
                    }
                }
            }
        }
    }

    /// Of a block with this many `rows`, those whose sums need scratch memory at a time.
    fn kept_rows(&self, rows: usize, strip_rows: usize) -> usize {
        match self.out {
            Output::F32(_) => 0,
            Output::Bf16(_) if self.a.k <= GRID_GROUP => strip_rows,
            Output::Bf16(_) => rows,
        }
    }

    /// What is needed after a `strip` of a block whose rows end at `end`.
    fn lookahead(
        &self,
        strip: &Range<usize>,
        end: usize,
        columns: &Range<usize>,
        k: &Range<usize>,
    ) -> Lookahead {
        let mut lookahead = Lookahead::default();
        if strip.end < end {
            let next = self.a.part(strip.end..end.min(strip.end + strip.len()), k.clone());
            lookahead.operand = next.prefetcher(strip.len() * columns.len() / TURN_OUTPUTS);
        }
        if let Output::Bf16(out) = &self.out
            && k.end == self.a.k
        {
            let first = out.tile((strip.start, strip.len()), (columns.start, columns.len()));
            lookahead.rounded = Some((first.cast_const(), out.width()));
        }
        lookahead
    }
}

/// The rows and columns of square blocks that cover the lower triangle of `n` by `n` outputs, a few
/// for each thread. Those on the diagonal are half empty, so they come last.
fn triangle_blocks(n: usize, cpu: &Cpu) -> Vec<(Range<usize>, Range<usize>)> {
    let side = n / (8 * cpu.threads()).isqrt() / TILE * TILE;
    let side = side.clamp(TILE, cpu.launches.matmul_block_columns);
    let mut blocks = Vec::new();
    for rows in tiles(0..n, side) {
        blocks.extend(tiles(0..rows.start, side).map(|columns| (rows.clone(), columns)));
    }
    blocks.extend(tiles(0..n, side).map(|lines| (lines.clone(), lines)));
    blocks
}

/// Fills each row of tiles of a square matrix from the diagonal on, with the transposed elements.
fn mirror<E: Activation>(cpu: &Cpu, out: &SharedMatrix<'_, E>) {
    let n = out.width();
    cpu.parallel_for(n / TILE, &|strip| {
        let first = strip * TILE;
        for rows in tiles(first + TILE..n, TILE) {
            let from = out.tile((rows.start, rows.len()), (first, TILE));
            for i in 0..TILE {
                // SAFETY: tasks read below the diagonal, and write their own rows above it.
                unsafe {
                    for (j, to) in out.row(first + i, rows.start, rows.len()).iter_mut().enumerate()
                    {
                        *to = *from.add(j * n + i);
                    }
                }
            }
        }
    });
}

/// Divides a range at the multiples of `size`.
pub(super) fn tiles(
    all: Range<usize>,
    size: usize,
) -> impl DoubleEndedIterator<Item = Range<usize>> {
    let Range { start, end } = all;
    (start / size..end.div_ceil(size)).map(move |i| start.max(i * size)..end.min((i + 1) * size))
}

/// Widens a block of `out` into rows of `sums`, which are `stride` apart.
///
/// # Safety
/// No other thread uses that block.
pub(super) unsafe fn load_rows(
    level: SimdLevel,
    sums: &mut [f32],
    stride: usize,
    out: &SharedMatrix<'_, bf16>,
    rows: Range<usize>,
    columns: &Range<usize>,
) {
    at_level!(
        level,
        widen_rows(
            sums: &mut [f32],
            stride: usize,
            out: &SharedMatrix<'_, bf16>,
            rows: Range<usize>,
            columns: &Range<usize>,
        )
    );
}

/// # Safety
/// As [`load_rows`], and `V`'s instruction set is available.
#[inline(always)]
unsafe fn widen_rows<V: Lanes>(
    sums: &mut [f32],
    stride: usize,
    out: &SharedMatrix<'_, bf16>,
    rows: Range<usize>,
    columns: &Range<usize>,
) {
    for row in rows.clone() {
        let to = &mut sums[(row - rows.start) * stride..][..columns.len()];
        // SAFETY: by this function's contract.
        unsafe { convert::<V, f32, bf16>(to, out.row(row, columns.start, columns.len())) };
    }
}

/// Rounds rows of `sums`, which are `stride` apart, into a block of `out`.
///
/// # Safety
/// No other thread uses that block.
pub(super) unsafe fn store_rows(
    level: SimdLevel,
    sums: &[f32],
    stride: usize,
    out: &SharedMatrix<'_, bf16>,
    rows: Range<usize>,
    columns: &Range<usize>,
) {
    at_level!(
        level,
        narrow_rows(
            sums: &[f32],
            stride: usize,
            out: &SharedMatrix<'_, bf16>,
            rows: Range<usize>,
            columns: &Range<usize>,
        )
    );
}

/// # Safety
/// As [`store_rows`], and `V`'s instruction set is available.
#[inline(always)]
unsafe fn narrow_rows<V: Lanes>(
    sums: &[f32],
    stride: usize,
    out: &SharedMatrix<'_, bf16>,
    rows: Range<usize>,
    columns: &Range<usize>,
) {
    let count = columns.len();
    for row in rows.clone() {
        let from = &sums[(row - rows.start) * stride..][..count];
        // SAFETY: by this function's contract.
        unsafe {
            let to = out.row(row, columns.start, count);
            // A row of a block is too short for the hardware prefetcher.
            let ahead = to.as_ptr().wrapping_add(2 * out.width()).cast::<f32>();
            for line in 0..count / (2 * LINE) {
                V::prefetch(ahead.wrapping_add(line * LINE));
            }
            convert::<V, _, _>(to, from);
        }
    }
}

/// Tasks, blocks and strips begin at multiples of this: the side of the widest tile.
const TILE: usize = 32;
