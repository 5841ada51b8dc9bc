//! The rounding of the residual stream at a cut.

use crate::ops::cut::round;

use super::case::read_written;
use super::{Case, Selection};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let mut cases = Vec::new();
    for (place, shape) in selection.extents(|dims| vec![("", [selection.tokens, dims.width])]) {
        for precision in selection.stream_op_precisions() {
            let tensors = [read_written(precision.stream_dtype(), &shape)];
            let case = Case::new("cut", "round", precision, &shape, tensors, |k, [x]| {
                round(k, x.view_mut())
            });
            cases.push(case.flops(4 * shape[0] * shape[1]).with_place(&place));
        }
    }
    cases
}
