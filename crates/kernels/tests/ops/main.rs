//! Tests all operations at all levels and several thread counts. Results must be bitwise identical
//! to scalar code that follows docs/reference/arithmetic.md, and close to the formulas in f64.

mod adamw;
#[cfg(all(target_arch = "x86_64", target_os = "linux", target_env = "gnu"))]
mod amx_emulator;
mod attention;
mod bf16_dot;
mod blas;
mod chain;
mod cross_entropy;
mod cut;
mod digest;
mod elementwise;
mod embedding;
mod fixtures;
mod flush;
mod grid_attention;
mod grid_matmul;
mod matmul;
mod matmul_packed;
mod norm;
mod quantize;
mod rmsnorm;
mod rope;
mod slices;
mod swiglu;
mod tc_attention;
mod tc_matmul;
mod tc_rmsnorm;

use fixtures::*;
use half::bf16;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel, math};
use neuroshard_kernels::ops::OpError;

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
        eprintln!("SKIPPED no-amx-emulator: it needs Linux and AVX2");
    }
    level
}
