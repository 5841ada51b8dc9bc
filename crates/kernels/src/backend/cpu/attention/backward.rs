//! Backward: 32 keys in lanes, probabilities recomputed from `lse`.
//!
//! A task has a block of queries of one head, and visits its keys in ascending order. The tasks of
//! a group take turns to extend the gradients of those keys and values.

use std::ops::Range;

use super::LANES;
use super::gemm::{Gemm, Left};
use super::heads::to_rows;
use super::schedule::{HeadGroup, QueryBlock, QueryOrder, for_each_batch, query_blocks};
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::at_level;
use crate::backend::cpu::matmul::pack::{Operand, PanelLayout};
use crate::backend::cpu::ordered_sum::OrderedSum;
use crate::backend::cpu::scratch::{LINE, ScratchArrays, split_arrays, words_of_arrays};
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::backend::cpu::{Cpu, math};
use crate::ops::attention::Extents;

pub(super) struct AttentionParams<'a> {
    pub cpu: &'a Cpu,
    pub extents: Extents,
    pub qkv: &'a [f32],
    pub out: &'a [f32],
    pub dout: &'a [f32],
    pub lse: &'a [f32],
    pub dqkv: SharedMatrix<'a>,
}

/// Up to 32 keys and values, packed.
struct KeyTile<'a> {
    positions: Range<usize>,
    /// The keys and the values, in lanes, with words along D.
    panels: [&'a [f32]; 2],
    /// [`ELEMENT_PANELS`] of the keys.
    k_elements: &'a [f32],
    /// The gradients `(D, 32)` of the keys and of the values.
    gradients: [OrderedSum<'a>; 2],
}

/// A block of queries, packed.
struct Queries<'a> {
    group: &'a HeadGroup,
    block: &'a QueryBlock,
    /// The queries and the gradient of the output, in rows that are padded to whole cache lines.
    rows: [&'a [f32]; 2],
    /// The same, each as a panel with a line for each element of the head.
    panels: [&'a [f32]; 2],
    lse: &'a [f32],
    delta: &'a [f32],
}

impl AttentionParams<'_> {
    /// Computes the gradients of `groups`.
    pub fn run(&self, groups: Vec<HeadGroup>) {
        let d = self.extents.head_dim;
        let panel = PanelLayout::new(LANES, d).stride;
        let sizes = [panel, panel, d.div_ceil(LANES) * ELEMENT_PANELS.stride, d * LANES, d * LANES];
        for_each_batch(self.cpu, groups, &|workers, groups| {
            let scratch = &mut None;
            let tile = [LANES, words_of_arrays(sizes)];
            let tiles = workers.pack_tiles(groups, tile, scratch, |group, positions, words| {
                self.pack_keys(group, positions, split_arrays(words, sizes))
            });
            let blocks = query_blocks(self.extents, groups, QUERIES, QueryOrder::Ascending);
            workers.run(blocks.len(), &|i| {
                let block = &blocks[i];
                self.run_block(&groups[block.group], &tiles[block.group], block);
            });
        });
    }

    fn pack_keys<'a>(
        &self,
        group: &HeadGroup,
        positions: Range<usize>,
        [k, v, k_elements, dk, dv]: [&'a mut [f32]; 5],
    ) -> KeyTile<'a> {
        let level = self.cpu.level();
        let layout = PanelLayout::new(LANES, self.extents.head_dim);
        let rows = group.rows_at(&positions);
        let [keys, values] = self.key_and_value_heads(group).map(|head| self.head(&rows, head));
        keys.pack_panels(level, k, layout);
        values.pack_panels(level, v, layout);
        keys.transposed().pack_panels(level, k_elements, ELEMENT_PANELS);
        dk.fill(0.0);
        dv.fill(0.0);
        KeyTile { positions, panels: [k, v], k_elements, gradients: [dk, dv].map(OrderedSum::new) }
    }

    /// Computes the gradient of a block of queries, and extends those of the keys that it sees.
    fn run_block(&self, group: &HeadGroup, tiles: &[KeyTile<'_>], block: &QueryBlock) {
        let level = self.cpu.level();
        let e = self.extents;
        let d = e.head_dim;
        let rows = group.rows_at(&block.positions);
        let count = rows.len();
        let stride = d.next_multiple_of(LINE);
        let layout = PanelLayout::new(d, count);
        let w = d.next_multiple_of(LANES);
        let [padded, panel] = [count * stride, layout.stride];
        let mut arrays = ScratchArrays::default();
        let [q_rows, dout_rows, q_panel, dout_panel, delta, dq, s, dp] =
            arrays.split([padded, padded, panel, panel, count, count * w, TILE, TILE]);
        let width = e.heads * d;
        let first = rows.start * width + block.head * d;
        let dout = &self.dout[first..];
        let out = &self.out[first..];
        for (head, to_rows, to_panel) in [
            (self.head(&rows, block.head), &mut *q_rows, &mut *q_panel),
            (Operand::lines_by_k(dout, [count, d], width), &mut *dout_rows, &mut *dout_panel),
        ] {
            head.pack_rows(level, to_rows, stride);
            head.transposed().pack_panels(level, to_panel, layout);
        }
        at_level!(
            level,
            deltas_of(delta: &mut [f32], dout: &[f32], out: &[f32], width: usize, d: usize)
        );
        let queries = Queries {
            group,
            block,
            rows: [q_rows, dout_rows],
            panels: [q_panel, dout_panel],
            lse: &self.lse[group.lse_range(e, block.head, &block.positions)],
            delta,
        };
        for tile in &tiles[..block.positions.end.div_ceil(LANES)] {
            self.visit_keys(&queries, tile, dq, [&mut *s, &mut *dp]);
        }
        self.store(dq, rows, block.head);
    }

    /// Adds the terms of one tile of keys to its gradients, and to `dq (queries, W)`, where W is D
    /// rounded up to 32. `s` and `dp` are scratch memory.
    fn visit_keys(
        &self,
        queries: &Queries<'_>,
        tile: &KeyTile<'_>,
        dq: &mut [f32],
        [s, dp]: [&mut [f32]; 2],
    ) {
        let level = self.cpu.level();
        let d = self.extents.head_dim;
        let positions = &queries.block.positions;
        // The queries before the tile see none of its keys.
        let first = tile.positions.start.saturating_sub(positions.start);
        let rows = positions.len() - first;
        let [lanes, out_stride] = [LANES; 2];
        let stride = d.next_multiple_of(LINE);
        let s = &mut s[..rows * LANES];
        let dp = &mut dp[..rows * LANES];
        for (i, out) in [&mut *s, &mut *dp].into_iter().enumerate() {
            let a = Left::rows(&queries.rows[i][first * stride..], stride);
            let b = tile.panels[i];
            Gemm { rows, lanes, k: d, a, b, out_stride, load: false }.run(level, out);
        }
        let lse = &queries.lse[first..];
        let delta = &queries.delta[first..];
        let scale = self.extents.scale();
        let diagonal = tile.positions.start >= positions.start;
        at_level!(
            level,
            softmax_backward(
                s: &mut [f32],
                dp: &mut [f32],
                lse: &[f32],
                delta: &[f32],
                scale: f32,
                diagonal: bool,
            )
        );
        let [p, ds] = [&*s, &*dp];
        self.extend_key_gradients(queries, tile, first, [ds, p]);
        let w = d.next_multiple_of(LANES);
        let k = tile.positions.len();
        for (panel, column) in (0..d).step_by(LANES).enumerate() {
            let a = Left::rows(ds, LANES);
            let lanes = LANES.min(d - column);
            let b = &tile.k_elements[panel * ELEMENT_PANELS.stride..];
            let gemm = Gemm { rows, lanes, k, a, b, out_stride: w, load: tile.positions.start > 0 };
            gemm.run(level, &mut dq[first * w + column..]);
        }
    }

    /// Extends the gradients of a tile's keys and values by the queries from `first` on. `factors`
    /// are `ds` and `p`. The task that adds the last terms stores the gradients.
    fn extend_key_gradients(
        &self,
        Queries { group, block, panels, .. }: &Queries<'_>,
        tile: &KeyTile<'_>,
        first: usize,
        factors: [&[f32]; 2],
    ) {
        let level = self.cpu.level();
        let d = self.extents.head_dim;
        let heads = group.heads(self.extents);
        let first_block = tile.positions.start / QUERIES;
        let terms_per_head = group.keys().div_ceil(QUERIES) - first_block;
        let term_in_head = block.positions.start / QUERIES - first_block;
        let term = (block.head - heads.start) * terms_per_head + term_in_head;
        let k = block.positions.len() - first;
        for (i, head) in self.key_and_value_heads(group).into_iter().enumerate() {
            let a = Left::panel(&panels[i][first * d..], d);
            let b = factors[i];
            tile.gradients[i].extend(self.cpu, term, &mut |sums| {
                let gemm = Gemm { rows: d, lanes: LANES, k, a, b, out_stride: LANES, load: true };
                gemm.run(level, sums);
                if term + 1 == heads.len() * terms_per_head {
                    let mut arrays = ScratchArrays::default();
                    let [rows] = arrays.split([LANES * d.next_multiple_of(LANES)]);
                    let ones = &[1.0; LANES];
                    at_level!(level, to_rows(sums: &[f32], ones: &[f32; LANES], rows: &mut [f32]));
                    self.store(rows, group.rows_at(&tile.positions), head);
                }
            });
        }
    }

    /// Their numbers among all heads of `qkv`.
    fn key_and_value_heads(&self, group: &HeadGroup) -> [usize; 2] {
        let key_head = self.extents.heads + group.kv_head;
        [key_head, key_head + self.extents.kv_heads]
    }

    /// `(rows, D)`: a head of `qkv`. Those of keys and values are counted after those of queries.
    fn head(&self, rows: &Range<usize>, head: usize) -> Operand<'_> {
        let d = self.extents.head_dim;
        let width = self.extents.qkv_width();
        Operand::lines_by_k(&self.qkv[rows.start * width + head * d..], [rows.len(), d], width)
    }

    /// Writes finished `sums`, whose rows are D rounded up to 32, to a head of `dqkv`.
    fn store(&self, sums: &[f32], rows: Range<usize>, head: usize) {
        let d = self.extents.head_dim;
        for (row, sums) in rows.zip(sums.chunks_exact(d.next_multiple_of(LANES))) {
            // SAFETY: only the task that has finished these sums writes them.
            let out = unsafe { self.dqkv.row(row, head * d, d) };
            out.iter_mut().zip(sums).for_each(|(slot, x)| *slot = x + 0.0);
        }
    }
}

