//! Matmuls of the `grid` profile: a pass that rounds each operand into scratch memory, then the
//! product on tensor cores.

use super::{Gemm, Layout};
use crate::backend::cuda::Cuda;
use crate::backend::cuda::device::{DeviceAddress, Matrix};
use crate::backend::cuda::launch::ROUND_THREADS;
use crate::backend::cuda::scratch::padded_bytes;
use crate::ops::matmul::{AccumulatorInit, ForwardPacked, GRID_GROUP};
use crate::ops::{Kernels, OpError, Profile};
use crate::tensor::{DType, Tensor, View};

impl Gemm {
    pub(super) fn run_grid(&self, cuda: &Cuda, op: &'static str) -> Result<(), OpError> {
        let [a, b] = self.operands();
        let [a_kernel, b_kernel] = match self.layout {
            Layout::Forward => [ROWS, ROWS],
            Layout::BackwardInput => [ROWS_DITHERED, COLUMNS],
            Layout::BackwardWeight => [COLUMNS, COLUMNS],
        };
        // Muon multiplies a matrix by its own transpose.
        let is_same = (a, a_kernel) == (b, b_kernel);
        let b_bytes = if is_same { 0 } else { rounded_bytes(b) };
        cuda.with_scratch(op, rounded_bytes(a) + b_bytes, |scratch| {
            let a = a_kernel.round(cuda, op, scratch, a)?;
            if is_same {
                return self.multiply_rounded(cuda, op, [a, a]);
            }
            let b = b_kernel.round(cuda, op, scratch.plus(rounded_bytes(a)), b)?;
            self.multiply_rounded(cuda, op, [a, b])
        })
    }

    pub(super) fn multiply_rounded(
        &self,
        cuda: &Cuda,
        op: &'static str,
        operands: [Matrix; 2],
    ) -> Result<(), OpError> {
        self.multiply(cuda, op, Profile::Grid, operands)
    }
}

/// Rounds `weight (O, I)` once, for all calls of [`forward_packed`].
pub(super) fn pack(cuda: &Cuda, weight: View<'_>) -> Result<Tensor, OpError> {
    const WHAT: &str = "matmul::pack weight";
    let from = matrix(cuda, WHAT, weight)?;
    let mut rounded = cuda.zeros(DType::Bf16, &[from.rows, padded_columns(from)])?;
    let to = cuda.tensor_address_mut(WHAT, &mut rounded.view_mut(), DType::Bf16)?;
    ROWS.round(cuda, "matmul::pack", to, from)?;
    Ok(rounded)
}

pub(super) fn forward_packed(
    cuda: &Cuda,
    mut args: ForwardPacked<'_>,
    start: AccumulatorInit,
) -> Result<(), OpError> {
    const OP: &str = "matmul::forward_packed";
    let inp = matrix(cuda, "matmul::forward_packed inp", args.inp)?;
    let weight = matrix(cuda, "matmul::forward_packed weight", args.weight.elements())?;
    let gemm = Gemm {
        out: cuda.tensor_address_mut("matmul::forward_packed out", &mut args.out, DType::Bf16)?,
        a: inp.address,
        b: weight.address,
        extents: [inp.rows, weight.rows, inp.columns],
        layout: Layout::Forward,
        start,
    };
    cuda.with_scratch(OP, rounded_bytes(inp), |scratch| {
        gemm.multiply_rounded(cuda, OP, [ROWS.round(cuda, OP, scratch, inp)?, weight])
    })
}

/// A kernel of kernels/matmul/matmul_round.cu.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct RoundKernel {
    name: &'static str,
    /// The rows and columns of a block.
    tile: [usize; 2],
}

impl RoundKernel {
    /// Rounds `from` into [`rounded_bytes`] at `to`, and returns that matrix.
    pub fn round(
        self,
        cuda: &Cuda,
        op: &'static str,
        to: DeviceAddress,
        from: Matrix,
    ) -> Result<Matrix, OpError> {
        let tiles = from.rows.div_ceil(self.tile[0]) * from.columns.div_ceil(self.tile[1]);
        let call = cuda.kernel(op, self.name).grid([tiles, 1, 1]).block([ROUND_THREADS, 1, 1]);
        call.pointer(to).pointer(from.address).extent(from.rows).extent(from.columns).launch()?;
        Ok(Matrix { address: to, columns: padded_columns(from), ..from })
    }
}

pub(super) fn matrix(cuda: &Cuda, what: &'static str, view: View<'_>) -> Result<Matrix, OpError> {
    let address = cuda.tensor_address(what, view, DType::Bf16)?;
    Ok(Matrix { address, count: 1, rows: view.shape()[0], columns: view.shape()[1] })
}

/// Rounded rows consist of whole runs of 16 bytes.
pub(super) fn padded_columns(matrix: Matrix) -> usize {
    matrix.columns.next_multiple_of(8)
}

pub(super) fn rounded_bytes(matrix: Matrix) -> usize {
    padded_bytes(DType::Bf16, matrix.rows * padded_columns(matrix))
}

pub(super) const ROWS: RoundKernel = RoundKernel { name: "round_rows", tile: [32, GRID_GROUP] };
pub(super) const ROWS_DITHERED: RoundKernel = RoundKernel { name: "round_rows_dithered", ..ROWS };
pub(super) const COLUMNS: RoundKernel =
    RoundKernel { name: "round_columns", tile: [GRID_GROUP, 64] };
