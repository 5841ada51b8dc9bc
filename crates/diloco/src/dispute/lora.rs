//! The operations of LoRA, as in `model/lora/`. Frozen weights are public inputs, like tokens, and
//! not part of the state.

use neuroshard_kernels::ops::Precision;
use neuroshard_kernels::ops::blas;
use neuroshard_kernels::tensor::{DType, Tensor};
use neuroshard_train::model::{LORA_FACTORS, adapted_matrices, add_low_rank, frozen_dtype};

use super::cell::{Axis, Cell, Value};
use super::model::MicroBatchCell;
use super::program::Slot;
use super::value::{Window, crop};

impl Cell<'_> {
    /// A tensor of the base model, in the type in which a trainer keeps it.
    pub(super) fn frozen_weight(&mut self, tensor: usize) -> Value {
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
        self.cast(copy, frozen_dtype(Precision::Grid, name))
    }

    /// The weight `name` of block `layer`: `frozen`, plus its adapter if it has one.
    pub(super) fn merge_adapter(&mut self, layer: usize, name: &str, frozen: Value) -> Value {
        let matrices = adapted_matrices(&self.program.plan.dims, name);
        if matrices.is_empty() {
            return frozen;
        }
        let mut parts = Vec::new();
        for (matrix, factors) in matrices {
            let [a, b] = factor_tensors(layer, factors);
            let part = self.slice(frozen, Window::new(matrix.rows, 0..matrix.columns));
            let part = self.cast(part, DType::F32);
            let a = self.scaled_factor(a);
            let b = self.load(Slot::Weight(b));
            let what = format!("the merge of {name} with its adapter");
            let merged = self.add(what, part.format, move |io, window| {
                let a = a.columns(io, &window.columns)?;
                let b = b.columns(io, &window.rows)?;
                let sum = part.copy(io, window)?;
                let [sum] =
                    io.run([&a, &b], [sum], |k, [a, b], [sum]| add_low_rank(k, sum, a, b))?;
                Ok(sum)
            });
            parts.push(self.cast(merged, DType::Bf16));
        }
        self.concatenate(parts, Axis::Rows)
    }

    fn scaled_factor(&mut self, tensor: usize) -> Value {
        let Some(lora) = self.program.plan.dims.lora else { unreachable!("there is an adapter") };
        let factor = self.load(Slot::Weight(tensor));
        self.add("the scaling of an adapter", factor.format, move |io, window| {
            let out = factor.copy(io, window)?;
            let [out] = io.run([], [out], |k, [], [out]| blas::scale(k, out, lora.scale()))?;
            Ok(out)
        })
    }
}

impl MicroBatchCell<'_> {
    /// Stores the gradients of the adapter of the weight `name` in block `layer`.
    pub(super) fn adapter_backward(&mut self, layer: usize, name: &str, inp: Value, dout: Value) {
        let program = self.cell.program;
        for (matrix, factors) in adapted_matrices(&program.plan.dims, name) {
            let [a, b] = factor_tensors(layer, factors);
            let dout = self.cell.slice(dout, Window::new(0..dout.format.rows, matrix.rows));
            for (factor, other, left, right) in [(a, b, dout, inp), (b, a, inp, dout)] {
                let scaled = self.cell.scaled_factor(other);
                let scaled = self.cell.cast(scaled, inp.format.dtype);
                let projected = self.cell.matmul(&program.tensors[other].0, left, scaled);
                let existing = self.existing(Some(factor));
                let name = &program.tensors[factor].0;
                let gradient = self.cell.matmul_weight_gradient(name, projected, right, existing);
                self.store_gradient(Some(factor), gradient);
            }
        }
    }
}

/// The tensor indices of two of the [`LORA_FACTORS`] of block `layer`.
fn factor_tensors(layer: usize, factors: [usize; 2]) -> [usize; 2] {
    factors.map(|factor| layer * LORA_FACTORS.len() + factor)
}
