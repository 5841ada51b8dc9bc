//! A linear layer of the `grid` profile. Its input, its output gradient and its weight each enter
//! two matmuls, once in groups along the rows and once along the columns. One pass writes both
//! copies, which moves 6 bytes per element instead of 8.

use super::grid::{
    COLUMNS, ROWS, ROWS_DITHERED, RoundKernel, matrix, padded_columns, rounded_bytes,
};
use super::{Gemm, Layout};
use crate::backend::cuda::Cuda;
use crate::backend::cuda::device::{DeviceAddress, Matrix};
use crate::backend::cuda::launch::ROUND_THREADS;
use crate::backend::cuda::rmsnorm::whole_runs;
use crate::ops::OpError;
use crate::ops::matmul::{
    AccumulatorInit, GRID_GROUP, LinearBackward, LinearForward, LinearWeight, SavedInput,
};
use crate::tensor::{DType, View, ViewMut};

pub(super) fn round_weight(
    cuda: &Cuda,
    mut out: ViewMut<'_>,
    weight: View<'_>,
) -> Result<(), OpError> {
    let weight = matrix(cuda, "matmul::round_weight weight", weight)?;
    let out = cuda.tensor_address_mut("matmul::round_weight out", &mut out, DType::Bf16)?;
    let to = weight_copies(out, weight).map(|copy| copy.address);
    NEAREST.round(cuda, "matmul::round_weight", to, weight).map(drop)
}

pub(super) fn forward(cuda: &Cuda, mut args: LinearForward<'_>) -> Result<(), OpError> {
    const OP: &str = "matmul::linear_forward";
    let inp = matrix(cuda, "matmul::linear_forward inp", args.inp.as_view())?;
    let [weight, _] = Operand::of_weight(cuda, "matmul::linear_forward weight", args.weight)?;
    let gemm = Gemm {
        out: cuda.tensor_address_mut("matmul::linear_forward out", &mut args.out, DType::Bf16)?,
        a: inp.address,
        b: weight.matrix.address,
        extents: [inp.rows, weight.matrix.rows, inp.columns],
        layout: Layout::Forward,
        start: AccumulatorInit::Zero,
    };
    cuda.with_scratch(OP, rounded_bytes(inp) + weight.scratch_bytes(), |scratch| {
        let by_rows = if is_rounded_in_place(inp, args.saved) {
            NEAREST.round(cuda, OP, [scratch, inp.address], inp)?[0]
        } else {
            ROWS.round(cuda, OP, scratch, inp)?
        };
        let weight = weight.rounded(cuda, OP, ROWS, scratch.plus(rounded_bytes(inp)))?;
        gemm.multiply_rounded(cuda, OP, [by_rows, weight])
    })
}

pub(super) fn backward(cuda: &Cuda, mut args: LinearBackward<'_>) -> Result<(), OpError> {
    const OP: &str = "matmul::linear_backward";
    let dout = matrix(cuda, "matmul::linear_backward dout", args.dout)?;
    let [_, weight] = Operand::of_weight(cuda, "matmul::linear_backward weight", args.weight)?;
    let [n, o, i] = [dout.rows, dout.columns, args.weight.values.shape()[1]];
    let dinp = Gemm {
        out: cuda.tensor_address_mut(
            "matmul::linear_backward dinp",
            &mut args.dinp,
            DType::Bf16,
        )?,
        a: dout.address,
        b: weight.matrix.address,
        extents: [n, i, o],
        layout: Layout::BackwardInput,
        start: AccumulatorInit::Zero,
    };
    let dout_bytes = rounded_bytes(dout);
    let Some(mut gradient) = args.gradient else {
        return cuda.with_scratch(OP, dout_bytes + weight.scratch_bytes(), |scratch| {
            let by_rows = ROWS_DITHERED.round(cuda, OP, scratch, dout)?;
            let weight = weight.rounded(cuda, OP, COLUMNS, scratch.plus(dout_bytes))?;
            dinp.multiply_rounded(cuda, OP, [by_rows, weight])
        });
    };
    let inp = matrix(cuda, "matmul::linear_backward inp", gradient.inp)?;
    let inp = Operand { matrix: inp, is_rounded: is_rounded_in_place(inp, gradient.saved) };
    let out = &mut gradient.dweight;
    let dweight = Gemm {
        out: cuda.tensor_address_mut("matmul::linear_backward dweight", out, DType::F32)?,
        b: inp.matrix.address,
        extents: [o, i, n],
        layout: Layout::BackwardWeight,
        start: gradient.start,
        ..dinp
    };
    // The weight and the input take turns in the last part.
    let bytes = 2 * dout_bytes + weight.scratch_bytes().max(inp.scratch_bytes());
    cuda.with_scratch(OP, bytes, |scratch| {
        let copies = [scratch, scratch.plus(dout_bytes)];
        let [by_rows, by_columns] = DITHERED.round(cuda, OP, copies, dout)?;
        let rest = scratch.plus(2 * dout_bytes);
        dinp.multiply_rounded(cuda, OP, [by_rows, weight.rounded(cuda, OP, COLUMNS, rest)?])?;
        dweight.multiply_rounded(cuda, OP, [by_columns, inp.rounded(cuda, OP, COLUMNS, rest)?])
    })
}

