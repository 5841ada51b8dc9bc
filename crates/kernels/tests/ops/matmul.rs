//! Matmuls in three layouts and two precisions.

use neuroshard_kernels::ops::matmul::*;
use neuroshard_kernels::ops::{OpError, Profile};
use neuroshard_kernels::tensor::{DType, View, ViewMut};

use crate::*;

/// N, I, O.
const EXTENTS: &[[usize; 3]] = &[
    [0, 3, 4],      // no rows
    [3, 0, 4],      // no input columns
    [3, 4, 0],      // no output columns
    [1, 1, 1],      // one
    [1, 37, 65],    // one row, as in text generation
    [5, 7, 3],      // odd, less than a vector
    [4, 8, 16],     // whole vectors
    [6, 16, 32],    // two vectors
    [13, 33, 34],   // more than two vectors
    [2, 129, 31],   // an incomplete vector with several elements
    [30, 256, 100], // a block of k
    [17, 515, 65],  // more than two blocks
    [130, 64, 33],  // many rows
    [97, 101, 103], // different primes
];

/// Larger than any block of the kernels. Only some outputs are checked.
const LARGE: &[[usize; 3]] = &[[259, 1031, 771], [640, 384, 512], [37, 2051, 4099]];

/// The inputs of the three matmuls, and the gradient that the third accumulates into.
pub struct Inputs<E> {
    pub extents: [usize; 3],
    pub inp: Vec<E>,
    pub weight: Vec<E>,
    pub dout: Vec<E>,
    pub dweight: Vec<f32>,
}

/// `out`, `dinp`, `dweight`, as f32.
pub type Outputs = [Vec<f32>; 3];
pub const NAMES: [&str; 3] = ["forward", "backward_input", "backward_weight"];

impl<E: Number> Inputs<E> {
    pub fn new(extents: [usize; 3], largest: f32) -> Self {
        let [n, i, o] = extents;
        let inp = near(paint_wild(n * i, 251, largest));
        let weight = near(paint_wild(o * i, 241, largest));
        Self { extents, inp, weight, dout: near(paint(n * o, 239)), dweight: paint(o * i, 233) }
    }

    /// Runs all three matmuls. `start` is the start value of the weight gradient.
    pub fn run(&self, cpu: &Cpu, precision: Profile, start: AccumulatorInit) -> Outputs {
        let [n, i, o] = self.extents;
        let mut out = vec![E::NAN; n * o];
        let mut dinp = vec![E::NAN; n * i];
        let mut dweight = self.dweight.clone();
        let inp = View::from_slice(&self.inp, &[n, i]);
        let weight = View::from_slice(&self.weight, &[o, i]);
        let dout = View::from_slice(&self.dout, &[n, o]);
        let args = Forward { out: ViewMut::from_slice(&mut out, &[n, o]), inp, weight, precision };
        forward(cpu, args).unwrap();
        let dinp_view = ViewMut::from_slice(&mut dinp, &[n, i]);
        backward_input(cpu, BackwardInput { dinp: dinp_view, dout, weight, precision }).unwrap();
        let dweight_view = ViewMut::from_slice(&mut dweight, &[o, i]);
        let args = BackwardWeight { dweight: dweight_view, dout, inp, precision, start };
        backward_weight(cpu, args).unwrap();
        [as_f32(&out), as_f32(&dinp), dweight]
    }

    pub fn len(&self, matmul: usize) -> usize {
        let [n, i, o] = self.extents;
        [n * o, n * i, o * i][matmul]
    }

    /// All factors of output `at` of a matmul, in order.
    pub fn factors(&self, matmul: usize, at: usize) -> (Vec<E>, Vec<E>) {
        let [n, i, o] = self.extents;
        let inp = &self.inp;
        let weight = &self.weight;
        let dout = &self.dout;
        let width = if matmul == 0 { o } else { i };
        let row = at / width;
        let column = at % width;
        match matmul {
            0 => (0..i).map(|k| (inp[row * i + k], weight[column * i + k])).unzip(),
            1 => (0..o).map(|k| (dout[row * o + k], weight[k * i + column])).unzip(),
            _ => (0..n).map(|k| (dout[k * o + row], inp[k * i + column])).unzip(),
        }
    }
}

impl Inputs<f32> {
    /// The start value and all factors of output `at` of a matmul, in order.
    fn terms(&self, matmul: usize, at: usize) -> (f32, Vec<(f32, f32)>) {
        let start = if matmul == 2 { self.dweight[at] } else { 0.0 };
        let (a, b) = self.factors(matmul, at);
        (start, a.into_iter().zip(b).collect())
    }

    fn naive(&self, matmul: usize, at: usize) -> f32 {
        let (start, terms) = self.terms(matmul, at);
        terms.into_iter().fold(start, |sum, (a, b)| a.mul_add(b, sum))
    }

    fn all_naive(&self) -> Outputs {
        let all = |p| (0..self.len(p)).map(|at| self.naive(p, at)).collect();
        [all(0), all(1), all(2)]
    }

