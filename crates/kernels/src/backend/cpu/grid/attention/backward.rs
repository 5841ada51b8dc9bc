//! The backward pass, in tiles of 64 queries by 64 keys, with the keys in lanes.

use std::ops::Range;

use half::bf16;

use super::values::round_value;
use super::{Head, LANE_NUMBERS, expect_head, nth};
use crate::backend::cpu::attention::for_each_group;
use crate::backend::cpu::grid::layout::OperandSide::{Left, Right};
use crate::backend::cpu::grid::layout::{OperandSide, PackedGroup, packed_words};
use crate::backend::cpu::grid::matmul::{rows_of, store_rows, tiles};
use crate::backend::cpu::grid::multiply::{Accumulators, multiply};
use crate::backend::cpu::grid::pack::GridOperand;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::scratch::ScratchArrays;
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::backend::cpu::{Cpu, math};
use crate::ops::attention::{Backward, Extents, QUERY_TILE as TILE};
use crate::ops::matmul::AccumulatorInit::{Existing, Zero};
use crate::ops::{OpError, host_slice, host_slice_mut};

pub fn backward(cpu: &Cpu, args: Backward<'_>) -> Result<(), OpError> {
    let e = expect_head("attention::backward extents", args.extents)?;
    let dqkv = host_slice_mut("attention::backward dqkv", args.dqkv)?;
    let problem = Problem {
        level: cpu.level(),
        extents: e,
        qkv: rows_of("attention::backward qkv", args.qkv)?,
        out: rows_of("attention::backward out", args.out)?,
        dout: rows_of("attention::backward dout", args.dout)?,
        lse: host_slice("attention::backward lse", args.lse)?,
        dqkv: SharedMatrix::new(dqkv, e.qkv_width()),
    };
    for_each_group(cpu, e, |sequence, kv_head| problem.run(sequence, kv_head));
    Ok(())
}

/// The arguments of [`Backward`].
struct Problem<'a> {
    level: SimdLevel,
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
    dk: &'a mut [f32],
    dv: &'a mut [f32],
}

/// What the gradient of the softmax needs of a tile of queries.
struct Queries<'a> {
    log2_scale: f32,
    lse: &'a [f32],
    delta: [f32; TILE],
}

impl Problem<'_> {
    /// The gradients of `kv_head`, and of its query heads, in one sequence.
    fn run(&self, sequence: usize, kv_head: usize) {
        let Extents { seq_len, heads, kv_heads, head_dim: d, .. } = self.extents;
        let key_head = heads + kv_head;
        let value_head = key_head + kv_heads;
        let tile_words = PackedHead::words(d) + packed_words(TILE, d) + 2 * TILE * d;
        let mut arrays = ScratchArrays::default();
        let [words, rounded] = arrays.split([seq_len.div_ceil(TILE) * tile_words, TILE * d]);
        let mut packed = Vec::new();
        for (tokens, words) in tiles(0..seq_len, TILE).zip(words.chunks_mut(tile_words)) {
            let head = |head| self.qkv.part(self.rows(sequence, &tokens), nth(head, d));
            packed.push(KeyTile::new(self.level, head(key_head), head(value_head), rounded, words));
        }
        for head in nth(kv_head, heads / kv_heads) {
            for tokens in tiles(0..seq_len, TILE).rev() {
                self.run_queries(&mut packed[..=tokens.start / TILE], sequence, head, tokens);
            }
        }
        for (tokens, tile) in tiles(0..seq_len, TILE).zip(packed) {
            self.store(tile.dk, self.extents.scale(), self.rows(sequence, &tokens), key_head);
            self.store(tile.dv, 1.0, self.rows(sequence, &tokens), value_head);
        }
    }

    /// Computes the gradient of a tile of queries, and adds to those of the `visible` tiles.
    fn run_queries(
        &self,
        visible: &mut [KeyTile<'_>],
        sequence: usize,
        head: usize,
        tokens: Range<usize>,
    ) {
        let level = self.level;
        let Extents { seq_len, heads, head_dim: d, .. } = self.extents;
        let rows = self.rows(sequence, &tokens);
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
        // `delta` is the diagonal of this product.
        multiply(level, dout.rows, out, Accumulators::new(p, TILE), Zero);
        let queries = &Queries {
            log2_scale: self.extents.log2_scale(),
            lse: &self.lse[nth(sequence * heads + head, seq_len)][tokens.clone()],
            delta: std::array::from_fn(|t| p[t * TILE + t]),
        };
        dq.fill(0.0);
        for (index, tile) in visible.iter_mut().enumerate() {
            multiply(level, q.rows, tile.keys.rows, Accumulators::new(p, TILE), Zero);
            multiply(level, dout.rows, tile.values, Accumulators::new(ds, TILE), Zero);
            let diagonal = tokens.start - index * TILE;
            at_level!(level, softmax_gradient(
                queries: &Queries<'_>, p: &mut [f32], ds: &mut [f32], diagonal: usize
            ));
            let shape = [tokens.len(), tile.values.lines];
            let p = GridOperand::rows(p, shape, TILE);
            let ds = GridOperand::rows(ds, shape, TILE);
            let mut add = |a: GridOperand<'_, f32>, b: &PackedHead<'_>, sums: &mut [f32]| {
                let a = a.pack(level, Left, words);
                multiply(level, a, b.columns, Accumulators::new(sums, d), Existing);
            };
            add(p.transposed(), &dout, tile.dv);
            add(ds.transposed(), &q, tile.dk);
            add(ds, &tile.keys, dq);
        }
        self.store(dq, self.extents.scale(), rows, head);
    }

    /// The rows of some tokens of a sequence.
    fn rows(&self, sequence: usize, tokens: &Range<usize>) -> Range<usize> {
        let first = sequence * self.extents.seq_len;
        first + tokens.start..first + tokens.end
    }

    /// Writes `sums (64, D)` times `scale` to one of this task's heads in `dqkv`.
    fn store(&self, sums: &mut [f32], scale: f32, rows: Range<usize>, head: usize) {
        let d = self.extents.head_dim;
        for sum in sums.iter_mut() {
            *sum *= scale;
        }
        // SAFETY: each head of a sequence belongs to one task.
        unsafe { store_rows(self.level, sums, d, &self.dqkv, rows, &nth(head, d)) };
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
    /// Packs a tile into `words`, which also hold its sums. `rounded (64, D)` is scratch memory.
    fn new(
        level: SimdLevel,
        keys: Head<'_>,
        values: Head<'_>,
        rounded: &mut [f32],
        words: &'a mut [f32],
    ) -> Self {
        let d = keys.k;
        for j in 0..values.lines {
            round_value(values.row(j), &mut rounded[nth(j, d)]);
        }
        let (sums, words) = words.split_at_mut(2 * TILE * d);
        sums.fill(0.0);
        let (dk, dv) = sums.split_at_mut(TILE * d);
        let (key_words, value_words) = words.split_at_mut(PackedHead::words(d));
        let values =
            GridOperand::rows(rounded, [values.lines, d], d).pack(level, Right, value_words);
        Self { keys: PackedHead::new(level, Right, keys, key_words), values, dk, dv }
    }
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
