//! The operations of LoRA, as in `model/lora/`. Frozen weights are public inputs, like tokens, and
//! not part of the state.

use std::ops::Range;

use neuroshard_kernels::ops::blas;
use neuroshard_kernels::tensor::{DType, Tensor};
use neuroshard_model::{AdaptedMatrix, LORA_FACTORS, StackedFactors, compute_dtype};

use super::cell::{Axis, Cell, Value};
use super::model::{MicroBatchCell, Weight};
use super::program::Slot;
use super::value::{Window, crop};

impl Cell<'_> {
    /// A tensor of the base model as the passes read it. A table includes the adapter's rows.
    pub(super) fn frozen_weight(&mut self, tensor: usize) -> Weight {
        let program = self.program;
        let (name, format) = &program.model_tensors[tensor];
        let copy =
            self.add(format!("its copy of the frozen {name}"), *format, move |io, window| {
                let held = Window::new(window.rows.clone(), 0..format.columns);
                let elements = format.elements_in(&window.rows);
                // An embedding can take gigabytes, so at most two copies exist at a time.
                let rows = Tensor::from_slice(&io.frozen_weights(name, elements)?, &held.shape());
                Ok(if held == *window { rows } else { crop(&rows, &held, window) })
            });
        let value = self.cast(copy, compute_dtype(program.plan.precision, name));
        let gradient = program.find_tensor(name);
        let value = gradient.map_or(value, |deltas| self.add_token_rows(copy, value, deltas));
        Weight { value, gradient }
    }

    /// The `rounded` table `base (V, C)`, with the adapter's tensor `deltas` added to its rows.
    fn add_token_rows(&mut self, base: Value, rounded: Value, deltas: usize) -> Value {
        let deltas = self.cast(self.load(Slot::Weight(deltas)), DType::Bf16);
        let deltas = self.cast(deltas, DType::F32);
        let mut parts = Vec::new();
        for run in self.program.plan.dims.lora_tokens().unwrap_or_default().runs() {
            let at = Window::new(run.tokens, 0..base.format.columns);
            let old = self.slice(base, at.clone());
            let deltas = self.slice(deltas, Window::new(run.rows, at.columns.clone()));
            let sum = self.sum("the trained token rows", deltas, old);
            parts.push((self.cast(sum, DType::Bf16), at));
        }
        self.add("the table with its trained rows", rounded.format, move |io, window| {
            let mut out = rounded.copy(io, window)?;
            for (part, at) in &parts {
                let both = at.intersect(window);
                if !both.is_empty() {
                    let own = io.read(*part, &both.relative_to(at.rows.start, 0))?;
                    io.copy_overlap(&mut out, window, &own, &both)?;
                }
            }
            Ok(out)
        })
    }

    /// The columns of `dlogits (N, V)` whose rows of the LM head are trained.
    pub(super) fn trained_logits(&mut self, dlogits: Value) -> Value {
        let Some(tokens) = self.program.plan.dims.lora_tokens() else { return dlogits };
        let parts = tokens.runs().map(|run| self.slice_columns(dlogits, &run.tokens)).collect();
        self.concatenate(parts, Axis::Columns)
    }

    /// `value · alpha / R`.
    pub(super) fn lora_scale(&mut self, value: Value) -> Value {
        let Some(lora) = self.program.plan.dims.lora else { unreachable!("there is an adapter") };
        let widened = self.cast(value, DType::F32);
        let scaled = self.add("the scaling of an adapter", widened.format, move |io, window| {
            let out = widened.copy(io, window)?;
            let [out] = io.run([], [out], |k, [], [out]| blas::scale(k, out, lora.scale()))?;
            Ok(out)
        });
        self.cast(scaled, value.format.dtype)
    }

    /// The products of `inp (N, M·R)` with the `factors` among a block's `weights`, side by side.
    pub(super) fn lora_b(
        &mut self,
        factors: StackedFactors,
        inp: Value,
        weights: &[Weight],
    ) -> Value {
        let mut parts = Vec::new();
        for (index, part) in factors.among(&AdaptedMatrix::all(&self.program.plan.dims)) {
            let inp = self.slice_columns(inp, &part.a_rows);
            parts.push(self.matmul(LORA_FACTORS[part.b], inp, weights[index].value));
        }
        self.concatenate(parts, Axis::Columns)
    }

    fn slice_columns(&mut self, value: Value, columns: &Range<usize>) -> Value {
        self.slice(value, Window::new(0..value.format.rows, columns.clone()))
    }
}

impl MicroBatchCell<'_> {
    /// Stores the gradients of the `factors` of [`Cell::lora_b`], and returns that of its input.
    pub(super) fn lora_b_backward(
        &mut self,
        factors: StackedFactors,
        inp: Value,
        dout: Value,
        weights: &[Weight],
    ) -> Value {
        let mut parts = Vec::new();
        for (index, part) in factors.among(&AdaptedMatrix::all(&self.cell.program.plan.dims)) {
            let inp = self.cell.slice_columns(inp, &part.a_rows);
            let dout = self.cell.slice_columns(dout, &part.matrix.rows);
            parts.push(self.linear_backward(LORA_FACTORS[part.b], weights[index], inp, dout));
        }
        self.cell.concatenate(parts, Axis::Columns)
    }
}
