//! Checks the premise of the `grid` profile on a device's tensor cores, without a model of them:
//! groups of integers with a norm below 4,096 have exact dot products
//! (docs/internals/arithmetic.md, 21.2).

use std::fmt;

use half::bf16;
use neuroshard_base::rng::{Address, Purpose};
use neuroshard_kernels::ops::matmul::{self, AccumulatorInit, BackwardWeight, GRID_GROUP};
use neuroshard_kernels::ops::{Kernels, OpError, Profile, elementwise};
use neuroshard_kernels::tensor::{DType, View, ViewMut};

/// How many dot products of worst-case and typical groups were not exact. It displays as one line.
#[derive(Clone, Copy, Debug)]
pub struct ExactSums {
    inexact: usize,
}

type Group = [bf16; GRID_GROUP];

impl ExactSums {
    /// Multiplies each group by each on the device. The groups are already on the grid, so the
    /// weight gradient of the `grid` profile returns the raw sums of the tensor cores.
    pub fn measure(kernels: &dyn Kernels) -> Result<Self, OpError> {
        let groups = Vec::from_iter((0..GROUPS).map(group));
        let elements = 0..GRID_GROUP * GROUPS;
        let columns = Vec::from_iter(elements.map(|i| groups[i % GROUPS][i / GROUPS]));
        let operand =
            elementwise::to_device(kernels, View::from_slice(&columns, &[GRID_GROUP, GROUPS]))?;
        let mut product = kernels.zeros(DType::F32, &[GROUPS; 2])?;
        let args = BackwardWeight {
            dweight: product.view_mut(),
            dout: operand.view(),
            inp: operand.view(),
            precision: Profile::Grid,
            start: AccumulatorInit::Zero,
        };
        matmul::backward_weight(kernels, args)?;
        let mut sums = vec![0.0f32; GROUPS * GROUPS];
        elementwise::copy(kernels, ViewMut::from_slice(&mut sums, &[GROUPS; 2]), product.view())?;
        Ok(Self::compare(&groups, |row, column| sums[row * GROUPS + column]))
    }

    /// Compares `sum` of each pair of indices with the exact dot product of these groups.
    fn compare(groups: &[Group], sum: impl Fn(usize, usize) -> f32) -> Self {
        let mut inexact = 0;
        for (row, a) in groups.iter().enumerate() {
            for (column, b) in groups.iter().enumerate() {
                let exact: f64 = a.iter().zip(b).map(|(a, b)| a.to_f64() * b.to_f64()).sum();
                inexact += usize::from(f64::from(sum(row, column)) != exact);
            }
        }
        Self { inexact }
    }

    /// Whether all sums were exact.
    pub fn has_passed(self) -> bool {
        self.inexact == 0
    }
}

impl fmt::Display for ExactSums {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} sums of grid integers are inexact", self.inexact, GROUPS * GROUPS)
    }
}

/// Kinds of groups. Each exposes another fault of an accumulator.
#[derive(Clone, Copy)]
enum Pattern {
    /// The largest sums, which need every bit.
    OneSign,
    /// The same magnitudes with random signs, so that large terms cancel.
    MixedSigns,
    /// Normally distributed, as in a model. The running sum often changes its sign.
    Normal,
}

/// Integers with a norm below the limit, times a step.
fn group(index: usize) -> Group {
    let (pattern, step) = PATTERNS[index / VARIANTS];
    let random = |i: usize| {
        let purpose = Purpose::Sampling;
        Address { seed: 0, purpose, step: index as u64, index: i as u64 }.normal_f32()
    };
    let extreme = extreme_magnitudes(index % VARIANTS);
    let integers: [f32; GRID_GROUP] = std::array::from_fn(|i| match pattern {
        Pattern::OneSign => extreme[i],
        Pattern::MixedSigns => extreme[i].copysign(random(i)),
        Pattern::Normal => (random(i) * TYPICAL_MAGNITUDE).round(),
    });
    integers.map(|x| bf16::from_f32(x * step))
}

