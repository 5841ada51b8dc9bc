//! Checks the premise of the `grid` profile on a device's tensor cores, without a model of them:
//! groups of integers with a norm below 4,096 have exact dot products
//! (docs/reference/arithmetic.md, 21.2).

use std::fmt;

use half::bf16;
use neuroshard_kernels::ops::matmul::{self, AccumulatorInit, BackwardWeight, GRID_GROUP};
use neuroshard_kernels::ops::{Kernels, OpError, Precision, elementwise};
use neuroshard_kernels::tensor::{DType, View, ViewMut};

/// How many dot products of worst-case groups were not exact. It displays as one line.
#[derive(Clone, Copy, Debug)]
pub struct ExactSums {
    at_limit: usize,
    /// The control, which shows that the check notices a rounded sum.
    at_twice_the_limit: usize,
}

impl ExactSums {
    /// Runs the check on a GPU. The weight gradient of the `bf16` profile returns the raw sums of
    /// its tensor cores.
    pub fn measure(kernels: &dyn Kernels) -> Result<Self, OpError> {
        Ok(Self {
            at_limit: count_inexact(kernels, NORM_LIMIT)?,
            at_twice_the_limit: count_inexact(kernels, 2.0 * NORM_LIMIT)?,
        })
    }

    /// Whether all sums within the limit were exact, and the control failed.
    pub fn has_passed(self) -> bool {
        self.at_limit == 0 && self.at_twice_the_limit > 0
    }
}

impl fmt::Display for ExactSums {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} of {} sums are inexact at the grid's norm limit (none may be), and {} at twice the \
             limit (some must be)",
            self.at_limit,
            GROUPS * GROUPS,
            self.at_twice_the_limit
        )
    }
}

/// Multiplies each group by each, itself included.
fn count_inexact(kernels: &dyn Kernels, norm: f32) -> Result<usize, OpError> {
    let groups = Vec::from_iter((0..GROUPS).map(|index| group(index, norm)));
    let columns = Vec::from_iter((0..GRID_GROUP * GROUPS).map(|i| groups[i % GROUPS][i / GROUPS]));
    let operand =
        elementwise::to_device(kernels, View::from_slice(&columns, &[GRID_GROUP, GROUPS]))?;
    let mut product = kernels.zeros(DType::F32, &[GROUPS; 2])?;
    let args = BackwardWeight {
        dweight: product.view_mut(),
        dout: operand.view(),
        inp: operand.view(),
        precision: Precision::Bf16,
        start: AccumulatorInit::Zero,
    };
    matmul::backward_weight(kernels, args)?;
    let mut sums = vec![0.0f32; GROUPS * GROUPS];
    elementwise::copy(kernels, ViewMut::from_slice(&mut sums, &[GROUPS; 2]), product.view())?;
    let exact = |i: usize| -> f64 {
        let pairs = groups[i / GROUPS].iter().zip(&groups[i % GROUPS]);
        pairs.map(|(a, b)| a.to_f64() * b.to_f64()).sum()
    };
    Ok((0..sums.len()).filter(|&i| f64::from(sums[i]) != exact(i)).count())
}

/// Integers of one sign with a norm just below `norm`, times a step. Between 1 and 256 of them are
/// large, and the rest are 1 or 3, whose products an accumulator loses first.
fn group(index: usize, norm: f32) -> [bf16; GRID_GROUP] {
    let large = 1 << (index % 9);
    let mut integers: [f32; GRID_GROUP] =
        std::array::from_fn(|i| if i % 3 == 0 { 3.0 } else { 1.0 });
    let small_squares: f32 = integers[large..].iter().map(|x| x * x).sum();
    let size = ((norm * norm - small_squares) / large as f32).sqrt().floor();
    // Truncated to bf16, so that the norm cannot grow.
    integers[..large].fill(f32::from_bits(size.to_bits() & 0xffff_0000));
    if index % 2 == 1 {
        integers.reverse();
    }
    let step = [1.0, -1.0, 2f32.powi(-60), 2f32.powi(50)][index / 18];
    integers.map(|x| bf16::from_f32(x * step))
}

/// Nine counts of large elements, which come first or last, with four steps.
const GROUPS: usize = 9 * 2 * 4;
/// The largest norm of a rounded group, in steps.
const NORM_LIMIT: f32 = 4089.0;
