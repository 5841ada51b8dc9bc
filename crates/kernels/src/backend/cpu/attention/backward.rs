//! Backward: 32 keys in lanes, probabilities recomputed from `lse`.

use super::LANES;
use super::gemm::{Gemm, Left};
use super::heads::to_rows;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::math;
use crate::backend::cpu::matmul::pack::{Operand, PanelLayout};
use crate::backend::cpu::scratch::{LINE, ScratchArrays};
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::ops::attention::Extents;

pub(super) struct AttentionParams<'a> {
    pub extents: Extents,
    pub level: SimdLevel,
    pub qkv: &'a [f32],
    pub out: &'a [f32],
    pub dout: &'a [f32],
    pub lse: &'a [f32],
}

/// How the heads of a group are packed. `W` is D rounded up to 32.
struct Layout {
    /// Row stride of a head, whose words run along D.
    row: usize,
    /// 32 keys in lanes, with words along D.
    keys: PanelLayout,
    /// 32 elements of all keys in lanes, with words along T.
    elements: PanelLayout,
    /// All elements of a query head, with words along T.
    head: PanelLayout,
}

/// One key/value head, packed.
struct Keys<'a> {
    /// As `Layout::keys`.
    k: &'a [f32],
    /// As `Layout::keys`.
    v: &'a [f32],
    /// As `Layout::elements`.
    k_elements: &'a [f32],
}

/// One query head, packed.
struct Queries<'a> {
    /// The queries and the gradient of the output, as `Layout::row`.
    rows: [&'a mut [f32]; 2],
    /// The same as `Layout::head`.
    panels: [&'a mut [f32]; 2],
    /// `(T)`.
    lse: &'a [f32],
    /// `(T)`.
    delta: &'a mut [f32],
}

/// Accumulators for a block of 32 keys.
struct Gradients<'a> {
    /// `(T, W)`.
    dq: &'a mut [f32],
    /// `(D, 32)` of this block.
    dk: &'a mut [f32],
    /// `(D, 32)` of this block.
    dv: &'a mut [f32],
}

impl<'a> AttentionParams<'a> {
    /// All query heads of one sequence that share `kv_head`, and their gradients.
    pub fn group(&self, sequence: usize, kv_head: usize, dqkv: &SharedMatrix<'_>) {
        let e = self.extents;
        let d = self.extents.head_dim;
        let t = self.extents.seq_len;
        let blocks = t.div_ceil(LANES);
        let w = d.next_multiple_of(LANES);
        let layout = self.layout();
        let mut arrays = ScratchArrays::default();
        let keys = blocks * layout.keys.stride;
        let elements = w / LANES * layout.elements.stride;
        let rows = t * layout.row;
        let head = layout.head.stride;
        let lanes = blocks * d * LANES;
        let [k, v, k_elements, q, dout, q_panel, dout_panel, dk, dv, dq, tiles, delta] = arrays
            .split([
                keys,
                keys,
                elements,
                rows,
                rows,
                head,
                head,
                lanes,
                lanes,
                blocks * LANES * w,
                2 * TILE,
                t,
            ]);
        let k_head = e.heads + kv_head;
        let v_head = e.heads + e.kv_heads + kv_head;
        self.head(sequence, k_head).pack_panels(self.level, k, layout.keys);
        self.head(sequence, v_head).pack_panels(self.level, v, layout.keys);
        self.head(sequence, k_head).transposed().pack_panels(
            self.level,
            k_elements,
            layout.elements,
        );
        let keys = Keys { k, v, k_elements };
        let mut queries =
            Queries { rows: [q, dout], panels: [q_panel, dout_panel], lse: &[], delta };
        dk.fill(0.0);
        dv.fill(0.0);
        let write = |head: usize, rows: &[f32]| {
            for (position, row) in rows.chunks_exact(w).take(t).enumerate() {
                // SAFETY: the columns of these heads belong to this group.
                let out = unsafe { dqkv.row(sequence * t + position, head * d, d) };
                out.iter_mut().zip(row).for_each(|(slot, x)| *slot = x + 0.0);
            }
        };
        let group = e.heads / e.kv_heads;
        for head in kv_head * group..(kv_head + 1) * group {
            self.load_queries(&layout, (sequence, head), &mut queries);
            let sums = dk.chunks_exact_mut(d * LANES).zip(dv.chunks_exact_mut(d * LANES));
            for (block, (dk, dv)) in sums.enumerate() {
                self.block(&layout, &keys, block, &queries, Gradients { dq, dk, dv }, tiles);
            }
            write(head, dq);
        }
        for (head, sums) in [(k_head, dk), (v_head, dv)] {
            for (lanes, rows) in sums.chunks_exact(d * LANES).zip(dq.chunks_exact_mut(LANES * w)) {
                let ones = &[1.0; LANES];
                at_level!(self.level, to_rows(
                    lanes: &[f32], ones: &[f32; LANES], rows: &mut [f32]
                ));
            }
            write(head, dq);
        }
    }

