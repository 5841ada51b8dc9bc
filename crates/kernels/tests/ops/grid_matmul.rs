//! Matmuls in the `grid` profile, against docs/internals/arithmetic.md, section 21, in plain code.

use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::ops::matmul::*;
use neuroshard_kernels::ops::packing::{MatrixSpec, MatrixUsage};
use neuroshard_kernels::tensor::{View, ViewMut};

use crate::matmul::{Inputs, NAMES};
use crate::matmul_packed::pack_slice;
use crate::*;

/// N, I, O.
const EXTENTS: &[[usize; 3]] = &[
    [0, 3, 4],      // no rows
    [3, 0, 4],      // no input columns
    [3, 4, 0],      // no output columns
    [1, 1, 1],      // one
    [1, 38, 65],    // one row, as in text generation
    [5, 7, 3],      // odd, less than a vector
    [2, 258, 20],   // two rows
    [19, 70, 37],   // several tiles in both directions, small enough to emulate VNNI
    [18, 65, 64],   // whole AVX2 tiles, one of them across two panels
    [17, 130, 41],  // wide tiles with a long sum, small enough to emulate VNNI
    [70, 391, 170], // tiles of three vectors and of two, whole and partial
    [32, 256, 48],  // a whole group, whole panels
    [37, 515, 18],  // more than two groups, rows that split a pair
    [261, 34, 258], // two groups in both gradients
    [1030, 258, 3], // more than a block of rows
    [3, 260, 770],  // more than a block of columns
];

#[derive(Clone, Copy, PartialEq)]
pub enum Rounding {
    Nearest,
    Dithered,
}

/// Section 21.1.
pub fn round(x: &[f32], rounding: Rounding) -> Vec<f32> {
    let squares = row_sum_of(8, x.len(), |i, sum| x[i].mul_add(x[i], sum));
    let bound = f64::from(squares * (65.0 / 64.0));
    if !bound.is_finite() {
        return nans(x.len());
    }
    let mut step = 0.5f32.powi(60);
    while (4096.0 * f64::from(step)).powi(2) <= bound {
        step *= 2.0;
    }
    let one = |i: usize| {
        let hash = (squares.to_bits() + i as u32).wrapping_mul(0x9e37_79b9) as i32;
        let dither = if rounding == Rounding::Dithered { hash as f32 / 2f32.powi(32) } else { 0.0 };
        (x[i] / step + dither).round_ties_even() * step
    };
    rounded((0..x.len()).map(one).collect())
}

/// The sum of the products of two rounded groups. It must be an f32 number.
fn exact_sum(a: &[f32], b: &[f32]) -> f32 {
    let sum = dot_f64(a, b);
    assert!(sum.is_nan() || f64::from(sum as f32) == sum, "{sum} needs rounding");
    sum as f32
}

fn dot_f64(a: &[f32], b: &[f32]) -> f64 {
    (0..a.len()).fold(0.0, |sum, i| sum + f64::from(a[i]) * f64::from(b[i]))
}

/// The dot product of one group.
pub fn dot(a: &[f32], b: &[f32]) -> f32 {
    exact_sum(&round(a, Rounding::Nearest), &round(b, Rounding::Nearest))
}

/// Section 21.3.
fn naive(inputs: &Inputs<bf16>, matmul: usize, at: usize, start: AccumulatorInit) -> f32 {
    let (a, b) = inputs.factors(matmul, at);
    let rounding = if matmul == 1 { Rounding::Dithered } else { Rounding::Nearest };
    let accumulates = matmul == 2 && start == AccumulatorInit::Existing;
    let mut sum = if accumulates { inputs.dweight[at] } else { 0.0 };
    for (a, b) in widened(&a).chunks(256).zip(widened(&b).chunks(256)) {
        sum += exact_sum(&round(a, rounding), &round(b, Rounding::Nearest));
    }
    if matmul == 2 { sum } else { bf16::from_f32(sum).to_f32() }
}

/// Compares some outputs of large matmuls with the contract, and all between the levels.
fn assert_contract(inputs: &Inputs<bf16>, start: AccumulatorInit) {
    let first = inputs.run(&best(), Profile::Grid, start);
    for (matmul, got) in first.iter().enumerate() {
        let some = (0..got.len()).rev().step_by(if got.len() > 2000 { 53 } else { 1 });
        let (got, want): (Vec<_>, Vec<_>) =
            some.map(|at| (got[at], naive(inputs, matmul, at, start))).unzip();
        assert_bits(&format!("{} of {:?}", NAMES[matmul], inputs.extents), &got, &want);
    }
    each_grid_cpu(3 * inputs.extents.iter().product::<usize>(), |cpu, name| {
        let got = inputs.run(cpu, Profile::Grid, start).concat();
        assert_bits(&format!("{:?}, {name}", inputs.extents), &got, &first.concat());
        for usage in [MatrixUsage::Matmul, MatrixUsage::Tied] {
            let what = format!("packed for {usage:?}, {:?}, {name}", inputs.extents);
            assert_bits(&what, &run_packed(inputs, cpu, usage), &first[0]);
        }
    });
}

