//! Muon's orthogonalization.

use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::{Kernels, Profile, norm};
use neuroshard_kernels::tensor::{View, ViewMut};
use neuroshard_model::optim::{Config, MuonStep, NewtonSchulz, Orthogonalizer, norms};

use crate::fixtures::*;

/// Rows and columns: wide, tall, square, one row, sizes without a common factor, and a model's.
const MATRICES: [[usize; 2]; 6] = [[6, 13], [13, 6], [8, 8], [1, 5], [37, 24], [48, 72]];

/// The iterations, with their coefficients from docs/internals/arithmetic.md, section 11.1.
const ITERATIONS: [(NewtonSchulz, &[[f64; 3]]); 2] = [
    (NewtonSchulz::JORDAN, &[[3.4445, -4.7750, 2.0315]; 5]),
    (NewtonSchulz::POLAR_EXPRESS, &[[6.9295, -18.4579, 12.9008], [2.6844, -1.9320, 0.4213]]),
];

/// Every iteration in every precision of CPUs.
fn variants() -> impl Iterator<Item = (NewtonSchulz, &'static [[f64; 3]], Profile)> {
    ITERATIONS.into_iter().flat_map(|(it, steps)| {
        [Profile::F32, Profile::Grid].map(|precision| (it, steps, precision))
    })
}

/// The result of the iteration for a singular value, relative to the Frobenius norm, in f64.
fn iterate(steps: &[[f64; 3]], value: f64) -> f64 {
    steps.iter().fold(value, |s, [a, b, c]| a * s + b * s.powi(3) + c * s.powi(5))
}

/// A matrix in rows.
#[derive(Clone, Debug)]
struct Matrix {
    columns: usize,
    x: Vec<f32>,
}

impl Matrix {
    /// Random numbers of about the size of momenta.
    fn random([rows, columns]: [usize; 2], seed: u64) -> Self {
        let mut state = seed;
        let mut next = || {
            state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            (state >> 40) as f32 / (1 << 24) as f32 - 0.5
        };
        Self {
            columns,
            x: (0..rows * columns).map(|_| 1e-3 * (next() + next() + next())).collect(),
        }
    }

    fn rows(&self) -> usize {
        self.x.len() / self.columns
    }

    fn transposed(&self) -> Self {
        let rows = self.rows();
        let columns = self.columns;
        let x = (0..columns).flat_map(|j| (0..rows).map(move |i| (i, j)));
        Self { columns: rows, x: x.map(|(i, j)| self.x[i * columns + j]).collect() }
    }

    /// `self · otherᵀ`.
    fn times(&self, other: &Self, dot: &dyn Fn(&[f32], &[f32]) -> f32) -> Self {
        let rows = self.x.chunks(self.columns);
        let x = rows.flat_map(|a| other.x.chunks(other.columns).map(|b| dot(a, b)));
        Self { columns: other.rows(), x: x.collect() }
    }

    /// `scale * self + diagonal * I`.
    fn scaled(mut self, scale: f64, diagonal: f64) -> Self {
        for (i, x) in self.x.iter_mut().enumerate() {
            let identity = f32::from(u8::from(i / self.columns == i % self.columns));
            *x = (diagonal as f32).mul_add(identity, *x * scale as f32);
        }
        self
    }
}

/// docs/internals/arithmetic.md, section 11.1, in plain f32 code.
fn naive(matrix: &Matrix, steps: &[[f64; 3]]) -> Matrix {
    let chain = |a: &[f32], b: &[f32]| a.iter().zip(b).fold(0.0, |sum, (a, b)| a.mul_add(*b, sum));
    let sums = matrix.x.chunks(norm::BLOCK);
    let sums = sums.map(|x| f64::from(row_sum(x.len(), |i, p| x[i].mul_add(x[i], p))));
    let norm = sums.fold(0.0, |total, sum| total + sum).sqrt();
    let length = 0.2 * (matrix.rows().max(matrix.columns) as f64).sqrt();
    let mut x = matrix.clone();
    for (iteration, [a, b, c]) in steps.iter().enumerate() {
        let s = if iteration == 0 { 1.0 / (norm + 1e-7) } else { 1.0 };
        let t = if iteration + 1 == steps.len() { length } else { 1.0 };
        let is_tall = x.rows() > x.columns;
        let gram = match is_tall {
            true => x.transposed().times(&x.transposed(), &chain),
            false => x.times(&x, &chain),
        };
        let gram = gram.scaled(s * s, b / (2.0 * c));
        let factor = gram.times(&gram, &chain);
        let factor = factor.scaled(s * t * c, s * t * (a - b * b / (4.0 * c)));
        x = match is_tall {
            true => x.times(&factor, &chain),
            false => factor.times(&x.transposed(), &chain),
        };
    }
    x
}

