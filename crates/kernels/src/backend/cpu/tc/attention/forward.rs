//! Forward, and decoding: online softmax over tiles of keys.

use half::bf16;

use super::LANE;
use super::output::HeadRows;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::math;
use crate::backend::cpu::scratch::ScratchArrays;
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::backend::cpu::tc::K_STEP;
use crate::backend::cpu::tc::fields::panel_fields;
use crate::backend::cpu::tc::gemm::words;
use crate::backend::cpu::tc::kernel::{Chains, Left, Right};
use crate::backend::cpu::tc::lanes::TensorCoreLanes;
use crate::backend::cpu::tc::pack::{Head, LeftMut};
use crate::ops::TensorCore;
use crate::ops::attention::{Extents, KEY_TILE, TILE_PARTIALS};

pub(super) struct AttentionParams {
    pub core: TensorCore,
    pub extents: Extents,
    /// Position of the first query.
    pub first_position: usize,
    pub level: SimdLevel,
}

/// Online softmax state of a block's queries. The first `2·LEN` lanes are used.
struct Softmax {
    max: [f32; 32],
    /// Largest score times c.
    max_c: [f32; 32],
    alpha: [f32; 32],
    sums: [[f32; 32]; TILE_PARTIALS],
}

/// The position of a query block relative to a key tile.
#[derive(Clone, Copy)]
struct TilePosition {
    /// Position of lane 0.
    first: usize,
    /// The tile's first key.
    tile: usize,
    /// Converts scores to base-2 exponents.
    c: f32,
}

impl AttentionParams {
    /// All query heads of one sequence that share `kv_head`. `qkv` holds the queries' rows.
    pub fn group(
        &self,
        qkv: &[bf16],
        keys: Head<'_>,
        values: Head<'_>,
        (sequence, kv_head): (usize, usize),
        out: &SharedMatrix<'_, bf16>,
        lse: &SharedMatrix<'_>,
    ) {
        let e = self.extents;
        let d = self.extents.head_dim;
        let level = self.level;
        let width = 2 * level.lanes();
        let positions = keys.rows.next_multiple_of(KEY_TILE);
        let tiles = positions / KEY_TILE;
        let k = d.next_multiple_of(K_STEP);
        let rows = positions * k;
        let columns = d * positions;
        let sizes = [
            rows,
            rows,
            positions,
            columns,
            columns,
            tiles * d,
            k * width,
            k * width,
            d * width,
            KEY_TILE * width,
            KEY_TILE * width,
        ];
        let mut arrays = ScratchArrays::default();
        let [key, key_f, key_l, value, value_f, value_l, q, q_f, o, s, s_f] = arrays.split(sizes);
        let key_f = words(key_f);
        let key_l = words(key_l);
        let value_f = words(value_f);
        let value_l = words(value_l);
        let q_f = words(q_f);
        let s_f = words(s_f);
        keys.left(level, LeftMut { data: key, fields: key_f, stride: k, largest: key_l });
        let to = LeftMut { data: value, fields: value_f, stride: positions, largest: value_l };
        values.left_transposed(level, to);
        let group = e.heads / e.kv_heads;
        for head in kv_head * group..(kv_head + 1) * group {
            let queries =
                Head { data: &qkv[head * d..], stride: e.qkv_width(), rows: e.seq_len, width: d };
            let mut row = 0;
            while row < e.seq_len {
                // A block ends with a tile of keys: all its queries see the same tiles.
                let first = self.first_position + row;
                let count = width.min(e.seq_len - row).min(KEY_TILE - first % KEY_TILE);
                let largest = queries.rows(row, count).panel_transposed(level, q, q_f);
                let q = Right { data: q, fields: q_f, largest };
                let softmax = &mut Softmax::new();
                for tile in 0..=first / KEY_TILE {
                    let at = tile * KEY_TILE;
                    let left = Left {
                        data: &key[at * k..],
                        fields: &key_f[at * k..],
                        stride: k,
                        largest: &key_l[at..at + KEY_TILE],
                    };
                    Chains { core: self.core, left, right: q, k, load: false }.run(level, s, width);
                    let place = TilePosition { first, tile: at, c: e.log2_scale() };
                    let s = &mut *s;
                    let s_f = &mut *s_f;
                    let o = &mut *o;
                    let largest = at_level!(level, softmax_tile(
                        s: &mut [f32],
                        s_f: &mut [u32],
                        o: &mut [f32],
                        softmax: &mut Softmax,
                        place: TilePosition,
                    ) -> u32);
                    let left = Left {
                        data: &value[at..],
                        fields: &value_f[at..],
                        stride: positions,
                        largest: &value_l[tile * d..(tile + 1) * d],
                    };
                    let right = Right { data: s, fields: s_f, largest };
                    let load = tile > 0;
                    Chains { core: self.core, left, right, k: KEY_TILE, load }.run(level, o, width);
                }
                // SAFETY: each head's columns of a row, and each (head, query) of lse, belong to
                // one group.
                let (out, lse) = unsafe {
                    let first = [sequence * e.seq_len + row, head * d];
                    (
                        HeadRows::new(out, first, [count, d]),
                        lse.row(sequence, head * e.seq_len + row, count),
                    )
                };
                let inverses = at_level!(level, lse_and_inverses(
                    softmax: &Softmax, lse: &mut [f32]
                ) -> [f32; 32]);
                out.write_transposed(level, o, &inverses);
                row += count;
            }
        }
    }
}

