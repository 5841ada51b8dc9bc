//! Embedding: copies rows of the table. Backward adds gradients in f32, in order for each token.

use half::bf16;

use super::Cpu;
use super::activation::{Activation, convert};
use super::elementwise::add;
use super::grid::packed::PackedMatrix;
use super::lanes::Lanes;
use super::level::at_level;
use super::matmul::packed::Panels;
use super::split::{fence, should_stream};
use crate::ops::embedding::{Backward, Forward, ForwardPacked, Kernel};
use crate::ops::{OpError, OperandFormat, expect_tokens, host_slice, host_slice_mut};
use crate::tensor::DType;

impl Kernel for Cpu {
    fn embedding_forward(&self, args: Forward<'_>) -> Result<(), OpError> {
        match (args.out.dtype(), args.table.dtype()) {
            (DType::Bf16, _) => self.embedding_forward_of::<bf16, bf16>(args),
            (_, DType::Bf16) => self.embedding_forward_of::<f32, bf16>(args),
            _ => self.embedding_forward_of::<f32, f32>(args),
        }
    }

    fn embedding_forward_packed(&self, args: ForwardPacked<'_>) -> Result<(), OpError> {
        const TABLE: &str = "embedding::forward table";
        let [vocab, c] = args.table.shape();
        let out: &mut [f32] = host_slice_mut("embedding::forward out", args.out)?;
        let tokens = args.tokens;
        expect_tokens("embedding::forward tokens", tokens, vocab)?;
        let elements = out.len();
        let rows = out.chunks_mut(c.max(1)).zip(tokens);
        if args.table.precision().operand_format() == OperandFormat::Grid {
            let table = PackedMatrix::new(TABLE, self.level(), args.table)?;
            self.for_each(elements, rows, |(out, &token)| table.copy_row(token as usize, out));
        } else {
            let table = Panels::new(TABLE, args.table)?;
            self.for_each(elements, rows, |(out, &token)| table.copy_row(token as usize, out));
        }
        Ok(())
    }

    fn embedding_backward(&self, args: Backward<'_>) -> Result<(), OpError> {
        match args.dout.dtype() {
            DType::Bf16 => self.embedding_backward_of::<bf16>(args),
            _ => self.embedding_backward_of::<f32>(args),
        }
    }
}

impl Cpu {
    fn embedding_forward_of<S: Activation, E: Activation>(
        &self,
        args: Forward<'_>,
    ) -> Result<(), OpError> {
        let n = args.out.shape()[0];
        let c = args.out.shape()[1];
        let vocab = args.table.shape()[0];
        let out: &mut [S] = host_slice_mut("embedding::forward out", args.out)?;
        let tokens: &[u32] = host_slice("embedding::forward tokens", args.tokens)?;
        let table: &[E] = host_slice("embedding::forward table", args.table)?;
        expect_tokens("embedding::forward tokens", tokens, vocab)?;
        if c == 0 {
            return Ok(());
        }
        let level = self.level();
        let stream = should_stream(out, c);
        let task = self.rows_per_task(n, 2 * c);
        let items = out.chunks_mut(task * c).zip(tokens.chunks(task));
        self.for_each(2 * n * c, items, |(out, tokens)| {
            at_level!(level, gather<S: Activation, E: Activation>(
                out: &mut [S], tokens: &[u32], table: &[E], c: usize, stream: bool
            ));
        });
        Ok(())
    }

    fn embedding_backward_of<E: Activation>(&self, args: Backward<'_>) -> Result<(), OpError> {
        let n = args.dout.shape()[0];
        let c = args.dout.shape()[1];
        let vocab = args.dtable.shape()[0];
        let dtable: &mut [f32] = host_slice_mut("embedding::backward dtable", args.dtable)?;
        let tokens: &[u32] = host_slice("embedding::backward tokens", args.tokens)?;
        let dout: &[E] = host_slice("embedding::backward dout", args.dout)?;
        expect_tokens("embedding::backward tokens", tokens, vocab)?;
        if c == 0 {
            return Ok(());
        }
        let mut order: Vec<(u32, usize)> = tokens.iter().copied().zip(0..).collect();
        order.sort_unstable();
        let level = self.level();
        let task = self.rows_per_task(n, 3 * c) * c;
        let tasks = tasks(dtable, &order, c, task).into_iter();
        self.for_each(3 * n * c, tasks, |runs| {
            at_level!(level, add_runs<E: Activation>(runs: Vec<Run<'_>>, dout: &[E], c: usize));
        });
        Ok(())
    }
}

/// # Safety
/// `V`'s instruction set is available. `stream` may be true only if `split::should_stream` returned
/// true.
#[inline(always)]
unsafe fn gather<V: Lanes, S: Activation, E: Activation>(
    out: &mut [S],
    tokens: &[u32],
    table: &[E],
    c: usize,
    stream: bool,
) {
    for (out, &token) in out.chunks_exact_mut(c).zip(tokens) {
        let row = &table[token as usize * c..][..c];
        if S::DTYPE != E::DTYPE {
            // SAFETY: by this function's contract.
            unsafe { convert::<V, S, E>(out, row) };
            continue;
        }
        if !stream {
            out.copy_from_slice(bytemuck::cast_slice(row));
            continue;
        }
        for i in (0..c).step_by(V::LEN) {
            // SAFETY: rows that are streamed are whole and aligned vectors; the rest is this
            // function's contract.
            unsafe { S::put::<V, true>(E::load(row.as_ptr().add(i)), out.as_mut_ptr().add(i)) };
        }
    }
    fence(stream);
}

/// Some columns of one row of the table, and the positions of its token.
struct Run<'a> {
    /// Columns from `first` on, accumulated into.
    dtable: &'a mut [f32],
    /// The first column.
    first: usize,
    /// The token and its positions, ascending.
    rows: &'a [(u32, usize)],
}

/// The runs of equal tokens in `order`, as tasks of about `task` elements of `dout`.
///
/// A token with more elements than that is split by columns.
fn tasks<'a>(
    mut dtable: &'a mut [f32],
    order: &'a [(u32, usize)],
    c: usize,
    task: usize,
) -> Vec<Vec<Run<'a>>> {
    let mut tasks = Vec::new();
    let mut runs = Vec::new();
    let mut elements = 0;
    let mut passed = 0;
    for rows in order.chunk_by(|a, b| a.0 == b.0) {
        let start = rows[0].0 as usize * c;
        let (row, rest) = std::mem::take(&mut dtable)[start - passed..].split_at_mut(c);
        dtable = rest;
        passed = start + c;
        let columns = (task / rows.len()).next_multiple_of(MIN_COLUMNS).max(MIN_COLUMNS);
        for (i, dtable) in row.chunks_mut(columns).enumerate() {
            elements += dtable.len() * rows.len();
            runs.push(Run { dtable, first: i * columns, rows });
            if elements >= task {
                tasks.push(std::mem::take(&mut runs));
                elements = 0;
            }
        }
    }
    tasks.push(runs);
    tasks
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn add_runs<V: Lanes, E: Activation>(runs: Vec<Run<'_>>, dout: &[E], c: usize) {
    for run in runs {
        for (_, row) in run.rows {
            let dout = &dout[row * c + run.first..][..run.dtable.len()];
            // SAFETY: by this function's contract.
            unsafe { add::<V, f32, E>(run.dtable, dout) };
        }
    }
}

/// Minimum number of columns when a token is divided: a few cache lines.
const MIN_COLUMNS: usize = 64;
