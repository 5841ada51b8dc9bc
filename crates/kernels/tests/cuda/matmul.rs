//! Matmuls in all profiles and layouts.

use neuroshard_kernels::ops::matmul::AccumulatorInit;
use neuroshard_kernels::ops::{Precision, matmul};
use neuroshard_kernels::tensor::DType;

use crate::case::{Bits, Device, Profile, paint, same};
use crate::each_device;
use crate::golden_sums::check_matmuls;

/// Rows, inputs, outputs.
const SHAPES: &[(usize, usize, usize)] = &[
    (1, 1, 1),      // one
    (3, 5, 7),      // all odd: incomplete pairs, and rows that are not multiples of 16 bytes
    (2, 17, 9),     // one more than a step of the tensor core
    (8, 48, 16),    // whole steps; a half tile of k
    (17, 64, 24),   // two tiles of k
    (130, 40, 136), // larger than a tile of outputs in both dimensions
    (33, 200, 66),  // more tiles of k than stages
];

const PROFILES: [Profile; 3] = [Profile::F32, Profile::Bf16, Profile::Tc];

#[test]
fn matmuls_match_cpu() {
    for profile in PROFILES {
        for &(n, i, o) in SHAPES {
            same(&format!("matmul {profile:?} {n} x {i} x {o}"), |device| {
                run_matmuls(device, device.precision(profile), [n, i, o], wide)
            });
        }
    }
}

#[test]
fn tensor_core_sums_match_an_independent_model() {
    each_device(|cuda, _| check_matmuls(cuda, cuda.tensor_core(), 128));
}

/// Numbers of many sizes. Some are so small that products are flushed or truncated.
fn wide(n: usize, period: usize) -> Vec<f32> {
    let mut x = paint(n, period);
    for (i, x) in x.iter_mut().enumerate() {
        *x *= match i * 13 % period % 17 {
            1 => 1e5,
            2 => 1e-6,
            3 => 1e-19,
            4 => -3e18,
            _ => 1.0,
        };
    }
    x
}

/// All matmuls of a linear layer, on inputs from `numbers(count, period)`.
pub fn run_matmuls(
    device: &Device<'_>,
    precision: Precision,
    [n, i, o]: [usize; 3],
    numbers: fn(usize, usize) -> Vec<f32>,
) -> Bits {
    let t = precision.activation_dtype();
    let inp = device.put(t, &[n, i], &numbers(n * i, 1009));
    let weight = device.put(t, &[o, i], &numbers(o * i, 997));
    let dout = device.put(t, &[n, o], &numbers(n * o, 613));
    let mut out = device.nans(t, &[n, o]);
    let args =
        matmul::Forward { out: out.view_mut(), inp: inp.view(), weight: weight.view(), precision };
    matmul::forward(device.0, args).unwrap();
    let mut dinp = device.nans(t, &[n, i]);
    let args = matmul::BackwardInput {
        dinp: dinp.view_mut(),
        dout: dout.view(),
        weight: weight.view(),
        precision,
    };
    matmul::backward_input(device.0, args).unwrap();
    let weight_gradient = |start| {
        let mut dweight = match start {
            AccumulatorInit::Zero => device.nans(DType::F32, &[o, i]),
            AccumulatorInit::Existing => device.put(DType::F32, &[o, i], &paint(o * i, 101)),
        };
        let args = matmul::BackwardWeight {
            dweight: dweight.view_mut(),
            dout: dout.view(),
            inp: inp.view(),
            precision,
            start,
        };
        matmul::backward_weight(device.0, args).unwrap();
        device.bits(&dweight)
    };
    vec![
        ("out", device.bits(&out)),
        ("dinp", device.bits(&dinp)),
        ("dweight", weight_gradient(AccumulatorInit::Zero)),
        ("dweight added to", weight_gradient(AccumulatorInit::Existing)),
    ]
}