/// Positive integers with a norm just below the limit. Between 1 and 256 of them are large, and the
/// rest are 1 or 3, whose products an accumulator loses first.
fn extreme_magnitudes(variant: usize) -> [f32; GRID_GROUP] {
    let large = 1 << (variant % 9);
    let mut integers: [f32; GRID_GROUP] =
        std::array::from_fn(|i| if i % 3 == 0 { 3.0 } else { 1.0 });
    let small_squares: f32 = integers[large..].iter().map(|x| x * x).sum();
    let size = ((NORM_LIMIT * NORM_LIMIT - small_squares) / large as f32).sqrt().floor();
    // Truncated to bf16, so that the norm cannot grow.
    integers[..large].fill(f32::from_bits(size.to_bits() & 0xffff_0000));
    if variant % 2 == 1 {
        integers.reverse();
    }
    integers
}

/// The patterns with their steps, which include the grid's smallest and a very large one.
const PATTERNS: [(Pattern, f32); 7] = [
    (Pattern::OneSign, 1.0),
    (Pattern::OneSign, -1.0),
    (Pattern::OneSign, 1.0 / (1u64 << 60) as f32),
    (Pattern::OneSign, (1u64 << 50) as f32),
    (Pattern::MixedSigns, 1.0),
    (Pattern::Normal, 1.0),
    (Pattern::Normal, 1.0 / 1024.0),
];
/// Nine counts of large elements, which come first or last.
const VARIANTS: usize = 9 * 2;
const GROUPS: usize = PATTERNS.len() * VARIANTS;
/// The largest norm, in steps, at which rounding to the grid leaves a group of integers unchanged.
const NORM_LIMIT: f32 = 4064.0;
/// The root mean square of the integers in a trained model's weights.
const TYPICAL_MAGNITUDE: f32 = 200.0;

#[cfg(test)]
mod tests {
    use super::*;

    /// A model of the matrix units of AMD's RDNA3, after the rule that ROCm/rocm-systems#12056
    /// reports. They add two products at a time in fixed point, and negate a term that opposes the
    /// accumulator by inverting its bits, without the carry. So it is one unit too large.
    fn rdna3_dot(a: &[bf16], b: &[bf16]) -> f32 {
        let exponent = |x: f64| (x.to_bits() >> 52 & 0x7ff) as i32 - 1023;
        let mut sum = 0.0f32;
        for (a, b) in a.chunks(2).zip(b.chunks(2)) {
            let factors = [0, 1].map(|k| (a[k].to_f64(), b[k].to_f64()));
            let products = factors.map(|(a, b)| a * b);
            let lowest_bits = factors.map(|(a, b)| {
                let product = exponent(a * b) - 26;
                product.max(exponent(a) + exponent(b) - 24)
            });
            let lowest = lowest_bits[0].max(lowest_bits[1]).max(exponent(sum.into()) - 26);
            let unit = 2f64.powi(lowest.max(-200));
            let mut units = (f64::from(sum).abs() / unit).floor();
            for product in products {
                let magnitude = (product.abs() / unit).floor();
                let opposes = product.is_sign_negative() != sum.is_sign_negative();
                units += if opposes { -magnitude - 1.0 } else { magnitude };
            }
            sum = (units * unit) as f32 * sum.signum();
        }
        sum
    }

    #[test]
    fn the_model_of_rdna3_reproduces_the_reported_error() {
        let dot = |first: f32| {
            let a = [first, 0.0, 3.0, 8.0].map(bf16::from_f32);
            rdna3_dot(&a, &[1.0, 0.0, 8.0, 4.0].map(bf16::from_f32))
        };
        assert_eq!(dot(1.0), 57.0);
        assert_eq!(dot(-1.0), 55f32.next_up());
    }

    #[test]
    fn rdna3_fails_decisively_but_only_with_mixed_signs() {
        let count = |groups: &[Group]| {
            ExactSums::compare(groups, |row, column| rdna3_dot(&groups[row], &groups[column]))
        };
        let groups = Vec::from_iter((0..GROUPS).map(group));
        assert!(count(&groups[..VARIANTS]).has_passed());
        let sums = count(&groups);
        assert!(sums.inexact > GROUPS * GROUPS / 20, "{sums}");
    }
}
