//! The backward pass, in tiles of 64 queries by 64 keys, with the keys in lanes.
//!
//! A task has a tile of queries of one head, and visits its keys in ascending order. The tasks of a
//! group take turns to extend the gradients of those keys and values, so no product is computed
//! twice.

use std::ops::Range;

use half::bf16;

use super::values::round_value;
use super::{Head, LANE_NUMBERS, expect_head, nth};
use crate::backend::cpu::attention::schedule::{
    HeadGroup, QueryBlock, QueryOrder, for_each_batch, query_blocks,
};
use crate::backend::cpu::grid::layout::OperandSide::{Left, Right};
use crate::backend::cpu::grid::layout::{OperandSide, PANEL, PackedGroup, packed_words};
use crate::backend::cpu::grid::matmul::{rows_of, store_rows, tiles};
use crate::backend::cpu::grid::multiply::{Accumulators, multiply};
use crate::backend::cpu::grid::pack::GridOperand;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::ordered_sum::OrderedSum;
use crate::backend::cpu::scratch::ScratchArrays;
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::backend::cpu::{Cpu, math};
use crate::ops::attention::{Backward, Extents, QUERY_TILE as TILE};
use crate::ops::matmul::AccumulatorInit::{Existing, Zero};
use crate::ops::{OpError, host_slice, host_slice_mut};

pub fn backward(cpu: &Cpu, args: Backward<'_>, groups: Vec<HeadGroup>) -> Result<(), OpError> {
    let e = expect_head("attention::backward extents", args.extents)?;
    let dqkv = host_slice_mut("attention::backward dqkv", args.dqkv)?;
    let problem = Problem {
        cpu,
        extents: e,
        qkv: rows_of("attention::backward qkv", args.qkv)?,
        out: rows_of("attention::backward out", args.out)?,
        dout: rows_of("attention::backward dout", args.dout)?,
        lse: host_slice("attention::backward lse", args.lse)?,
        dqkv: SharedMatrix::new(dqkv, e.qkv_width()),
    };
    problem.run(groups);
    Ok(())
}

/// The arguments of [`Backward`].
struct Problem<'a> {
    cpu: &'a Cpu,
    extents: Extents,
    qkv: GridOperand<'a, bf16>,
    out: GridOperand<'a, bf16>,
    dout: GridOperand<'a, bf16>,
    lse: &'a [f32],
    dqkv: SharedMatrix<'a, bf16>,
}

/// A tile of a head, rounded in both directions.
struct PackedHead<'a> {
    /// A line for each token.
    rows: PackedGroup<'a>,
    /// A line for each element of the head.
    columns: PackedGroup<'a>,
}

/// A tile of keys and values, and the sums `(64, D)` of their gradients.
struct KeyTile<'a> {
    keys: PackedHead<'a>,
    values: PackedGroup<'a>,
    dk: OrderedSum<'a>,
    dv: OrderedSum<'a>,
}

/// What the gradient of the softmax needs of a tile of queries.
struct Queries<'a> {
    log2_scale: f32,
    lse: &'a [f32],
    delta: [f32; TILE],
}

