//! Cross-entropy: losses, and gradients that overwrite the logits.

use crate::ops::Profile;
use crate::ops::cross_entropy::*;
use crate::tensor::DType;

use super::case::{read, read_written, written};
use super::{Case, Fill, Selection};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let mut cases = Vec::new();
    let shapes = selection.extents(|dims| vec![("", [selection.tokens, dims.vocab])]);
    for (place, shape) in shapes {
        for precision in selection.row_op_precisions() {
            cases.push(forward_case(shape, precision).with_place(&place));
            cases.push(forward_backward_case(shape, precision).with_place(&place));
        }
    }
    cases
}

/// Only the losses, at the shape `N, V`.
pub fn forward_case(shape: [usize; 2], precision: Profile) -> Case {
    let [n, v] = shape;
    let targets = read(DType::U32, &[n]).with_fill(Fill::Tokens(v));
    let tensors = [written(DType::F32, &[n]), read(precision.activation_dtype(), &shape), targets];
    let case = Case::new(
        "cross_entropy",
        "forward",
        precision,
        &shape,
        tensors,
        |k, [losses, logits, targets]| {
            let losses = losses.view_mut();
            let logits = logits.view();
            let targets = targets.view();
            forward(k, Forward { losses, logits, targets })
        },
    );
    case.flops(4 * n * v)
}

/// The losses and the gradients, at the shape `N, V`.
pub fn forward_backward_case(shape: [usize; 2], precision: Profile) -> Case {
    let [n, v] = shape;
    let targets = read(DType::U32, &[n]).with_fill(Fill::Tokens(v));
    let tensors =
        [written(DType::F32, &[n]), read_written(precision.activation_dtype(), &shape), targets];
    let case = Case::new(
        "cross_entropy",
        "forward_backward",
        precision,
        &shape,
        tensors,
        |k, [losses, logits, targets]| {
            let losses = losses.view_mut();
            let logits = logits.view_mut();
            let targets = targets.view();
            forward_backward(k, ForwardBackward { losses, logits, targets, scale: 1e-3 })
        },
    );
    case.flops(5 * n * v)
}
