//! Decoding one token of each sequence, bitwise as in `forward`. Lanes hold keys, and then the
//! elements of values, so none is idle.
//!
//! A tile depends on the earlier ones only through their largest score. So the threads can share
//! the tiles of one head, in three phases: compute all scores, multiply each tile's probabilities
//! by its values, and add the tiles' results in order.

#![allow(clippy::needless_range_loop, reason = "only LTO would inline `zip`")]

use std::ops::Range;

use half::bf16;

use super::cache::{CachedHead, TOKEN_PAIRS, round_group, sum_of_partials};
use crate::backend::cpu::activation::Activation;
use crate::backend::cpu::grid::layout::PANEL;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::scratch::{Scratch, ScratchArrays};
use crate::backend::cpu::{Cpu, math};
use crate::ops::attention::{CACHE_BLOCK, KEY_TILE, TILE_PARTIALS};
use crate::ops::matmul::GRID_GROUP;

/// The query heads of one token that share a key/value head.
#[derive(Clone, Copy)]
pub(super) struct SingleQuery<'a> {
    /// `(H / K, D)`.
    pub queries: &'a [bf16],
    pub cache: CachedHead<'a>,
    /// The number of tokens in the cache, including this one.
    pub keys: usize,
    pub log2_scale: f32,
}

/// What one tile adds to one query head.
#[derive(Clone, Copy, bytemuck::Zeroable, bytemuck::Pod)]
#[repr(C)]
struct TileSums {
    /// First the scores, then the exact products of the probabilities and the values.
    numbers: [f32; GRID_GROUP],
    /// The partial sums of the probabilities.
    partials: [f32; TILE_PARTIALS],
    /// The largest score of this tile, and after [`SingleQuery::spread_maxima`] of all up to it.
    max: f32,
    /// The largest score of the earlier tiles.
    earlier_max: f32,
    /// Rescales the sums of the earlier tiles.
    alpha: f32,
    /// Fills a cache line.
    _padding: [f32; 5],
}

/// Computes each query's output `(H / K, D)`.
pub(super) fn run(cpu: &Cpu, queries: Vec<(SingleQuery<'_>, &mut [bf16])>) {
    let level = cpu.level();
    let tiles: usize = queries.iter().map(|(query, _)| query.tiles()).sum();
    let longest = queries.iter().map(|(query, _)| query.tiles()).max().unwrap_or(0);
    let products = queries.iter().map(|(query, _)| query.keys * query.queries.len()).sum();
    let tiles_per_task = tiles.div_ceil(cpu.launches.decode_attention_tasks * cpu.threads());
    if cpu.threads() == 1 || longest <= tiles_per_task {
        return cpu.for_each(products, queries.into_iter(), |(query, out)| query.run(level, out));
    }
    let counts = Vec::from_iter(queries.iter().map(|(query, _)| query.tiles() * query.heads()));
    let mut scratch = Scratch::take_shared(cpu, counts.iter().sum::<usize>() * SUMS_WORDS);
    let mut rest = scratch.elements();
    let mut all = Vec::new();
    for ((query, _), count) in queries.iter().zip(counts) {
        let (words, others) = rest.split_at_mut(count * SUMS_WORDS);
        rest = others;
        all.push((*query, bytemuck::cast_slice_mut::<f32, TileSums>(words)));
    }
    cpu.for_each(products, divide(&mut all, tiles_per_task).into_iter(), |(query, first, sums)| {
        query.score(level, first, sums);
    });
    cpu.for_each(products / KEY_TILE, all.iter_mut(), |(query, sums)| query.spread_maxima(sums));
    cpu.for_each(products, divide(&mut all, tiles_per_task).into_iter(), |(query, first, sums)| {
        query.weigh_values(level, first, sums);
    });
    let heads = queries.into_iter().zip(&all).flat_map(|((query, out), (_, sums))| {
        let heads = out.chunks_mut(query.cache.layout.head_dim).enumerate();
        heads.map(move |(head, out)| (&sums[head..], query.heads(), out))
    });
    cpu.for_each(products / KEY_TILE, heads, |(sums, stride, out)| {
        at_level!(level, finish(sums: &[TileSums], stride: usize, out: &mut [bf16]));
    });
}

/// Tasks of at most this many `tiles`: each has a query, its first tile, and the tiles' sums.
fn divide<'a, 'q>(
    all: &'a mut [(SingleQuery<'q>, &mut [TileSums])],
    tiles: usize,
) -> Vec<(SingleQuery<'q>, usize, &'a mut [TileSums])> {
    let mut tasks = Vec::new();
    for (query, sums) in all {
        for (i, sums) in sums.chunks_mut(tiles * query.heads()).enumerate() {
            tasks.push((*query, i * tiles, sums));
        }
    }
    tasks
}

