//! Fill, copy, add, the two conversions, and the search for NaN or infinity.

use super::case::{read, read_written, written};
use super::{Case, Selection};
use crate::ops::Precision;
use crate::ops::elementwise::*;
use crate::tensor::DType;

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let model_extents = |width| vec![("", [selection.tokens * width])];
    let mut cases = Vec::new();
    for (place, [n]) in selection.extents(|dims| model_extents(dims.width)) {
        for precision in selection.row_op_precisions() {
            cases.extend(of_type(n, precision).map(|case| case.with_place(&place)));
            if precision != Precision::F32 {
                cases.extend(conversions(n, precision).map(|case| case.with_place(&place)));
            }
        }
    }
    cases
}

fn of_type(n: usize, precision: Precision) -> [Case; 4] {
    let (x, shape) = (precision.activation_dtype(), &[n]);
    let tensors = [written(x, shape)];
    let filled =
        Case::new(OP, "fill", precision, shape, tensors, |k, [out]| fill(k, out.view_mut(), 0.5));
    let tensors = [written(x, shape), read(x, shape)];
    let copied = Case::new(OP, "copy", precision, shape, tensors, |k, [out, inp]| {
        copy(k, out.view_mut(), inp.view())
    });
    let tensors = [read_written(x, shape), read(x, shape)];
    let added = Case::new(OP, "add", precision, shape, tensors, |k, [out, inp]| {
        add(k, out.view_mut(), inp.view())
    });
    let tensors = [read(x, shape)];
    let searched = Case::new(OP, "first_non_finite", precision, shape, tensors, |k, [inp]| {
        first_non_finite(k, inp.view()).map(|_| ())
    });
    [filled, copied, added.flops(n), searched]
}

fn conversions(n: usize, precision: Precision) -> [Case; 2] {
    let tensors = [written(DType::Bf16, &[n]), read(DType::F32, &[n])];
    let rounded = Case::new(OP, "round", precision, &[n], tensors, |k, [out, inp]| {
        round(k, out.view_mut(), inp.view())
    });
    let tensors = [written(DType::F32, &[n]), read(DType::Bf16, &[n])];
    let widened = Case::new(OP, "widen", precision, &[n], tensors, |k, [out, inp]| {
        widen(k, out.view_mut(), inp.view())
    });
    [rounded, widened]
}

const OP: &str = "elementwise";
