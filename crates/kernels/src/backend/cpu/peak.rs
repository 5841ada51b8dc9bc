//! Measures the peak FLOP/s of one thread with independent FMA chains in registers.

use std::hint::black_box;
use std::time::{Duration, Instant};

use super::grid;
use super::lanes::Lanes;
use super::level::{SimdLevel, at_level};
use crate::ops::{DeviceType, OperandFormat, Profile};

/// This thread's FLOP/s at `level` in `precision`, or NaN if CPUs do not compute that. `grid` has
/// no single instruction, so its inner loop runs on L1-resident packed operands.
///
/// Takes the best of many microsecond bursts, since other load rarely disturbs them all. Runs for
/// about a millisecond.
pub(super) fn flops_per_s(level: SimdLevel, precision: Profile) -> f64 {
    match precision.operand_format() {
        _ if !precision.runs_on(DeviceType::Cpu) => f64::NAN,
        OperandFormat::Plain => best(BURSTS, || at_level!(level, burst() -> usize)),
        OperandFormat::Grid => grid::with_burst(level, |burst| best(BURSTS, burst)),
    }
}

/// FLOP/s of the fastest of `bursts` runs of `work`, which returns its FLOPs.
fn best(bursts: usize, mut work: impl FnMut() -> usize) -> f64 {
    let mut once = || {
        let started = Instant::now();
        let flops = work();
        flops as f64 / started.elapsed().max(Duration::from_nanos(1)).as_secs_f64()
    };
    (0..bursts).map(|_| once()).fold(0.0, f64::max)
}

/// Runs a burst of FMAs and returns their FLOPs.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn burst<V: Lanes>() -> usize {
    // SAFETY: by this function's contract.
    unsafe {
        let x = V::splat(black_box(0.5));
        let y = V::splat(black_box(1.0));
        let mut chains = [y; CHAINS];
        for _ in 0..ITERATIONS {
            for chain in &mut chains {
                *chain = chain.fma(x, y);
            }
        }
        chains.into_iter().for_each(|chain| {
            black_box(chain);
        });
    }
    2 * V::LEN * CHAINS * ITERATIONS
}

/// Enough to hide the latency of two FMAs a cycle, and few enough for 16 registers.
const CHAINS: usize = 12;
/// Takes a few microseconds.
const ITERATIONS: usize = 2000;
const BURSTS: usize = 200;
