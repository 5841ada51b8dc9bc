//! The forward pass, and decoding of several tokens. A block has up to 32 queries in lanes.

use std::ops::Range;

use half::bf16;

use super::cache::CacheLayout;
use super::values::PackedValues;
use super::{LANE_NUMBERS, expect_head, nth};
use crate::backend::cpu::attention::LANES;
use crate::backend::cpu::attention::cache::NewRows;
use crate::backend::cpu::attention::heads::to_rows;
use crate::backend::cpu::attention::schedule::{
    HeadGroup, QueryBlock, QueryOrder, for_each_batch, query_blocks,
};
use crate::backend::cpu::grid::layout::OperandSide::{Left, Right};
use crate::backend::cpu::grid::layout::{PackedGroup, packed_words};
use crate::backend::cpu::grid::matmul::{rows_of, store_rows, tiles};
use crate::backend::cpu::grid::multiply::{Accumulators, multiply};
use crate::backend::cpu::grid::pack::{GridOperand, butterfly};
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::scratch::ScratchArrays;
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::backend::cpu::{Cpu, math};
use crate::ops::attention::{Extents, Forward, KEY_TILE, TILE_PARTIALS};
use crate::ops::matmul::AccumulatorInit::Zero;
use crate::ops::{OpError, host_slice_mut};

pub fn forward(cpu: &Cpu, args: Forward<'_>, groups: Vec<HeadGroup>) -> Result<(), OpError> {
    let e = expect_head("attention::forward extents", args.extents)?;
    let width = e.heads * e.head_dim;
    let lse = host_slice_mut("attention::forward lse", args.lse)?;
    let problem = Problem {
        level: cpu.level(),
        extents: e,
        qkv: rows_of("attention::forward qkv", args.qkv)?,
        out: SharedMatrix::new(host_slice_mut("attention::forward out", args.out)?, width),
        lse: SharedMatrix::new(lse, e.rows() * e.heads),
    };
    problem.run(cpu, groups, &|group, positions, [key_words, value_words]| {
        let head = |index| problem.qkv.part(group.rows_at(&positions), nth(index, e.head_dim));
        let values = head(e.heads + e.kv_heads + group.kv_head);
        KeyTile {
            keys: head(e.heads + group.kv_head).pack(problem.level, Left, key_words),
            values: PackedValues::new(problem.level, Left, values, value_words),
        }
    });
    Ok(())
}

/// Computes the rows of `out` for `sequences`, whose caches already have the new tokens. `e` counts
/// all rows of `qkv` as one sequence.
pub(super) fn prefill(
    cpu: &Cpu,
    e: Extents,
    qkv: &[bf16],
    sequences: &[&NewRows<'_, bf16>],
    out: &mut [bf16],
) {
    let level = cpu.level();
    let mut lse = vec![0.0; e.rows() * e.heads];
    let problem = Problem {
        level,
        extents: e,
        qkv: GridOperand::rows(qkv, [e.rows(), e.qkv_width()], e.qkv_width()),
        out: SharedMatrix::new(out, e.heads * e.head_dim),
        lse: SharedMatrix::new(&mut lse, e.rows() * e.heads),
    };
    let mut groups = Vec::new();
    for NewRows { rows, positions, .. } in sequences {
        groups.extend(HeadGroup::of_sequence(e, rows.clone(), positions.start));
    }
    problem.run(cpu, groups, &|group, positions, [key_words, value_words]| {
        let index = sequences.partition_point(|it| it.rows.start < group.rows.start);
        let cache = bytemuck::cast_slice(sequences[index].cache);
        let head = CacheLayout::new(e).head(cache, group.kv_head);
        KeyTile {
            keys: head.pack_keys(level, &positions, key_words),
            values: head.pack_values(level, &positions, value_words),
        }
    });
}

/// Packs the tile at some positions of a group, into words for its keys and words for its values.
type PackTile<'f> =
    dyn for<'w> Fn(&HeadGroup, Range<usize>, [&'w mut [f32]; 2]) -> KeyTile<'w> + Sync + 'f;

struct Problem<'a> {
    level: SimdLevel,
    extents: Extents,
    qkv: GridOperand<'a, bf16>,
    /// `(N, H·D)`.
    out: SharedMatrix<'a, bf16>,
    /// `(1, N·H)`.
    lse: SharedMatrix<'a>,
}

