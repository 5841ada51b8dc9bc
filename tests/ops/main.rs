//! Tests all operations at all levels and several thread counts. Results must be bitwise identical
//! to scalar code that follows docs/ARITHMETIC.md, and close to the formulas in f64.
//!
//! This binary is built with optimization, so it also holds the other compute-heavy tests: the
//! model against its reference, aggregation, and collectives.

mod adamw;
#[cfg(all(target_arch = "x86_64", target_os = "linux", target_env = "gnu"))]
mod amx_emulator;
mod attention;
mod bf16_dot;
mod chain;
mod cross_entropy;
mod cut;
mod digest;
mod elementwise;
mod embedding;
mod flush;
mod matmul;
mod matmul_packed;
mod muon;
mod norm;
mod rmsnorm;
mod rope;
mod slices;
mod swiglu;
mod tc_attention;
mod tc_matmul;
mod tc_rmsnorm;

mod aggregate;
mod bench;
mod collective_socket;
mod collective_threads;
mod golden;
mod model_reference;
mod packing;

#[path = "../support/communicator_cases.rs"]
mod cases;
#[path = "../support/golden_sums.rs"]
mod golden_sums;
#[path = "../support/link_cases.rs"]
mod link_cases;
#[path = "../reference/mod.rs"]
mod reference;

use std::sync::OnceLock;

use half::bf16;
use neuroshard::backend::cpu::{Cpu, SimdLevel, math};
use neuroshard::ops::OpError;
use neuroshard::tensor::Element;

/// Rows by columns, with the reason for each.
const SHAPES: &[(usize, usize)] = &[
    (0, 5),     // no rows
    (1, 1),     // one
    (3, 7),     // less than a vector
    (5, 8),     // one vector of eight
    (2, 16),    // one vector of sixteen
    (7, 17),    // more than a vector
    (4, 29),    // an incomplete vector with several elements
    (3, 127),   // fewer than the partials of a row sum
    (5, 128),   // exactly as many
    (6, 129),   // one more
    (2, 257),   // one more than twice as many
    (129, 768), // a real model
    (67, 1031), // large primes
    (1021, 64), // many short rows
];

/// Calls `test` with the kernels of all levels on 1, 2, 3 and 8 threads.
fn each_cpu(test: impl Fn(&Cpu, &str)) {
    static CPUS: OnceLock<Vec<(Cpu, String)>> = OnceLock::new();
    let start = || {
        let pairs = SimdLevel::available().into_iter().flat_map(|l| [1, 2, 3, 8].map(|t| (l, t)));
        let name = |level, threads| format!("{level}, {threads} threads");
        pairs.map(|(l, t)| (Cpu::new(l, t).unwrap(), name(l, t))).collect()
    };
    for (cpu, name) in CPUS.get_or_init(start).iter() {
        test(cpu, name);
    }
}

/// Like [`each_cpu`], and also with AMX: emulated if this CPU has none.
fn each_tensor_core_cpu(test: impl Fn(&Cpu, &str)) {
    each_cpu(&test);
    for (threads, level) in [1, 3].into_iter().flat_map(|t| emulated_amx().map(|l| (t, l))) {
        test(&Cpu::new(level, threads).unwrap(), &format!("emulated {level}, {threads} threads"));
    }
}

/// A level with emulated AMX, if this CPU has none.
fn emulated_amx() -> Option<SimdLevel> {
    if SimdLevel::detect_amx().is_ok() {
        return None;
    }
    #[cfg(all(target_arch = "x86_64", target_os = "linux", target_env = "gnu"))]
    let level = amx_emulator::level();
    #[cfg(not(all(target_arch = "x86_64", target_os = "linux", target_env = "gnu")))]
    let level = None;
    if level.is_none() {
        eprintln!("SKIPPED: AMX's instructions are emulated on Linux with AVX2 only");
    }
    level
}

/// `n` numbers up to 1, repeated with a prime period. Some are subnormal or zeros of both signs.
fn paint(n: usize, period: usize) -> Vec<f32> {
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
fn paint_wild(n: usize, period: usize, largest: f32) -> Vec<f32> {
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
trait Number: Element {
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
fn near<E: Number>(x: Vec<f32>) -> Vec<E> {
    x.into_iter().map(E::near).collect()
}

fn as_f32<E: Number>(x: &[E]) -> Vec<f32> {
    x.iter().map(|x| x.wide()).collect()
}

fn as_f64<E: Number>(x: &[E]) -> Vec<f64> {
    x.iter().map(|x| f64::from(x.wide())).collect()
}

/// `n` NaNs, for elements that must not be read.
fn nans(n: usize) -> Vec<f32> {
    vec![f32::NAN; n]
}

/// Checks that the bits are equal. All NaNs are equal.
fn assert_bits(what: &str, got: &[f32], want: &[f32]) {
    assert_eq!(got.len(), want.len(), "{what}");
    for (i, (got, want)) in got.iter().zip(want).enumerate() {
        let same = got.to_bits() == want.to_bits() || (got.is_nan() && want.is_nan());
        assert!(same, "{what}: [{i}] is {got:e}, not {want:e}");
    }
}

/// The bits of bf16 numbers.
fn bits_of(x: &[bf16]) -> Vec<u16> {
    x.iter().map(|x| x.to_bits()).collect()
}

/// Checks that the error is at most `tolerance`, relative to `want` or to `floor` if that is
/// larger.
fn assert_close(what: &str, got: &[f32], want: &[f64], tolerance: f64, floor: f64) {
    assert_eq!(got.len(), want.len(), "{what}");
    for (i, (&got, &want)) in got.iter().zip(want).enumerate() {
        let bound = tolerance * want.abs().max(floor);
        let off = (f64::from(got) - want).abs();
        assert!(off <= bound, "{what}: [{i}] is {got:e}, not {want:e}: off by {off:e}");
    }
}

/// The error of an operation for a wrong shape.
fn refused(what: &'static str, want: &[usize], got: &[usize]) -> Result<(), OpError> {
    Err(OpError::Shape { what, want: want.to_vec(), got: got.to_vec() })
}

fn wide(x: &[f32]) -> Vec<f64> {
    x.iter().map(|&x| f64::from(x)).collect()
}

/// Rounds to bf16, to nearest even. Subnormals are preserved.
fn narrow(x: &[f32]) -> Vec<bf16> {
    x.iter().map(|&x| bf16::from_f32(x)).collect()
}

/// bf16 numbers as f32.
fn widened(x: &[bf16]) -> Vec<f32> {
    x.iter().map(|x| x.to_f32()).collect()
}

/// Rounds to bf16, and converts back to f32.
fn rounded(x: Vec<f32>) -> Vec<f32> {
    widened(&narrow(&x))
}

/// `n` NaNs in bf16, for elements that must not be read.
fn bf16_nans(n: usize) -> Vec<bf16> {
    vec![bf16::NAN; n]
}

/// The row sum of docs/ARITHMETIC.md over `count` elements: `step(i, partial)` adds element `i` to
/// a partial sum.
fn row_sum(count: usize, step: impl Fn(usize, f32) -> f32) -> f32 {
    row_sum_of(128, count, step)
}

/// Like [`row_sum`], with a different number of partials.
fn row_sum_of(partials: usize, count: usize, step: impl Fn(usize, f32) -> f32) -> f32 {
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
