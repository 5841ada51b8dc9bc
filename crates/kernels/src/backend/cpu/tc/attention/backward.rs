//! Backward: probabilities recomputed from `lse`, block by block of queries.
//!
//! A key's `dk` and `dv` chains run over the heads of its group and, within each, over query tiles
//! in descending order. A query's `dq` sums the chains of key tiles in ascending order. Hence the
//! loop nest: heads, key tiles, query tiles.

use half::bf16;

use super::LANE;
use super::output::HeadRows;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::math;
use crate::backend::cpu::math::RowSum;
use crate::backend::cpu::scratch::ScratchArrays;
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::backend::cpu::tc::K_STEP;
use crate::backend::cpu::tc::fields::{panel_fields, row_fields};
use crate::backend::cpu::tc::gemm::words;
use crate::backend::cpu::tc::kernel::{Chains, Left, Right};
use crate::backend::cpu::tc::lanes::TensorCoreLanes;
use crate::backend::cpu::tc::pack::{Head, LeftMut};
use crate::ops::TensorCore;
use crate::ops::attention::{Extents, KEY_TILE, QUERY_TILE};

pub(super) struct AttentionParams<'a> {
    pub core: TensorCore,
    pub extents: Extents,
    pub level: SimdLevel,
    pub qkv: &'a [bf16],
    pub out: &'a [bf16],
    pub dout: &'a [bf16],
    pub lse: &'a [f32],
}

/// Numbers with their exponent fields, and the largest field of each row or panel.
struct Packed<'a> {
    data: &'a mut [f32],
    fields: &'a mut [u32],
    largest: &'a mut [u32],
}

impl<'a> Packed<'a> {
    fn new(data: &'a mut [f32], fields: &'a mut [f32], largest: &'a mut [f32]) -> Self {
        Self { data, fields: words(fields), largest: words(largest) }
    }

    /// Rows from `first` on, `stride` apart, at column `at`.
    fn left(&self, at: usize, stride: usize, largest: std::ops::Range<usize>) -> Left<'_> {
        let data = &self.data[at..];
        let fields = &self.fields[at..];
        Left { data, fields, stride, largest: &self.largest[largest] }
    }

    fn left_mut(&mut self, stride: usize) -> LeftMut<'_> {
        LeftMut { data: self.data, fields: self.fields, stride, largest: self.largest }
    }

    /// Lines from `line` on of panel `i`, panels of `lines` lines of `width`.
    fn right(&self, i: usize, line: usize, lines: usize, width: usize) -> Right<'_> {
        let at = (i * lines + line) * width;
        let data = &self.data[at..];
        let fields = &self.fields[at / 2..];
        Right { data, fields, largest: self.largest[i] }
    }

    /// Packs panel `i` of `lines` lines of `width` with `pack`.
    fn panel(
        &mut self,
        i: usize,
        lines: usize,
        width: usize,
        pack: impl Fn(&mut [f32], &mut [u32]) -> u32,
    ) {
        let size = lines * width;
        let fields = &mut self.fields[i * size / 2..][..size / 2];
        self.largest[i] = pack(&mut self.data[i * size..][..size], fields);
    }
}

/// One key/value head. `P` is T rounded up to 128, `Z` is D rounded up to [`K_STEP`].
struct Keys<'a> {
    /// `(P, Z)`.
    k: Packed<'a>,
    /// `(P, Z)`.
    v: Packed<'a>,
    /// `(D, P)`.
    k_transposed: Packed<'a>,
}

/// One query head; blocks are of `2·LEN` queries, and as wide are panels of columns.
struct Queries<'a> {
    /// Blocks of `(Z, 2·LEN)`.
    q: Packed<'a>,
    /// Blocks of `(Z, 2·LEN)`.
    dout: Packed<'a>,
    /// Panels of `(P, 2·LEN)`.
    q_columns: Packed<'a>,
    /// Panels of `(P, 2·LEN)`.
    dout_columns: Packed<'a>,
    /// `(P)`.
    lse: &'a mut [f32],
    /// `(P)`.
    delta: &'a mut [f32],
}

/// A head's gradient accumulators. `W` is D rounded up to panels.
struct Gradients<'a> {
    /// Blocks of `(D, 2·LEN)`.
    dq: &'a mut [f32],
    /// `(P, W)`.
    dk: &'a mut [f32],
    /// `(P, W)`.
    dv: &'a mut [f32],
}

