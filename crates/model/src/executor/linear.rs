//! The matmuls of linear layers, and the preparation of their operands.

use neuroshard_kernels::ops::matmul::AccumulatorInit;
use neuroshard_kernels::ops::operand::{self, Multiply, OperandForm, Prepare, Product};
use neuroshard_kernels::ops::{OpError, matmul};
use neuroshard_kernels::tensor::Tensor;

use super::{Executor, WeightGradients};
use crate::pass::Pass;
use crate::program::{Op, OpGradient, OpKind, ValueId, WeightId};
use crate::weight_cache::cached_weight;

impl Executor<'_> {
    pub(super) fn prepare(
        &mut self,
        inp: ValueId,
        by_rows: Option<ValueId>,
        by_columns: Option<ValueId>,
    ) -> Result<(), OpError> {
        let Pass { kernels, precision, .. } = self.pass;
        let rounding = by_rows.and_then(|it| match self.list().calls.values[it.0].form {
            Some(OperandForm::Rows(rounding)) => Some(rounding),
            _ => None,
        });
        let [inp, by_rows, by_columns] = self.workspace.get_some([Some(inp), by_rows, by_columns]);
        let Some(inp) = inp else { unreachable!("it was asked for") };
        let by_rows = by_rows.map(Tensor::view_mut).zip(rounding);
        let by_columns = by_columns.map(Tensor::view_mut);
        operand::prepare(kernels, Prepare { by_rows, by_columns, inp: inp.view(), precision })
    }

    pub(super) fn linear_forward(
        &mut self,
        op: &Op,
        weight: WeightId,
        weights: &[&Tensor],
    ) -> Result<(), OpError> {
        let product = Product::Forward(AccumulatorInit::Zero);
        self.multiply_by_weight(product, op.out, op.inp, weight, weights)
    }

    pub(super) fn input_gradient(
        &mut self,
        weight: WeightId,
        weights: &[&Tensor],
        dinp: ValueId,
        dout: ValueId,
    ) -> Result<(), OpError> {
        self.multiply_by_weight(Product::BackwardInput, dinp, dout, weight, weights)
    }

    pub(super) fn weight_gradient(
        &mut self,
        dweight: &mut Tensor,
        start: AccumulatorInit,
        dout: ValueId,
        inp: ValueId,
    ) -> Result<(), OpError> {
        let Pass { kernels, precision, seq_len, .. } = self.pass;
        let values = [dout, inp].map(|value| self.list().calls.values[value.0]);
        let [dout, inp] = self.workspace.get([dout, inp]);
        let dweight = dweight.view_mut();
        if !self.sums.is_one_call(seq_len) {
            let dout = dout.view();
            let inp = inp.view();
            let args = matmul::BackwardWeight { dweight, dout, inp, precision, start };
            return self.sums.backward_weight(kernels, args);
        }
        let shape = self.pass.batch_shape();
        let operands = [shape.operand(values[0], dout), shape.operand(values[1], inp)];
        let product = Product::BackwardWeight(start);
        operand::multiply(kernels, Multiply { out: dweight, operands, product, precision })
    }

    pub(super) fn prepared_head(
        &mut self,
        gradient: &OpGradient,
        [a, b, c, d]: [ValueId; 4],
        weights: &[&Tensor],
        grads: &mut WeightGradients<'_>,
    ) -> Result<(), OpError> {
        let OpKind::LmHead(weight) = gradient.op.kind else { unreachable!("it is the head's") };
        let [dinp, inp, memory @ ..] =
            self.workspace.get([gradient.dinp, gradient.op.inp, a, b, c, d]);
        let dweight = &mut *grads.tensors[weight.index];
        self.lm_head.backward(inp, weights[weight.index], dinp, dweight, grads.start, Some(memory))
    }

    /// `out` is the `product` of `value` and the weight.
    fn multiply_by_weight(
        &mut self,
        product: Product,
        out: ValueId,
        value: ValueId,
        weight: WeightId,
        weights: &[&Tensor],
    ) -> Result<(), OpError> {
        let Pass { kernels, precision, .. } = self.pass;
        let kind = self.list().calls.values[value.0];
        let [out, value] = self.workspace.get([out, value]);
        let entry = self.cache.entry(self.layer, weight.index);
        let [by_rows, by_columns] =
            cached_weight(kernels, entry, self.layer, weights[weight.index], precision)?;
        let weight = if product == Product::BackwardInput { by_columns } else { by_rows };
        let operands = [self.pass.batch_shape().operand(kind, value), weight];
        operand::multiply(kernels, Multiply { out: out.view_mut(), operands, product, precision })
    }
}