impl Problem<'_> {
    /// Computes the gradients of `groups`.
    fn run(&self, groups: Vec<HeadGroup>) {
        let d = self.extents.head_dim;
        let tile = [TILE, PackedHead::words(d) + packed_words(TILE, d) + 2 * TILE * d];
        for_each_batch(self.cpu, groups, &|workers, groups| {
            let scratch = &mut None;
            let packed = workers.pack_tiles(groups, tile, scratch, |group, tokens, words| {
                let head = |head| self.qkv.part(group.rows_at(&tokens), nth(head, d));
                let [keys, values] = self.key_and_value_heads(group).map(head);
                KeyTile::new(self.cpu.level(), keys, values, words)
            });
            let blocks = query_blocks(self.extents, groups, TILE, QueryOrder::Descending);
            workers.run(blocks.len(), &|i| {
                let block = &blocks[i];
                self.run_queries(&groups[block.group], &packed[block.group], block);
            });
        });
    }

    /// Computes the gradient of a tile of queries, and extends those of the keys that it sees.
    fn run_queries(&self, group: &HeadGroup, packed: &[KeyTile<'_>], block: &QueryBlock) {
        let level = self.cpu.level();
        let e = self.extents;
        let d = e.head_dim;
        let QueryBlock { head, positions: ref tokens, .. } = *block;
        let rows = group.rows_at(tokens);
        let [q, dout, out] =
            [self.qkv, self.dout, self.out].map(|all| all.part(rows.clone(), nth(head, d)));
        let head_words = PackedHead::words(d);
        let tile_words = packed_words(TILE, d.max(TILE));
        let mut arrays = ScratchArrays::default();
        let [q_words, dout_words, words, p, ds, dq] =
            arrays.split([head_words, head_words, tile_words, TILE * TILE, TILE * TILE, TILE * d]);
        let q = PackedHead::new(level, Left, q, q_words);
        let dout = PackedHead::new(level, Left, dout, dout_words);
        let out = out.pack(level, Right, words);
        let queries = &Queries {
            log2_scale: e.log2_scale(),
            lse: &self.lse[group.lse_range(e, head, tokens)],
            delta: diagonal_of_product(level, dout.rows, out, p),
        };
        dq.fill(0.0);
        let [key_head, value_head] = self.key_and_value_heads(group);
        for (index, tile) in packed[..=tokens.start / TILE].iter().enumerate() {
            let diagonal = tokens.start - index * TILE;
            multiply_visible(level, q.rows, tile.keys.rows, p, diagonal);
            multiply_visible(level, dout.rows, tile.values, ds, diagonal);
            at_level!(
                level,
                softmax_gradient(
                    queries: &Queries<'_>,
                    p: &mut [f32],
                    ds: &mut [f32],
                    diagonal: usize,
                )
            );
            let shape = [tokens.len(), tile.values.lines];
            let p = GridOperand::rows(p, shape, TILE);
            let ds = GridOperand::rows(ds, shape, TILE);
            let (term, is_last) = self.term_of(group, block, index);
            for (sum, a, b, scale, head) in
                [(&tile.dv, p, &dout, 1.0, value_head), (&tile.dk, ds, &q, e.scale(), key_head)]
            {
                let a = a.transposed().pack(level, Left, words);
                sum.extend(self.cpu, term, &mut |sums| {
                    multiply(level, a, b.columns, Accumulators::new(sums, d), Existing);
                    if is_last {
                        self.store(sums, scale, rows.clone(), head);
                    }
                });
            }
            for (rows, keys) in visible_parts(ds.lines, ds.k, diagonal) {
                let to = Accumulators::new(&mut dq[rows.start * d..], d);
                let ds = ds.part(rows, keys).pack(level, Left, words);
                multiply(level, ds, tile.keys.columns, to, Existing);
            }
        }
        self.store(dq, e.scale(), rows, head);
    }

    /// The number of the term that `block` adds to the gradients of the key tile `index`, and
    /// whether it is the last. That one is on the diagonal, so it has the same rows as the keys.
    fn term_of(&self, group: &HeadGroup, block: &QueryBlock, index: usize) -> (usize, bool) {
        let heads = group.heads(self.extents);
        let tiles = group.keys().div_ceil(TILE);
        let terms_per_head = tiles - index;
        let term_in_head = tiles - 1 - block.positions.start / TILE;
        let term = (block.head - heads.start) * terms_per_head + term_in_head;
        (term, term + 1 == heads.len() * terms_per_head)
    }

    /// Their numbers among all heads of `qkv`.
    fn key_and_value_heads(&self, group: &HeadGroup) -> [usize; 2] {
        let key_head = self.extents.heads + group.kv_head;
        [key_head, key_head + self.extents.kv_heads]
    }

    /// Writes finished `sums (64, D)` times `scale` to a head of `dqkv`.
    fn store(&self, sums: &mut [f32], scale: f32, rows: Range<usize>, head: usize) {
        let d = self.extents.head_dim;
        for sum in sums.iter_mut() {
            *sum *= scale;
        }
        // SAFETY: only the task that has finished these sums writes them.
        unsafe { store_rows(self.cpu.level(), sums, d, &self.dqkv, rows, &nth(head, d)) };
    }
}

impl<'a> PackedHead<'a> {
    fn words(head_dim: usize) -> usize {
        packed_words(TILE, head_dim) + packed_words(head_dim, TILE)
    }

    /// `side` is that of its rows. Its columns are a right operand.
    fn new(level: SimdLevel, side: OperandSide, head: Head<'_>, words: &'a mut [f32]) -> Self {
        let (rows, columns) = words.split_at_mut(packed_words(TILE, head.k));
        Self {
            rows: head.pack(level, side, rows),
            columns: head.transposed().pack(level, Right, columns),
        }
    }
}