/// A tile of keys by a block of `Q = 2·LEN` queries.
struct Tile<'a> {
    /// `(128, Q)`: scores, then rounded probabilities.
    p: Packed<'a>,
    /// `(128, Q)`: their gradients, rounded, by rows.
    ds: Packed<'a>,
    /// The exponent fields of `ds` as a panel.
    ds_panel: &'a mut [u32],
    /// `(D, 2·LEN)`.
    dq: &'a mut [f32],
}

/// The position of a tile, and its scale factors.
#[derive(Clone, Copy)]
struct TilePosition {
    /// Of lane 0's query.
    query: usize,
    /// Of the tile's first key.
    key: usize,
    /// Queries of the sequence.
    queries: usize,
    /// Converts scores to base-2 exponents.
    c: f32,
}

impl AttentionParams<'_> {
    /// All query heads of one sequence that share `kv_head`, and their gradients.
    pub fn group(&self, sequence: usize, kv_head: usize, dqkv: &SharedMatrix<'_, bf16>) {
        let e = self.extents;
        let d = self.extents.head_dim;
        let t = self.extents.seq_len;
        let level = self.level;
        let width = 2 * level.lanes();
        let p = t.next_multiple_of(KEY_TILE);
        let z = d.next_multiple_of(K_STEP);
        let blocks = p / width;
        let panels = d.div_ceil(width);
        let w = panels * width;
        let tile = KEY_TILE * width;
        let sizes = [
            [p * z, p * z, p],                // k
            [p * z, p * z, p],                // v
            [d * p, d * p, p / KEY_TILE * d], // k_transposed
            [p * z, p * z, blocks],           // q
            [p * z, p * z, blocks],           // dout
            [p * w, p * w, panels],           // q_columns
            [p * w, p * w, panels],           // dout_columns
            [tile, tile, KEY_TILE],           // p
            [tile, tile, KEY_TILE],           // ds
            [p, p, tile],                     // lse, delta, ds_panel
            [p * d, p * w, p * w],            // dq, dk, dv
            [d * width, 0, 0],                // dq of a tile
        ];
        let mut arrays = ScratchArrays::default();
        let sizes: [usize; 36] = std::array::from_fn(|i| sizes[i / 3][i % 3]);
        let mut arrays = arrays.split(sizes).into_iter();
        let mut three = || std::array::from_fn::<_, 3, _>(|_| arrays.next().unwrap_or_default());
        let mut packed = || {
            let [data, fields, largest] = three();
            Packed::new(data, fields, largest)
        };
        let mut keys = Keys { k: packed(), v: packed(), k_transposed: packed() };
        let q = packed();
        let dout = packed();
        let q_columns = packed();
        let dout_columns = packed();
        let probabilities = packed();
        let ds = packed();
        let [lse, delta, ds_panel] = three();
        let [dq, dk, dv] = three();
        let [tile_dq, ..] = three();
        let mut queries = Queries { q, dout, q_columns, dout_columns, lse, delta };
        let ds_panel = words(ds_panel);
        let mut tile = Tile { p: probabilities, ds, ds_panel, dq: tile_dq };
        let row = e.qkv_width();
        let qkv = &self.qkv[sequence * t * row..][..t * row];
        let head = |i: usize| Head { data: &qkv[i * d..], stride: row, rows: t, width: d };
        let k_head = e.heads + kv_head;
        let v_head = e.heads + e.kv_heads + kv_head;
        head(k_head).left(level, keys.k.left_mut(z));
        head(v_head).left(level, keys.v.left_mut(z));
        head(k_head).left_transposed(level, keys.k_transposed.left_mut(p));
        dk.fill(0.0);
        dv.fill(0.0);
        let scale = e.scale();
        // SAFETY: the columns of its query heads and of its key/value head belong to this group.
        let rows_of = |head: usize, first: usize, rows: usize| unsafe {
            HeadRows::new(dqkv, [sequence * t + first, head * d], [rows, d])
        };
        let group = e.heads / e.kv_heads;
        for i in kv_head * group..(kv_head + 1) * group {
            self.load(sequence, i, head(i), &mut queries);
            let mut gradients = Gradients { dq: &mut *dq, dk: &mut *dk, dv: &mut *dv };
            for key in (0..t).step_by(KEY_TILE) {
                let last = (t - 1) / QUERY_TILE * QUERY_TILE;
                for first in (key..=last).rev().filter(|first| first.is_multiple_of(QUERY_TILE)) {
                    for query in (first..first + QUERY_TILE).step_by(width) {
                        let place = TilePosition { query, key, queries: t, c: e.log2_scale() };
                        self.tile(&keys, &queries, place, &mut gradients, &mut tile);
                    }
                }
            }
            for (first, dq) in (0..t).step_by(width).zip(dq.chunks_exact(d * width)) {
                rows_of(i, first, width.min(t - first)).write_transposed(level, dq, &[scale; 32]);
            }
        }
        rows_of(k_head, 0, t).write(level, dk, w, scale);
        rows_of(v_head, 0, t).write(level, dv, w, 1.0);
    }

    /// Packs query head `head`, `q`.
    fn load(&self, sequence: usize, head: usize, q: Head<'_>, queries: &mut Queries<'_>) {
        let e = self.extents;
        let d = self.extents.head_dim;
        let t = self.extents.seq_len;
        let level = self.level;
        let width = 2 * level.lanes();
        let p = t.next_multiple_of(KEY_TILE);
        let z = d.next_multiple_of(K_STEP);
        let row = e.heads * d;
        let start = sequence * t * row + head * d;
        let of = |data| Head { data, stride: row, ..q };
        let dout = of(&self.dout[start..]);
        let out = of(&self.out[start..]);
        let Queries { lse, delta, .. } = queries;
        for (head, blocks, columns) in [
            (q, &mut queries.q, &mut queries.q_columns),
            (dout, &mut queries.dout, &mut queries.dout_columns),
        ] {
            for i in 0..p / width {
                let rows = head.rows(i * width, width);
                blocks
                    .panel(i, z, width, |data, fields| rows.panel_transposed(level, data, fields));
            }
            for i in 0..d.div_ceil(width) {
                columns
                    .panel(i, p, width, |data, fields| head.panel(level, i * width, data, fields));
            }
        }
        lse[..t].copy_from_slice(&self.lse[(sequence * e.heads + head) * t..][..t]);
        lse[t..].fill(0.0);
        delta[t..].fill(0.0);
        let delta = &mut delta[..t];
        at_level!(level, deltas(dout: Head<'_>, out: Head<'_>, delta: &mut [f32]));
    }

    /// A tile of keys against some queries.
    fn tile(
        &self,
        keys: &Keys<'_>,
        queries: &Queries<'_>,
        place: TilePosition,
        gradients: &mut Gradients<'_>,
        tile: &mut Tile<'_>,
    ) {
        let core = self.core;
        let level = self.level;
        let d = self.extents.head_dim;
        let width = 2 * level.lanes();
        let p = queries.lse.len();
        let z = d.next_multiple_of(K_STEP);
        let panels = d.div_ceil(width);
        let block = place.query / width;
        let rows = place.key..place.key + KEY_TILE;
        let matmuls = [
            (&keys.k, &queries.q, &mut *tile.p.data),
            (&keys.v, &queries.dout, &mut *tile.ds.data),
        ];
        for (left, right, out) in matmuls {
            let left = left.left(place.key * z, z, rows.clone());
            let right = right.right(block, 0, z, width);
            Chains { core, left, right, k: z, load: false }.run(level, out, width);
        }
        let lse = &queries.lse[place.query..][..width];
        let delta = &queries.delta[place.query..][..width];
        let this = &mut *tile;
        let largest = at_level!(level, softmax_backward(
            this: &mut Tile<'_>,
            lse: &[f32],
            delta: &[f32],
            place: TilePosition,
        ) -> u32);
        let stride = panels * width;
        let sums = [
            (&tile.p, &queries.dout_columns, &mut *gradients.dv),
            (&tile.ds, &queries.q_columns, &mut *gradients.dk),
        ];
        for (left, right, out) in sums {
            let left = left.left(0, width, 0..KEY_TILE);
            for i in 0..panels {
                let right = right.right(i, place.query, p, width);
                let out = &mut out[place.key * stride + i * width..];
                Chains { core, left, right, k: width, load: true }.run(level, out, stride);
            }
        }
        let pieces = place.key / KEY_TILE * d..(place.key / KEY_TILE + 1) * d;
        let left = keys.k_transposed.left(place.key, p, pieces);
        let right = Right { data: tile.ds.data, fields: tile.ds_panel, largest };
        Chains { core, left, right, k: KEY_TILE, load: false }.run(level, tile.dq, width);
        let dq = &mut gradients.dq[block * d * width..][..d * width];
        for (to, x) in dq.iter_mut().zip(&*tile.dq) {
            *to = if place.key == 0 { *x } else { *to + x };
        }
    }
}

