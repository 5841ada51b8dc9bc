//! The sums of tests/golden/tensor_core.txt, which other programs have computed. They test the
//! emulator's model of tensor cores.

use half::bf16;
use neuroshard_kernels::ops::matmul::{self, AccumulatorInit, BackwardWeight};
use neuroshard_kernels::ops::{Kernels, Profile, elementwise};
use neuroshard_kernels::tensor::{DType, View, ViewMut};

use crate::emulator::Architecture;

/// `want` has the bits of `start` plus the products of `a` and `b`.
struct GoldenSum {
    line: &'static str,
    start: f32,
    a: Vec<bf16>,
    b: Vec<bf16>,
    want: u32,
}

/// All sums of `core`.
fn golden_sums(core: Architecture) -> Vec<GoldenSum> {
    let number = |digits: &str| u32::from_str_radix(digits, 16).unwrap();
    let factors = |digits: &str| {
        let places = (0..digits.len()).step_by(4);
        places.map(|i| bf16::from_bits(number(&digits[i..i + 4]) as u16)).collect()
    };
    let parse = |line: &'static str| {
        let [_, c, a, b, want] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let start = f32::from_bits(number(c));
        GoldenSum { line, start, a: factors(a), b: factors(b), want: number(want) }
    };
    let name = format!("{core:?}").to_lowercase();
    let lines = include_str!("../../../../tests/golden/tensor_core.txt").lines();
    let sums: Vec<_> = lines.filter(|line| line.starts_with(&name)).map(parse).collect();
    assert!(sums.len() > 100, "{} sums of {core:?}", sums.len());
    sums
}

/// Checks the sums that start at +0 as the diagonals of weight gradients, `batch` at a time.
pub fn check_matmuls(kernels: &dyn Kernels, core: Architecture, batch: usize) {
    let mut all = golden_sums(core);
    all.retain(|sum| sum.start.to_bits() == 0);
    assert!(all.len() > 10, "{} sums of {core:?} start at +0", all.len());
    for sums in all.chunks(batch) {
        let n = sums.len();
        let k = sums.iter().map(|sum| sum.a.len()).max().unwrap();
        let operand = |factors: fn(&GoldenSum) -> &Vec<bf16>| {
            let element = |i| factors(&sums[i % n]).get(i / n).copied().unwrap_or_default();
            let host: Vec<bf16> = (0..k * n).map(element).collect();
            let mut tensor = kernels.zeros(DType::Bf16, &[k, n]).unwrap();
            elementwise::copy(kernels, tensor.view_mut(), View::from_slice(&host, &[k, n]))
                .unwrap();
            tensor
        };
        let a = operand(|sum| &sum.a);
        let b = operand(|sum| &sum.b);
        let mut out = kernels.zeros(DType::F32, &[n, n]).unwrap();
        elementwise::fill(kernels, out.view_mut(), 1.0).unwrap();
        let precision = Profile::Bf16;
        let start = AccumulatorInit::Zero;
        let dweight = out.view_mut();
        let dout = a.view();
        let inp = b.view();
        matmul::backward_weight(kernels, BackwardWeight { dweight, dout, inp, precision, start })
            .unwrap();
        let mut got = vec![0.0f32; n * n];
        elementwise::copy(kernels, ViewMut::from_slice(&mut got, &[n, n]), out.view()).unwrap();
        for (sum, got) in sums.iter().zip(got.iter().step_by(n + 1)) {
            let got = got.to_bits();
            assert_eq!(got, sum.want, "{}: {}: {got:08x}", kernels.describe(), sum.line);
        }
    }
}