/// The forward matmul with a packed weight.
fn run_packed(inputs: &Inputs<bf16>, cpu: &Cpu, usage: MatrixUsage) -> Vec<f32> {
    let [n, i, o] = inputs.extents;
    let packed = pack_slice(cpu, &inputs.weight, MatrixSpec { shape: [o, i], usage });
    let mut got = bf16_nans(n * o);
    let out = ViewMut::from_slice(&mut got, &[n, o]);
    let inp = View::from_slice(&inputs.inp, &[n, i]);
    forward_packed(cpu, ForwardPacked { out, inp, weight: &packed }).unwrap();
    widened(&got)
}

pub fn best() -> Cpu {
    Cpu::new(SimdLevel::best(), 1).unwrap()
}

#[test]
fn matmuls_match_the_contract() {
    for &extents in EXTENTS {
        assert_contract(&Inputs::new(extents, 1.0), AccumulatorInit::Zero);
        assert_contract(&Inputs::new(extents, 1e3), AccumulatorInit::Existing);
    }
}

#[test]
fn tiny_huge_and_non_finite_groups_match_the_contract() {
    for scale in [0.0, 1e-30, 1e-17, 4e18, 1e30, f32::INFINITY, f32::NAN] {
        let mut inputs = Inputs::<bf16>::new([5, 40, 6], 1.0);
        for all in [&mut inputs.inp, &mut inputs.weight, &mut inputs.dout] {
            let third = all.len() / 3;
            for x in &mut all[..third] {
                *x = bf16::from_f32(x.to_f32() * scale);
            }
        }
        assert_contract(&inputs, AccumulatorInit::Existing);
    }
}

/// Lines whose whole norm is in one element have the largest integers. Each line has the place and
/// the sign of its element from `paint`, within the two pairs that Winograd adds up.
#[test]
fn the_largest_integers_match_the_contract() {
    const LARGEST: f32 = 4064.0;
    assert_eq!(round(&[LARGEST, 1.0], Rounding::Nearest), [LARGEST, 1.0], "a step of one");
    for extents in [[17, 130, 33], [64, 256, 64]] {
        let mut inputs = Inputs::<bf16>::new(extents, 1.0);
        let k = extents[1];
        for (all, period) in [(&mut inputs.inp, 61), (&mut inputs.weight, 59)] {
            let choices = paint(all.len() / k, period);
            for (line, choice) in all.chunks_mut(k).zip(choices) {
                let place = (choice.abs() * 1e3) as usize % 4;
                line.fill(bf16::ZERO);
                line[place] = bf16::from_f32(LARGEST.copysign(choice));
            }
        }
        assert_contract(&inputs, AccumulatorInit::Zero);
    }
}

/// Winograd adds the integers of rows to those of columns.
#[test]
fn a_line_that_is_not_finite_changes_no_other() {
    for extents @ [_, i, o] in [[17, 130, 33], [64, 256, 64]] {
        let clean = Inputs::<bf16>::new(extents, 1.0);
        let [want, ..] = clean.run(&best(), Profile::Grid, AccumulatorInit::Zero);
        for bad in [bf16::NAN, bf16::from_bits(0xffff), bf16::NEG_INFINITY, bf16::MAX] {
            let mut inputs = Inputs::<bf16>::new(extents, 1.0);
            inputs.inp[5 * i + 1] = bad;
            inputs.weight[7 * i + 2] = bad;
            let mut want = want.clone();
            want[5 * o..][..o].fill(f32::NAN);
            want[7..].iter_mut().step_by(o).for_each(|x| *x = f32::NAN);
            each_grid_cpu(3 * extents.iter().product::<usize>(), |cpu, name| {
                let what = format!("{bad} in {extents:?}, {name}");
                let [got, ..] = inputs.run(cpu, Profile::Grid, AccumulatorInit::Zero);
                assert_bits(&what, &got, &want);
                assert_bits(&what, &run_packed(&inputs, cpu, MatrixUsage::Tied), &want);
            });
        }
    }
}