    fn layout(&self) -> Layout {
        let d = self.extents.head_dim;
        let t = self.extents.seq_len;
        Layout {
            row: d.next_multiple_of(LINE),
            keys: PanelLayout::new(LANES, d),
            elements: PanelLayout::new(LANES, t),
            head: PanelLayout::new(d, t),
        }
    }

    /// `(T, D)`: a head of `qkv`. Those of keys and values are counted after those of queries.
    fn head(&self, sequence: usize, head: usize) -> Operand<'a> {
        let e = self.extents;
        let row = self.extents.qkv_width();
        let first = sequence * e.seq_len * row + head * e.head_dim;
        Operand::lines_by_k(&self.qkv[first..], [e.seq_len, e.head_dim], row)
    }

    fn load_queries<'b>(
        &self,
        layout: &Layout,
        (sequence, head): (usize, usize),
        to: &mut Queries<'b>,
    ) where
        'a: 'b,
    {
        let e = self.extents;
        let d = self.extents.head_dim;
        let t = self.extents.seq_len;
        let width = e.heads * d;
        let first = sequence * t * width + head * d;
        let dout = &self.dout[first..];
        let out = &self.out[first..];
        let delta = &mut *to.delta;
        let heads = [self.head(sequence, head), Operand::lines_by_k(dout, [t, d], width)];
        for ((head, rows), panel) in heads.into_iter().zip(&mut to.rows).zip(&mut to.panels) {
            head.pack_rows(self.level, rows, layout.row);
            head.transposed().pack_panels(self.level, panel, layout.head);
        }
        at_level!(self.level, deltas_of(
            delta: &mut [f32], dout: &[f32], out: &[f32], width: usize, d: usize
        ));
        to.lse = &self.lse[(sequence * e.heads + head) * t..][..t];
    }

    /// A block of 32 keys against all queries at or after it.
    fn block(
        &self,
        layout: &Layout,
        keys: &Keys<'_>,
        block: usize,
        queries: &Queries<'_>,
        Gradients { dq, dk, dv }: Gradients<'_>,
        tiles: &mut [f32],
    ) {
        let d = self.extents.head_dim;
        let t = self.extents.seq_len;
        let w = d.next_multiple_of(LANES);
        let first_key = block * LANES;
        let (s, dp) = tiles.split_at_mut(TILE);
        let lanes = LANES;
        let out_stride = LANES;
        for first in (first_key..t).step_by(QUERIES) {
            let rows = QUERIES.min(t - first);
            let s = &mut s[..rows * LANES];
            let dp = &mut dp[..rows * LANES];
            for (a, b, out) in [(&queries.rows[0], keys.k, &mut *s), (&queries.rows[1], keys.v, dp)]
            {
                let a = Left::rows(&a[first * layout.row..], layout.row);
                let b = &b[block * layout.keys.stride..];
                Gemm { rows, lanes, k: d, a, b, out_stride, load: false }.run(self.level, out);
            }
            let lse = &queries.lse[first..][..rows];
            let delta = &queries.delta[first..][..rows];
            let scale = self.extents.scale();
            let diagonal = first == first_key;
            at_level!(self.level, softmax_backward(
                s: &mut [f32], dp: &mut [f32], lse: &[f32], delta: &[f32], scale: f32,
                diagonal: bool
            ));
            let p = &*s;
            let ds = &*dp;
            for (a, b, out) in [(&queries.panels[1], p, &mut *dv), (&queries.panels[0], ds, dk)] {
                let a = Left::panel(&a[first * d..], d);
                Gemm { rows: d, lanes, k: rows, a, b, out_stride, load: true }.run(self.level, out);
            }
            let k = LANES.min(t - first_key);
            for (panel, column) in (0..d).step_by(LANES).enumerate() {
                let a = Left::rows(ds, LANES);
                let lanes = LANES.min(d - column);
                let b = &keys.k_elements[panel * layout.elements.stride + first_key * LANES..];
                let gemm = Gemm { rows, lanes, k, a, b, out_stride: w, load: block > 0 };
                gemm.run(self.level, &mut dq[first * w + column..]);
            }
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

/// Queries per tile, sized for L1.
const QUERIES: usize = 64;
/// Elements of such a tile.
const TILE: usize = PanelLayout::new(LANES, QUERIES).stride;
