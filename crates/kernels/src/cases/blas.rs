//! Scaling, scaled addition and strided copies.

use crate::ops::Profile;
use crate::ops::blas::*;
use crate::tensor::DType;

use super::case::{read, read_written, written};
use super::{Case, Selection};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let mut cases = Vec::new();
    for (place, shape) in selection.extents(|dims| vec![("", [selection.tokens, dims.width])]) {
        let len = shape[0] * shape[1];
        // Master weights and gradients are f32 in every profile.
        let tensors = [read_written(DType::F32, &shape)];
        let case = Case::new("blas", "scale", Profile::F32, &shape, tensors, |k, [out]| {
            scale(k, out.view_mut(), -0.9999)
        });
        cases.push(case.flops(len).with_place(&place));
        let tensors = [read_written(DType::F32, &shape), read(DType::F32, &shape)];
        let case = Case::new("blas", "add_scaled", Profile::F32, &shape, tensors, |k, [x, y]| {
            add_scaled(k, x.view_mut(), y.view(), 0.3)
        });
        cases.push(case.flops(2 * len).with_place(&place));
        for precision in selection.row_op_precisions() {
            cases.push(copy_case(shape, precision).with_place(&place));
        }
    }
    cases
}

/// Copies the left half of a matrix.
fn copy_case(shape: [usize; 2], precision: Profile) -> Case {
    let [rows, columns] = shape;
    let dtype = precision.activation_dtype();
    let bytes = rows * columns * dtype.size_bytes();
    let source = read(dtype, &[rows, 2 * columns]).with_traffic_bytes(bytes);
    let tensors = [written(dtype, &shape), source];
    Case::new("blas", "copy_strided", precision, &shape, tensors, move |k, [out, inp]| {
        let out = out.view_mut();
        let inp = inp.view();
        let inp_stride = 2 * columns;
        copy_strided(k, StridedCopy { out, out_stride: columns, inp, inp_stride, rows, columns })
    })
}
