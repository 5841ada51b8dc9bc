//! Attention. Its smallest problem is one sequence and one key/value head with its query heads.

use std::ops::Range;
use std::sync::Arc;

use super::Error;
use super::cell::{Cell, Operands, Value};
use super::kernels::run;
use super::value::{Format, Window, covering, crop, scaled, shifted, side_by_side};
use crate::ops::attention::{self, Extents};
use crate::tensor::{DType, Tensor};
use crate::train::Plan;

/// Some sequences and key/value heads of a micro-batch.
struct Subproblem<'a> {
    plan: &'a Plan,
    sequences: Range<usize>,
    groups: Range<usize>,
}

impl<'a> Subproblem<'a> {
    /// The one that has the rows and the query heads of a window of the output.
    fn from_output(plan: &'a Plan, window: &Window) -> Self {
        let groups = covering(&window.columns, plan.dims.heads_width() / plan.dims.kv_heads);
        Self { plan, sequences: covering(&window.rows, plan.train.seq_len), groups }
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
        let (dims, rows) = (&self.plan.dims, scaled(&self.sequences, self.plan.train.seq_len));
        let keys = shifted(&self.groups, dims.heads);
        let values = shifted(&keys, dims.kv_heads);
        [self.heads(), keys, values].map(|at| Window::new(rows.clone(), scaled(&at, dims.head_dim)))
    }

    /// Its part of the flattened `lse (B, H, T)` in one sequence.
    fn lse_range(&self, sequence: usize) -> Range<usize> {
        scaled(&shifted(&self.heads(), sequence * self.plan.dims.heads), self.plan.train.seq_len)
    }

    fn read_qkv(&self, io: &mut dyn Operands, qkv: Value) -> Result<Tensor, Error> {
        let [q, k, v] = self.windows();
        Ok(side_by_side(&[&*io.read(qkv, &q)?, &*io.read(qkv, &k)?, &*io.read(qkv, &v)?]))
    }

    /// The output and `lse`.
    fn forward(&self, io: &mut dyn Operands, qkv: Value) -> Result<[Tensor; 2], Error> {
        let (qkv, extents, precision) =
            (self.read_qkv(io, qkv)?, self.extents(), self.plan.precision);
        let out = Tensor::zeros(qkv.dtype(), &self.windows()[0].shape());
        let lse = Tensor::zeros(DType::F32, &[extents.sequences, extents.heads, extents.seq_len]);
        run(io, [&qkv], [out, lse], |k, [qkv], [out, lse]| {
            attention::forward(k, attention::Forward { out, lse, qkv, extents, precision })
        })
    }

    /// The gradient of its queries, keys and values, side by side.
    fn backward(&self, io: &mut dyn Operands, operands: [Value; 4]) -> Result<Tensor, Error> {
        let ([qkv, out, lse, dout], [at, ..]) = (operands, self.windows());
        let (qkv, out, dout) = (self.read_qkv(io, qkv)?, io.read(out, &at)?, io.read(dout, &at)?);
        let parts = self.sequences.clone().map(|index| lse.columns(io, &self.lse_range(index)));
        let parts: Vec<_> = parts.collect::<Result<_, _>>()?;
        let lse = side_by_side(&Vec::from_iter(parts.iter().map(Arc::as_ref)));
        let (extents, precision) = (self.extents(), self.plan.precision);
        let dqkv = Tensor::zeros(qkv.dtype(), &qkv.shape());
        let inputs = [&qkv, &out, &lse, &dout];
        let [dqkv] = run(io, inputs, [dqkv], |k, [qkv, out, lse, dout], [dqkv]| {
            let lse = lse.reshape(&[extents.sequences, extents.heads, extents.seq_len]);
            let args = attention::Backward { dqkv, dout, out, lse, qkv, extents, precision };
            attention::backward(k, args)
        })?;
        Ok(dqkv)
    }
}

impl Cell<'_> {
    pub(super) fn attention(&mut self, qkv: Value) -> Value {
        let plan = &self.program.plan;
        let format = Format { columns: plan.dims.heads_width(), ..qkv.format };
        self.add("attention", format, move |io, window| {
            let problem = Subproblem::from_output(plan, window);
            let [out, _] = problem.forward(io, qkv)?;
            Ok(crop(&out, &problem.windows()[0], window))
        })
    }

    /// The gradient of `qkv`, where `out` is the result of [`Self::attention`].
    pub(super) fn attention_backward(&mut self, qkv: Value, out: Value, dout: Value) -> Value {
        let (plan, lse) = (&self.program.plan, self.attention_lse(qkv));
        let (dims, queries) = (&plan.dims, plan.dims.heads_width());
        let keys = dims.kv_heads * dims.head_dim;
        self.add("the gradient of attention", qkv.format, move |io, window| {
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
            let problem = Subproblem { plan, sequences, groups };
            let (dqkv, windows) = (problem.backward(io, [qkv, out, lse, dout])?, problem.windows());
            let before: usize = windows[..part].iter().map(|at| at.columns.len()).sum();
            let first = windows[part].columns.start - before;
            let held = Window::new(windows[0].rows.clone(), first..first + dqkv.shape()[1]);
            Ok(crop(&dqkv, &held, window))
        })
    }

    /// `(1, B·H·T)`: the log-sum-exp of each query's scores.
    fn attention_lse(&mut self, qkv: Value) -> Value {
        let plan = &self.program.plan;
        let (dims, per_sequence) = (&plan.dims, plan.dims.heads * plan.train.seq_len);
        let format = Format::matrix(DType::F32, 1, qkv.format.rows * dims.heads);
        self.add("the log-sum-exp of attention", format, move |io, window| {
            let sequences = covering(&window.columns, per_sequence);
            let within = window.relative_to(0, sequences.start * per_sequence).columns;
            let groups = match sequences.len() {
                1 => covering(&within, per_sequence / dims.kv_heads),
                _ => 0..dims.kv_heads,
            };
            let problem = Subproblem { plan, sequences, groups };
            let [_, lse] = problem.forward(io, qkv)?;
            let first = problem.lse_range(problem.sequences.start).start;
            Ok(crop(&lse, &Window::new(0..1, first..first + lse.shape().len()), window))
        })
    }
}
