//! Matmuls. `bf16` and `grid` use tensor cores: with Hopper's warpgroups if they passed their tests
//! on this device, else with mma.sync.

mod launch;
mod round;

use std::sync::Arc;

use launch::{Loads, MatmulShape};
pub use round::operand_bytes;

use super::Cuda;
use super::device::Matrix;
use super::rmsnorm::whole_runs;
use crate::backend::row_major::TensorPacker;
use crate::ops::matmul::{
    AccumulatorInit, BackwardInput, BackwardWeight, Forward, ForwardPacked, Kernel,
};
use crate::ops::operand::{self, Multiply, Operand, OperandForm, Prepare, Product, Rounding};
use crate::ops::packing::{MatrixSpec, PackingBackend};
use crate::ops::{DeviceType, Kernels, OpError, OperandFormat, Profile};
use crate::tensor::{DType, Tensor};

impl Kernel for Cuda {
    fn matmul_forward(&self, args: Forward<'_>, start: AccumulatorInit) -> Result<(), OpError> {
        let Forward { out, inp, weight, precision } = args;
        let operands = [inp.into(), weight.into()];
        self.multiply(Multiply { out, operands, product: Product::Forward(start), precision })
    }

    fn matmul_packer<'a>(
        &'a self,
        specs: &'a [MatrixSpec],
        precision: Profile,
    ) -> Result<Box<dyn PackingBackend + 'a>, OpError> {
        let prepare = move |weight: Arc<Tensor>| {
            if !precision.rounds_operands() {
                return Ok(weight);
            }
            let shape = [weight.shape()[0], weight.shape()[1]];
            let len = operand::Kernel::operand_len(self, precision, shape);
            let mut packed = self.zeros(precision.activation_dtype(), &[len])?;
            let by_rows = Some((packed.view_mut(), Rounding::Nearest));
            operand::prepare(
                self,
                Prepare { by_rows, by_columns: None, inp: weight.view(), precision },
            )?;
            Ok(Arc::new(packed))
        };
        Ok(Box::new(TensorPacker::new(self, specs, precision, prepare)))
    }

    fn matmul_forward_packed(
        &self,
        args: ForwardPacked<'_>,
        start: AccumulatorInit,
    ) -> Result<(), OpError> {
        let ForwardPacked { out, inp, weight } = args;
        let form = OperandForm::Rows(Rounding::Nearest);
        let operands = [inp.into(), Operand::prepared(weight.elements(), &weight.shape(), form)];
        let precision = weight.precision();
        self.multiply(Multiply { out, operands, product: Product::Forward(start), precision })
    }

    fn matmul_backward_input(&self, args: BackwardInput<'_>) -> Result<(), OpError> {
        let BackwardInput { dinp: out, dout, weight, precision } = args;
        let operands = [dout.into(), weight.into()];
        self.multiply(Multiply { out, operands, product: Product::BackwardInput, precision })
    }

    fn matmul_backward_weight(&self, args: BackwardWeight<'_>) -> Result<(), OpError> {
        let BackwardWeight { dweight: out, dout, inp, precision, start } = args;
        let product = Product::BackwardWeight(start);
        self.multiply(Multiply { out, operands: [dout.into(), inp.into()], product, precision })
    }
}

impl operand::Kernel for Cuda {
    fn operand_len(&self, precision: Profile, [rows, columns]: [usize; 2]) -> usize {
        let bytes = operand_bytes(precision, rows as u128, columns) as usize;
        bytes / precision.activation_dtype().size_bytes()
    }

    fn operand_prepare(&self, args: Prepare<'_>) -> Result<(), OpError> {
        match args.precision.operand_format() {
            OperandFormat::Plain => args.run_unfused(self),
            OperandFormat::Grid => round::prepare(self, args),
        }
    }

    fn operand_multiply(&self, args: Multiply<'_>) -> Result<(), OpError> {
        self.multiply(args)
    }
}

impl Cuda {
    fn multiply(&self, mut args: Multiply<'_>) -> Result<(), OpError> {
        let Multiply { operands, product, precision, .. } = args;
        let [op, out_name, a_name, b_name] = names(product);
        if !precision.runs_on(DeviceType::Gpu) {
            return Err(OpError::Unsupported { what: op, precision });
        }
        let [[m, k], [n, _]] = args.outer_and_k();
        let is_f32 = matches!(product, Product::BackwardWeight(_));
        let out_dtype = if is_f32 { DType::F32 } else { DType::Bf16 };
        let out = self.tensor_address_mut(out_name, &mut args.out, out_dtype)?;
        let stored = [self.matrix(a_name, operands[0])?, self.matrix(b_name, operands[1])?];
        let format = precision.operand_format();
        let run = |matrices: [Matrix; 2]| {
            let is_aligned = matrices.into_iter().all(has_whole_runs);
            let shape = MatmulShape { product, extents: [m, n, k], format, is_aligned };
            let launch = launch::choose(shape, self.device.as_ref(), self.launches);
            let call = self.kernel(op, launch.kernel).tiles(launch.tile, [m, n]).pointer(out);
            let call = match launch.loads {
                Loads::TensorMaps => call.tensor_maps(&matrices),
                Loads::Pointers => call.pointer(matrices[0].address).pointer(matrices[1].address),
            };
            let existing = usize::from(product.start() == AccumulatorInit::Existing);
            call.extent(m).extent(n).extent(k).extent(existing).launch()
        };
        match format {
            OperandFormat::Plain => run(stored),
            OperandFormat::Grid => {
                let forms = product.forms();
                let pending = [0, 1].map(|i| (!operands[i].is_prepared()).then_some(forms[i]));
                round::with_rounded(self, op, stored, pending, run)
            }
        }
    }

    /// The address of `operand`, with the shape of its values.
    fn matrix(&self, what: &'static str, operand: Operand<'_>) -> Result<Matrix, OpError> {
        let address = self.tensor_address(what, operand.memory(), DType::Bf16)?;
        Ok(Matrix { address, count: 1, rows: operand.shape()[0], columns: operand.shape()[1] })
    }
}

/// Whether its rows consist of whole runs of 16 bytes.
fn has_whole_runs(matrix: Matrix) -> bool {
    whole_runs(DType::Bf16, matrix.columns, &[matrix.address])
}

/// How errors name the operation, its output and its operands.
fn names(product: Product) -> [&'static str; 4] {
    macro_rules! names {
        ($op:literal: $($argument:literal),*) => { [$op, $(concat!($op, " ", $argument)),*] };
    }
    match product {
        Product::Forward(_) => names!("matmul::forward": "out", "inp", "weight"),
        Product::BackwardInput => names!("matmul::backward_input": "dinp", "dout", "weight"),
        Product::BackwardWeight(_) => names!("matmul::backward_weight": "dweight", "dout", "inp"),
    }
}
