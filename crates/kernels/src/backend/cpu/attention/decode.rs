//! Decoding: one query against the KV cache. Query heads are rows; SIMD lanes hold keys, then value
//! elements, so none is idle. The summation order is that of `forward`.

use super::LANES;
use super::forward::{AttentionParams, Outputs};
use super::gemm::{Gemm, Left};
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::at_level;
use crate::backend::cpu::math;
use crate::backend::cpu::matmul::pack::{Operand, PanelLayout};
use crate::backend::cpu::scratch::{LINE, ScratchArrays};
use crate::ops::attention::KEY_TILE;

/// Online softmax state of a head.
#[derive(Clone, Copy)]
struct Softmax {
    max: f32,
    sum: f32,
    /// Rescales the sums of earlier tiles.
    alpha: f32,
}

impl AttentionParams {
    /// All heads of the query that share `kv_head`. `query` is its row; `keys` and `values` start
    /// at the first head of the first position.
    pub fn single_query(
        &self,
        query: &[f32],
        keys: &[f32],
        values: &[f32],
        kv_head: usize,
        outputs: &Outputs<'_>,
    ) {
        let level = self.level;
        let d = self.extents.head_dim;
        let group = self.extents.heads / self.extents.kv_heads;
        let first_head = kv_head * group;
        let padded = d.next_multiple_of(LANES);
        let q_stride = d.next_multiple_of(LINE);
        let panels = padded / LANES;
        let [k_layout, v_layout] = [d, KEY_TILE].map(|k| PanelLayout::new(LANES, k));
        let tile = group * KEY_TILE;
        let sizes =
            [group * q_stride, k_layout.stride, tile, panels * v_layout.stride, group * padded];
        let mut arrays = ScratchArrays::default();
        let [q, k, s, v, o] = arrays.split(sizes);
        Operand::lines_by_k(&query[first_head * d..], [group, d], d).pack_rows(level, q, q_stride);
        let start = Softmax { max: f32::NEG_INFINITY, sum: 0.0, alpha: 0.0 };
        let mut states = vec![start; group];
        let positions = self.first_position + 1;
        for tile in (0..positions).step_by(KEY_TILE) {
            let count = KEY_TILE.min(positions - tile);
            let at = tile * self.key_stride + kv_head * d;
            for first in (0..count).step_by(LANES) {
                let data = &keys[at + first * self.key_stride..];
                let some = LANES.min(count - first);
                Operand::lines_by_k(data, [some, d], self.key_stride)
                    .pack_panels(level, k, k_layout);
                let scores = Gemm {
                    rows: group,
                    lanes: some,
                    k: d,
                    a: Left::rows(q, q_stride),
                    b: k,
                    out_stride: KEY_TILE,
                    load: false,
                };
                scores.run(level, &mut s[first..]);
            }
            let scale = self.extents.scale();
            for (s, state) in s.as_chunks_mut::<KEY_TILE>().0.iter_mut().zip(&mut states) {
                at_level!(
                    level,
                    softmax(s: &mut [f32], state: &mut Softmax, count: usize, scale: f32)
                );
            }
            for (o, state) in o.chunks_exact_mut(padded).zip(&states).filter(|_| tile > 0) {
                o.iter_mut().for_each(|x| *x *= state.alpha);
            }
            Operand::k_by_lines(&values[at..], [count, d], self.key_stride)
                .pack_panels(level, v, v_layout);
            for lane in (0..d).step_by(LANES) {
                let sums = Gemm {
                    rows: group,
                    lanes: LANES.min(d - lane),
                    k: count,
                    a: Left::rows(s, KEY_TILE),
                    b: &v[lane / LANES * v_layout.stride..],
                    out_stride: padded,
                    load: tile > 0,
                };
                sums.run(level, &mut o[lane..]);
            }
        }
        for (head, (o, state)) in o.chunks_exact(padded).zip(&states).enumerate() {
            // SAFETY: each head's columns belong to one group.
            let out = unsafe { outputs.head(first_head + head, d) };
            let inverse = 1.0 / state.sum;
            out.iter_mut().zip(o).for_each(|(out, x)| *out = x * inverse + 0.0);
        }
    }
}

/// Softmax update: the first `count` scores become probabilities, the rest 0.
///
/// # Safety
/// `V`'s instruction set is available; `s` has [`KEY_TILE`] elements.
#[inline(always)]
unsafe fn softmax<V: Lanes>(s: &mut [f32], state: &mut Softmax, count: usize, scale: f32) {
    s[count..].fill(f32::NEG_INFINITY);
    // SAFETY: whole vectors within `s`, by this function's contract.
    unsafe {
        let mut max = V::splat(state.max);
        for at in (0..count).step_by(V::LEN) {
            let at = s.as_mut_ptr().add(at);
            let x = V::load(at).mul(V::splat(scale));
            x.store(at);
            max = x.max(max);
        }
        let max = max.max_lane();
        for at in (0..KEY_TILE).step_by(V::LEN) {
            let at = s.as_mut_ptr().add(at);
            math::exp(V::load(at).sub(V::splat(max))).store(at);
        }
        state.alpha = math::exp(V::splat(state.max).sub(V::splat(max))).first();
        state.max = max;
    }
    let mut sum = 0.0;
    for p in &s[..count] {
        sum += p;
    }
    state.sum = state.sum.mul_add(state.alpha, sum);
}
