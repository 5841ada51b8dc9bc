//! Attention. Its smallest problem is one sequence and one key/value head with its query heads.
//! The kernels run on each of its documents in turn.

use std::ops::Range;

use neuroshard_kernels::ops::attention::{self, Extents};
use neuroshard_kernels::tensor::{DType, Tensor};
use neuroshard_train::Plan;

use super::Error;
use super::cell::{Cell, LoaderPlace, Operands, Value};
use super::value::{Format, Window, covering, scaled, shifted};

/// Some sequences and key/value heads of a micro-batch.
struct Subproblem<'a> {
    plan: &'a Plan,
    place: LoaderPlace,
    sequences: Range<usize>,
    groups: Range<usize>,
}

impl<'a> Subproblem<'a> {
    /// The attention problem that covers the rows and query heads of a window of the output.
    fn from_output(plan: &'a Plan, place: LoaderPlace, window: &Window) -> Self {
        let groups = covering(&window.columns, plan.dims.heads_width() / plan.dims.kv_heads);
        Self { plan, place, sequences: covering(&window.rows, plan.train.seq_len), groups }
    }

    fn extents(&self) -> Extents {
        Extents {
            sequences: self.sequences.len(),
            seq_len: self.plan.train.seq_len,
            heads: self.heads().len(),
            kv_heads: self.groups.len(),
            head_dim: self.plan.dims.head_dim,
        }
    }

    fn heads(&self) -> Range<usize> {
        scaled(&self.groups, self.plan.dims.heads / self.plan.dims.kv_heads)
    }

    /// Its queries, keys and values in `qkv`. The first is also its part of the output.
    fn windows(&self) -> [Window; 3] {
        let dims = &self.plan.dims;
        let rows = scaled(&self.sequences, self.plan.train.seq_len);
        let keys = shifted(&self.groups, dims.heads);
        let values = shifted(&keys, dims.kv_heads);
        [self.heads(), keys, values].map(|at| Window::new(rows.clone(), scaled(&at, dims.head_dim)))
    }

    /// Its part of the flattened `lse (B, H, T)` in one sequence.
    fn lse_range(&self, sequence: usize) -> Range<usize> {
        scaled(&shifted(&self.heads(), sequence * self.plan.dims.heads), self.plan.train.seq_len)
    }

    /// Its own `lse` as a matrix `(B·H, T)`, and the part for the document with these `rows`.
    fn lse_windows(&self, rows: &Range<usize>) -> [Window; 2] {
        let Extents { sequences, seq_len, heads, .. } = self.extents();
        let first = rows.start % seq_len;
        let part = Window::new(scaled(&covering(rows, seq_len), heads), first..first + rows.len());
        [Window::new(0..sequences * heads, 0..seq_len), part]
    }

    /// The output and `lse`.
    fn forward(&self, io: &mut dyn Operands, qkv: Value) -> Result<[Tensor; 2], Error> {
        let qkv = io.side_by_side(qkv, &self.windows())?;
        let e = self.extents();
        let mut out = io.zeros(qkv.dtype(), &self.windows()[0].shape())?;
        let mut lse = io.zeros(DType::F32, &[e.sequences, e.heads, e.seq_len])?;
        for rows in self.place.documents(io, self.sequences.clone())? {
            let mut own_lse = io.zeros(DType::F32, &[1, e.heads, rows.len()])?;
            let args = attention::Forward {
                out: out.view_mut().rows(rows.clone()),
                lse: own_lse.view_mut(),
                qkv: qkv.view().rows(rows.clone()),
                extents: e.single(rows.len()),
                precision: self.plan.precision,
            };
            attention::forward(&*io.kernels(), args)?;
            let [whole, part] = self.lse_windows(&rows);
            io.copy_overlap(&mut lse, &whole, &own_lse, &part)?;
        }
        Ok([out, lse])
    }

