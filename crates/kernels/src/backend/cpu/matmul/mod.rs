//! GEMM: both operands are packed, then a micro-kernel computes output tiles in registers.
//!
//! `tasks` splits the output among threads, and `gemm` splits a task into cache blocks. Attention
//! also uses `pack` and `kernel`. These modules compute the `f32` profile, and `grid` has its own.
//!
//! A weight may also be packed once, for many matmuls (see `packer` and `packed`).

mod gemm;
pub(super) mod kernel;
pub(super) mod pack;
pub(super) mod packed;
pub(super) mod packer;
pub(super) mod prefetch;
mod symmetric;
pub(super) mod tasks;

use gemm::{Gemm, RightFactor};
use pack::Operand;
use packed::Panels;
use packer::HostPacker;

use super::{expect_cpu_profile, grid};
use crate::ops::matmul::{
    AccumulatorInit, BackwardInput, BackwardWeight, Forward, ForwardPacked, Kernel,
};
use crate::ops::packing::{MatrixSpec, PackingBackend};
use crate::ops::{OpError, OperandFormat, Profile, host_slice, host_slice_mut};
use crate::tensor::View;

impl Kernel for super::Cpu {
    fn matmul_forward(&self, args: Forward<'_>, start: AccumulatorInit) -> Result<(), OpError> {
        if args.precision.operand_format() == OperandFormat::Grid {
            return grid::matmul::forward(self, args, start);
        }
        expect_cpu_profile("matmul::forward", args.precision)?;
        let a = lines_by_k("matmul::forward inp", args.inp)?;
        let b = RightFactor::Plain(lines_by_k("matmul::forward weight", args.weight)?);
        let out = host_slice_mut("matmul::forward out", args.out)?;
        let gemm = Gemm { a, b, start };
        gemm.run(self, out);
        Ok(())
    }

    fn matmul_packer<'a>(
        &'a self,
        specs: &'a [MatrixSpec],
        precision: Profile,
    ) -> Result<Box<dyn PackingBackend + 'a>, OpError> {
        Ok(Box::new(HostPacker::new(self, specs, precision)?))
    }

    fn matmul_forward_packed(
        &self,
        args: ForwardPacked<'_>,
        start: AccumulatorInit,
    ) -> Result<(), OpError> {
        if args.weight.precision().operand_format() == OperandFormat::Grid {
            return grid::matmul::forward_packed(self, args, start);
        }
        let ForwardPacked { out, inp, weight } = args;
        let [outer, inner] = weight.shape();
        expect_cpu_profile("matmul::forward_packed", weight.precision())?;
        let panels = Panels::new("matmul::forward_packed weight", weight)?;
        let inp = host_slice("matmul::forward_packed inp", inp)?;
        let out = host_slice_mut("matmul::forward_packed out", out)?;
        if out.is_empty() || start == AccumulatorInit::Zero && out.len() <= packed::MAX_ROWS * outer
        {
            panels.multiply_rows(self, inp, out, outer);
            return Ok(());
        }
        let a = Operand::lines_by_k(inp, [out.len() / outer, inner], inner);
        let b = RightFactor::Packed(panels);
        let gemm = Gemm { a, b, start };
        gemm.run(self, out);
        Ok(())
    }

    fn matmul_backward_input(&self, args: BackwardInput<'_>) -> Result<(), OpError> {
        if args.precision.operand_format() == OperandFormat::Grid {
            return grid::matmul::backward_input(self, args);
        }
        expect_cpu_profile("matmul::backward_input", args.precision)?;
        let a = lines_by_k("matmul::backward_input dout", args.dout)?;
        let b = lines_by_k("matmul::backward_input weight", args.weight)?;
        let b = RightFactor::Plain(b.transposed());
        let out = host_slice_mut("matmul::backward_input dinp", args.dinp)?;
        let gemm = Gemm { a, b, start: AccumulatorInit::Zero };
        gemm.run(self, out);
        Ok(())
    }

    fn matmul_backward_weight(&self, args: BackwardWeight<'_>) -> Result<(), OpError> {
        if args.precision.operand_format() == OperandFormat::Grid {
            return grid::matmul::backward_weight(self, args);
        }
        expect_cpu_profile("matmul::backward_weight", args.precision)?;
        let a = lines_by_k("matmul::backward_weight dout", args.dout)?.transposed();
        let b =
            RightFactor::Plain(lines_by_k("matmul::backward_weight inp", args.inp)?.transposed());
        let out = host_slice_mut("matmul::backward_weight dweight", args.dweight)?;
        let gemm = Gemm { a, b, start: args.start };
        gemm.run(self, out);
        Ok(())
    }
}

/// A matrix as an operand whose lines are its rows.
fn lines_by_k<'a>(what: &'static str, matrix: View<'a>) -> Result<Operand<'a>, OpError> {
    let shape = [matrix.shape()[0], matrix.shape()[1]];
    Ok(Operand::lines_by_k(host_slice(what, matrix)?, shape, shape[1]))
}
