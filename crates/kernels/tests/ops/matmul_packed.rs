//! Matmuls with pre-packed weights are bitwise identical to `matmul::forward`.

use std::sync::Arc;

use neuroshard_kernels::ops::matmul::*;
use neuroshard_kernels::ops::{OpError, Precision};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};

use crate::*;

/// I, O of the weight.
const WEIGHTS: &[[usize; 2]] = &[
    [0, 5],     // no input columns
    [5, 0],     // no output columns
    [1, 1],     // one
    [2, 31],    // less than a panel
    [33, 32],   // an odd depth, one panel
    [64, 33],   // more than a panel
    [129, 95],  // an incomplete panel that is the third
    [515, 131], // more than two blocks of k, more panels than some threads get
];

/// N: none, one, tiles of all heights, and more than one tile.
const ROWS: &[usize] = &[0, 1, 2, 3, 4, 5, 6, 7, 8, 12, 13, 40];

fn pack_slice(cpu: &Cpu, x: &[f32], [i, o]: [usize; 2], precision: Precision) -> PackedWeight {
    // Between two others, which share its memory.
    let weight = Arc::new(Tensor::from_slice(x, &[o, i]));
    let other = || Arc::new(Tensor::from_slice(&[3.0f32; 35], &[7, 5]));
    pack(cpu, vec![other(), weight, other()], precision).unwrap().swap_remove(1)
}

fn assert_same(cpu: &Cpu, name: &str, [i, o]: [usize; 2], (inp, weight): (&[f32], &[f32])) {
    let precision = Precision::F32;
    let packed = pack_slice(cpu, weight, [i, o], precision);
    assert_eq!((packed.shape(), packed.precision()), ([o, i], precision));
    for &n in ROWS {
        let mut want = nans(n * o);
        let mut got = nans(n * o);
        let inp = View::from_slice(&inp[..n * i], &[n, i]);
        let out = ViewMut::from_slice(&mut want, &[n, o]);
        let weight = View::from_slice(weight, &[o, i]);
        forward(cpu, Forward { out, inp, weight, precision }).unwrap();
        let out = ViewMut::from_slice(&mut got, &[n, o]);
        forward_packed(cpu, ForwardPacked { out, inp, weight: &packed }).unwrap();
        assert_bits(&format!("{n} rows, {i} to {o}, {name}"), &got, &want);
    }
}

#[test]
fn packed_weights_match_unpacked_bitwise() {
    for &[i, o] in WEIGHTS {
        let inp = paint_wild(40 * i, 251, 1e3);
        let weight = paint_wild(o * i, 241, 1e3);
        each_cpu(|cpu, name| assert_same(cpu, name, [i, o], (&inp, &weight)));
    }
}

/// NaN, infinities, the largest number, and subnormals.
#[test]
fn packed_special_values_match_unpacked() {
    let i = 35;
    let o = 37;
    for special in [0x7f80_0001, 0x7f80_0000, 0x7f7f_ffff, 1, 0x807f_ffff].map(f32::from_bits) {
        let mut inp = paint(40 * i, 251);
        let mut weight = paint(o * i, 241);
        inp[20] = special;
        weight[51] = special;
        each_cpu(|cpu, name| assert_same(cpu, name, [i, o], (&inp, &weight)));
    }
}

#[test]
fn wrong_shapes_and_types_are_rejected() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let mut out = nans(6);
    let x = paint(12, 7);
    let weight = pack_slice(&cpu, &x[..8], [4, 2], Precision::F32);
    let mut multiply = |out_shape: &[usize], inp_shape: &[usize]| {
        let out = ViewMut::from_slice(&mut out[..out_shape.iter().product()], out_shape);
        let inp = View::from_slice(&x[..inp_shape.iter().product()], inp_shape);
        forward_packed(&cpu, ForwardPacked { out, inp, weight: &weight })
    };
    assert_eq!(multiply(&[3, 2], &[3, 4]), Ok(()));
    let wrong = refused("matmul::forward_packed out", &[3, 2], &[2, 3]);
    assert_eq!(multiply(&[2, 3], &[3, 4]), wrong);
    let wrong = refused("matmul::forward_packed inp", &[3, 4], &[3, 3]);
    assert_eq!(multiply(&[3, 2], &[3, 3]), wrong);
    assert!(matches!(multiply(&[3, 2], &[12]), Err(OpError::Shape { .. })));

    let what = "matmul::pack weight";
    let want = DType::F32;
    let got = DType::U32;
    let words = Arc::new(Tensor::zeros(DType::U32, &[2, 4]));
    let error = pack(&cpu, vec![words], Precision::F32).unwrap_err();
    assert_eq!(error, OpError::DTypeOrDevice { what, want, got });
    let line = Arc::new(Tensor::zeros(DType::F32, &[8]));
    assert!(matches!(pack(&cpu, vec![line], Precision::F32), Err(OpError::Shape { .. })));
}
