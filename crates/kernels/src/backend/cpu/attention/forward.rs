//! Forward: 32 queries in lanes, keys in tiles, online softmax.
//!
//! The lanes are queries of one head. If there are few, as in inference, they are the
//! queries of several heads with the same keys.

use super::LANES;
use super::gemm::{Gemm, Left};
use super::heads::to_rows;
use super::schedule::{HeadGroup, QueryBlock, QueryOrder, for_each_batch, query_blocks};
use crate::backend::cpu::Cpu;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::math;
use crate::backend::cpu::matmul::pack::{Operand, PanelLayout};
use crate::backend::cpu::scratch::{LINE, ScratchArrays, split_arrays, words_of_arrays};
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::ops::attention::{Extents, KEY_TILE};

pub(super) struct AttentionParams {
    pub extents: Extents,
    /// Position of the first query.
    pub first_position: usize,
    /// Row stride of the keys and values.
    pub key_stride: usize,
    pub level: SimdLevel,
}

pub(super) struct Outputs<'a> {
    out: SharedMatrix<'a>,
    lse: SharedMatrix<'a>,
}

impl<'a> Outputs<'a> {
    /// `out` `(N, H·D)` and `lse` `(B, H, T)`.
    pub fn new(out: &'a mut [f32], lse: &'a mut [f32], e: Extents) -> Self {
        Self {
            out: SharedMatrix::new(out, e.heads * e.head_dim),
            lse: SharedMatrix::new(lse, e.rows() * e.heads),
        }
    }

    /// The output `(D)` of a head in the first row.
    ///
    /// # Safety
    /// No other thread has it.
    #[allow(clippy::mut_from_ref, reason = "disjointness is the contract")]
    pub unsafe fn head(&self, head: usize, head_dim: usize) -> &mut [f32] {
        // SAFETY: by this function's contract.
        unsafe { self.out.row(0, head * head_dim, head_dim) }
    }
}

/// The queries in the lanes: lane `h * queries + t` has query `first + t` of head `h`.
#[derive(Clone, Copy)]
struct Block {
    /// Position of the first query.
    first: usize,
    /// Queries of each head.
    queries: usize,
    heads: usize,
}

/// Up to [`KEY_TILE`] keys and values, packed.
struct KeyTile<'a> {
    /// A row for each key, padded to whole cache lines.
    k: &'a [f32],
    /// A panel with a line for each element of the values.
    v: &'a [f32],
}

/// Online softmax state of 32 queries.
struct Softmax {
    max: [f32; LANES],
    sum: [f32; LANES],
    alpha: [f32; LANES],
}

impl AttentionParams {
    /// Computes the outputs of `groups`. `qkv` holds the queries' rows. `keys` has a row of keys
    /// and values for each of them, after those of the earlier positions.
    pub fn run(
        &self,
        cpu: &Cpu,
        groups: Vec<HeadGroup>,
        qkv: &[f32],
        keys: &[f32],
        outputs: &Outputs<'_>,
    ) {
        let e = self.extents;
        let d = e.head_dim;
        let k_stride = d.next_multiple_of(LINE);
        let v_layout = PanelLayout::new(d, KEY_TILE);
        let sizes = [KEY_TILE * k_stride, v_layout.stride];
        for_each_batch(cpu, groups, &|workers, groups| {
            let scratch = &mut None;
            let tile = [KEY_TILE, words_of_arrays(sizes)];
            let tiles = workers.pack_tiles(groups, tile, scratch, |group, positions, words| {
                let [k, v] = split_arrays(words, sizes);
                let first = (group.rows.start + positions.start) * self.key_stride;
                let head = |head: usize| {
                    let shape = [positions.len(), d];
                    Operand::lines_by_k(&keys[first + head * d..], shape, self.key_stride)
                };
                head(group.kv_head).pack_rows(self.level, k, k_stride);
                head(e.kv_heads + group.kv_head).transposed().pack_panels(self.level, v, v_layout);
                KeyTile { k, v }
            });
            let blocks = query_blocks(e, groups, LANES, QueryOrder::Descending);
            workers.run(blocks.len(), &|i| {
                let block = &blocks[i];
                self.run_block(&groups[block.group], &tiles[block.group], block, qkv, outputs);
            });
        });
    }