/// A matrix times itself is computed by half, and times a copy of itself in full.
#[test]
fn symmetric_products_match_full_ones() {
    for [n, k] in [[5, 3], [64, 9], [99, 258], [1061, 2]] {
        let x = narrow(&paint(n * k, 251));
        let run = |cpu: &Cpu, other: &[bf16]| {
            let precision = Profile::Grid;
            let mut rounded = bf16_nans(n * n);
            let out = ViewMut::from_slice(&mut rounded, &[n, n]);
            let [inp, weight] = [&x, other].map(|x| View::from_slice(x, &[n, k]));
            forward(cpu, Forward { out, inp, weight, precision }).unwrap();
            let mut sums = nans(n * n);
            let [dout, inp] = [&x, other].map(|x| View::from_slice(x, &[k, n]));
            for start in [AccumulatorInit::Zero, AccumulatorInit::Existing] {
                let dweight = ViewMut::from_slice(&mut sums, &[n, n]);
                backward_weight(cpu, BackwardWeight { dweight, dout, inp, precision, start })
                    .unwrap();
                // Old values need not be symmetric.
                sums[n - 1] += 1.0;
            }
            [widened(&rounded), sums].concat()
        };
        let want = run(&best(), &x.clone());
        each_grid_cpu(3 * n * n * k, |cpu, name| {
            assert_bits(&format!("{n}, {name}"), &run(cpu, &x), &want)
        });
    }
}

#[cfg(all(target_arch = "x86_64", target_os = "linux", target_env = "gnu"))]
#[test]
fn amx_and_vnni_compute_every_product() {
    let levels = Vec::from_iter(x86_emulator::amx().into_iter().chain(x86_emulator::vnni()));
    if levels.is_empty() {
        eprintln!("SKIPPED cpu-feature: only emulated instructions can be counted");
    }
    for level in levels {
        let cpu = Cpu::new(level, 1).unwrap();
        let products = neuroshard_kernels::ops::run_in_pool(&cpu, || {
            Inputs::<bf16>::new([64, 32, 32], 1.0).run(&cpu, Profile::Grid, AccumulatorInit::Zero);
            x86_emulator::products()
        });
        assert_eq!(products, 3 * 64 * 32 * 32, "{level}");
    }
}

/// Of 32 pairs, 30 take two multiplications for three. The terms of rows and columns add a few.
#[cfg(all(target_arch = "x86_64", target_os = "linux", target_env = "gnu"))]
#[test]
fn winograd_saves_a_third_of_the_multiplications() {
    let levels = x86_emulator::vnni();
    if levels.is_empty() {
        eprintln!("SKIPPED cpu-feature: only emulated instructions can be counted");
    }
    for level in levels {
        let cpu = cpu_with_algorithm(level, 1, WINOGRAD);
        let products = neuroshard_kernels::ops::run_in_pool(&cpu, || {
            run_packed(&Inputs::new([32, 64, 32], 1.0), &cpu, MatrixUsage::Matmul);
            x86_emulator::products()
        });
        assert_eq!(products, 2 * (32 * 32 * 22 + (32 + 32) * 10), "{level}");
    }
}

/// A step is at most 1/2,032 of the norm, and a rounding error has a deviation of at most half a
/// step. So two steps are more than three deviations. The result is then rounded to bf16.
#[test]
fn matmuls_are_close_to_f64() {
    let inputs = Inputs::<bf16>::new([19, 300, 270], 30.0);
    let outputs = inputs.run(&best(), Profile::Grid, AccumulatorInit::Zero);
    for (matmul, got) in outputs.iter().enumerate() {
        for at in (0..got.len()).step_by(7) {
            let (a, b) = inputs.factors(matmul, at);
            let a = widened(&a);
            let b = widened(&b);
            let want = dot_f64(&a, &b);
            let bound = (dot_f64(&a, &a) * dot_f64(&b, &b)).sqrt() / 1016.0 + want.abs() / 256.0;
            assert!((f64::from(got[at]) - want).abs() <= bound, "{}[{at}]", NAMES[matmul]);
        }
    }
}

/// The gradient of logits: the target's, and many probabilities below half a step.
#[test]
fn input_gradients_keep_the_sum_of_many_small_elements() {
    let mut inputs = Inputs::<bf16>::new([1, 1, 256], 1.0);
    inputs.weight.fill(bf16::ONE);
    inputs.weight[9] = bf16::ZERO;
    inputs.dout.fill(bf16::from_f32(1e-4));
    inputs.dout[9] = bf16::NEG_ONE;
    assert_eq!(dot(&widened(&inputs.dout), &widened(&inputs.weight)), 0.0, "to nearest");
    let [_, dinp, _] = inputs.run(&best(), Profile::Grid, AccumulatorInit::Zero);
    assert_close("with dither", &dinp, &[255e-4], 0.05, 0.0);
}
