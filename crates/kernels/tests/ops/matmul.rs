//! Matmuls in three layouts and two precisions.

use neuroshard_kernels::ops::matmul::*;
use neuroshard_kernels::ops::{OpError, Precision};
use neuroshard_kernels::tensor::{DType, View, ViewMut};

use crate::chain::{Chain, bound};
use crate::*;

const PRECISIONS: [Precision; 2] = [Precision::F32, Precision::Bf16];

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
    pub fn run(&self, cpu: &Cpu, precision: Precision, start: AccumulatorInit) -> Outputs {
        let [n, i, o] = self.extents;
        let (mut out, mut dinp) = (vec![E::NAN; n * o], vec![E::NAN; n * i]);
        let mut dweight = self.dweight.clone();
        let (inp, weight) =
            (View::from_slice(&self.inp, &[n, i]), View::from_slice(&self.weight, &[o, i]));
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
        let (inp, weight, dout) = (&self.inp, &self.weight, &self.dout);
        let width = if matmul == 0 { o } else { i };
        let (row, column) = (at / width, at % width);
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

    fn naive(&self, precision: Precision, matmul: usize, at: usize) -> f32 {
        let (start, terms) = self.terms(matmul, at);
        let mut chain = Chain::new(precision, start);
        terms.into_iter().for_each(|(a, b)| chain.add(a, b));
        chain.end()
    }

    fn all_naive(&self, precision: Precision) -> Outputs {
        let all = |p| (0..self.len(p)).map(|at| self.naive(precision, p, at)).collect();
        [all(0), all(1), all(2)]
    }

    /// Compares output `at` with the sum in f64.
    fn assert_near(&self, precision: Precision, matmul: usize, at: usize, got: f32) {
        let (start, terms) = self.terms(matmul, at);
        let terms = || terms.iter().map(|&(a, b)| f64::from(a) * f64::from(b));
        let exact = f64::from(start) + terms().sum::<f64>();
        let sum_abs = f64::from(start).abs() + terms().map(f64::abs).sum::<f64>();
        let (bound, off) = (bound(precision, terms().count(), sum_abs), f64::from(got) - exact);
        let (name, extents) = (NAMES[matmul], self.extents);
        let place = format!("{name}, {precision:?}, {extents:?} [{at}]");
        assert!(off.abs() <= bound, "{place}: {got:e}, not {exact:e}: off by {off:e} of {bound:e}");
    }
}

pub fn assert_outputs(what: &str, got: &Outputs, want: &Outputs) {
    for (name, (got, want)) in NAMES.iter().zip(got.iter().zip(want)) {
        assert_bits(&format!("{name}, {what}"), got, want);
    }
}

/// Only a half is computed if both factors are the same memory.
#[test]
fn a_matrix_times_itself_has_the_bits_of_the_matmul_with_a_copy() {
    for [n, k] in [[1, 5], [16, 16], [33, 7], [75, 515], [96, 96], [1100, 3]] {
        let x = paint_wild(n * k, 251, 1e3);
        let matmuls = |cpu: &Cpu, precision, other: &[f32]| -> Outputs {
            let mut outs = [0; 3].map(|_| paint(n * n, 233));
            let [out, new, added] = outs.each_mut().map(|out| ViewMut::from_slice(out, &[n, n]));
            let (inp, weight) = (View::from_slice(&x, &[n, k]), View::from_slice(other, &[n, k]));
            forward(cpu, Forward { out, inp, weight, precision }).unwrap();
            let (dout, inp) = (View::from_slice(&x, &[k, n]), View::from_slice(other, &[k, n]));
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
        for precision in PRECISIONS {
            each_cpu(|cpu, name| {
                let [got, want] =
                    [&x, &x.clone()].map(|other| matmuls(cpu, precision, other).concat());
                assert_bits(&format!("{n} x {k}, {precision:?}, {name}"), &got, &want);
            });
        }
    }
}

#[test]
fn matmuls_keep_the_contract() {
    for &extents in EXTENTS {
        let inputs = Inputs::<f32>::new(extents, 1e3);
        for precision in PRECISIONS {
            let want = inputs.all_naive(precision);
            each_cpu(|cpu, name| {
                let got = inputs.run(cpu, precision, AccumulatorInit::Existing);
                assert_outputs(&format!("{extents:?}, {precision:?}, {name}"), &got, &want);
            });
            for (matmul, want) in want.iter().enumerate() {
                for (at, &want) in want.iter().enumerate() {
                    inputs.assert_near(precision, matmul, at, want);
                }
            }
        }
    }
}

#[test]
fn matmuls_larger_than_any_block_keep_it() {
    for (&extents, precision) in LARGE.iter().flat_map(|e| PRECISIONS.map(|p| (e, p))) {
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
                let name = format!("{extents:?}, {precision:?}, {level}, {threads} threads");
                match &first {
                    Some(first) => assert_outputs(&name, &got, first),
                    None => first = Some(got),
                }
            }
        }
        for (matmul, got) in first.iter().flatten().enumerate() {
            for at in (0..got.len()).step_by(got.len() / 199).chain([got.len() - 1]) {
                let want = inputs.naive(precision, matmul, at);
                let place = format!("{}, {extents:?}, {precision:?} [{at}]", NAMES[matmul]);
                assert_bits(&place, &got[at..=at], &[want]);
                inputs.assert_near(precision, matmul, at, want);
            }
        }
    }
}