    /// The gradient of its queries, keys and values, side by side.
    fn backward(&self, io: &mut dyn Operands, operands: [Value; 4]) -> Result<Tensor, Error> {
        let [qkv, out, lse, dout] = operands;
        let [at, ..] = self.windows();
        let qkv = io.side_by_side(qkv, &self.windows())?;
        let out = io.read(out, &at)?;
        let dout = io.read(dout, &at)?;
        let parts = self.sequences.clone().map(|index| Window::new(0..1, self.lse_range(index)));
        let lse = io.side_by_side(lse, &Vec::from_iter(parts))?;
        let e = self.extents();
        let mut dqkv = io.zeros(qkv.dtype(), &qkv.shape())?;
        for rows in self.place.documents(io, self.sequences.clone())? {
            let [whole, part] = self.lse_windows(&rows);
            let own_lse = io.crop(&lse, &whole, &part)?;
            let args = attention::Backward {
                dqkv: dqkv.view_mut().rows(rows.clone()),
                dout: dout.view().rows(rows.clone()),
                out: out.view().rows(rows.clone()),
                lse: own_lse.view().reshape(&[1, e.heads, rows.len()]),
                qkv: qkv.view().rows(rows.clone()),
                extents: e.single(rows.len()),
                precision: self.plan.precision,
            };
            attention::backward(&*io.kernels(), args)?;
        }
        Ok(dqkv)
    }
}

impl Cell<'_> {
    pub(super) fn attention(&mut self, qkv: Value, place: LoaderPlace) -> Value {
        let plan = &self.program.plan;
        let format = Format { columns: plan.dims.heads_width(), ..qkv.format };
        self.add("attention", format, move |io, window| {
            let problem = Subproblem::from_output(plan, place, window);
            let [out, _] = problem.forward(io, qkv)?;
            io.crop(&out, &problem.windows()[0], window)
        })
    }

    /// The gradient of `qkv`, where `out` is the result of [`Self::attention`].
    pub(super) fn attention_backward(
        &mut self,
        qkv: Value,
        out: Value,
        dout: Value,
        place: LoaderPlace,
    ) -> Value {
        let plan = &self.program.plan;
        let lse = self.attention_lse(qkv, place);
        let dims = &plan.dims;
        let queries = plan.dims.heads_width();
        let keys = dims.kv_heads * dims.head_dim;
        self.add(ATTENTION_BACKWARD, qkv.format, move |io, window| {
            let Range { start, end } = window.columns;
            // Whether it is within the queries, the keys or the values, and of which groups.
            let (part, groups) = match [queries, queries + keys] {
                [k, _] if end <= k => (0, covering(&(start..end), queries / dims.kv_heads)),
                [k, v] if k <= start && end <= v => {
                    (1, covering(&(start - k..end - k), dims.head_dim))
                }
                [_, v] if v <= start => (2, covering(&(start - v..end - v), dims.head_dim)),
                _ => (0, 0..dims.kv_heads),
            };
            let sequences = covering(&window.rows, plan.train.seq_len);
            let problem = Subproblem { plan, place, sequences, groups };
            let dqkv = problem.backward(io, [qkv, out, lse, dout])?;
            let windows = problem.windows();
            let before: usize = windows[..part].iter().map(|at| at.columns.len()).sum();
            let first = windows[part].columns.start - before;
            let held = Window::new(windows[0].rows.clone(), first..first + dqkv.shape()[1]);
            io.crop(&dqkv, &held, window)
        })
    }

    /// `(1, B·H·T)`: the log-sum-exp of each query's scores.
    fn attention_lse(&mut self, qkv: Value, place: LoaderPlace) -> Value {
        let plan = &self.program.plan;
        let dims = &plan.dims;
        let per_sequence = plan.dims.heads * plan.train.seq_len;
        let format = Format::matrix(DType::F32, 1, qkv.format.rows * dims.heads);
        self.add("the log-sum-exp of attention", format, move |io, window| {
            let sequences = covering(&window.columns, per_sequence);
            let within = window.relative_to(0, sequences.start * per_sequence).columns;
            let groups = match sequences.len() {
                1 => covering(&within, per_sequence / dims.kv_heads),
                _ => 0..dims.kv_heads,
            };
            let problem = Subproblem { plan, place, sequences, groups };
            let [_, lse] = problem.forward(io, qkv)?;
            let first = problem.lse_range(problem.sequences.start).start;
            io.crop(&lse, &Window::new(0..1, first..first + lse.shape().len()), window)
        })
    }
}

/// The name of the operation with the largest proofs.
pub(crate) const ATTENTION_BACKWARD: &str = "the gradient of attention";