/// `delta[t] = chain over d of dout[t][d] * out[t][d]`, with rows in lanes. The rows of both are
/// `stride` apart.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn deltas_of<V: Lanes>(
    delta: &mut [f32],
    dout: &[f32],
    out: &[f32],
    stride: usize,
    d: usize,
) {
    let len = (delta.len() - 1) * stride + d;
    assert!(dout.len() >= len && out.len() >= len, "rows");
    let mut blocks = [[0.0f32; 256]; 2];
    for (i, delta) in delta.chunks_mut(V::LEN).enumerate() {
        // SAFETY: the assertion covers these rows and columns; a block holds a square of the widest
        // vector.
        unsafe {
            let mut sum = V::splat(0.0);
            for first in (0..d).step_by(V::LEN) {
                let extents = (delta.len(), V::LEN.min(d - first));
                for (block, rows) in blocks.iter_mut().zip([dout, out]) {
                    let from = rows.as_ptr().add(i * V::LEN * stride + first);
                    V::transpose(from, stride, extents, block.as_mut_ptr(), V::LEN);
                }
                for at in (0..extents.1 * V::LEN).step_by(V::LEN) {
                    let [x, y] = &blocks;
                    sum = V::load(x.as_ptr().add(at)).fma(V::load(y.as_ptr().add(at)), sum);
                }
            }
            sum.store_first(delta.as_mut_ptr(), delta.len());
        }
    }
}

