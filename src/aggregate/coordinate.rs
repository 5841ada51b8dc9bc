//! Coordinate-wise median and trimmed mean, over the updates that contain each coordinate.
//!
//! All counts are weighted: an update of weight w counts as w updates.
//!
//! A coordinate that is missing from a sparse update is not a zero: its value is still in the
//! peer's error-feedback residual. The rule therefore uses only the coordinate's support, the m
//! points that contain it, and scales the result by m/P, where P is the number of points. A
//! coordinate that peers send in turn then moves as far as it would under the mean.
//!
//! A coordinate with a support below 2f + 1 becomes zero, because up to f Byzantine peers could
//! make up half of its support or more. Attackers alone thus never determine a coordinate, and
//! otherwise the result lies between honest values.
//!
//! If the updates select different coordinates, most are lost this way (see `AggregationStats`).
//! Use these rules for dense updates, or for updates with a shared sparsity pattern.

use std::ops::Range;

use super::block::BlockErrorKind;
use super::exact_sum::power_of_two;
use super::sorting_network::{SortingNetwork, TILE};
use super::weights::{Group, Weights};
use crate::codec::{Chunk, Support};

/// The per-coordinate statistic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CoordinateMean {
    /// The median. For an even count, the mean of the two middle values.
    Median,
    /// The mean without the f lowest and the f highest values.
    Trimmed,
}

/// A coordinate-wise rule and its points, each the mean of some clipped updates.
#[derive(Clone, Debug)]
pub(super) struct CoordinateRule {
    pub middle: CoordinateMean,
    pub rule: &'static str,
    /// The weights of the points.
    pub weights: Weights,
    /// The updates in each point.
    pub groups: Vec<Group>,
    /// The clip factor of each update.
    pub factors: Vec<f64>,
    /// Whether an update is in several points. Then all updates must be dense.
    pub overlap: bool,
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
    /// Per coordinate: the weight of its support, and the last point that contributed to it.
    support: Vec<f64>,
    last: Vec<u32>,
    /// Per coordinate: its row in `sums` plus 1, or 0 if its support is too small.
    rows: Vec<u32>,
    /// Row-major (row, point): the sums and weights of the contributed values.
    sums: Vec<f64>,
    shares: Vec<f64>,
    tile: Vec<f64>,
    tile_weights: Vec<f64>,
}

impl CoordinateRule {
    pub fn new(
        middle: CoordinateMean,
        rule: &'static str,
        weights: Weights,
        groups: Vec<Group>,
        factors: Vec<f64>,
    ) -> Self {
        let members: usize = groups.iter().map(Vec::len).sum();
        let network = SortingNetwork::new(groups.len());
        let overlap = members > factors.len();
        Self { middle, rule, weights, groups, factors, overlap, network }
    }