fn orthogonalize(
    kernels: &dyn Kernels,
    matrix: &Matrix,
    iteration: NewtonSchulz,
    precision: Profile,
) -> Vec<f32> {
    let shape = [matrix.rows(), matrix.columns];
    // Memory for other matrices makes no difference.
    let mut memory = Orthogonalizer::new(kernels, iteration, precision, &[[3, 99], shape]).unwrap();
    let norm = norms(kernels, &[View::from_slice(&matrix.x, &shape)]).unwrap()[0];
    let mut x = matrix.x.clone();
    for _ in 0..2 {
        x.clone_from(&matrix.x);
        memory.orthogonalize(kernels, ViewMut::from_slice(&mut x, &shape), norm, 1.0).unwrap();
    }
    x
}

/// Singular values: square roots of the eigenvalues of the smaller Gram matrix, by Jacobi's
/// rotations.
fn singular_values(matrix: &Matrix) -> Vec<f64> {
    let tall = if matrix.rows() < matrix.columns { matrix.transposed() } else { matrix.clone() };
    let n = tall.columns;
    let mut columns: Vec<Vec<f64>> = tall.transposed().x.chunks(tall.rows()).map(wide).collect();
    let dot = |a: &[f64], b: &[f64]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
    for _ in 0..30 {
        for (i, j) in (0..n).flat_map(|i| (i + 1..n).map(move |j| (i, j))) {
            let a = columns[i].clone();
            let b = columns[j].clone();
            // The rotation that makes both columns orthogonal.
            let angle = 0.5 * (2.0 * dot(&a, &b)).atan2(dot(&a, &a) - dot(&b, &b));
            let (sin, cos) = angle.sin_cos();
            columns[i] = a.iter().zip(&b).map(|(a, b)| cos * a + sin * b).collect();
            columns[j] = a.iter().zip(&b).map(|(a, b)| cos * b - sin * a).collect();
        }
    }
    columns.iter().map(|column| dot(column, column).sqrt()).collect()
}

#[test]
fn orthogonalization_matches_the_contract() {
    for (nth, shape) in MATRICES.into_iter().enumerate() {
        let matrix = Matrix::random(shape, nth as u64);
        let precision = Profile::F32;
        for (iteration, steps) in ITERATIONS {
            let want = naive(&matrix, steps);
            each_cpu(|cpu, name| {
                let got = orthogonalize(cpu, &matrix, iteration, precision);
                assert_bits(&format!("{shape:?}, {precision:?}, {name}"), &got, &want.x);
            });
        }
    }
}

#[test]
fn orthogonalization_keeps_singular_vectors_and_equalizes_values() {
    let cpu = Cpu::new(SimdLevel::PORTABLE, 1).unwrap();
    for shape in [[37, 24], [24, 37], [48, 72], [40, 40]] {
        let matrix = Matrix::random(shape, 7);
        let length = 0.2 * (shape[0].max(shape[1]) as f64).sqrt();
        let before = singular_values(&matrix);
        let largest = before.iter().copied().fold(0.0, f64::max);
        let norm = before.iter().map(|s| s * s).sum::<f64>().sqrt();
        for (iteration, steps, precision) in variants() {
            let what = format!("{shape:?}, {} steps, {precision:?}", steps.len());
            let x = orthogonalize(&cpu, &matrix, iteration, precision);
            let result = Matrix { columns: shape[1], x };
            let mut after: Vec<_> = singular_values(&result).iter().map(|s| s / length).collect();
            after.sort_by(f64::total_cmp);
            let mut want: Vec<_> = before.iter().map(|s| iterate(steps, s / norm)).collect();
            want.sort_by(f64::total_cmp);
            let tolerance = if precision == Profile::F32 { 1e-4 } else { 0.1 };
            for (got, want) in after.iter().zip(&want) {
                assert!((got - want).abs() < tolerance, "{what}: {got} is not {want}");
            }
            if iteration == NewtonSchulz::JORDAN {
                // Singular values above a hundredth of the largest are near 1.
                let small = before.iter().filter(|s| **s < largest / 100.0).count();
                let near = after[small..].iter().all(|s| (0.6..1.3).contains(s));
                assert!(near, "{what}: {after:?}");
            }
            // The update RMS matches AdamW's.
            let squares = result.x.iter().map(|x| f64::from(*x).powi(2)).sum::<f64>();
            let size = (squares / result.x.len() as f64).sqrt();
            assert!((0.12..0.26).contains(&size), "{what}: {size}");
        }
    }
}

