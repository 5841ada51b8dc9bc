//! Coordinate-wise median and trimmed mean, over the updates that contain each coordinate.
//!
//! All counts are weighted: an update of weight w counts as w updates.
//!
//! A coordinate that is missing from a sparse update is not a zero: its value is still in the
//! peer's error-feedback residual. The rule therefore uses only the coordinate's support, the m
//! updates that contain it, and scales the result by m/n, where n is the number of updates. A
//! coordinate that peers send in turn then moves as far as it would under the mean.
//!
//! A coordinate with a support below 2f + 1 becomes zero, because up to f Byzantine peers could
//! make up half of its support or more. Attackers alone thus never determine a coordinate, and
//! otherwise the result lies between honest values.
//!
//! If the updates select different coordinates, most are lost this way (see `AggregationStats`).
//! Use these rules for dense updates, or for updates with a shared sparsity pattern.

use std::ops::Range;

use super::exact_sum::power_of_two;
use super::sorting_network::{SortingNetwork, TILE};
use super::weights::Weights;
use crate::codec::{Chunk, Support};

/// The per-coordinate statistic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CoordinateMean {
    /// The median. For an even count, the mean of the two middle values.
    Median,
    /// The mean without the f lowest and the f highest values.
    Trimmed,
}

/// A coordinate-wise rule.
pub(super) struct CoordinateRule<'a> {
    middle: CoordinateMean,
    weights: &'a Weights,
    network: SortingNetwork,
}

/// How many coordinates had any support, and how many had enough.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SupportCounts {
    /// Coordinates that at least one update contains.
    pub supported: u64,
    /// Coordinates with a support of at least 2f + 1.
    pub counted: u64,
}

/// Buffers of one thread.
#[derive(Default)]
pub(super) struct CoordinateBuffers {
    /// Sparse chunks: all their elements, as position, value and weight.
    entries: Vec<(usize, f64, f64)>,
    tile: Vec<f64>,
    tile_weights: Vec<f64>,
}

impl<'a> CoordinateRule<'a> {
    pub fn new(middle: CoordinateMean, weights: &'a Weights) -> Self {
        Self { middle, weights, network: SortingNetwork::new(weights.len()) }
    }

    /// Overwrites `out` with the aggregate of `chunks`, each multiplied by its factor.
    pub fn chunk(
        &self,
        buffers: &mut CoordinateBuffers,
        chunks: &[(usize, Chunk<'_>)],
        factors: &[f64],
        out: &mut [f64],
    ) -> SupportCounts {
        if chunks.iter().all(|(_, chunk)| chunk.support == Support::Dense) {
            self.dense(buffers, chunks, factors, out)
        } else {
            self.sparse(buffers, chunks, factors, out)
        }
    }

    /// Every update supports every coordinate. A sorting network sorts a whole tile.
    fn dense(
        &self,
        buffers: &mut CoordinateBuffers,
        chunks: &[(usize, Chunk<'_>)],
        factors: &[f64],
        out: &mut [f64],
    ) -> SupportCounts {
        let all = out.len() as u64;
        buffers.tile.resize(chunks.len() * TILE, 0.0);
        for (tile, out) in out.chunks_mut(TILE).enumerate() {
            for (row, (i, chunk)) in buffers.tile.chunks_mut(TILE).zip(chunks) {
                let scale = factors[*i] * power_of_two(chunk.exponent);
                let values = &chunk.values[tile * TILE..];
                row.iter_mut().zip(values).for_each(|(x, &v)| *x = scale * f64::from(v));
            }
            let weights = &mut buffers.tile_weights;
            weights.clear();
            weights.extend(self.weights.each().flat_map(|weight| [weight; TILE]));
            if self.weights.are_equal() {
                self.network.sort(&mut buffers.tile)
            } else {
                self.network.sort_with(&mut buffers.tile, weights)
            }
            let mut means = [Middle::new(self.kept(self.weights.total())); TILE];
            for (row, weights) in buffers.tile.chunks(TILE).zip(weights.chunks(TILE)) {
                let values = means.iter_mut().zip(row.iter().zip(weights));
                values.for_each(|(mean, (x, weight))| mean.add(*x, *weight));
            }
            out.iter_mut().zip(means).for_each(|(x, mean)| *x = mean.mean());
        }
        SupportCounts { supported: all, counted: all }
    }

    fn sparse(
        &self,
        buffers: &mut CoordinateBuffers,
        chunks: &[(usize, Chunk<'_>)],
        factors: &[f64],
        out: &mut [f64],
    ) -> SupportCounts {
        let entries = &mut buffers.entries;
        entries.clear();
        for (i, chunk) in chunks {
            let scale = factors[*i] * power_of_two(chunk.exponent);
            let weight = self.weights.weight(*i);
            for_each_value(chunk, |place, v| entries.push((place, scale * f64::from(v), weight)));
        }
        entries.sort_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
        out.fill(0.0);
        let mut counts = SupportCounts::default();
        for column in entries.chunk_by(|a, b| a.0 == b.0) {
            let support = column.iter().fold(0.0, |sum, (_, _, weight)| sum + weight);
            counts.supported += 1;
            if support > 2.0 * self.weights.faulty() {
                counts.counted += 1;
                let mut mean = Middle::new(self.kept(support));
                column.iter().for_each(|(_, value, weight)| mean.add(*value, *weight));
                out[column[0].0] = mean.mean() * (support / self.weights.total());
            }
        }
        counts
    }

    /// The range of sorted values to average, in half units of weight, out of a weight of `total`.
    /// The median is the middle unit, or half of each of the two middle ones.
    fn kept(&self, total: f64) -> Range<f64> {
        // Above 2^48 one unit would vanish in rounding.
        let unit = (total / (1u64 << 48) as f64).max(1.0);
        let half = match self.middle {
            CoordinateMean::Median => unit,
            CoordinateMean::Trimmed => (total - 2.0 * self.weights.faulty()).max(unit),
        };
        total - half..total + half
    }
}

/// The weighted mean of the sorted values within a range.
#[derive(Clone, Copy)]
struct Middle {
    start: f64,
    end: f64,
    /// The weight added so far, in half units.
    place: f64,
    sum: f64,
}

impl Middle {
    fn new(kept: Range<f64>) -> Self {
        Self { start: kept.start, end: kept.end, place: 0.0, sum: 0.0 }
    }

    /// Adds the next larger value with its `weight`.
    fn add(&mut self, value: f64, weight: f64) {
        let from = self.place.max(self.start);
        self.place += 2.0 * weight;
        let part = self.place.min(self.end) - from;
        self.sum += if part > 0.0 { part * value } else { 0.0 };
    }

    fn mean(&self) -> f64 {
        self.sum / (self.end - self.start)
    }
}

impl SupportCounts {
    pub(super) fn add(&mut self, other: Self) {
        self.supported += other.supported;
        self.counted += other.counted;
    }
}

/// Calls `visit` with the index and code of every element that the chunk contains.
pub(super) fn for_each_value(chunk: &Chunk<'_>, mut visit: impl FnMut(usize, i32)) {
    match chunk.support {
        Support::Dense => chunk.values.iter().enumerate().for_each(|(p, &v)| visit(p, v)),
        Support::Sparse(places) => {
            places.iter().zip(chunk.values).for_each(|(&p, &v)| visit(usize::from(p), v));
        }
    }
}
