//! The operands of the `grid` profile: bf16 matrices whose elements are rounded to their grids, and
//! whose rows are padded to 16 bytes (kernels/matmul/matmul_round.cu).

use super::has_whole_runs;
use crate::backend::cuda::device::{DeviceAddress, Matrix};
use crate::backend::cuda::scratch::padded_bytes;
use crate::backend::cuda::{Cuda, blocks};
use crate::ops::operand::{OperandForm, Prepare, Rounding};
use crate::ops::{OpError, OperandFormat, Profile};
use crate::tensor::DType;

/// The size of one form of a matrix. A matmul takes as much scratch memory for each operand that it
/// has to round itself.
pub fn operand_bytes(precision: Profile, rows: u128, columns: usize) -> u128 {
    let stored = match precision.operand_format() {
        OperandFormat::Plain => columns,
        OperandFormat::Grid => columns.next_multiple_of(RUN),
    };
    rows * stored as u128 * precision.activation_dtype().size_bytes() as u128
}

pub(super) fn prepare(cuda: &Cuda, args: Prepare<'_>) -> Result<(), OpError> {
    const OP: &str = "operand::prepare";
    let from = cuda.matrix("operand::prepare inp", args.inp.into())?;
    let by_rows = args.by_rows.map(|(memory, rounding)| (memory, OperandForm::Rows(rounding)));
    let by_columns = args.by_columns.map(|memory| (memory, OperandForm::Columns));
    let mut outputs = Vec::new();
    for (mut memory, form) in by_rows.into_iter().chain(by_columns) {
        let address = cuda.tensor_address_mut("operand::prepare out", &mut memory, DType::Bf16)?;
        outputs.push((address, form));
    }
    // One pass moves 6 bytes for each element, and two move 8.
    if let [(by_rows, OperandForm::Rows(rounding)), (by_columns, _)] = outputs[..]
        && has_whole_runs(from)
        && cuda.launches.matmul_fused_rounding != 0
    {
        let kernel = match rounding {
            Rounding::Nearest => "round_both",
            Rounding::Dithered => "round_both_dithered",
        };
        let call = cuda.kernel(OP, kernel).tiles(blocks::ROUND_BOTH, [from.rows, from.columns]);
        let call = call.pointer(by_rows).pointer(by_columns).pointer(from.address);
        return call.extent(from.rows).extent(from.columns).launch();
    }
    outputs.into_iter().try_for_each(|(to, form)| round(cuda, OP, to, from, form))
}

/// Runs `multiply` on the rounded forms of two operands. Those whose form is still `pending` are
/// first rounded into scratch memory.
pub(super) fn with_rounded(
    cuda: &Cuda,
    op: &'static str,
    stored: [Matrix; 2],
    pending: [Option<OperandForm>; 2],
    multiply: impl FnOnce([Matrix; 2]) -> Result<(), OpError>,
) -> Result<(), OpError> {
    let mut rounded = stored.map(|it| Matrix { columns: it.columns.next_multiple_of(RUN), ..it });
    // Muon multiplies a matrix by its own transpose.
    let is_same = (stored[0], pending[0]) == (stored[1], pending[1]);
    let pending = [pending[0], pending[1].filter(|_| !is_same)];
    let bytes = [0, 1].map(|i| {
        pending[i].map_or(0, |_| padded_bytes(DType::Bf16, rounded[i].rows * rounded[i].columns))
    });
    cuda.with_scratch(op, bytes[0] + bytes[1], |scratch| {
        for (i, to) in [scratch, scratch.plus(bytes[0])].into_iter().enumerate() {
            if let Some(form) = pending[i] {
                round(cuda, op, to, stored[i], form)?;
                rounded[i].address = to;
            }
        }
        multiply(if is_same { [rounded[0]; 2] } else { rounded })
    })
}

fn round(
    cuda: &Cuda,
    op: &'static str,
    to: DeviceAddress,
    from: Matrix,
    form: OperandForm,
) -> Result<(), OpError> {
    let (kernel, tile) = match form {
        OperandForm::Rows(Rounding::Nearest) => ("round_rows", blocks::ROUND_ROWS),
        OperandForm::Rows(Rounding::Dithered) => ("round_rows_dithered", blocks::ROUND_ROWS),
        OperandForm::Columns => ("round_columns", blocks::ROUND_COLUMNS),
    };
    let call = cuda.kernel(op, kernel).tiles(tile, [from.rows, from.columns]);
    call.pointer(to).pointer(from.address).extent(from.rows).extent(from.columns).launch()
}

/// The elements in 16 bytes.
const RUN: usize = 8;
