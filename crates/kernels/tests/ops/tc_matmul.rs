//! Matmuls in the `tc` profile: chains of tensor-core sums.

use half::bf16;
use neuroshard_kernels::backend::cpu::tc::sum;
use neuroshard_kernels::ops::matmul::*;
use neuroshard_kernels::ops::{OpError, Precision, TensorCore};
use neuroshard_kernels::tensor::{DType, View, ViewMut};

use crate::matmul::{Inputs, NAMES, Outputs, assert_outputs};
use crate::*;

pub const CORES: [TensorCore; 2] = [TensorCore::Hopper, TensorCore::Ampere];

/// N, I, O.
const EXTENTS: &[[usize; 3]] = &[
    [0, 3, 4],      // no rows
    [3, 0, 4],      // no input columns
    [3, 4, 0],      // no output columns
    [1, 1, 1],      // one
    [1, 37, 65],    // one row, as in text generation
    [5, 7, 3],      // odd, less than a group
    [4, 16, 16],    // whole groups and vectors
    [6, 24, 32],    // half a group, two vectors
    [13, 33, 34],   // more than two vectors
    [2, 129, 31],   // more than a block of k
    [40, 256, 50],  // two blocks
    [35, 100, 103], // sizes without a common factor
];

/// Larger than what is packed at a time. Only some outputs are checked.
const LARGE: &[[usize; 3]] = &[[1100, 130, 70], [70, 1031, 300], [33, 520, 1201], [34, 1090, 66]];

impl Inputs<bf16> {
    fn naive(&self, core: TensorCore, start: AccumulatorInit, matmul: usize, at: usize) -> f32 {
        let (a, b) = self.factors(matmul, at);
        let chain = sum::chain(core, 0.0, &a, &b);
        match (matmul, start) {
            (0 | 1, _) => bf16::from_f32(chain).to_f32(),
            (_, AccumulatorInit::Zero) => chain,
            (_, AccumulatorInit::Existing) => self.dweight[at] + chain,
        }
    }

    fn all_naive(&self, core: TensorCore, start: AccumulatorInit) -> Outputs {
        let all = |p| (0..self.len(p)).map(|at| self.naive(core, start, p, at)).collect();
        [all(0), all(1), all(2)]
    }

    /// Compares output `at` with the sum in f64.
    ///
    /// A group truncates each term and the sum. Each term can lose one unit of 2^-F, and the sum
    /// one of 2^-23, relative to the largest exponent. This exponent belongs to at most the sum of
    /// all magnitudes so far. A bf16 result has another error of 2^-8.
    fn assert_near(&self, core: TensorCore, matmul: usize, at: usize, got: f32) {
        let (a, b) = self.factors(matmul, at);
        let terms = || a.iter().zip(&b).map(|(a, b)| f64::from(*a) * f64::from(*b));
        let start = if matmul == 2 { f64::from(self.dweight[at]) } else { 0.0 };
        let exact = start + terms().sum::<f64>();
        let sum_abs = start.abs() + terms().map(f64::abs).sum::<f64>();
        let groups = terms().count().div_ceil(core.group()) as f64;
        let cuts =
            (core.group() + 1) as f64 * 0.5f64.powi(core.fraction_bits() as i32) + 0.5f64.powi(23);
        let rounding = if matmul == 2 { 0.5f64.powi(24) } else { 0.5f64.powi(8) };
        let bound = (1.01 * groups * cuts + rounding) * sum_abs + groups * 1e-36;
        let off = (f64::from(got) - exact).abs();
        let place = format!("{}, {core:?}, {:?} [{at}]", NAMES[matmul], self.extents);
        assert!(off <= bound, "{place}: {got:e}, not {exact:e}: off by {off:e} of {bound:e}");
    }
}

#[test]
fn matmuls_match_the_contract() {
    for (i, &extents) in EXTENTS.iter().enumerate() {
        let inputs = Inputs::<bf16>::new(extents, 1e3);
        let start = if i % 2 == 0 { AccumulatorInit::Existing } else { AccumulatorInit::Zero };
        for core in CORES {
            let want = inputs.all_naive(core, start);
            each_cpu(|cpu, name| {
                let got = inputs.run(cpu, Precision::Tc(core), start);
                assert_outputs(&format!("{extents:?}, {core:?}, {name}"), &got, &want);
            });
            let existing = inputs.all_naive(core, AccumulatorInit::Existing);
            for (matmul, got) in existing.iter().enumerate() {
                for (at, &got) in got.iter().enumerate() {
                    inputs.assert_near(core, matmul, at, got);
                }
            }
        }
    }
}