/// NaN with different payloads, infinities, zero times infinity, numbers that round to infinity in
/// bf16, and subnormals.
#[test]
fn special_values_keep_it() {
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
        for precision in PRECISIONS {
            let want = inputs.all_naive(precision);
            each_cpu(|cpu, name| {
                let got = inputs.run(cpu, precision, AccumulatorInit::Existing);
                assert_outputs(&format!("{special:e}, {precision:?}, {name}"), &got, &want);
            });
            let shows = want.iter().all(|matmul| matmul.iter().any(|x| x.is_nan()));
            assert!(
                shows || !special.is_nan(),
                "{special:e} does not change the result, {precision:?}"
            );
        }
    }
}

/// The CPU's own conversion to bf16 would read them as zero.
#[test]
fn subnormal_numbers_that_round_to_a_normal_one_count() {
    let mut inputs = Inputs::<f32>::new([35, 37, 39], 1.0);
    let near_normal =
        |i: usize| f32::from_bits([0x007f_7fff, 0x007f_8000, 0x807f_ffff][i * i % 7 % 3]);
    inputs.inp.iter_mut().enumerate().for_each(|(i, x)| *x = near_normal(i));
    inputs.weight.iter_mut().chain(&mut inputs.dout).for_each(|x| *x *= 1e18);
    inputs.dweight.fill(0.0);
    let want = inputs.all_naive(Precision::Bf16);
    assert!([&want[0], &want[2]].iter().all(|matmul| matmul.iter().any(|&x| x != 0.0)));
    each_cpu(|cpu, name| {
        assert_outputs(name, &inputs.run(cpu, Precision::Bf16, AccumulatorInit::Existing), &want);
    });
}

#[test]
fn a_weight_gradient_in_two_halves_is_that_of_the_whole() {
    let [n, i, o] = [46, 67, 35];
    let inputs = Inputs::<f32>::new([n, i, o], 1e3);
    for precision in PRECISIONS {
        let whole = inputs.run(
            &Cpu::new(SimdLevel::best(), 2).unwrap(),
            precision,
            AccumulatorInit::Existing,
        );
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
            assert_bits(&format!("from zero, {precision:?}, {name}"), &from_zero, &zeros);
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
            assert_bits(&format!("{precision:?}, {name}"), &dweight, &whole[2]);
        });
    }
}

#[test]
fn wrong_shapes_and_types_are_rejected() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let (mut out, x, precision) = (nans(12), paint(12, 7), Precision::F32);
    let view = |shape: &[usize]| View::from_slice(&x[..shape.iter().product()], shape);
    let mut forward = |out_shape: &[usize], inp, weight| {
        let out = ViewMut::from_slice(&mut out[..out_shape.iter().product()], out_shape);
        forward(&cpu, Forward { out, inp, weight, precision })
    };
    let (a, b) = (view(&[3, 4]), view(&[2, 4]));
    assert_eq!(forward(&[3, 2], a, b), Ok(()));
    assert_eq!(forward(&[2, 3], a, b), refused("matmul::forward out", &[3, 2], &[2, 3]));
    let wrong = refused("matmul::forward weight", &[2, 4], &[2, 3]);
    assert_eq!(forward(&[3, 2], a, view(&[2, 3])), wrong);
    assert!(matches!(forward(&[3, 2], view(&[12]), b), Err(OpError::Shape { .. })));
    let words = [0u32; 12];
    let (what, want, got) = ("matmul::forward inp", DType::F32, DType::U32);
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
    let (dout, inp, start) = (view(&[3, 2]), view(&[2, 4]), AccumulatorInit::Zero);
    let args = BackwardWeight { dweight, dout, inp, precision, start };
    assert_eq!(
        backward_weight(&cpu, args),
        refused("matmul::backward_weight inp", &[3, 4], &[2, 4])
    );
}
