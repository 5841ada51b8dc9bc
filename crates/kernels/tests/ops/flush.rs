//! Sums just below the smallest normal number, where CPUs disagree: x86 and the contract flush a
//! result that is subnormal after rounding, and Arm one that is subnormal before it. Random inputs
//! almost never get there.

use std::sync::Arc;

use neuroshard_kernels::ops::Precision;
use neuroshard_kernels::ops::matmul::*;
use neuroshard_kernels::tensor::{Tensor, View, ViewMut};

use crate::*;

/// What is subtracted from 2^-126, in units of 2^-151, and whether the result is still 2^-126.
const CASES: [(f32, bool); 5] = [
    (1.0 / 1024.0, true),       // far below half an ulp
    (1.0 - 1.0 / 256.0, true),  // just below it
    (1.0, true),                // a tie, to even
    (1.0 + 1.0 / 128.0, false), // above it; only IEEE's subnormals would round up
    (2.0, false),               // exact in 24 bits
];

/// More than a register tile in both directions, and an incomplete one.
const N: usize = 14;
const O: usize = 35;
/// Two iterations of the kernel's unrolled loop, and a remainder.
const I: usize = 38;

/// `inp` and `weight` of ordinary numbers, but output `(row, column)` is `sign` times 2^-126 minus
/// `units` of 2^-151. Its two products are `k` and `k + 2`.
fn factors([row, column, k]: [usize; 3], sign: f32, units: f32) -> (Vec<f32>, Vec<f32>) {
    let ordinary = |n: usize| (0..n).map(|i| 1.0 + (i % 61) as f32 / 64.0).collect::<Vec<_>>();
    let mut inp = ordinary(N * I);
    let mut weight = ordinary(O * I);
    let a = &mut inp[row * I..][..I];
    let b = &mut weight[column * I..][..I];
    // Zeros with the sign of the sum, so that a flushed sum keeps its own.
    a.fill(0.0 * sign);
    a[k] = sign * 0.5f32.powi(63);
    b[k] = 0.5f32.powi(63);
    a[k + 2] = -sign * units * 0.5f32.powi(75);
    b[k + 2] = 0.5f32.powi(76);
    (inp, weight)
}

/// Calls `test` with the factors, and the position and value of the special output. It visits every
/// row and every column, and so every register of a tile.
fn each_case(test: impl Fn(&[f32], &[f32], usize, f32)) {
    for column in 0..O {
        for (case, (units, stays)) in CASES.into_iter().enumerate() {
            let row = (column + case) % N;
            let k = (column + 7 * case) % (I - 2);
            let sign = if (column + case) % 2 == 0 { 1.0 } else { -1.0 };
            let (inp, weight) = factors([row, column, k], sign, units);
            test(
                &inp,
                &weight,
                row * O + column,
                sign * if stays { f32::MIN_POSITIVE } else { 0.0 },
            );
        }
    }
}

/// `output(a, b)` for every row of `inp` and of `weight`.
fn all_outputs(inp: &[f32], weight: &[f32], output: impl Fn(&[f32], &[f32]) -> f32) -> Vec<f32> {
    (0..N * O).map(|at| output(&inp[at / O * I..][..I], &weight[at % O * I..][..I])).collect()
}

fn cpus() -> Vec<Cpu> {
    SimdLevel::available().into_iter().map(|level| Cpu::new(level, 1).unwrap()).collect()
}

#[test]
fn bf16_matmuls_flush_after_rounding() {
    let cpus = cpus();
    let precision = Precision::Bf16;
    each_case(|inp, weight, at, special| {
        let want = all_outputs(inp, weight, |a, b| chain::dot(precision, a, b));
        assert_eq!(want[at].to_bits(), special.to_bits());
        let inp = View::from_slice(inp, &[N, I]);
        let weight = Tensor::from_slice(weight, &[O, I]);
        let weight = Arc::new(weight);
        for cpu in &cpus {
            let mut plain = nans(N * O);
            let mut packed = nans(N * O);
            let out = ViewMut::from_slice(&mut plain, &[N, O]);
            forward(cpu, Forward { out, inp, weight: weight.view(), precision }).unwrap();
            assert_bits(&format!("plain, {}", cpu.level()), &plain, &want);
            let weight = &pack(cpu, vec![weight.clone()], precision).unwrap()[0];
            let out = ViewMut::from_slice(&mut packed, &[N, O]);
            forward_packed(cpu, ForwardPacked { out, inp, weight }).unwrap();
            assert_bits(&format!("packed, {}", cpu.level()), &packed, &want);
        }
    });
}

/// A tile that is repeated must start from the old values again.
#[test]
fn accumulating_matmuls_add_once() {
    let cpus = cpus();
    let precision = Precision::Bf16;
    let transposed = |x: &[f32]| {
        let rows = x.len() / I;
        (0..x.len()).map(|at| x[at % rows * I + at / rows]).collect::<Vec<_>>()
    };
    each_case(|inp, weight, at, special| {
        let mut before = vec![3.0; N * O];
        before[at] = 0.0;
        let output = |(at, &start): (usize, &f32)| {
            let mut chain = chain::Chain::new(precision, start);
            for k in 0..I {
                chain.add(inp[at / O * I + k], weight[at % O * I + k]);
            }
            chain.end()
        };
        let want: Vec<f32> = before.iter().enumerate().map(output).collect();
        assert_eq!(want[at].to_bits(), special.to_bits());
        let dout = transposed(inp);
        let inp = transposed(weight);
        for cpu in &cpus {
            let mut got = before.clone();
            let args = BackwardWeight {
                dweight: ViewMut::from_slice(&mut got, &[N, O]),
                dout: View::from_slice(&dout, &[I, N]),
                inp: View::from_slice(&inp, &[I, O]),
                precision,
                start: AccumulatorInit::Existing,
            };
            backward_weight(cpu, args).unwrap();
            assert_bits(&cpu.level().to_string(), &got, &want);
        }
    });
}
