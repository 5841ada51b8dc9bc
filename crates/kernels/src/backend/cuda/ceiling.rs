//! Measures the peak FLOP/s of a device with multiply-add chains in registers.

use std::time::Duration;

use super::Cuda;
use super::device::Arg;
use crate::ops::{Kernels, OpError, Profile};

impl Cuda {
    /// FLOP/s of `mma.sync` in `bf16` and `grid`, else of FMAs. On Hopper, `wgmma` is faster than
    /// `mma.sync`, so kernels that use it can exceed this value.
    pub(super) fn measure_multiply_adds(&self, precision: Profile) -> Result<f64, OpError> {
        const OP: &str = "measure_flops";
        let mma = precision != Profile::F32;
        self.with_scratch(OP, BLOCKS * size_of::<f32>(), |out| {
            let mut turns = 1;
            loop {
                let launch = &mut || {
                    let kernel = if mma { "ceiling_mma" } else { "ceiling_fma" };
                    let call = self.kernel(OP, kernel).grid([BLOCKS, 1, 1]).block([THREADS, 1, 1]);
                    let call = call.pointer(out).extent(turns);
                    if mma {
                        call.arg(Arg::U32(TWO_QUARTERS)).launch()
                    } else {
                        call.f32(0.5).f32(1.0).launch()
                    }
                };
                let took = self.time(launch)?;
                if took >= ENOUGH || turns >= MOST_TURNS {
                    let each = if mma { MMA_FLOPS / 32 } else { 2 };
                    let flops = BLOCKS * THREADS * CHAINS * each * turns;
                    return Ok(flops as f64 / took.as_secs_f64());
                }
                turns *= 4;
            }
        })
    }
}

/// Eight blocks for each multiprocessor of an H200.
const BLOCKS: usize = 1056;
const THREADS: usize = 128;
/// `CHAINS` of kernels/checks/ceiling.cu.
const CHAINS: usize = 8;
/// FLOPs of one m16n8k16 matmul.
const MMA_FLOPS: usize = 2 * 16 * 8 * 16;
/// Two bf16 numbers with the value 0.25.
const TWO_QUARTERS: u32 = 0x3e80_3e80;
/// Much longer than a kernel launch.
const ENOUGH: Duration = Duration::from_millis(2);
const MOST_TURNS: usize = 1 << 20;