    /// Computes the outputs of a block. If a sequence is short, its heads share the lanes, and the
    /// block of the first of them computes them all.
    fn run_block(
        &self,
        group: &HeadGroup,
        tiles: &[KeyTile<'_>],
        QueryBlock { head: first_head, positions, .. }: &QueryBlock,
        qkv: &[f32],
        outputs: &Outputs<'_>,
    ) {
        let level = self.level;
        let e = self.extents;
        let d = e.head_dim;
        let at_once = (LANES / group.rows.len()).max(1);
        if !(first_head - group.heads(e).start).is_multiple_of(at_once) {
            return;
        }
        let heads = *first_head..group.heads(e).end.min(first_head + at_once);
        let w = d.next_multiple_of(LANES);
        let q_layout = PanelLayout::new(LANES, d);
        let tile = PanelLayout::new(LANES, KEY_TILE).stride;
        let mut arrays = ScratchArrays::default();
        let [q, o, s, rows] = arrays.split([q_layout.stride, d * LANES, tile, LANES * w]);
        let queries = group.rows_at(positions);
        let lanes = || heads.clone().flat_map(|head| queries.clone().map(move |row| (head, row)));
        for ((head, query), row) in lanes().zip(rows.chunks_exact_mut(w)) {
            row[..d].copy_from_slice(&qkv[query * e.qkv_width() + head * d..][..d]);
        }
        let block = Block { first: positions.start, queries: queries.len(), heads: heads.len() };
        let shape = [block.heads * block.queries, d];
        Operand::lines_by_k(rows, shape, w).pack_panels(level, q, q_layout);
        let softmax = &self.block(tiles, q, o, s, block);
        let lse = at_level!(
            level,
            finish(o: &[f32], softmax: &Softmax, rows: &mut [f32]) -> [f32; LANES]
        );
        for (((head, query), row), lse) in lanes().zip(rows.chunks_exact(w)).zip(lse) {
            let index = group.lse_range(e, head, positions).start + query - queries.start;
            // SAFETY: each query of each head belongs to one task.
            unsafe {
                outputs.out.row(query, head * d, d).copy_from_slice(&row[..d]);
                outputs.lse.row(0, index, 1)[0] = lse;
            }
        }
    }

    /// Attends the queries in `q` to their keys, accumulating in `o`. `s` is tile scratch.
    fn block(
        &self,
        tiles: &[KeyTile<'_>],
        q: &[f32],
        o: &mut [f32],
        s: &mut [f32],
        Block { first, queries, heads }: Block,
    ) -> Softmax {
        let level = self.level;
        let d = self.extents.head_dim;
        let mut state =
            Softmax { max: [f32::NEG_INFINITY; LANES], sum: [0.0; LANES], alpha: [0.0; LANES] };
        // With a single query, half the lanes hold the heads of most models.
        let lanes = (heads * queries).next_multiple_of(LANES / 2);
        let offsets: [f32; LANES] = std::array::from_fn(|lane| (lane % queries) as f32);
        let offsets = &offsets[..lanes];
        let end = first + queries;
        for (tile, KeyTile { k, v }) in (0..end).step_by(KEY_TILE).zip(tiles) {
            let keys = KEY_TILE.min(end - tile);
            let scores = Gemm {
                rows: keys,
                lanes,
                k: d,
                a: Left::rows(k, d.next_multiple_of(LINE)),
                b: q,
                out_stride: LANES,
                load: false,
            };
            scores.run(level, s);
            let s = &mut s[..keys * LANES];
            let scale = self.extents.scale();
            let diagonal = first as isize - tile as isize;
            let softmax = &mut state;
            at_level!(
                level,
                softmax_tile(
                    s: &mut [f32],
                    softmax: &mut Softmax,
                    offsets: &[f32],
                    scale: f32,
                    diagonal: isize,
                )
            );
            if tile > 0 {
                let alpha = &state.alpha;
                at_level!(level, rescale(o: &mut [f32], alpha: &[f32; LANES]));
            }
            let values = Gemm {
                rows: d,
                lanes,
                k: keys,
                a: Left::panel(v, d),
                b: s,
                out_stride: LANES,
                load: tile > 0,
            };
            values.run(level, o);
        }
        state
    }
}

/// Converts scores to probabilities in place and updates the softmax state.
///
/// Key `j` of the tile is masked for lane `l` where `offsets[l] < j - diagonal`.
///
/// # Safety
/// `V`'s instruction set is available; `s` is whole rows of 32 lanes; `offsets` has 16 or 32.
#[inline(always)]
unsafe fn softmax_tile<V: Lanes>(
    s: &mut [f32],
    softmax: &mut Softmax,
    offsets: &[f32],
    scale: f32,
    diagonal: isize,
) {
    let keys = s.len() / LANES;
    let s = s.as_mut_ptr();
    for lane in (0..offsets.len()).step_by(V::LEN) {
        // SAFETY: lanes `lane..lane + LEN` of rows below `keys`, and of the running values.
        unsafe {
            let before = V::load(softmax.max.as_ptr().add(lane));
            let lanes = V::load(offsets.as_ptr().add(lane));
            let mut max = before;
            for j in 0..keys {
                let at = s.add(j * LANES + lane);
                let mut x = V::load(at).mul(V::splat(scale));
                if j as isize > diagonal {
                    let first = V::splat((j as isize - diagonal) as f32);
                    x = V::select_less(lanes, first, V::splat(f32::NEG_INFINITY), x);
                }
                x.store(at);
                max = x.max(max);
            }
            let mut sum = V::splat(0.0);
            for j in 0..keys {
                let at = s.add(j * LANES + lane);
                let p = math::exp(V::load(at).sub(max));
                p.store(at);
                sum = sum.add(p);
            }
            let alpha = math::exp(before.sub(max));
            let total = V::load(softmax.sum.as_ptr().add(lane)).fma(alpha, sum);
            max.store(softmax.max.as_mut_ptr().add(lane));
            alpha.store(softmax.alpha.as_mut_ptr().add(lane));
            total.store(softmax.sum.as_mut_ptr().add(lane));
        }
    }
}

/// Writes the outputs of the sums `o` to `rows`, as [`to_rows`] does. Returns `lse`.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn finish<V: Lanes>(o: &[f32], softmax: &Softmax, rows: &mut [f32]) -> [f32; LANES] {
    let mut inverse = softmax.sum;
    let mut lse = softmax.max;
    for (sum, lse) in inverse.iter_mut().zip(&mut lse) {
        *lse += math::log(*sum);
        *sum = 1.0 / *sum;
    }
    // SAFETY: by this function's contract.
    unsafe { to_rows::<V>(o, &inverse, rows) };
    lse
}

/// Multiplies every row of 32 lanes by `alpha`.
///
/// # Safety
/// `V`'s instruction set is available; `o` is whole rows of 32 lanes.
#[inline(always)]
unsafe fn rescale<V: Lanes>(o: &mut [f32], alpha: &[f32; LANES]) {
    for row in o.as_chunks_mut::<LANES>().0 {
        for lane in (0..LANES).step_by(V::LEN) {
            // SAFETY: lanes within a row of 32.
            unsafe {
                let at = row.as_mut_ptr().add(lane);
                V::load(at).mul(V::load(alpha.as_ptr().add(lane))).store(at);
            }
        }
    }
}

/// Lane indices.
pub(super) const LANE: [f32; LANES] = {
    let mut lanes = [0.0; LANES];
    let mut i = 0;
    while i < LANES {
        lanes[i] = i as f32;
        i += 1;
    }
    lanes
};
