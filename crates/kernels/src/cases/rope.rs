//! Rotary position embedding for the query and key heads of packed rows.

use std::ops::Range;

use crate::ops::Profile;
use crate::ops::rope::*;
use crate::tensor::DType;

use super::case::{read, read_written};
use super::{Case, Fill, ModelShapes, Selection};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let [b, t] = selection.sequences();
    let model_extents =
        |dims: &ModelShapes| vec![("", [b, t, dims.heads, dims.kv_heads, dims.head_dim])];
    let mut cases = Vec::new();
    for (place, shape) in selection.extents(model_extents) {
        for precision in selection.row_op_precisions() {
            for direction in [Direction::Forward, Direction::Inverse] {
                let positions = vec![0..shape[1]; shape[0]];
                cases.push(case(shape, precision, direction, positions).with_place(&place));
            }
        }
    }
    cases
}

/// Rotates rows of the shape `B, T, H, K, D`, which are runs of tokens at these `positions`.
pub fn case(
    shape: [usize; 5],
    precision: Profile,
    direction: Direction,
    positions: Vec<Range<usize>>,
) -> Case {
    let [b, seq_len, h, kv, d] = shape;
    let x = precision.activation_dtype();
    let rows = b * seq_len;
    let rotated = h + kv;
    let rows_of_all = read_written(x, &[rows, (h + 2 * kv) * d]);
    let rows_of_all = rows_of_all.with_traffic_bytes(2 * rows * rotated * d * x.size_bytes());
    // Real rotations, so that the values do not grow when the call is repeated.
    let table = [positions.iter().map(|run| run.end).max().unwrap_or(0), d / 2];
    let cos = read(DType::F32, &table).with_fill(Fill::Cosines);
    let sin = read(DType::F32, &table).with_fill(Fill::Sines);
    let pass = if direction == Direction::Forward { "forward" } else { "inverse" };
    let tensors = [rows_of_all, cos, sin];
    let case = Case::new("rope", pass, precision, &shape, tensors, move |k, [x, cos, sin]| {
        let x = x.view_mut();
        let cos = cos.view();
        let sin = sin.view();
        let heads = rotated;
        rotate(k, Rotate { x, cos, sin, heads, positions: &positions, direction })
    });
    case.flops(3 * rows * rotated * d)
}