/// The row sums of `dout * out`.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn deltas<V: Lanes>(dout: Head<'_>, out: Head<'_>, delta: &mut [f32]) {
    let d = dout.width;
    for (row, delta) in delta.iter_mut().enumerate() {
        let x = &dout.data[row * dout.stride..][..d];
        let y = &out.data[row * out.stride..][..d];
        // SAFETY: vectors that end at `d` at the latest.
        unsafe {
            let mut sum: RowSum<V> = RowSum::zero();
            for first in (0..d).step_by(RowSum::<V>::PARTIALS) {
                // A constant trip count keeps the partial sums in registers.
                for i in 0..RowSum::<V>::REGISTERS {
                    let at = first + i * V::LEN;
                    if at < d {
                        let count = V::LEN.min(d - at);
                        let x = V::load_bf16_first(x.as_ptr().add(at), count);
                        let y = V::load_bf16_first(y.as_ptr().add(at), count);
                        *sum.at(i) = x.fma(y, *sum.at(i));
                    }
                }
            }
            *delta = sum.total();
        }
    }
}

/// Converts the GEMM outputs to `p` and `ds`, rounded and packed; masked pairs become zeros.
/// Returns the largest field of `ds`.
///
/// # Safety
/// `V`'s instruction set is available; the tile is `(128, Q)`, `lse` and `delta` have Q elements.
#[inline(always)]
unsafe fn softmax_backward<V: TensorCoreLanes>(
    tile: &mut Tile<'_>,
    lse: &[f32],
    delta: &[f32],
    place: TilePosition,
) -> u32 {
    let width = lse.len();
    for lane in (0..width).step_by(V::LEN) {
        // SAFETY: lanes below `width` of lines of the tile.
        unsafe {
            let minus = V::load(lse.as_ptr().add(lane)).mul(V::splat(-1.0));
            let delta = V::load(delta.as_ptr().add(lane));
            let numbers = V::load(LANE.as_ptr().add(lane));
            let zero = V::splat(0.0);
            let c = V::splat(place.c);
            // Padding queries are masked too.
            let there = V::splat(place.queries as f32 - place.query as f32);
            for j in 0..KEY_TILE {
                let at = j * width + lane;
                let s = tile.p.data.as_mut_ptr().add(at);
                let dp = tile.ds.data.as_mut_ptr().add(at);
                let p = math::exp2(V::load(s).fma(c, minus));
                let ds = p.mul(V::load(dp).sub(delta));
                let mut p = p.nearest_bf16();
                let mut ds = ds.nearest_bf16();
                if place.key + j > place.query {
                    let first = V::splat((place.key + j - place.query) as f32);
                    p = V::select_less(numbers, first, zero, p);
                    ds = V::select_less(numbers, first, zero, ds);
                }
                if place.query + width > place.queries {
                    p = V::select_less(numbers, there, p, zero);
                    ds = V::select_less(numbers, there, ds, zero);
                }
                p.store(s);
                ds.store(dp);
            }
        }
    }
    // SAFETY: rows and lines of the tile.
    unsafe {
        for packed in [&mut tile.p, &mut tile.ds] {
            for (j, largest) in packed.largest.iter_mut().enumerate() {
                let data = packed.data.as_ptr();
                let fields = packed.fields.as_mut_ptr();
                let at = j * width;
                *largest = row_fields::<V>(data.add(at), fields.add(at), width);
            }
        }
        panel_fields::<V>(tile.ds.data.as_ptr(), tile.ds_panel.as_mut_ptr(), KEY_TILE)
    }
}