#[test]
fn singular_values_end_in_the_documented_ranges() {
    for ((_, steps), (least, range)) in ITERATIONS.iter().zip([(3, 0.68..1.21), (40, 0.70..1.30)]) {
        for value in (10 * least..=10_000).map(|i| f64::from(i) / 1e4) {
            assert!(range.contains(&iterate(steps, value)), "{} steps: {value}", steps.len());
        }
    }
}

/// One singular value is then the whole norm, and rounding must not push it to where the
/// polynomials diverge. Early gradients are nearly like this.
#[test]
fn matrices_of_rank_one_stay_bounded() {
    let cpu = Cpu::new(SimdLevel::PORTABLE, 1).unwrap();
    for seed in 0..20 {
        let left = Matrix::random([6, 1], seed);
        let right = Matrix::random([13, 1], seed + 100);
        let matrix = left.times(&right, &|a, b| 1e3 * a[0] * b[0]);
        for (iteration, _, precision) in variants() {
            let x = orthogonalize(&cpu, &matrix, iteration, precision);
            let values = singular_values(&Matrix { columns: 13, x });
            let is_bounded = values.iter().all(|s| *s < 1.4 * 0.2 * 13f64.sqrt());
            assert!(is_bounded, "seed {seed}, {iteration:?}, {precision:?}: {values:?}");
        }
    }
}

#[test]
fn zero_matrix_stays_zero() {
    let zeros = Matrix { columns: 7, x: vec![0.0; 35] };
    for (iteration, _, precision) in variants() {
        each_cpu(|cpu, _| assert_eq!(orthogonalize(cpu, &zeros, iteration, precision), zeros.x));
    }
}

fn view(x: &mut [f32]) -> ViewMut<'_> {
    let len = x.len();
    ViewMut::from_slice(x, &[len])
}

#[test]
fn momentum_and_weights_match_the_contract() {
    check_step(&Config::default(), 0.95);
    check_step(&Config { muon_momentum: Some(0.92), ..Config::default() }, 0.92);
}

fn check_step(config: &Config, momentum: f64) {
    let mu = momentum as f32;
    let lr = 4e-3;
    let scale = 0.7f32;
    let step = MuonStep::new(config, lr, scale);
    let n = 301;
    let grad = paint(n, 241);
    let old_m = paint(n, 239);
    let old = paint(n, 251);
    let mix = ((1.0 - momentum) * f64::from(scale)) as f32;
    let new_m = |i: usize| mu.mul_add(old_m[i], (1.0 - momentum) as f32 * (grad[i] * scale));
    let want_m: Vec<_> = (0..n).map(new_m).collect();
    let want_x: Vec<_> = (0..n).map(|i| mu.mul_add(want_m[i], grad[i] * mix)).collect();
    let decay = (1.0 - lr * 0.1) as f32;
    let moved = |i: usize| (-lr as f32).mul_add(want_x[i] + 0.0 * grad[i], old[i] * decay);
    let want: Vec<_> = (0..n).map(moved).collect();
    each_cpu(|cpu, name| {
        let mut x = grad.clone();
        let mut m = old_m.clone();
        let mut v = vec![0.0; n];
        let mut weight = old.clone();
        let grad = View::from_slice(&grad, &[n]);
        let tensors = step.momentum_tensors(view(&mut x), view(&mut m), view(&mut v), grad);
        step.update_momentum(cpu, &mut [tensors], None).unwrap();
        assert_bits(name, &m, &want_m);
        assert_bits(name, &x, &want_x);
        let direction = view(&mut x);
        let moments = view(&mut v);
        let tensors = step.weight_tensors(view(&mut weight), direction, moments, grad, None);
        step.update_weights(cpu, &mut [tensors], None).unwrap();
        assert_bits(name, &weight, &want);
        assert_bits(name, &v, &vec![0.0; n]);
    });
}