    /// Overwrites `out` with one chunk of the aggregate. The error names an update that the rule
    /// cannot use.
    pub fn chunk(
        &self,
        buffers: &mut CoordinateBuffers,
        chunks: &[(usize, Chunk<'_>)],
        out: &mut [f32],
    ) -> Result<SupportCounts, (usize, BlockErrorKind)> {
        let sparse = chunks.iter().find(|(_, chunk)| chunk.support != Support::Dense);
        match sparse {
            None => Ok(self.dense(buffers, chunks, out)),
            Some((vector, _)) if self.overlap => Err((*vector, BlockErrorKind::Sparse(self.rule))),
            Some(_) => Ok(self.sparse(buffers, chunks, out)),
        }
    }

    /// The dense case: every point supports every coordinate. A sorting network sorts a whole tile.
    fn dense(
        &self,
        buffers: &mut CoordinateBuffers,
        chunks: &[(usize, Chunk<'_>)],
        out: &mut [f32],
    ) -> SupportCounts {
        let points = self.groups.len();
        let all = out.len() as u64;
        buffers.tile.resize(points * TILE, 0.0);
        for (tile, out) in out.chunks_mut(TILE).enumerate() {
            let columns = tile * TILE..tile * TILE + out.len();
            for (row, group) in buffers.tile.chunks_mut(TILE).zip(&self.groups) {
                self.mean_of(group, chunks, columns.clone(), &mut row[..out.len()]);
            }
            let weights = &mut buffers.tile_weights;
            weights.clear();
            weights.extend(self.weights.each().iter().flat_map(|weight| [*weight; TILE]));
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
            out.iter_mut().zip(means).for_each(|(x, mean)| *x = mean.mean() as f32);
        }
        SupportCounts { supported: all, counted: all }
    }

    fn mean_of(
        &self,
        group: &[(usize, f64)],
        chunks: &[(usize, Chunk<'_>)],
        columns: Range<usize>,
        row: &mut [f64],
    ) {
        row.fill(0.0);
        for &(i, share) in group {
            let chunk = &chunks[i].1;
            let scale = share * self.factors[i] * power_of_two(chunk.exponent);
            let values = &chunk.values[columns.clone()];
            row.iter_mut().zip(values).for_each(|(x, &v)| *x += scale * f64::from(v));
        }
        let all = group.iter().fold(0.0, |sum, (_, share)| sum + share);
        if all != 1.0 {
            row.iter_mut().for_each(|x| *x /= all);
        }
    }

    /// The sparse case: a point supports a coordinate if one of its updates contains it.
    fn sparse(
        &self,
        buffers: &mut CoordinateBuffers,
        chunks: &[(usize, Chunk<'_>)],
        out: &mut [f32],
    ) -> SupportCounts {
        let counts = self.register(buffers, chunks, out.len());
        self.collect(buffers, chunks, counts.counted as usize);
        let points = self.groups.len();
        let (mut column, total) = (Vec::with_capacity(points), self.weights.total());
        for (x, &row) in out.iter_mut().zip(&buffers.rows) {
            *x = 0.0;
            if row == 0 {
                continue;
            }
            let row = (row as usize - 1) * points..row as usize * points;
            column.clear();
            let values = buffers.sums[row.clone()].iter().zip(&buffers.shares[row]);
            let values = values.zip(self.weights.each()).filter(|((_, share), _)| **share > 0.0);
            column.extend(values.map(|((sum, share), weight)| (sum / share, *weight)));
            column.sort_unstable_by(|a, b| a.0.total_cmp(&b.0).then(a.1.total_cmp(&b.1)));
            let support = column.iter().fold(0.0, |sum, (_, weight)| sum + weight);
            let mut mean = Middle::new(self.kept(support));
            column.iter().for_each(|(value, weight)| mean.add(*value, *weight));
            *x = (mean.mean() * (support / total)) as f32;
        }
        counts
    }

    /// Weighs the support of every coordinate, and gives those with enough a row in `sums`.
    fn register(
        &self,
        buffers: &mut CoordinateBuffers,
        chunks: &[(usize, Chunk<'_>)],
        elements: usize,
    ) -> SupportCounts {
        buffers.support.clear();
        buffers.support.resize(elements, 0.0);
        buffers.last.clear();
        buffers.last.resize(elements, 0);
        for (point, group) in self.groups.iter().enumerate() {
            let (point, weight) = (point as u32 + 1, self.weights.weight(point));
            for &(i, _) in group {
                for_each_value(&chunks[i].1, |place, _| {
                    if buffers.last[place] != point {
                        buffers.last[place] = point;
                        buffers.support[place] += weight;
                    }
                });
            }
        }
        let mut counts = SupportCounts::default();
        let needed = 2.0 * self.weights.faulty() + 1.0;
        buffers.rows.clear();
        buffers.rows.extend(buffers.support.iter().map(|&n| {
            counts.supported += u64::from(n > 0.0);
            let has_enough = n >= needed;
            counts.counted += u64::from(has_enough);
            if has_enough { counts.counted as u32 } else { 0 }
        }));
        counts
    }

    fn collect(&self, buffers: &mut CoordinateBuffers, chunks: &[(usize, Chunk<'_>)], rows: usize) {
        let points = self.groups.len();
        buffers.sums.clear();
        buffers.sums.resize(rows * points, 0.0);
        buffers.shares.clear();
        buffers.shares.resize(rows * points, 0.0);
        for (point, group) in self.groups.iter().enumerate() {
            for &(i, share) in group {
                let scale = share * self.factors[i] * power_of_two(chunks[i].1.exponent);
                for_each_value(&chunks[i].1, |place, value| {
                    if let Some(row) = buffers.rows[place].checked_sub(1) {
                        let at = row as usize * points + point;
                        buffers.sums[at] += scale * f64::from(value);
                        buffers.shares[at] += share;
                    }
                });
            }
        }
    }

    /// The range of sorted values to average, in half units of weight, out of a weight of `total`.
    /// The median is the middle unit, or half of each of the two middle ones.
    fn kept(&self, total: f64) -> Range<f64> {
        match self.middle {
            CoordinateMean::Median => total - 1.0..total + 1.0,
            CoordinateMean::Trimmed => {
                2.0 * self.weights.faulty()..2.0 * (total - self.weights.faulty())
            }
        }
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