impl Softmax {
    fn new() -> Self {
        let zeros = [0.0; 32];
        Self {
            max: [f32::NEG_INFINITY; 32],
            max_c: zeros,
            alpha: zeros,
            sums: [zeros; TILE_PARTIALS],
        }
    }

    /// The sum of a lane's probabilities.
    #[inline(always)]
    fn sum(&self, lane: usize) -> f32 {
        let mut sums = self.sums.map(|sums| sums[lane]);
        for width in [4, 2, 1] {
            for r in 0..width {
                sums[r] += sums[r + width];
            }
        }
        sums[0]
    }
}

/// Writes `lse` of the first lanes, and returns the inverses of their sums. Outside `at_level!`,
/// each FMA would be a call.
///
/// # Safety
/// Always safe: it uses no vectors.
#[inline(always)]
#[allow(clippy::extra_unused_type_parameters, reason = "for `at_level!`")]
unsafe fn lse_and_inverses<V: TensorCoreLanes>(softmax: &Softmax, lse: &mut [f32]) -> [f32; 32] {
    let mut inverses = [0.0; 32];
    for (lane, (lse, inverse)) in lse.iter_mut().zip(&mut inverses).enumerate() {
        let sum = softmax.sum(lane);
        *inverse = 1.0 / sum;
        *lse = math::log(sum).mul_add(std::f32::consts::LOG2_E, softmax.max_c[lane]);
    }
    inverses
}

/// Turns scores `(128, 2·LEN)` into rounded probabilities in place, updates the softmax state and
/// scales `o`; writes the exponent fields of the probabilities and returns the largest.
///
/// # Safety
/// `V`'s instruction set is available; `s` is a tile, `fields` half as many, `o` whole lines.
#[inline(always)]
unsafe fn softmax_tile<V: TensorCoreLanes>(
    s: &mut [f32],
    fields: &mut [u32],
    o: &mut [f32],
    softmax: &mut Softmax,
    place: TilePosition,
) -> u32 {
    let width = 2 * V::LEN;
    let c = place.c;
    for lane in [0, V::LEN] {
        // SAFETY: lanes below `width` of lines of the tile, of `o` and of the running values.
        unsafe {
            let before = V::load(softmax.max.as_ptr().add(lane));
            let c = V::splat(c);
            let numbers = V::load(LANE.as_ptr().add(lane));
            let s = s.as_mut_ptr().add(lane);
            let mut max = before;
            for j in 0..KEY_TILE {
                let mut x = V::load(s.add(j * width));
                if place.tile + j > place.first {
                    let first = V::splat((place.tile + j - place.first) as f32);
                    x = V::select_less(numbers, first, V::splat(f32::NEG_INFINITY), x);
                }
                max = x.max(max);
            }
            let max_c = max.mul(c);
            let minus = max_c.mul(V::splat(-1.0));
            let mut sums = [V::splat(0.0); TILE_PARTIALS];
            for j in 0..KEY_TILE {
                let at = s.add(j * width);
                let mut p = math::exp2(V::load(at).fma(c, minus));
                if place.tile + j > place.first {
                    let first = V::splat((place.tile + j - place.first) as f32);
                    p = V::select_less(numbers, first, V::splat(0.0), p);
                }
                sums[j % TILE_PARTIALS] = sums[j % TILE_PARTIALS].add(p);
                p.nearest_bf16().store(at);
            }
            let alpha = math::exp2(before.fma(c, minus));
            for (r, sum) in sums.iter().enumerate() {
                let at = softmax.sums[r].as_mut_ptr().add(lane);
                let sum = if place.tile == 0 { *sum } else { V::load(at).fma(alpha, *sum) };
                sum.store(at);
            }
            max.store(softmax.max.as_mut_ptr().add(lane));
            max_c.store(softmax.max_c.as_mut_ptr().add(lane));
            alpha.store(softmax.alpha.as_mut_ptr().add(lane));
            if place.tile > 0 {
                for line in o.chunks_exact_mut(width) {
                    let at = line.as_mut_ptr().add(lane);
                    V::load(at).mul(alpha).store(at);
                }
            }
        }
    }
    // SAFETY: as this function.
    unsafe { panel_fields::<V>(s.as_ptr(), fields.as_mut_ptr(), KEY_TILE) }
}
