//! The `tc` profile: matmuls and attention with the sums of tensor cores
//! (docs/reference/arithmetic.md, section 16).
//!
//! [`sum`] is the definition in integers; the kernels match it bitwise, 8 or 16 outputs at a time.
//! Operands are packed with their exponents. The largest exponent in a group of products sets the
//! unit to which they are scaled, truncated and added as integers.

pub(super) mod attention;
mod burst;
mod fields;
mod gemm;
mod kernel;
mod lanes;
#[cfg(target_arch = "aarch64")]
mod neon;
mod pack;
pub mod sum;

#[cfg(test)]
mod tests;

pub(super) use burst::Burst;
use gemm::{Gemm, Operand, Output};

use super::Cpu;
use crate::ops::matmul::{AccumulatorInit, BackwardInput, BackwardWeight, Forward};
use crate::ops::{OpError, TensorCore, host_slice, host_slice_mut};

/// `out = bf(chain from +0)`, with bf16 operands.
pub(super) fn forward(cpu: &Cpu, core: TensorCore, args: Forward<'_>) -> Result<(), OpError> {
    let inner = args.weight.shape()[1];
    let outer = args.weight.shape()[0];
    let a = Operand::rows_by_k(host_slice("matmul::forward inp", args.inp)?, inner);
    let b = Operand::rows_by_k(host_slice("matmul::forward weight", args.weight)?, inner);
    let out = Output::bf16(host_slice_mut("matmul::forward out", args.out)?, outer);
    cpu.run(|| Gemm { core, a, b, k: inner }.run(cpu.level(), &out));
    Ok(())
}

/// `dinp = bf(chain from +0)`, with bf16 operands.
pub(super) fn backward_input(
    cpu: &Cpu,
    core: TensorCore,
    args: BackwardInput<'_>,
) -> Result<(), OpError> {
    let inner = args.weight.shape()[1];
    let outer = args.weight.shape()[0];
    let a = Operand::rows_by_k(host_slice("matmul::backward_input dout", args.dout)?, outer);
    let b = Operand::k_by_rows(host_slice("matmul::backward_input weight", args.weight)?, inner);
    let out = Output::bf16(host_slice_mut("matmul::backward_input dinp", args.dinp)?, inner);
    cpu.run(|| Gemm { core, a, b, k: outer }.run(cpu.level(), &out));
    Ok(())
}

/// `dweight = chain from +0`, or `dweight + (chain from +0)`, in f32, with bf16 operands.
pub(super) fn backward_weight(
    cpu: &Cpu,
    core: TensorCore,
    args: BackwardWeight<'_>,
) -> Result<(), OpError> {
    let inner = args.inp.shape()[1];
    let outer = args.dout.shape()[1];
    let n = args.inp.shape()[0];
    let a = Operand::k_by_rows(host_slice("matmul::backward_weight dout", args.dout)?, outer);
    let b = Operand::k_by_rows(host_slice("matmul::backward_weight inp", args.inp)?, inner);
    let dweight = host_slice_mut("matmul::backward_weight dweight", args.dweight)?;
    let out = Output::f32(dweight, inner, args.start == AccumulatorInit::Existing);
    cpu.run(|| Gemm { core, a, b, k: n }.run(cpu.level(), &out));
    Ok(())
}

/// Elements of k in one instruction. The last step of a chain is zero-padded.
const K_STEP: usize = 16;
