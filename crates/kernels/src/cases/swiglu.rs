//! SwiGLU.

use crate::ops::Profile;
use crate::ops::swiglu::*;

use super::case::{read, written};
use super::{Case, Selection};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let mut cases = Vec::new();
    for (place, shape) in selection.extents(|dims| vec![("", [selection.tokens, dims.ffn])]) {
        for precision in selection.row_op_precisions() {
            cases.push(forward_case(shape, precision).with_place(&place));
            cases.push(backward_case(shape, precision).with_place(&place));
        }
    }
    cases
}

/// The forward pass, at the shape `N, F`.
pub fn forward_case(shape: [usize; 2], precision: Profile) -> Case {
    let [n, f] = shape;
    let x = precision.activation_dtype();
    let tensors = [written(x, &shape), read(x, &[n, 2 * f])];
    let case = Case::new("swiglu", "forward", precision, &shape, tensors, |k, [out, inp]| {
        forward(k, Forward { out: out.view_mut(), inp: inp.view() })
    });
    case.flops(5 * n * f)
}

/// The backward pass, at the shape `N, F`.
pub fn backward_case(shape: [usize; 2], precision: Profile) -> Case {
    let [n, f] = shape;
    let x = precision.activation_dtype();
    let tensors = [written(x, &[n, 2 * f]), read(x, &shape), read(x, &[n, 2 * f])];
    let case = Case::new("swiglu", "backward", precision, &shape, tensors, |k, t| {
        let [dinp, dout, inp] = t;
        backward(k, Backward { dinp: dinp.view_mut(), dout: dout.view(), inp: inp.view() })
    });
    case.flops(11 * n * f)
}