/// Up to [`KEY_TILE`] keys and values.
struct KeyTile<'a> {
    /// A line for each key.
    keys: PackedGroup<'a>,
    values: PackedValues<'a>,
}

/// The online softmax of a block of queries.
struct Softmax {
    positions: Range<usize>,
    log2_scale: f32,
    max: [f32; LANES],
    partials: [[f32; LANES]; TILE_PARTIALS],
    /// Rescales the sums of the tiles before the current one.
    alpha: [f32; LANES],
}

impl Problem<'_> {
    /// Computes the outputs of `groups`.
    fn run(&self, cpu: &Cpu, groups: Vec<HeadGroup>, pack: &PackTile<'_>) {
        let d = self.extents.head_dim;
        let tile = [KEY_TILE, packed_words(KEY_TILE, d) + packed_words(d, KEY_TILE)];
        for_each_batch(cpu, groups, &|workers, groups| {
            let scratch = &mut None;
            let packed = workers.pack_tiles(groups, tile, scratch, |group, positions, words| {
                pack(group, positions, words.split_at_mut(packed_words(KEY_TILE, d)).into())
            });
            // Blocks are aligned by position, so all their queries visit the same tiles.
            let blocks = query_blocks(self.extents, groups, LANES, QueryOrder::Descending);
            workers.run(blocks.len(), &|i| {
                let block = &blocks[i];
                self.run_block(&groups[block.group], &packed[block.group], block);
            });
        });
    }

    fn run_block(&self, group: &HeadGroup, packed: &[KeyTile<'_>], block: &QueryBlock) {
        let level = self.level;
        let d = self.extents.head_dim;
        let QueryBlock { head, ref positions, .. } = *block;
        let count = positions.len();
        let rows = group.rows_at(positions);
        let padded = d.next_multiple_of(LANES);
        let [q_size, p_size] = [d, KEY_TILE].map(|k| packed_words(LANES, k));
        let mut arrays = ScratchArrays::default();
        let [q_words, p_words, scores, product, o] =
            arrays.split([q_size, p_size, KEY_TILE * LANES, padded * LANES, d * LANES]);
        o.fill(0.0);
        if count < LANES {
            // Stale values in the unused lanes could be subnormal, and slow.
            scores[..positions.end.min(KEY_TILE) * LANES].fill(0.0);
            product[..d * LANES].fill(0.0);
        }
        let q = self.qkv.part(rows.clone(), nth(head, d)).pack(level, Right, q_words);
        let softmax = &mut Softmax {
            positions: positions.clone(),
            log2_scale: self.extents.log2_scale(),
            max: [f32::NEG_INFINITY; LANES],
            partials: [[0.0; LANES]; TILE_PARTIALS],
            alpha: [0.0; LANES],
        };
        for (keys, tile) in tiles(0..positions.end, KEY_TILE).zip(packed) {
            let visible = tile.keys.part(0..keys.len());
            multiply(level, visible, q, Accumulators::new(scores, LANES), Zero);
            let steps = &tile.values.steps[..keys.len()];
            let first_key = keys.start;
            at_level!(
                level,
                update(softmax: &mut Softmax, scores: &mut [f32], steps: &[f32], first_key: usize)
            );
            let p = GridOperand::rows(scores, [keys.len(), count], LANES).transposed();
            let p = p.pack(level, Right, p_words);
            multiply(level, tile.values.integers, p, Accumulators::new(product, LANES), Zero);
            at_level!(level, accumulate(softmax: &Softmax, o: &mut [f32], product: &[f32]));
        }
        let first = group.lse_range(self.extents, head, positions).start;
        // SAFETY: each query of each head belongs to one task.
        let lse = unsafe { self.lse.row(0, first, count) };
        at_level!(
            level,
            finish(softmax: &Softmax, o: &[f32], product: &mut [f32], lse: &mut [f32])
        );
        // SAFETY: as above.
        unsafe { store_rows(level, product, padded, &self.out, rows, &nth(head, d)) };
    }
}