/// The `sums` of these methods are `(tiles, H / K)`.
impl SingleQuery<'_> {
    /// Runs all phases on this thread.
    fn run(&self, level: SimdLevel, out: &mut [bf16]) {
        let stride = self.heads();
        let mut arrays = ScratchArrays::default();
        let [words] = arrays.split([self.tiles() * stride * SUMS_WORDS]);
        let sums = bytemuck::cast_slice_mut(words);
        self.score(level, 0, sums);
        self.spread_maxima(sums);
        self.weigh_values(level, 0, sums);
        for (head, out) in out.chunks_mut(self.cache.layout.head_dim).enumerate() {
            let sums = &sums[head..];
            at_level!(level, finish(sums: &[TileSums], stride: usize, out: &mut [bf16]));
        }
    }

    /// Writes the scores of the tiles from `first_tile` on, and their maxima.
    fn score(&self, level: SimdLevel, first_tile: usize, sums: &mut [TileSums]) {
        let query = self;
        let mut arrays = ScratchArrays::default();
        let [pairs, steps] = arrays.split([self.queries.len() / 2, self.heads()]);
        at_level!(
            level,
            score(
                query: &SingleQuery<'_>,
                first_tile: usize,
                sums: &mut [TileSums],
                pairs: &mut [f32],
                steps: &mut [f32],
            )
        );
    }

    /// Turns the maximum of each tile into the running maximum of the online softmax.
    fn spread_maxima(&self, sums: &mut [TileSums]) {
        for head in 0..self.heads() {
            let mut max = f32::NEG_INFINITY;
            for tile in sums[head..].iter_mut().step_by(self.heads()) {
                tile.earlier_max = max;
                max = max.max(tile.max);
                tile.max = max;
            }
        }
    }

    /// Replaces the scores of the tiles from `first_tile` on with the weighted sums of values.
    fn weigh_values(&self, level: SimdLevel, first_tile: usize, sums: &mut [TileSums]) {
        let query = self;
        for (i, sums) in sums.chunks_mut(self.heads()).enumerate() {
            let tile = first_tile + i;
            at_level!(
                level,
                weigh_values(query: &SingleQuery<'_>, tile: usize, sums: &mut [TileSums])
            );
        }
    }

    #[inline(always)]
    fn heads(&self) -> usize {
        self.queries.len() / self.cache.layout.head_dim
    }

    fn tiles(&self) -> usize {
        self.keys.div_ceil(KEY_TILE)
    }

    #[inline(always)]
    fn positions(&self, tile: usize) -> Range<usize> {
        tile * KEY_TILE..self.keys.min((tile + 1) * KEY_TILE)
    }
}

/// [`SingleQuery::score`], with room for the `pairs` and `steps` of the rounded queries.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn score<V: Lanes>(
    query: &SingleQuery<'_>,
    first_tile: usize,
    sums: &mut [TileSums],
    pairs: &mut [f32],
    steps: &mut [f32],
) {
    let d = query.cache.layout.head_dim;
    let ahead = PREFETCHED_KEY_BLOCKS * query.cache.layout.block_rows * PANEL;
    for (head, step) in steps.iter_mut().enumerate() {
        *step = round_group(&query.queries[head * d..][..d], &mut pairs[head * d / 2..]);
    }
    for (i, sums) in sums.chunks_mut(steps.len()).enumerate() {
        let positions = query.positions(first_tile + i);
        // SAFETY: whole vectors within rows and within `numbers`; prefetching is harmless anywhere;
        // the rest is this function's contract.
        unsafe {
            for index in 0..positions.len().div_ceil(CACHE_BLOCK) {
                let block = query.cache.block(positions.start / CACHE_BLOCK + index);
                V::prefetch(block.key_steps.as_ptr().wrapping_add(ahead));
                V::prefetch(block.value_steps.as_ptr().wrapping_add(ahead));
                for (head, sums) in sums.iter_mut().enumerate() {
                    let q = &pairs[head * d / 2..][..block.keys.len()];
                    for vector in 0..PANEL / V::LEN {
                        let lane = vector * V::LEN;
                        let mut sum = V::splat(0.0);
                        for pair in 0..q.len() {
                            let at = block.keys[pair][lane..].as_ptr();
                            V::prefetch(at.wrapping_add(ahead));
                            sum = sum.add_dot_i16::<false>(V::splat(q[pair]), V::load(at));
                        }
                        let key_steps = V::load(block.key_steps[lane..].as_ptr());
                        let score = sum.i32_to_f32().mul(key_steps.mul(V::splat(steps[head])));
                        score.store(sums.numbers[index * CACHE_BLOCK + lane..].as_mut_ptr());
                    }
                }
            }
            for sums in sums {
                sums.numbers[positions.len()..KEY_TILE].fill(f32::NEG_INFINITY);
                let mut max = V::splat(f32::NEG_INFINITY);
                for vector in 0..KEY_TILE / V::LEN {
                    max = V::load(sums.numbers[vector * V::LEN..].as_ptr()).max(max);
                }
                sums.max = max.max_lane();
            }
        }
    }
}