    /// Compares output `at` with the sum in f64.
    fn assert_near(&self, matmul: usize, at: usize, got: f32) {
        let (start, terms) = self.terms(matmul, at);
        let terms = || terms.iter().map(|&(a, b)| f64::from(a) * f64::from(b));
        let exact = f64::from(start) + terms().sum::<f64>();
        let sum_abs = f64::from(start).abs() + terms().map(f64::abs).sum::<f64>();
        let bound = chain_bound(terms().count(), sum_abs);
        let off = f64::from(got) - exact;
        let name = NAMES[matmul];
        let extents = self.extents;
        let place = format!("{name}, {extents:?} [{at}]");
        assert!(off.abs() <= bound, "{place}: {got:e}, not {exact:e}: off by {off:e} of {bound:e}");
    }
}

/// The largest error of a chain over `k` elements with `sum_abs = sum |a·b|`: `k` roundings of half
/// an ulp (Higham 2002, section 3.1: gamma_k).
fn chain_bound(k: usize, sum_abs: f64) -> f64 {
    let roundings = (k as f64 + 1.0) * f64::from(f32::EPSILON);
    roundings * (0.505 * sum_abs + f64::from(f32::MIN_POSITIVE))
}

pub fn assert_outputs(what: &str, got: &Outputs, want: &Outputs) {
    for (name, (got, want)) in NAMES.iter().zip(got.iter().zip(want)) {
        assert_bits(&format!("{name}, {what}"), got, want);
    }
}

/// Only half is computed if both operands are the same memory.
#[test]
fn symmetric_matmul_matches_general_matmul_bitwise() {
    for [n, k] in [[1, 5], [16, 16], [33, 7], [75, 515], [96, 96], [1100, 3]] {
        let x = paint_wild(n * k, 251, 1e3);
        let matmuls = |cpu: &Cpu, precision, other: &[f32]| -> Outputs {
            let mut outs = [0; 3].map(|_| paint(n * n, 233));
            let [out, new, added] = outs.each_mut().map(|out| ViewMut::from_slice(out, &[n, n]));
            let inp = View::from_slice(&x, &[n, k]);
            let weight = View::from_slice(other, &[n, k]);
            forward(cpu, Forward { out, inp, weight, precision }).unwrap();
            let dout = View::from_slice(&x, &[k, n]);
            let inp = View::from_slice(other, &[k, n]);
            for (dweight, start) in
                [(new, AccumulatorInit::Zero), (added, AccumulatorInit::Existing)]
            {
                backward_weight(cpu, BackwardWeight { dweight, dout, inp, precision, start })
                    .unwrap();
            }
            if n == k {
                // The square of a matrix is not symmetric.
                let dinp = ViewMut::from_slice(&mut outs[2], &[n, n]);
                backward_input(cpu, BackwardInput { dinp, dout, weight, precision }).unwrap();
            }
            outs
        };
        let precision = Profile::F32;
        each_cpu(|cpu, name| {
            let [got, want] = [&x, &x.clone()].map(|other| matmuls(cpu, precision, other).concat());
            assert_bits(&format!("{n} x {k}, {name}"), &got, &want);
        });
    }
}

#[test]
fn matmuls_match_the_contract() {
    for &extents in EXTENTS {
        let inputs = Inputs::<f32>::new(extents, 1e3);
        let precision = Profile::F32;
        let want = inputs.all_naive();
        each_cpu(|cpu, name| {
            let got = inputs.run(cpu, precision, AccumulatorInit::Existing);
            assert_outputs(&format!("{extents:?}, {name}"), &got, &want);
        });
        for (matmul, want) in want.iter().enumerate() {
            for (at, &want) in want.iter().enumerate() {
                inputs.assert_near(matmul, at, want);
            }
        }
    }
}

#[test]
fn matmuls_larger_than_any_block_match_the_contract() {
    let precision = Profile::F32;
    for &extents in LARGE {
        let inputs = Inputs::<f32>::new(extents, 10.0);
        let mut first: Option<Outputs> = None;
        // Skip the portable level, which would take seconds.
        for level in SimdLevel::available().into_iter().skip(1) {
            for threads in [1, 3] {
                let got = inputs.run(
                    &Cpu::new(level, threads).unwrap(),
                    precision,
                    AccumulatorInit::Existing,
                );
                let name = format!("{extents:?}, {level}, {threads} threads");
                match &first {
                    Some(first) => assert_outputs(&name, &got, first),
                    None => first = Some(got),
                }
            }
        }
        for (matmul, got) in first.iter().flatten().enumerate() {
            for at in (0..got.len()).step_by(got.len() / 199).chain([got.len() - 1]) {
                let want = inputs.naive(matmul, at);
                let place = format!("{}, {extents:?} [{at}]", NAMES[matmul]);
                assert_bits(&place, &got[at..=at], &[want]);
                inputs.assert_near(matmul, at, want);
            }
        }
    }
}

