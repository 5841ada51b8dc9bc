//! Tests all operations at all levels and several thread counts. Results must be bitwise identical
//! to scalar code that follows docs/internals/arithmetic.md, and close to the formulas in f64.

mod adamw;
mod attention;
mod bf16_rmsnorm;
mod blas;
mod cross_entropy;
mod cut;
mod digest;
mod elementwise;
mod embedding;
mod fixtures;
mod grid_attention;
mod grid_matmul;
mod launch_params;
mod matmul;
mod matmul_packed;
mod norm;
mod quantize;
mod rmsnorm;
mod rope;
mod slices;
mod swiglu;
mod tasks;
#[cfg(all(target_arch = "x86_64", target_os = "linux", target_env = "gnu"))]
mod x86_emulator;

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

/// Like [`each_cpu`], and also with AMX and VNNI, which are emulated if this CPU lacks them. A trap
/// takes microseconds, so each is left out if `test` has too many `multiplications` for it.
fn each_grid_cpu(multiplications: usize, test: impl Fn(&Cpu, &str)) {
    each_cpu(&test);
    #[cfg(all(target_arch = "x86_64", target_os = "linux", target_env = "gnu"))]
    {
        let amx = x86_emulator::amx().map(|level| (level, 20_000_000));
        let vnni = x86_emulator::vnni().into_iter().map(|level| (level, 300_000));
        for (level, most) in amx.into_iter().chain(vnni) {
            if multiplications <= most {
                let algorithms = if level.name() == "amx" { 1 } else { 2 };
                for algorithm in [WINOGRAD, PLAIN].into_iter().take(algorithms) {
                    let cpu = cpu_with_algorithm(level, 2, algorithm);
                    test(&cpu, &format!("emulated {level}, algorithm {algorithm}"));
                }
            }
        }
    }
    #[cfg(not(all(target_arch = "x86_64", target_os = "linux", target_env = "gnu")))]
    let _ = multiplications;
}