/// Whether the forward pass replaces `inp` by its copy that is rounded by columns. That copy would
/// not fit if its rows needed padding.
fn is_rounded_in_place(inp: Matrix, saved: SavedInput) -> bool {
    saved == SavedInput::ForBackward && is_aligned(inp)
}

fn is_aligned(matrix: Matrix) -> bool {
    whole_runs(DType::Bf16, matrix.columns, &[matrix.address])
}

/// The copies of `weight` in the tensor at `address`: rounded by rows, and by columns.
fn weight_copies(address: DeviceAddress, weight: Matrix) -> [Matrix; 2] {
    let columns = padded_columns(weight);
    let bytes = weight.rows * columns * DType::Bf16.size_bytes();
    [address, address.plus(bytes)].map(|address| Matrix { address, columns, ..weight })
}

/// An operand of a matmul that may have been rounded for it already.
#[derive(Clone, Copy)]
struct Operand {
    matrix: Matrix,
    is_rounded: bool,
}

impl Operand {
    /// `weight` for the forward matmul, and for the input gradient.
    fn of_weight(
        cuda: &Cuda,
        what: &'static str,
        weight: LinearWeight<'_>,
    ) -> Result<[Self; 2], OpError> {
        let values = matrix(cuda, what, weight.values)?;
        let Some(rounded) = weight.rounded else {
            return Ok([Self { matrix: values, is_rounded: false }; 2]);
        };
        let address = cuda.tensor_address(what, rounded, DType::Bf16)?;
        Ok(weight_copies(address, values).map(|matrix| Self { matrix, is_rounded: true }))
    }

    fn scratch_bytes(self) -> usize {
        if self.is_rounded { 0 } else { rounded_bytes(self.matrix) }
    }

    /// The rounded matrix. If necessary, `kernel` writes it to `scratch`.
    fn rounded(
        self,
        cuda: &Cuda,
        op: &'static str,
        kernel: RoundKernel,
        scratch: DeviceAddress,
    ) -> Result<Matrix, OpError> {
        if self.is_rounded { Ok(self.matrix) } else { kernel.round(cuda, op, scratch, self.matrix) }
    }
}

/// A kernel of kernels/matmul/matmul_round.cu that rounds by rows and by columns.
#[derive(Clone, Copy)]
struct TwoWayKernel {
    name: &'static str,
    /// The kernel that rounds the rows alone in the same way.
    rows: RoundKernel,
}

impl TwoWayKernel {
    /// Rounds `from` by rows into `to[0]` and by columns into `to[1]`, and returns those matrices.
    /// Unaligned rows take two passes. With aligned rows, `to[1]` may be `from` itself.
    fn round(
        self,
        cuda: &Cuda,
        op: &'static str,
        to: [DeviceAddress; 2],
        from: Matrix,
    ) -> Result<[Matrix; 2], OpError> {
        if !is_aligned(from) {
            let by_rows = self.rows.round(cuda, op, to[0], from)?;
            return Ok([by_rows, COLUMNS.round(cuda, op, to[1], from)?]);
        }
        let squares = from.rows.div_ceil(GRID_GROUP) * from.columns.div_ceil(GRID_GROUP);
        let call = cuda.kernel(op, self.name).grid([squares, 1, 1]).block([ROUND_THREADS, 1, 1]);
        let call = call.shared(HALF_TILE_BYTES).pointer(to[0]).pointer(to[1]);
        call.pointer(from.address).extent(from.rows).extent(from.columns).launch()?;
        Ok(to.map(|address| Matrix { address, ..from }))
    }
}

const NEAREST: TwoWayKernel = TwoWayKernel { name: "round_both", rows: ROWS };
const DITHERED: TwoWayKernel = TwoWayKernel { name: "round_both_dithered", rows: ROWS_DITHERED };
/// A `HalfTile` of kernels/matmul/matmul_round.cu: padded rows of bf16, and two f32 values per column.
const HALF_TILE_BYTES: usize = GRID_GROUP / 2 * (GRID_GROUP + 8) * 2 + 2 * GRID_GROUP * 4;
