//! Causal attention with grouped queries. Forward needs half of `4·B·H·T²·D` FLOPs (scores and
//! values), backward 2.5 times as many (scores, dp, dv, dk, dq).

use neuroshard_kernels::ops::attention::*;
use neuroshard_kernels::ops::{Precision, blas};
use neuroshard_kernels::tensor::DType;

use super::case::{read, written};
use super::{Case, CaseTensor, Selection};
use crate::model::Dims;

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let [b, t] = selection.sequences();
    let model_extents = |dims: &Dims| vec![("", [b, t, dims.heads, dims.kv_heads, dims.head_dim])];
    let mut cases = Vec::new();
    for (place, shape) in selection.extents(model_extents) {
        for &precision in &selection.precisions {
            let forward = forward_case(shape, precision).with_reference(|| reference_case(shape));
            cases.push(forward.with_place(&place));
            let backward = backward_case(shape, precision);
            let backward = backward.with_reference(|| backward_case(shape, Precision::F32));
            cases.push(backward.with_place(&place));
        }
    }
    cases
}

fn extents([sequences, seq_len, heads, kv_heads, head_dim]: [usize; 5]) -> Extents {
    Extents { sequences, seq_len, heads, kv_heads, head_dim }
}

fn forward_flops([b, t, h, _, d]: [usize; 5]) -> usize {
    2 * b * h * t * t * d
}

fn forward_tensors(e: Extents, precision: Precision) -> [CaseTensor; 3] {
    let x = precision.activation_dtype();
    [
        written(x, &[e.rows(), e.heads * e.head_dim]),
        written(DType::F32, &[e.sequences, e.heads, e.seq_len]),
        read(x, &[e.rows(), e.qkv_width()]),
    ]
}

fn forward_case(shape: [usize; 5], precision: Precision) -> Case {
    let e = extents(shape);
    let tensors = forward_tensors(e, precision);
    let case = Case::new("attention", "forward", precision, &shape, tensors, move |k, t| {
        let [out, lse, qkv] = t;
        let out = out.view_mut();
        let lse = lse.view_mut();
        let qkv = qkv.view();
        forward(k, Forward { out, lse, qkv, extents: e, precision })
    });
    case.flops(forward_flops(shape)).compute_bound()
}

/// The forward pass in f32, with `lse` in the units of the other profiles.
fn reference_case(shape: [usize; 5]) -> Case {
    let precision = Precision::F32;
    let tensors = forward_tensors(extents(shape), precision);
    Case::new("attention", "forward", precision, &shape, tensors, move |k, [out, lse, qkv]| {
        let out = out.view_mut();
        let qkv = qkv.view();
        forward(k, Forward { out, lse: lse.view_mut(), qkv, extents: extents(shape), precision })?;
        blas::scale(k, lse.view_mut(), std::f32::consts::LOG2_E)
    })
}

fn backward_case(shape: [usize; 5], precision: Precision) -> Case {
    let e = extents(shape);
    let x = precision.activation_dtype();
    let qkv = [e.rows(), e.qkv_width()];
    let out = [e.rows(), e.heads * e.head_dim];
    let lse = [e.sequences, e.heads, e.seq_len];
    let tensors = [written(x, &qkv), read(x, &out), read(x, &out), read(DType::F32, &lse)];
    let [dqkv, dout, out, lse] = tensors;
    let tensors = [dqkv, dout, out, lse, read(x, &qkv)];
    let case = Case::new("attention", "backward", precision, &shape, tensors, move |k, t| {
        let [dqkv, dout, out, lse, qkv] = t;
        let dqkv = dqkv.view_mut();
        let dout = dout.view();
        let out = out.view();
        let lse = lse.view();
        let qkv = qkv.view();
        backward(k, Backward { dqkv, dout, out, lse, qkv, extents: e, precision })
    });
    let case = case.with_setup(move |k, [_, _, out, lse, qkv]| {
        let out = out.view_mut();
        let lse = lse.view_mut();
        let qkv = qkv.view();
        forward(k, Forward { out, lse, qkv, extents: e, precision })
    });
    case.flops(forward_flops(shape) * 5 / 2).compute_bound()
}