/// [`SingleQuery::weigh_values`] for the heads of one tile.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn weigh_values<V: Lanes>(query: &SingleQuery<'_>, tile: usize, sums: &mut [TileSums]) {
    let positions = query.positions(tile);
    let steps = query.cache.value_steps(&positions);
    let layout = query.cache.layout;
    let blocks = positions.len().div_ceil(CACHE_BLOCK);
    let mut values = [&[][..]; KEY_TILE / CACHE_BLOCK];
    for (index, values) in values[..blocks].iter_mut().enumerate() {
        *values = query.cache.block(positions.start / CACHE_BLOCK + index).values;
    }
    let next_tile = KEY_TILE / CACHE_BLOCK * layout.block_rows * PANEL;
    let mut pairs = [[0.0; TOKEN_PAIRS]; KEY_TILE / CACHE_BLOCK];
    for sums in sums {
        // SAFETY: whole vectors within rows and within `numbers`; prefetching is harmless anywhere;
        // the rest is this function's contract.
        unsafe {
            to_probabilities::<V>(sums, &steps, positions.len(), query.log2_scale);
            let step = round_group(&sums.numbers[..KEY_TILE], pairs.as_flattened_mut());
            for vector in 0..layout.padded_dim() / V::LEN {
                let first = vector * V::LEN;
                let mut sum = V::splat(0.0);
                for index in 0..blocks {
                    let rows = &values[index][first / PANEL];
                    for pair in 0..TOKEN_PAIRS {
                        let at = rows[pair][first % PANEL..].as_ptr();
                        V::prefetch(at.wrapping_add(next_tile));
                        sum = sum.add_dot_i16::<false>(V::splat(pairs[index][pair]), V::load(at));
                    }
                }
                let product = sum.i32_to_f32().mul(V::splat(step));
                product.store(sums.numbers[first..][..V::LEN].as_mut_ptr());
            }
        }
    }
}

/// Replaces the scores of a tile of `count` keys with the probabilities times the `steps` of their
/// values. `scale` converts scores to base-2 exponents.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn to_probabilities<V: Lanes>(
    sums: &mut TileSums,
    steps: &[f32; KEY_TILE],
    count: usize,
    scale: f32,
) {
    let scores = &mut sums.numbers[..KEY_TILE];
    // SAFETY: whole vectors within `scores`; the rest is this function's contract.
    unsafe {
        let shift = V::splat(sums.max * -scale);
        for vector in 0..count.div_ceil(V::LEN) {
            let at = scores[vector * V::LEN..].as_mut_ptr();
            math::exp2(V::load(at).fma(V::splat(scale), shift)).store(at);
        }
        sums.alpha = math::exp2(V::splat(sums.earlier_max).fma(V::splat(scale), shift)).first();
    }
    scores[count..].fill(0.0);
    let mut partials = [0.0; TILE_PARTIALS];
    for p in scores.as_chunks::<TILE_PARTIALS>().0 {
        for r in 0..TILE_PARTIALS {
            partials[r] += p[r];
        }
    }
    sums.partials = partials;
    for j in 0..KEY_TILE {
        scores[j] *= steps[j];
    }
}

/// Adds the tiles of one head in order, and normalizes the result into `out (D)`. The tiles are
/// `stride` apart in `sums`. Outside `at_level!`, each FMA would be a call.
///
/// # Safety
/// Always safe: it uses no vectors.
#[inline(always)]
#[allow(clippy::extra_unused_type_parameters, reason = "for `at_level!`")]
unsafe fn finish<V: Lanes>(sums: &[TileSums], stride: usize, out: &mut [bf16]) {
    let o = &mut [0.0f32; GRID_GROUP][..out.len()];
    let mut partials = [0.0f32; TILE_PARTIALS];
    for tile in sums.iter().step_by(stride) {
        for r in 0..TILE_PARTIALS {
            partials[r] = partials[r].mul_add(tile.alpha, tile.partials[r]);
        }
        for i in 0..o.len() {
            o[i] = o[i].mul_add(tile.alpha, tile.numbers[i]);
        }
    }
    let inverse = 1.0 / sum_of_partials(partials);
    for i in 0..o.len() {
        out[i] = bf16::nearest(o[i] * inverse + 0.0);
    }
}

const SUMS_WORDS: usize = size_of::<TileSums>() / size_of::<f32>();
/// The blocks of a head are too far apart for the hardware's prefetcher.
const PREFETCHED_KEY_BLOCKS: usize = 2;
