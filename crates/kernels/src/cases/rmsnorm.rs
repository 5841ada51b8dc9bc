//! RMSNorm: plain, fused with the residual, and backward.

use crate::ops::Profile;
use crate::ops::rmsnorm::*;
use crate::tensor::DType;

use super::case::{read, read_written, written};
use super::{Case, Fill, Selection};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let mut cases = Vec::new();
    for (place, shape) in selection.extents(|dims| vec![("", [selection.tokens, dims.width])]) {
        for precision in selection.stream_op_precisions() {
            let passes =
                [forward_case, forward_residual_case, |shape, it| backward_case(shape, it, 1)];
            cases.extend(passes.map(|case| case(shape, precision).with_place(&place)));
        }
    }
    cases
}

fn forward_case(shape: [usize; 2], precision: Profile) -> Case {
    let [n, c] = shape;
    let x = precision.activation_dtype();
    let stream = precision.stream_dtype();
    let tensors = [
        written(x, &shape),
        written(DType::F32, &[n]),
        read(stream, &shape),
        read(DType::F32, &[c]),
    ];
    let case = Case::new("rmsnorm", "forward", precision, &shape, tensors, |k, t| {
        let [out, rstd, inp, weight] = t;
        let out = out.view_mut();
        let rstd = rstd.view_mut();
        forward(k, Forward { out, rstd, inp: inp.view(), weight: weight.view(), eps: EPS })
    });
    case.flops(4 * n * c)
}

fn forward_residual_case(shape: [usize; 2], precision: Profile) -> Case {
    let [n, c] = shape;
    let x = precision.activation_dtype();
    let stream = precision.stream_dtype();
    let out = written(x, &shape);
    let sum = written(stream, &shape);
    let residual = read(stream, &shape);
    let inp = read(x, &shape);
    let tensors = [out, written(DType::F32, &[n]), sum, residual, inp, read(DType::F32, &[c])];
    let case = Case::new("rmsnorm", "forward_residual", precision, &shape, tensors, |k, t| {
        let [out, rstd, sum, residual, inp, weight] = t;
        let args = ForwardResidual {
            out: out.view_mut(),
            rstd: rstd.view_mut(),
            sum: sum.view_mut(),
            residual: residual.view(),
            inp: inp.view(),
            weight: weight.view(),
            eps: EPS,
        };
        forward_residual(k, args)
    });
    case.flops(5 * n * c)
}

/// The backward pass of `parts` sequences in one launch, at the shape `N, C`.
pub fn backward_case(shape: [usize; 2], precision: Profile, parts: usize) -> Case {
    let [n, c] = shape;
    let x = precision.activation_dtype();
    let stream = precision.stream_dtype();
    let dinp = read_written(stream, &shape);
    let dout = read(x, &shape);
    let inp = read(stream, &shape);
    let dweight = read_written(DType::F32, &[c]);
    let weight = read(DType::F32, &[c]);
    let rstd = read(DType::F32, &[n]).with_fill(Fill::Positive);
    let tensors = [dinp, dweight, dout, inp, weight, rstd];
    let pass = if parts == 1 { "backward" } else { "backward_in_parts" };
    let case = Case::new("rmsnorm", pass, precision, &shape, tensors, move |k, t| {
        let [dinp, dweight, dout, inp, weight, rstd] = t;
        let args = Backward {
            dinp: dinp.view_mut(),
            dweight: dweight.view_mut(),
            dout: dout.view(),
            inp: inp.view(),
            weight: weight.view(),
            rstd: rstd.view(),
        };
        backward_in_parts(k, args, parts)
    });
    case.flops(10 * n * c)
}

const EPS: f32 = 1e-5;
