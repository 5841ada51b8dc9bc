//! The rules whose result is a weighted sum. Each maps points and their distances to one point.

pub(super) mod centered_clipping;
pub(super) mod geometric_median;
pub(super) mod krum;

/// Iterations of the geometric median and of centered clipping.
const ITERATIONS: usize = 64;