/// Adds a tile to the softmax, and replaces its `scores (keys, 32)` with the probabilities times
/// the `steps` of their values.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn update<V: Lanes>(
    softmax: &mut Softmax,
    scores: &mut [f32],
    steps: &[f32],
    first_key: usize,
) {
    let scores = &mut scores.as_chunks_mut::<LANES>().0[..steps.len()];
    for lane in (0..softmax.positions.len()).step_by(V::LEN) {
        // The last key of the tile that the first lane sees.
        let diagonal = softmax.positions.start + lane - first_key;
        // SAFETY: whole vectors within rows of 32 lanes; the rest is this function's contract.
        unsafe {
            let old = V::load(softmax.max[lane..].as_ptr());
            let mut max = old;
            for (j, row) in scores.iter().enumerate() {
                max = max.max(mask(V::load(row[lane..].as_ptr()), j, diagonal, f32::NEG_INFINITY));
            }
            let scale = V::splat(softmax.log2_scale);
            let shift = max.mul(V::splat(-softmax.log2_scale));
            let mut sums = [V::splat(0.0); TILE_PARTIALS];
            for (j, row) in scores.iter_mut().enumerate() {
                let at = row[lane..].as_mut_ptr();
                let p = math::exp2(V::load(at).fma(scale, shift));
                sums[j % TILE_PARTIALS] = sums[j % TILE_PARTIALS].add(mask(p, j, diagonal, 0.0));
                mask(p.mul(V::splat(steps[j])), j, diagonal, 0.0).store(at);
            }
            let alpha = math::exp2(old.fma(scale, shift));
            for (r, partial) in softmax.partials.iter_mut().enumerate() {
                let at = partial[lane..].as_mut_ptr();
                V::load(at).fma(alpha, sums[r]).store(at);
            }
            alpha.store(softmax.alpha[lane..].as_mut_ptr());
            max.store(softmax.max[lane..].as_mut_ptr());
        }
    }
}

/// `x`, with `hidden` in the lanes whose query comes before `key`. That of lane 0 is `diagonal`.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn mask<V: Lanes>(x: V, key: usize, diagonal: usize, hidden: f32) -> V {
    if key <= diagonal {
        return x;
    }
    // SAFETY: by this function's contract.
    unsafe {
        let first_visible = V::splat((key - diagonal) as i32 as f32);
        V::select_less(V::load(LANE_NUMBERS.as_ptr()), first_visible, V::splat(hidden), x)
    }
}

/// `o = fma(o, alpha, product)`, both `(D, 32)`.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn accumulate<V: Lanes>(softmax: &Softmax, o: &mut [f32], product: &[f32]) {
    let product = &product[..o.len()];
    for vector in 0..o.len() / V::LEN {
        let i = vector * V::LEN;
        // SAFETY: whole vectors within rows of 32 lanes; the rest is this function's contract.
        unsafe {
            let alpha = V::load(softmax.alpha[i % LANES..].as_ptr());
            let at = o[i..].as_mut_ptr();
            V::load(at).fma(alpha, V::load(product[i..].as_ptr())).store(at);
        }
    }
}

/// Normalizes `o (D, 32)` into `rows`, as [`to_rows`] lays them out, and writes each query's `lse`.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn finish<V: Lanes>(softmax: &Softmax, o: &[f32], rows: &mut [f32], lse: &mut [f32]) {
    let mut sums = [0.0; LANES];
    let mut inverses = [0.0; LANES];
    // SAFETY: whole vectors within rows of 32 lanes; the rest is this function's contract.
    unsafe {
        for lane in (0..lse.len()).step_by(V::LEN) {
            let mut partials = [V::splat(0.0); TILE_PARTIALS];
            for (r, partial) in partials.iter_mut().enumerate() {
                *partial = V::load(softmax.partials[r][lane..].as_ptr());
            }
            let sum = butterfly(partials);
            sum.store(sums[lane..].as_mut_ptr());
            V::splat(1.0).div(sum).store(inverses[lane..].as_mut_ptr());
        }
        to_rows::<V>(o, &inverses, rows);
    }
    for (i, lse) in lse.iter_mut().enumerate() {
        let shift = softmax.max[i] * softmax.log2_scale;
        *lse = math::log(sums[i]).mul_add(std::f32::consts::LOG2_E, shift);
    }
}