impl<'a> KeyTile<'a> {
    /// Packs a tile into `words`, which also hold its sums.
    fn new(level: SimdLevel, keys: Head<'_>, values: Head<'_>, words: &'a mut [f32]) -> Self {
        let d = keys.k;
        let mut arrays = ScratchArrays::default();
        let [rounded] = arrays.split([TILE * d]);
        for j in 0..values.lines {
            round_value(values.row(j), &mut rounded[nth(j, d)]);
        }
        let (sums, words) = words.split_at_mut(2 * TILE * d);
        sums.fill(0.0);
        let (dk, dv) = sums.split_at_mut(TILE * d);
        let (key_words, value_words) = words.split_at_mut(PackedHead::words(d));
        let values =
            GridOperand::rows(rounded, [values.lines, d], d).pack(level, Right, value_words);
        let keys = PackedHead::new(level, Right, keys, key_words);
        Self { keys, values, dk: OrderedSum::new(dk), dv: OrderedSum::new(dv) }
    }
}

/// The dot product of each line of `a` with the same line of `b`. `scratch` has a tile.
fn diagonal_of_product(
    level: SimdLevel,
    a: PackedGroup<'_>,
    b: PackedGroup<'_>,
    scratch: &mut [f32],
) -> [f32; TILE] {
    let mut diagonal = [0.0; TILE];
    for lines in tiles(0..a.lines, PANEL) {
        let to = Accumulators::new(scratch, PANEL);
        multiply(level, a.part(lines.clone()), b.part(lines.clone()), to, Zero);
        for (i, sum) in diagonal[lines].iter_mut().enumerate() {
            *sum = scratch[i * PANEL + i];
        }
    }
    diagonal
}

/// Writes the [`visible_parts`] of the product of `queries` and `keys` to a tile.
fn multiply_visible(
    level: SimdLevel,
    queries: PackedGroup<'_>,
    keys: PackedGroup<'_>,
    tile: &mut [f32],
    diagonal: usize,
) {
    for (rows, columns) in visible_parts(queries.lines, keys.lines, diagonal) {
        let to = Accumulators::new(&mut tile[rows.start * TILE..], TILE);
        multiply(level, queries.part(rows), keys.part(columns), to, Zero);
    }
}

/// Divides the `queries` of a tile, and gives each part the keys that it can see. The first query
/// sees those up to `diagonal`. The other scores are zero, and add nothing to any sum.
fn visible_parts(
    queries: usize,
    keys: usize,
    diagonal: usize,
) -> impl Iterator<Item = (Range<usize>, Range<usize>)> {
    let parts = tiles(0..queries, if diagonal == 0 { TILE / 2 } else { TILE });
    parts.map(move |rows| (rows.clone(), 0..keys.min(diagonal + rows.end)))
}

/// Replaces the scores in `p` with the probabilities, and their gradients in `ds` with those of the
/// scores. Both are `(64, 64)`. The first query sees the keys up to `diagonal`.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn softmax_gradient<V: Lanes>(
    queries: &Queries<'_>,
    p: &mut [f32],
    ds: &mut [f32],
    diagonal: usize,
) {
    let (p, _) = p.as_chunks_mut::<TILE>();
    let (ds, _) = ds.as_chunks_mut::<TILE>();
    for (t, lse) in queries.lse.iter().enumerate() {
        let visible = diagonal + t + 1;
        for vector in 0..TILE / V::LEN {
            let key = vector * V::LEN;
            let p_at = p[t][key..].as_mut_ptr();
            let ds_at = ds[t][key..].as_mut_ptr();
            // SAFETY: whole vectors within rows of 64; the rest is this function's contract.
            unsafe {
                let zero = V::splat(0.0);
                let mut p = zero;
                let mut ds = zero;
                if key < visible {
                    p = math::exp2(V::load(p_at).fma(V::splat(queries.log2_scale), V::splat(-lse)));
                    ds = p.mul(V::load(ds_at).sub(V::splat(queries.delta[t])));
                    if visible - key < V::LEN {
                        let lanes = V::load(LANE_NUMBERS.as_ptr());
                        let count = V::splat(LANE_NUMBERS[visible - key]);
                        p = V::select_less(lanes, count, p, zero);
                        ds = V::select_less(lanes, count, ds, zero);
                    }
                }
                p.store(p_at);
                ds.store(ds_at);
            }
        }
    }
}
