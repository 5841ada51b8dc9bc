//! The second pass over a slab: caps the chunks and computes the elements of the aggregate.

use std::ops::Range;

use rayon::prelude::*;
use tracing::trace_span;

use super::Contribution;
use super::block::{Block, BlockError, PackedChunk};
use super::caps::{ChunkCap, cap_step, chunk_norm};
use super::coordinate::{CoordinateBuffers, CoordinateRule};
use super::exact_sum::power_of_two;
use super::weights::Weights;
use crate::codec::{BLOCK, CHUNK, Chunk, Int2Chunk, Layout, Packing, SignChunk};

/// How the updates of one slab become its aggregate.
pub(super) struct Combination<'a> {
    pub weights: &'a Weights,
    /// The clip factor of each update.
    pub factors: Vec<f64>,
    /// The agreed scale of each update.
    pub scales: Vec<f64>,
    pub cap: Option<ChunkCap>,
    pub method: CombineMethod<'a>,
    /// See [`RoundLimits::lr_sum`](super::RoundLimits::lr_sum).
    pub lr_sum: f64,
}

pub(super) enum CombineMethod<'a> {
    /// A sum with one coefficient per update, which includes its clip factor.
    WeightedSum(Vec<f64>),
    /// A coordinate-wise rule.
    PerCoordinate(CoordinateRule<'a>),
}

#[derive(Clone, Debug)]
pub(super) struct CombineStats {
    /// Per update: how many of its chunks were capped.
    pub capped: Vec<u64>,
    /// How many chunks of the aggregate were capped.
    pub capped_steps: u64,
}

/// Per-thread scratch buffers.
#[derive(Default)]
struct Buffers {
    sums: Vec<f64>,
    /// Per update: the factor of the current chunk.
    factors: Vec<f64>,
    coordinates: CoordinateBuffers,
}

impl Combination<'_> {
    /// Overwrites `out`, the elements of the `blocks` of one slab, with the aggregate.
    pub fn combine(
        &self,
        layout: &Layout,
        vectors: &[&dyn Contribution],
        blocks: Range<usize>,
        out: &mut [f32],
    ) -> Result<CombineStats, BlockError> {
        let scratch = || (Block::new(vectors.len()), Buffers::default());
        let parts = out.par_chunks_mut(BLOCK).zip(blocks);
        let _region = trace_span!("parallel_region").entered();
        let done = parts.map_init(scratch, |(block, buffers), (out, index)| {
            let _task = trace_span!("task").entered();
            let mut stats = CombineStats::new(vectors.len());
            if let CombineMethod::WeightedSum(coefficients) = &self.method
                && let Some(packing) = block.read_packed(vectors, index)?
            {
                let sum = match packing {
                    Packing::Int2 => Self::packed_block::<Int2Chunk<'_>>,
                    Packing::Sign => Self::packed_block::<SignChunk<'_>>,
                };
                sum(self, buffers, coefficients, block, &mut stats, out);
                return Ok(stats);
            }
            block.read(vectors, layout, index)?;
            block.for_each_chunk(out.len(), |range, chunks| {
                self.chunk(buffers, chunks, &mut stats, &mut out[range]);
            });
            Ok(stats)
        });
        let mut whole = CombineStats::new(vectors.len());
        for stats in done.collect::<Vec<Result<_, BlockError>>>() {
            whole.add(&stats?);
        }
        Ok(whole)
    }

    /// Accumulates each element sequentially in f64, and rounds once at the end.
    fn chunk(
        &self,
        buffers: &mut Buffers,
        chunks: &[Chunk<'_>],
        stats: &mut CombineStats,
        out: &mut [f32],
    ) {
        let Buffers { sums, factors, coordinates } = buffers;
        sums.resize(CHUNK, 0.0);
        let sums = &mut sums[..out.len()];
        let norms = chunks.iter().map(chunk_norm);
        self.cap_factors(norms, out.len(), factors, &mut stats.capped);
        match &self.method {
            CombineMethod::WeightedSum(coefficients) => {
                sums.fill(0.0);
                for (i, chunk) in chunks.iter().enumerate().filter(|(i, _)| coefficients[*i] != 0.0)
                {
                    let scale = coefficients[i] * factors[i] * power_of_two(chunk.exponent);
                    for (sum, value) in sums.iter_mut().zip(chunk.values) {
                        *sum += scale * f64::from(*value);
                    }
                }
            }
            CombineMethod::PerCoordinate(rule) => {
                factors.iter_mut().zip(&self.factors).for_each(|(cap, clip)| *cap *= clip);
                rule.chunk(coordinates, chunks, factors, sums);
            }
        }
        self.finish(sums, stats, out);
    }

    /// Like [`Self::chunk`] for all chunks of a weighted sum of packed blocks.
    fn packed_block<'a, C: PackedChunk<'a>>(
        &self,
        buffers: &mut Buffers,
        coefficients: &[f64],
        block: &'a Block,
        stats: &mut CombineStats,
        out: &mut [f32],
    ) {
        let Buffers { sums, factors, .. } = buffers;
        sums.resize(CHUNK, 0.0);
        block.for_each_packed_chunk(out.len(), |range, chunks: &[C]| {
            self.cap_factors(chunks.iter().map(C::norm), range.len(), factors, &mut stats.capped);
            let scales = coefficients.iter().zip(&*factors).map(|(weight, cap)| weight * cap);
            C::weighted_sum(chunks, scales, sums);
            self.finish(&mut sums[..range.len()], stats, &mut out[range]);
        });
    }

    fn finish(&self, sums: &mut [f64], stats: &mut CombineStats, out: &mut [f32]) {
        stats.capped_steps += u64::from(cap_step(sums, self.lr_sum));
        out.iter_mut().zip(sums).for_each(|(x, sum)| *x = *sum as f32);
    }

    /// Writes to `factors` what each clipped chunk must be multiplied by to meet the cap, times its
    /// update's scale. The chunks have `elements` elements, and these `norms` before clipping.
    fn cap_factors(
        &self,
        norms: impl Iterator<Item = f64>,
        elements: usize,
        factors: &mut Vec<f64>,
        capped: &mut [u64],
    ) {
        factors.clear();
        let Some(cap) = &self.cap else { return factors.extend(&self.scales) };
        factors.extend(self.factors.iter().zip(norms).map(|(factor, norm)| factor * norm));
        let limit = cap.limit(factors, self.weights, elements);
        for ((norm, capped), scale) in factors.iter_mut().zip(capped).zip(&self.scales) {
            *capped += u64::from(*norm > limit);
            *norm = scale * if *norm > limit { limit / *norm } else { 1.0 };
        }
    }
}

impl CombineStats {
    fn new(updates: usize) -> Self {
        Self { capped: vec![0; updates], capped_steps: 0 }
    }

    fn add(&mut self, other: &Self) {
        self.capped.iter_mut().zip(&other.capped).for_each(|(sum, more)| *sum += more);
        self.capped_steps += other.capped_steps;
    }
}
