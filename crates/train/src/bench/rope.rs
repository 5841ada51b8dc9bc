//! Rotary position embedding for the query and key heads of packed rows.

use neuroshard_kernels::ops::Precision;
use neuroshard_kernels::ops::rope::*;
use neuroshard_kernels::tensor::DType;

use super::case::{read, read_written};
use super::{Case, Fill, Selection};
use crate::model::Dims;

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
    let [b, seq_len, h, kv, d] = shape;
    let x = precision.activation_dtype();
    let rows = b * seq_len;
    let rotated = h + kv;
    let rows_of_all = read_written(x, &[rows, (h + 2 * kv) * d]);
    let rows_of_all = rows_of_all.with_traffic_bytes(2 * rows * rotated * d * x.size_bytes());
    // Real rotations, so that the values do not grow when the call is repeated.
    let table = [seq_len, d / 2];
    let cos = read(DType::F32, &table).with_fill(Fill::Cosines);
    let sin = read(DType::F32, &table).with_fill(Fill::Sines);
    let pass = if direction == Direction::Forward { "forward" } else { "inverse" };
    let tensors = [rows_of_all, cos, sin];
    let case = Case::new("rope", pass, precision, &shape, tensors, move |k, [x, cos, sin]| {
        let x = x.view_mut();
        let cos = cos.view();
        let sin = sin.view();
        let heads = rotated;
        let positions = &vec![0..seq_len; b];
        rotate(k, Rotate { x, cos, sin, heads, positions, direction })
    });
    case.flops(3 * rows * rotated * d)
}
