//! Measures the peak FLOP/s of one thread with independent FMA chains in registers.

use std::hint::black_box;
use std::time::{Duration, Instant};

use super::lanes::Lanes;
use super::level::{SimdLevel, at_level};
#[cfg(target_arch = "x86_64")]
use super::matmul::pairs;
use super::{grid, tc};
use crate::ops::Precision;

/// This thread's FLOP/s at `level` with the matmul instruction of `precision`. `tc` and `grid` have
/// no single instruction, so their inner loops run on L1-resident packed operands.
///
/// Takes the best of many microsecond bursts, since other load rarely disturbs them all. Runs for
/// about a millisecond.
pub(super) fn flops_per_s(level: SimdLevel, precision: Precision) -> f64 {
    #[cfg(target_arch = "x86_64")]
    if precision == Precision::Bf16
        && let Some(proof) = pairs::VdpBf16Token::detect(level)
    {
        return best(BURSTS, || pairs::burst(proof));
    }
    if precision == Precision::Grid {
        return grid::with_burst(level, |burst| best(BURSTS, burst));
    }
    if let Precision::Tc(core) = precision {
        let mut burst = tc::Burst::new(level, core);
        return best(BURSTS, || burst.run());
    }
    fma_flops_per_s(level)
}

/// FLOP/s of f32 FMAs of this thread at `level`.
pub(super) fn fma_flops_per_s(level: SimdLevel) -> f64 {
    best(BURSTS, || at_level!(level, burst() -> usize))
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
pub(super) const CHAINS: usize = 12;
/// Takes a few microseconds.
pub(super) const ITERATIONS: usize = 2000;
const BURSTS: usize = 200;
