//! Scaling, scaled addition and strided copies.

use neuroshard_kernels::ops::OpError;
use neuroshard_kernels::ops::blas::*;
use neuroshard_kernels::tensor::{Tensor, View, ViewMut};

use crate::each_cpu;

#[test]
fn products_are_rounded_before_they_are_added() {
    // Enough for several threads.
    let n = 40_003;
    let x = Vec::from_iter((0..n).map(|i| 1.0 / (i + 1) as f32));
    let want = Vec::from_iter(x.iter().map(|x| x * 0.3 + -0.7 * x));
    each_cpu(|cpu, name| {
        let mut out = Tensor::from_slice(&x, &[n]);
        scale(cpu, out.view_mut(), 0.3).unwrap();
        add_scaled(cpu, out.view_mut(), View::from_slice(&x, &[n]), -0.7).unwrap();
        assert!(out.host::<f32>() == want, "{name}");
    });
}

#[test]
fn strided_copy_changes_only_its_rows_and_checks_their_bounds() {
    each_cpu(|cpu, name| {
        let copy = |out_stride, inp_stride| {
            let mut target = [0u32; 6];
            let out = ViewMut::from_slice(&mut target, &[6]);
            let inp = View::from_slice(&[1u32, 2, 3, 4, 5], &[5]);
            let args = StridedCopy { out, out_stride, inp, inp_stride, rows: 2, columns: 2 };
            copy_strided(cpu, args).map(|()| target)
        };
        assert_eq!(copy(4, 3), Ok([1, 2, 0, 0, 4, 5]), "{name}");
        for refused in [copy(5, 3), copy(4, 4), copy(1, 3)] {
            assert!(matches!(refused, Err(OpError::Extent { .. })), "{name}");
        }
    });
}
