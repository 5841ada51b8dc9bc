//! Rotary position embedding for the query and key heads of packed rows.

use super::case::{read, read_written};
use super::{Case, Fill, Selection};
use crate::model::Dims;
use crate::ops::Precision;
use crate::ops::rope::*;
use crate::tensor::DType;

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let [b, t] = selection.sequences();
    let model_extents = |dims: &Dims| vec![("", [b, t, dims.heads, dims.kv_heads, dims.head_dim])];
    let mut cases = Vec::new();
    for (place, shape) in selection.extents(model_extents) {
        for precision in selection.row_op_precisions() {
            cases.push(case(shape, precision, Direction::Forward).with_place(&place));
            cases.push(case(shape, precision, Direction::Inverse).with_place(&place));
        }
    }
    cases
}

fn case(shape: [usize; 5], precision: Precision, direction: Direction) -> Case {
    let ([b, seq_len, h, kv, d], x) = (shape, precision.activation_dtype());
    let (rows, rotated) = (b * seq_len, h + kv);
    let rows_of_all = read_written(x, &[rows, (h + 2 * kv) * d]);
    let rows_of_all = rows_of_all.with_traffic_bytes(2 * rows * rotated * d * x.size_bytes());
    // Real rotations, so that the values do not grow when the call is repeated.
    let table = [seq_len, d / 2];
    let cos = read(DType::F32, &table).with_fill(Fill::Cosines);
    let sin = read(DType::F32, &table).with_fill(Fill::Sines);
    let pass = if direction == Direction::Forward { "forward" } else { "inverse" };
    let tensors = [rows_of_all, cos, sin];
    let case = Case::new("rope", pass, precision, &shape, tensors, move |k, [x, cos, sin]| {
        let (x, cos, sin) = (x.view_mut(), cos.view(), sin.view());
        let (heads, first_position) = (rotated, 0);
        rotate(k, Rotate { x, cos, sin, heads, seq_len, first_position, direction })
    });
    case.flops(3 * rows * rotated * d)
}
