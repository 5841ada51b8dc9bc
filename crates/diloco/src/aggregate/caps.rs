//! Caps on the norm of every chunk: of each update, and of the aggregate.
//!
//! A bound on the norm of a tensor still lets a cheater put all of that norm into one chunk,
//! which is 64 times an honest chunk in a 4096 x 4096 matrix.

use super::exact_sum::power_of_two;
use super::weights::Weights;
use crate::codec::Chunk;

/// An update's chunk is capped at this multiple of the median chunk. `sign` rounds scales to powers
/// of two, so honest chunks differ by this much.
pub const CHUNK_CAP: f64 = 2.0;

/// The aggregate's root mean square in a chunk is capped at this multiple of the summed learning
/// rates. AdamW's steps have about 1 (3.2 for a rare gradient with betas of 0.9 and 0.999), and
/// Muon's 0.2.
pub const STEP_CAP: f64 = 4.0;

/// The chunk cap of the updates of one tensor.
pub(super) struct ChunkCap {
    /// The weighted median of the updates' root mean squares in the whole tensor.
    typical_rms: f64,
}

impl ChunkCap {
    /// The cap for a tensor of `elements` elements whose updates have these `norms`.
    pub fn new(norms: &[f64], weights: &Weights, elements: usize) -> Self {
        Self { typical_rms: weights.median(norms) / (elements as f64).sqrt() }
    }

    /// The largest norm allowed in a chunk of `elements` elements in which the updates, after all
    /// rescaling, have these `norms`. The second term lets a row that only a minority has trained,
    /// such as a rare token's embedding, keep learning.
    pub fn limit(&self, norms: &[f64], weights: &Weights, elements: usize) -> f64 {
        CHUNK_CAP * weights.median(norms).max(self.typical_rms * (elements as f64).sqrt())
    }
}

/// The Euclidean norm of a chunk.
pub(super) fn chunk_norm(chunk: &Chunk<'_>) -> f64 {
    (chunk.sum_of_squares() as f64).sqrt() * power_of_two(chunk.exponent)
}

/// Scales a chunk of the aggregate down to [`STEP_CAP`] times `lr_sum` per element. Returns whether
/// it was larger.
pub(super) fn cap_step(values: &mut [f64], lr_sum: f64) -> bool {
    if lr_sum <= 0.0 {
        return false;
    }
    let limit = STEP_CAP * lr_sum * (values.len() as f64).sqrt();
    let norm = sum_of_squares(values).sqrt();
    if norm > limit {
        let factor = limit / norm;
        values.iter_mut().for_each(|x| *x *= factor);
    }
    norm > limit
}

/// Eight interleaved sums, added in order.
fn sum_of_squares(values: &[f64]) -> f64 {
    let mut sums = [0.0; 8];
    let mut add = |lane: &[f64]| sums.iter_mut().zip(lane).for_each(|(sum, x)| *sum += x * x);
    let (lanes, rest) = values.as_chunks::<8>();
    lanes.iter().for_each(|lane| add(lane));
    add(rest);
    sums.iter().sum()
}