/// Converts the GEMM outputs to `p` (in `s`) and `ds` (in `dp`); rows are queries, lanes keys. On
/// the diagonal block, lanes after the row are masked.
///
/// # Safety
/// `V`'s instruction set is available; both tiles have a row of 32 lanes for each `lse`.
#[inline(always)]
unsafe fn softmax_backward<V: Lanes>(
    s: &mut [f32],
    dp: &mut [f32],
    lse: &[f32],
    delta: &[f32],
    scale: f32,
    diagonal: bool,
) {
    for (row, (lse, delta)) in lse.iter().zip(delta).enumerate() {
        for lane in (0..LANES).step_by(V::LEN) {
            let offset = row * LANES + lane;
            // SAFETY: within these rows of 32 lanes.
            unsafe {
                let s = s.as_mut_ptr().add(offset);
                let dp = dp.as_mut_ptr().add(offset);
                let mut x = V::load(s).mul(V::splat(scale)).sub(V::splat(*lse));
                if diagonal && row < LANES {
                    let lanes = V::load(super::forward::LANE.as_ptr().add(lane));
                    let last = V::splat(row as f32);
                    x = V::select_less(last, lanes, V::splat(f32::NEG_INFINITY), x);
                }
                let p = math::exp(x);
                let ds = p.mul(V::load(dp).sub(V::splat(*delta))).mul(V::splat(scale));
                p.store(s);
                ds.store(dp);
            }
        }
    }
}

/// Panels with 32 elements of a head in lanes, and a word for each key of a tile.
const ELEMENT_PANELS: PanelLayout = PanelLayout::new(LANES, LANES);
/// Queries of a task, sized for L1.
const QUERIES: usize = 64;
/// Elements of such a tile.
const TILE: usize = PanelLayout::new(LANES, QUERIES).stride;
