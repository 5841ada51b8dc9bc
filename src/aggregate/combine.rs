//! Computes the elements of the aggregate from the coefficients that the rule chose.

use std::ops::Range;

use rayon::prelude::*;

use super::block::{Block, BlockError};
use super::coordinate::{CoordinateBuffers, CoordinateRule, for_each_value};
use super::exact_sum::power_of_two;
use super::{Contribution, SupportCounts};
use crate::codec::{CHUNK, Chunk, Layout, MAX_CODE, MAX_EXPONENT, Support};

#[derive(Clone, Debug)]
pub(super) enum CombineMethod {
    /// A sum with one weight per vector.
    WeightedSum(Vec<f64>),
    /// A coordinate-wise rule.
    PerCoordinate(CoordinateRule),
}

/// Statistics over some blocks.
#[derive(Clone, Debug, Default)]
pub(super) struct CombineStats {
    pub support: SupportCounts,
    /// Squared distances of the updates to the aggregate; only for coordinate-wise rules.
    pub squared: Vec<f64>,
    /// Index in these blocks of the first element that is too large.
    pub overflow: Option<usize>,
}

/// Overwrites `out`, the elements of `blocks`, with the aggregate of `vectors`.
pub(super) fn combine(
    layout: &Layout,
    vectors: &[&dyn Contribution],
    how: &CombineMethod,
    blocks: Range<usize>,
    out: &mut [f32],
) -> Result<CombineStats, BlockError> {
    let mut parts = Vec::with_capacity(blocks.len());
    let mut rest = out;
    for index in blocks {
        let (current, remaining) = rest.split_at_mut(layout.blocks()[index].len());
        parts.push((index, current));
        rest = remaining;
    }
    assert!(rest.is_empty(), "elements of the blocks");
    let scratch = || (Block::new(vectors.len()), vec![0.0; CHUNK], CoordinateBuffers::default());
    let done = parts.into_par_iter().map_init(scratch, |(block, sums, buffers), (index, out)| {
        let needed = |i: usize| match how {
            CombineMethod::WeightedSum(weights) => weights[i] != 0.0,
            CombineMethod::PerCoordinate(_) => true,
        };
        block.read(vectors, needed, layout, index)?;
        let mut stats = match how {
            CombineMethod::WeightedSum(weights) => weighted(block, weights, sums, out),
            CombineMethod::PerCoordinate(rule) => by_coordinate(block, rule, buffers, index, out)?,
        };
        let fits = |x: &f32| x.abs() <= LARGEST;
        stats.overflow = out.iter().position(|x| !fits(x));
        Ok((stats, out.len()))
    });
    let done: Vec<Result<(CombineStats, usize), BlockError>> = done.collect();
    let fault = done.iter().fold(None, |first, one| BlockError::first(first, one.clone().err()));
    match fault {
        Some(fault) => Err(fault),
        None => Ok(whole(done.into_iter().flatten())),
    }
}

/// Merges the statistics of all blocks, in order.
fn whole(blocks: impl Iterator<Item = (CombineStats, usize)>) -> CombineStats {
    let (mut whole, mut first) = (CombineStats::default(), 0);
    for (stats, elements) in blocks {
        whole.support.add(stats.support);
        whole.overflow = whole.overflow.or(stats.overflow.map(|at| first + at));
        whole.squared.resize(stats.squared.len().max(whole.squared.len()), 0.0);
        whole.squared.iter_mut().zip(stats.squared).for_each(|(sum, s)| *sum += s);
        first += elements;
    }
    whole
}

/// Accumulates each element sequentially in f64, and rounds once at the end.
fn weighted(block: &Block, weights: &[f64], sums: &mut [f64], out: &mut [f32]) -> CombineStats {
    block.for_each_chunk(out.len(), |range, chunks| {
        let out = &mut out[range];
        let sums = &mut sums[..out.len()];
        sums.fill(0.0);
        for (i, chunk) in chunks {
            let scale = weights[*i] * power_of_two(chunk.exponent);
            for_each_value(chunk, |place, value| sums[place] += scale * f64::from(value));
        }
        out.iter_mut().zip(sums).for_each(|(x, s)| *x = *s as f32);
    });
    CombineStats::default()
}

fn by_coordinate(
    block: &Block,
    rule: &CoordinateRule,
    buffers: &mut CoordinateBuffers,
    index: usize,
    out: &mut [f32],
) -> Result<CombineStats, BlockError> {
    let mut stats =
        CombineStats { squared: vec![0.0; rule.factors.len()], ..CombineStats::default() };
    let mut fault = None;
    block.for_each_chunk(out.len(), |range, chunks| {
        let out = &mut out[range];
        match rule.chunk(buffers, chunks, out) {
            Ok(support) => stats.support.add(support),
            Err((vector, what)) => {
                fault = BlockError::first(
                    fault.take(),
                    Some(BlockError { vector, block: index, what }),
                );
            }
        }
        let length = out.iter().fold(0.0, |sum, &x| sum + f64::from(x) * f64::from(x));
        for (i, chunk) in chunks {
            stats.squared[*i] += squared_distance(chunk, out, length);
        }
    });
    fault.map_or(Ok(stats), Err)
}

/// The squared distance of an update's chunk to the aggregate's. `length` is the squared length of
/// the latter. An element that the update does not contain counts as zero.
fn squared_distance(chunk: &Chunk<'_>, out: &[f32], length: f64) -> f64 {
    let scale = power_of_two(chunk.exponent);
    let is_dense = chunk.support == Support::Dense;
    let mut sum = if is_dense { 0.0 } else { length };
    for_each_value(chunk, |place, value| {
        let (x, y) = (scale * f64::from(value), f64::from(out[place]));
        sum += (x - y) * (x - y) - if is_dense { 0.0 } else { y * y };
    });
    sum.max(0.0)
}

/// The largest magnitude that codes can express.
const LARGEST: f32 = MAX_CODE as f32 * f32::from_bits(((MAX_EXPONENT + 127) as u32) << 23);
