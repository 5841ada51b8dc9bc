//! Causal attention with grouped queries. Forward needs half of `4·B·H·T²·D` FLOPs (scores and
//! values), backward 2.5 times as many (scores, dp, dv, dk, dq).

use std::ops::Range;

use crate::ops::attention::*;
use crate::ops::{Kernels, OpError, Profile, blas};
use crate::tensor::{DType, Tensor};

use super::case::{read, written};
use super::{Case, CaseTensor, Fill, ModelShapes, Selection};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let [b, t] = selection.sequences();
    let model_extents =
        |dims: &ModelShapes| vec![("", [b, t, dims.heads, dims.kv_heads, dims.head_dim])];
    let mut cases = Vec::new();
    for (place, shape) in selection.extents(model_extents) {
        for &precision in &selection.precisions {
            let forward = forward_case(shape, precision).with_reference(|| reference_case(shape));
            cases.push(forward.with_place(&place));
            let backward = backward_case(shape, precision);
            let backward = backward.with_reference(|| backward_case(shape, Profile::F32));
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

fn forward_tensors(e: Extents, precision: Profile) -> [CaseTensor; 3] {
    let x = precision.activation_dtype();
    [
        written(x, &[e.rows(), e.heads * e.head_dim]),
        written(DType::F32, &[e.sequences, e.heads, e.seq_len]),
        read(x, &[e.rows(), e.qkv_width()]),
    ]
}

/// The forward pass, at the shape `B, T, H, K, D`.
pub fn forward_case(shape: [usize; 5], precision: Profile) -> Case {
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
    let precision = Profile::F32;
    let tensors = forward_tensors(extents(shape), precision);
    Case::new("attention", "forward", precision, &shape, tensors, move |k, [out, lse, qkv]| {
        let out = out.view_mut();
        let qkv = qkv.view();
        forward(k, Forward { out, lse: lse.view_mut(), qkv, extents: extents(shape), precision })?;
        to_base_two(k, lse)
    })
}

fn to_base_two(kernels: &dyn Kernels, lse: &mut Tensor) -> Result<(), OpError> {
    blas::scale(kernels, lse.view_mut(), std::f32::consts::LOG2_E)
}

fn backward_case(shape: [usize; 5], precision: Profile) -> Case {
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

/// Both passes, on rows that are documents of these `lengths`.
pub fn documents_case(e: Extents, precision: Profile, lengths: &[usize]) -> Case {
    let shape = [e.sequences, e.seq_len, e.heads, e.kv_heads, e.head_dim];
    let [out, lse, qkv] = forward_tensors(e, precision);
    let dqkv = written(qkv.dtype, &qkv.shape);
    let dout = read(out.dtype, &out.shape);
    let owned = lengths.to_vec();
    let tensors = [out, lse, dqkv, qkv, dout];
    let case = Case::new("attention", "documents", precision, &shape, tensors, move |k, t| {
        let [out, lse, dqkv, qkv, dout] = t;
        let qkv = qkv.view();
        let args = Forward { out: out.view_mut(), lse: lse.view_mut(), qkv, extents: e, precision };
        forward_varlen(k, args, &owned)?;
        let dqkv = dqkv.view_mut();
        let dout = dout.view();
        let out = out.view();
        let args = Backward { dqkv, dout, out, lse: lse.view(), qkv, extents: e, precision };
        backward_varlen(k, args, &owned)?;
        if precision.is_mixed_precision() { Ok(()) } else { to_base_two(k, lse) }
    });
    case.with_reference(|| documents_case(e, Profile::F32, lengths))
}

/// Decodes `S` sequences together, with the caches of the second of two layers. Each of the `steps`
/// has the positions of each sequence, and the tensors have their rows in that order. The caches
/// are not compared, because their layout depends on the device.
pub fn decode_case<const S: usize>(
    e: Extents,
    precision: Profile,
    steps: &[[Range<usize>; S]],
) -> Case {
    let Extents { seq_len, heads, kv_heads, head_dim, .. } = e;
    let x = precision.activation_dtype();
    let rows = steps.as_flattened().iter().map(Range::len).sum();
    let tensors = [written(x, &[rows, heads * head_dim]), read(x, &[rows, e.qkv_width()])];
    // Rows of later positions must not be read.
    let cache = read(x, &cache_shape(seq_len, kv_heads, head_dim, precision)).with_fill(Fill::NaN);
    let shape = [S, seq_len, heads, kv_heads, head_dim];
    let owned = steps.to_vec();
    let case =
        Case::new("attention", "decode", precision, &shape, tensors, move |k, [out, qkv]| {
            let layers = |_| Ok([k.zeros(x, &[0, 0])?, cache.make(k, 0)?]);
            let mut caches = (0..S).map(layers).collect::<Result<Vec<_>, OpError>>()?;
            let mut rows = 0..0;
            for step in &owned {
                rows = rows.end..rows.end + step.iter().map(Range::len).sum::<usize>();
                let sequences = caches.iter_mut().zip(step.clone());
                let sequences =
                    sequences.map(|(caches, positions)| CachedSequence { caches, positions });
                let out = out.view_mut().rows(rows.clone());
                let qkv = qkv.view().rows(rows.clone());
                let sequences = sequences.collect();
                decode(
                    k,
                    Decode { out, qkv, sequences, layer: 1, heads, kv_heads, head_dim, precision },
                )?;
            }
            Ok(())
        });
    case.with_reference(|| decode_case(e, Profile::F32, steps))
}