/// Exponents with such a large range that the vector code must compute some outputs in integers:
/// products below 2^-101 or above 2^90, subnormal and infinite sums.
#[test]
fn wide_exponents_match_the_contract() {
    let extents = [18, 70, 37];
    for (low, high) in [(1e-22f32, 1e-14f32), (1e-36, 1e36), (1e16, 1e19), (1e-38, 1e-5)] {
        let mut inputs = Inputs::<bf16>::new(extents, 1.0);
        let steps = (high / low).ln() / 250.0;
        for x in [&mut inputs.inp, &mut inputs.weight, &mut inputs.dout] {
            for (i, x) in x.iter_mut().enumerate() {
                let size = low * (steps * (i * 37 % 251) as f32).exp();
                *x = bf16::from_f32(x.to_f32() * size);
            }
        }
        for core in CORES {
            let want = inputs.all_naive(core, AccumulatorInit::Zero);
            each_cpu(|cpu, name| {
                let got = inputs.run(cpu, Precision::Tc(core), AccumulatorInit::Zero);
                assert_outputs(&format!("{low:e}..{high:e}, {core:?}, {name}"), &got, &want);
            });
        }
    }
}

#[test]
fn matmuls_larger_than_any_block_match_the_contract() {
    for (&extents, core) in LARGE.iter().flat_map(|e| CORES.map(|core| (e, core))) {
        let inputs = Inputs::<bf16>::new(extents, 10.0);
        let mut first: Option<Outputs> = None;
        for level in SimdLevel::available() {
            for threads in [1, 3] {
                let cpu = Cpu::new(level, threads).unwrap();
                let got = inputs.run(&cpu, Precision::Tc(core), AccumulatorInit::Existing);
                let name = format!("{extents:?}, {core:?}, {level}, {threads} threads");
                match &first {
                    Some(first) => assert_outputs(&name, &got, first),
                    None => first = Some(got),
                }
            }
        }
        for (matmul, got) in first.iter().flatten().enumerate() {
            for at in (0..got.len()).step_by(got.len() / 199).chain([got.len() - 1]) {
                let want = inputs.naive(core, AccumulatorInit::Existing, matmul, at);
                let place = format!("{}, {extents:?}, {core:?} [{at}]", NAMES[matmul]);
                assert_bits(&place, &got[at..=at], &[want]);
            }
        }
    }
}

/// One thread has so many columns that it computes them in several parts, and three threads do not.
#[test]
fn wide_outputs_match_the_contract() {
    let inputs = Inputs::<bf16>::new([1024, 3, 8400], 10.0);
    let core = TensorCore::Hopper;
    let start = AccumulatorInit::Zero;
    let run =
        |level, threads| inputs.run(&Cpu::new(level, threads).unwrap(), Precision::Tc(core), start);
    let one = run(SimdLevel::best(), 1);
    assert_outputs("one thread and three", &one, &run(SimdLevel::best(), 3));
    for at in (0..one[0].len()).step_by(100_003) {
        assert_bits("forward", &one[0][at..=at], &[inputs.naive(core, start, 0, at)]);
    }
}

/// NaN and infinities, also next to zeros, and numbers that overflow.
#[test]
fn special_values_match_the_contract() {
    for special in [0x7f81, 0x7f80, 0xff80, 0x7f7f, 0x0001].map(bf16::from_bits) {
        let mut inputs = Inputs::<bf16>::new([9, 35, 21], 1.0);
        let arrays = [&mut inputs.inp, &mut inputs.weight, &mut inputs.dout];
        for (i, x) in arrays.into_iter().enumerate() {
            x[20 + 31 * i] = special;
        }
        for core in CORES {
            let want = inputs.all_naive(core, AccumulatorInit::Existing);
            each_cpu(|cpu, name| {
                let got = inputs.run(cpu, Precision::Tc(core), AccumulatorInit::Existing);
                assert_outputs(&format!("{special}, {core:?}, {name}"), &got, &want);
            });
            let shows = want.iter().all(|matmul| matmul.iter().any(|x| x.is_nan()));
            assert!(shows || !special.is_nan(), "{special} does not change the result, {core:?}");
        }
    }
}

/// The kinds of tensor cores must give different results, and all must differ from a chain of FMAs.
/// Otherwise the other tests would not detect a wrong one.
#[test]
fn tensor_core_models_differ() {
    let inputs = Inputs::<bf16>::new([128, 16, 8], 1.0);
    let [hopper, ampere] =
        CORES.map(|core| inputs.all_naive(core, AccumulatorInit::Zero)[2].clone());
    assert!(hopper != ampere);
    let fma = |at| {
        let (a, b) = inputs.factors(2, at);
        a.iter().zip(&b).fold(0.0f32, |sum, (a, b)| a.to_f32().mul_add(b.to_f32(), sum))
    };
    let fma: Vec<f32> = (0..hopper.len()).map(fma).collect();
    assert!(hopper != fma && ampere != fma);
}

#[test]
fn other_types_are_rejected() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let x = paint(12, 7);
    let mut out = nans(6);
    let precision = Precision::Tc(TensorCore::Hopper);
    let inp = View::from_slice(&x, &[3, 4]);
    let weight = View::from_slice(&x[..8], &[2, 4]);
    let args = Forward { out: ViewMut::from_slice(&mut out, &[3, 2]), inp, weight, precision };
    let what = "matmul::forward inp";
    let want = DType::Bf16;
    let got = DType::F32;
    assert_eq!(forward(&cpu, args), Err(OpError::DTypeOrDevice { what, want, got }));
}
