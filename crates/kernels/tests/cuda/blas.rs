//! Scaling, scaled addition and strided copies.

use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::ops::blas::*;
use neuroshard_kernels::tensor::DType;

use crate::case::{cases, paint, same, same_case};

#[test]
fn scaling_and_scaled_addition_match_cpu() {
    for case in cases("blas", &[Profile::F32], &[0, 1, 257, 1024, 2051].map(|n| [1, n])) {
        same_case(&case, &[]);
    }
}

#[test]
fn strided_copies_match_cpu() {
    // One row; contiguous rows; a diagonal; a submatrix; rows of several blocks.
    let cases = [[1, 5, 7, 9], [3, 5, 5, 5], [4, 1, 5, 1], [3, 37, 41, 43], [2, 1030, 1030, 1033]];
    for case @ [rows, columns, out_stride, inp_stride] in cases {
        for dtype in [DType::F32, DType::Bf16] {
            same(&format!("strided copy {case:?} of {dtype:?}"), |device| {
                let [m, n] = [out_stride, inp_stride].map(|stride| rows * stride + 1);
                let mut target = device.put(dtype, &[m], &paint(m, 101));
                let source = device.put(dtype, &[n], &paint(n, 103));
                let out = target.view_mut().rows(1..m);
                let inp = source.view().rows(1..n);
                let args = StridedCopy { out, out_stride, inp, inp_stride, rows, columns };
                copy_strided(device.0, args).unwrap();
                vec![("out", device.bits(&target))]
            });
        }
    }
}
