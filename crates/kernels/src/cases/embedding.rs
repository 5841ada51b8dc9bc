//! Rows of the embedding, and their gradients. Each row of the table counts only once, however many
//! tokens use it.

use crate::ops::Profile;
use crate::ops::embedding::*;
use crate::tensor::DType;

use super::case::{read, written};
use super::{Case, Fill, Selection};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let mut cases = Vec::new();
    let shapes = selection.extents(|dims| vec![("", [selection.tokens, dims.width, dims.vocab])]);
    for (place, shape) in shapes {
        for precision in selection.stream_op_precisions() {
            cases.push(forward_case(shape, precision).with_place(&place));
            cases.push(backward_case(shape, precision).with_place(&place));
        }
    }
    cases
}

/// Number of different rows that the tokens of [`Fill::Tokens`] use.
fn distinct(n: usize, v: usize) -> usize {
    let mut tokens: Vec<_> = (0..n).map(|i| (i * i + 13 * i) * 7919 % v.max(1)).collect();
    tokens.sort_unstable();
    tokens.dedup();
    tokens.len()
}

fn forward_case(shape: [usize; 3], precision: Profile) -> Case {
    let [n, c, v] = shape;
    let x = precision.activation_dtype();
    let table = read(x, &[v, c]).with_traffic_bytes(distinct(n, v) * c * x.size_bytes());
    let out = written(precision.stream_dtype(), &[n, c]);
    let tensors = [out, read(DType::U32, &[n]).with_fill(Fill::Tokens(v)), table];
    Case::new("embedding", "forward", precision, &shape, tensors, |k, [out, tokens, table]| {
        let out = out.view_mut();
        let tokens = tokens.view();
        let table = table.view();
        forward(k, Forward { out, tokens, table })
    })
}

fn backward_case(shape: [usize; 3], precision: Profile) -> Case {
    let [n, c, v] = shape;
    let dtable =
        read(DType::F32, &[v, c]).with_traffic_bytes(2 * distinct(n, v) * c * size_of::<f32>());
    let tokens = read(DType::U32, &[n]).with_fill(Fill::Tokens(v));
    let tensors = [dtable, tokens, read(precision.stream_dtype(), &[n, c])];
    let case = Case::new(
        "embedding",
        "backward",
        precision,
        &shape,
        tensors,
        |k, [dtable, tokens, dout]| {
            let dtable = dtable.view_mut();
            let tokens = tokens.view();
            let dout = dout.view();
            backward(k, Backward { dtable, tokens, dout })
        },
    );
    case.flops(n * c)
}
