//! The rules whose result is a weighted sum. They see only the Gram matrix.

pub(super) mod centered_clipping;
pub(super) mod filtered_mean;
pub(super) mod geometric_median;
pub(super) mod krum;

/// Iterations of the geometric median and of centered clipping.
const ITERATIONS: usize = 64;
