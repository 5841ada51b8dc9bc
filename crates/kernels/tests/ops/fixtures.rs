//! Inputs, conversions and comparisons for tests of numerical code.

use std::sync::OnceLock;

use half::bf16;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::backend::tuning::Launches;
use neuroshard_kernels::ops::OpError;
use neuroshard_kernels::tensor::Element;

pub const PLAIN: usize = 1;
pub const WINOGRAD: usize = 2;

pub fn cpu_with_algorithm(level: SimdLevel, threads: usize, matmul_algorithm: usize) -> Cpu {
    let launches = Launches { matmul_algorithm, ..Launches::default() };
    Cpu::new(level, threads).unwrap().with_launches(launches)
}

/// Calls `test` with the kernels of all levels on 1, 2, 3 and 8 threads. The even numbers
/// use Winograd's inner product.
pub fn each_cpu(test: impl Fn(&Cpu, &str)) {
    static CPUS: OnceLock<Vec<(Cpu, String)>> = OnceLock::new();
    let start = || {
        let mut cpus = Vec::new();
        for level in SimdLevel::available() {
            for (threads, algorithm) in [(1, PLAIN), (2, WINOGRAD), (3, PLAIN), (8, WINOGRAD)] {
                let name = format!("{level}, {threads} threads, algorithm {algorithm}");
                cpus.push((cpu_with_algorithm(level, threads, algorithm), name));
            }
        }
        cpus
    };
    for (cpu, name) in CPUS.get_or_init(start) {
        test(cpu, name);
    }
}

/// `n` numbers up to 1, repeated with a prime period. Some are subnormal or zeros of both signs.
pub fn paint(n: usize, period: usize) -> Vec<f32> {
    let number = |i: usize| {
        let x = ((i * 7919 % period) as f32 + 0.5) / period as f32 * 2.0 - 1.0;
        match i * 31 % period {
            3 => x * 1e-39,
            5 => -0.0,
            7 => 0.0,
            11 => x * 1e-20,
            _ => x,
        }
    };
    (0..n).map(number).collect()
}

/// Like [`paint`], but some numbers are as large as `largest`.
pub fn paint_wild(n: usize, period: usize, largest: f32) -> Vec<f32> {
    let mut x = paint(n, period);
    for (i, x) in x.iter_mut().enumerate() {
        *x *= match i * 17 % period {
            2 | 13 => largest,
            19 | 20 => largest.sqrt(),
            _ => 1.0,
        };
    }
    x
}

/// A type of activations.
pub trait Number: Element {
    /// For elements that must not be read.
    const NAN: Self;
    /// The nearest value to `x`.
    fn near(x: f32) -> Self;
    fn wide(self) -> f32;
}

impl Number for f32 {
    const NAN: Self = f32::NAN;
    fn near(x: f32) -> Self {
        x
    }
    fn wide(self) -> f32 {
        self
    }
}

impl Number for bf16 {
    const NAN: Self = bf16::NAN;
    fn near(x: f32) -> Self {
        bf16::from_f32(x)
    }
    fn wide(self) -> f32 {
        self.to_f32()
    }
}

/// Converts each number to the nearest one of type `E`.
pub fn near<E: Number>(x: Vec<f32>) -> Vec<E> {
    x.into_iter().map(E::near).collect()
}

pub fn as_f32<E: Number>(x: &[E]) -> Vec<f32> {
    x.iter().map(|x| x.wide()).collect()
}

pub fn as_f64<E: Number>(x: &[E]) -> Vec<f64> {
    x.iter().map(|x| f64::from(x.wide())).collect()
}

/// `n` NaNs, for elements that must not be read.
pub fn nans(n: usize) -> Vec<f32> {
    vec![f32::NAN; n]
}

/// Checks that the bits are equal. All NaNs are equal.
pub fn assert_bits(what: &str, got: &[f32], want: &[f32]) {
    assert_eq!(got.len(), want.len(), "{what}");
    for (i, (got, want)) in got.iter().zip(want).enumerate() {
        let same = got.to_bits() == want.to_bits() || (got.is_nan() && want.is_nan());
        assert!(same, "{what}: [{i}] is {got:e}, not {want:e}");
    }
}

/// The bits of bf16 numbers.
pub fn bits_of(x: &[bf16]) -> Vec<u16> {
    x.iter().map(|x| x.to_bits()).collect()
}

/// Checks that the error is at most `tolerance`, relative to `want` or to `floor` if that is
/// larger.
pub fn assert_close(what: &str, got: &[f32], want: &[f64], tolerance: f64, floor: f64) {
    assert_eq!(got.len(), want.len(), "{what}");
    for (i, (&got, &want)) in got.iter().zip(want).enumerate() {
        let bound = tolerance * want.abs().max(floor);
        let off = (f64::from(got) - want).abs();
        assert!(off <= bound, "{what}: [{i}] is {got:e}, not {want:e}: off by {off:e}");
    }
}

/// The error of an operation for a wrong shape.
pub fn refused(what: &'static str, want: &[usize], got: &[usize]) -> Result<(), OpError> {
    Err(OpError::Shape { what, want: want.to_vec(), got: got.to_vec() })
}

pub fn wide(x: &[f32]) -> Vec<f64> {
    x.iter().map(|&x| f64::from(x)).collect()
}

/// Rounds to bf16, to nearest even. Subnormals are preserved.
pub fn narrow(x: &[f32]) -> Vec<bf16> {
    x.iter().map(|&x| bf16::from_f32(x)).collect()
}

/// bf16 numbers as f32.
pub fn widened(x: &[bf16]) -> Vec<f32> {
    x.iter().map(|x| x.to_f32()).collect()
}

/// Rounds to bf16, and converts back to f32.
pub fn rounded(x: Vec<f32>) -> Vec<f32> {
    widened(&narrow(&x))
}

/// `n` NaNs in bf16, for elements that must not be read.
pub fn bf16_nans(n: usize) -> Vec<bf16> {
    vec![bf16::NAN; n]
}

/// The row sum of docs/internals/arithmetic.md over `count` elements: `step(i, partial)` adds
/// element `i` to a partial sum.
pub fn row_sum(count: usize, step: impl Fn(usize, f32) -> f32) -> f32 {
    row_sum_of(128, count, step)
}

/// Like [`row_sum`], with a different number of partials.
pub fn row_sum_of(partials: usize, count: usize, step: impl Fn(usize, f32) -> f32) -> f32 {
    let mut sums = vec![0.0f32; partials];
    for i in 0..count {
        sums[i % partials] = step(i, sums[i % partials]);
    }
    let mut width = partials / 2;
    while width > 0 {
        for p in 0..width {
            sums[p] += sums[p + width];
        }
        width /= 2;
    }
    sums[0]
}