/// NaN with different payloads, infinities, zero times infinity, the largest number, and
/// subnormals.
#[test]
fn special_values_match_the_contract() {
    let specials =
        [0x7f80_0001, 0xffff_ffff, 0x7f80_0000, 0xff80_0000, 0x7f7f_ffff, 1, 0x807f_ffff]
            .map(f32::from_bits);
    let extents = [9, 35, 21];
    for special in specials {
        let mut inputs = Inputs::<f32>::new(extents, 1.0);
        for (i, x) in
            [&mut inputs.inp, &mut inputs.weight, &mut inputs.dout].into_iter().enumerate()
        {
            x[20 + 31 * i] = special;
        }
        inputs.dweight[77] = special;
        let precision = Profile::F32;
        let want = inputs.all_naive();
        each_cpu(|cpu, name| {
            let got = inputs.run(cpu, precision, AccumulatorInit::Existing);
            assert_outputs(&format!("{special:e}, {name}"), &got, &want);
        });
        let shows = want.iter().all(|matmul| matmul.iter().any(|x| x.is_nan()));
        assert!(shows || !special.is_nan(), "{special:e} does not change the result");
    }
}

#[test]
fn weight_gradient_accumulates_across_halves() {
    let n = 46;
    let i = 67;
    let o = 35;
    let inputs = Inputs::<f32>::new([n, i, o], 1e3);
    let precision = Profile::F32;
    let whole =
        inputs.run(&Cpu::new(SimdLevel::best(), 2).unwrap(), precision, AccumulatorInit::Existing);
    each_cpu(|cpu, name| {
        let mut dweight = inputs.dweight.clone();
        // When the chains start at zero, old values do not matter, not even NaN.
        let mut from_zero = nans(o * i);
        let mut zeros = vec![0.0; o * i];
        for (start, out) in
            [(AccumulatorInit::Zero, &mut from_zero), (AccumulatorInit::Existing, &mut zeros)]
        {
            let args = BackwardWeight {
                dweight: ViewMut::from_slice(out, &[o, i]),
                dout: View::from_slice(&inputs.dout, &[n, o]),
                inp: View::from_slice(&inputs.inp, &[n, i]),
                precision,
                start,
            };
            backward_weight(cpu, args).unwrap();
        }
        assert_bits(&format!("from zero, {name}"), &from_zero, &zeros);
        for rows in [0..18, 18..n] {
            let args = BackwardWeight {
                dweight: ViewMut::from_slice(&mut dweight, &[o, i]),
                dout: View::from_slice(&inputs.dout, &[n, o]).rows(rows.clone()),
                inp: View::from_slice(&inputs.inp, &[n, i]).rows(rows),
                precision,
                start: AccumulatorInit::Existing,
            };
            backward_weight(cpu, args).unwrap();
        }
        assert_bits(name, &dweight, &whole[2]);
    });
}

#[test]
fn wrong_shapes_and_types_are_rejected() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let mut out = nans(12);
    let x = paint(12, 7);
    let precision = Profile::F32;
    let view = |shape: &[usize]| View::from_slice(&x[..shape.iter().product()], shape);
    let mut forward = |out_shape: &[usize], inp, weight| {
        let out = ViewMut::from_slice(&mut out[..out_shape.iter().product()], out_shape);
        forward(&cpu, Forward { out, inp, weight, precision })
    };
    let a = view(&[3, 4]);
    let b = view(&[2, 4]);
    assert_eq!(forward(&[3, 2], a, b), Ok(()));
    assert_eq!(forward(&[2, 3], a, b), refused("matmul::forward out", &[3, 2], &[2, 3]));
    let wrong = refused("matmul::forward weight", &[2, 4], &[2, 3]);
    assert_eq!(forward(&[3, 2], a, view(&[2, 3])), wrong);
    assert!(matches!(forward(&[3, 2], view(&[12]), b), Err(OpError::Shape { .. })));
    let words = [0u32; 12];
    let what = "matmul::forward inp";
    let want = DType::F32;
    let got = DType::U32;
    let result = forward(&[3, 2], View::from_slice(&words, &[3, 4]), b);
    assert_eq!(result, Err(OpError::DTypeOrDevice { what, want, got }));

    let mut dinp = nans(12);
    let dinp = ViewMut::from_slice(&mut dinp, &[4, 3]);
    let args = BackwardInput { dinp, dout: view(&[3, 2]), weight: b, precision };
    assert_eq!(
        backward_input(&cpu, args),
        refused("matmul::backward_input dinp", &[3, 4], &[4, 3])
    );
    let mut dweight = nans(8);
    let dweight = ViewMut::from_slice(&mut dweight, &[2, 4]);
    let dout = view(&[3, 2]);
    let inp = view(&[2, 4]);
    let start = AccumulatorInit::Zero;
    let args = BackwardWeight { dweight, dout, inp, precision, start };
    assert_eq!(
        backward_weight(&cpu, args),
        refused("matmul::backward_weight inp", &[3, 4], &[2, 4])
    );
}

#[test]
fn a_cpu_refuses_the_bf16_profile() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let precision = Profile::Bf16;
    let one = View::from_slice(&[bf16::ONE], &[1, 1]);
    let mut out = bf16_nans(1);
    let out = ViewMut::from_slice(&mut out, &[1, 1]);
    let result = forward(&cpu, Forward { out, inp: one, weight: one, precision });
    assert_eq!(result, Err(OpError::Unsupported { what: "matmul::forward", precision }));
}
