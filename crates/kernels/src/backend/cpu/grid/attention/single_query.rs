//! Decoding one token, bitwise as in `forward`. The query heads that share keys are rows. Lanes
//! hold keys, and then the elements of values, so none is idle.

use half::bf16;

use super::values::PackedValues;
use super::{Head, nth};
use crate::backend::cpu::activation::Activation;
use crate::backend::cpu::grid::layout::OperandSide::{Left, Right};
use crate::backend::cpu::grid::layout::packed_words;
use crate::backend::cpu::grid::matmul::tiles;
use crate::backend::cpu::grid::multiply::{Accumulators, multiply};
use crate::backend::cpu::grid::pack::GridOperand;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::math;
use crate::backend::cpu::scratch::ScratchArrays;
use crate::ops::attention::{KEY_TILE, TILE_PARTIALS};
use crate::ops::matmul::AccumulatorInit::Zero;

/// The queries of one token that share a key/value head.
pub(super) struct SingleQuery<'a> {
    /// `(H / K, D)`.
    pub queries: GridOperand<'a, bf16>,
    /// Of all tokens up to this one.
    pub keys: Head<'a>,
    pub values: Head<'a>,
    pub log2_scale: f32,
}

/// The online softmax of one head.
#[derive(Clone)]
struct Softmax {
    max: f32,
    partials: [f32; TILE_PARTIALS],
    /// Rescales the sums of the tiles before the current one.
    alpha: f32,
}

impl SingleQuery<'_> {
    /// Overwrites `out (H / K, D)`.
    pub fn run(&self, level: SimdLevel, out: &mut [bf16]) {
        let heads = self.queries.lines;
        let d = self.queries.k;
        let [q_size, p_size] = [d, KEY_TILE].map(|k| packed_words(heads, k));
        let tile_size = packed_words(KEY_TILE, d).max(packed_words(d, KEY_TILE));
        let mut arrays = ScratchArrays::default();
        let [q_words, p_words, words, scores, product, o] =
            arrays.split([q_size, p_size, tile_size, heads * KEY_TILE, heads * d, heads * d]);
        o.fill(0.0);
        let q = self.queries.pack(level, Left, q_words);
        let start = Softmax { max: f32::NEG_INFINITY, partials: [0.0; TILE_PARTIALS], alpha: 0.0 };
        let states = &mut vec![start; heads];
        let scale = self.log2_scale;
        for tokens in tiles(0..self.keys.lines, KEY_TILE) {
            let keys = self.keys.part(tokens.clone(), 0..d).pack(level, Right, words);
            multiply(level, q, keys, Accumulators::new(scores, KEY_TILE), Zero);
            let values =
                PackedValues::new(level, Right, self.values.part(tokens.clone(), 0..d), words);
            let steps = &values.steps[..tokens.len()];
            for (softmax, scores) in states.iter_mut().zip(scores.as_chunks_mut().0) {
                at_level!(level, update(
                    softmax: &mut Softmax, scores: &mut [f32; KEY_TILE], steps: &[f32], scale: f32
                ));
            }
            let p = GridOperand::rows(scores, [heads, tokens.len()], KEY_TILE);
            let p = p.pack(level, Left, p_words);
            multiply(level, p, values.integers, Accumulators::new(product, d), Zero);
            at_level!(level, accumulate(states: &[Softmax], o: &mut [f32], product: &[f32]));
        }
        for (head, Softmax { partials: p, .. }) in states.iter().enumerate() {
            let inverse = 1.0 / (((p[0] + p[4]) + (p[2] + p[6])) + ((p[1] + p[5]) + (p[3] + p[7])));
            for i in nth(head, d) {
                out[i] = bf16::nearest(o[i] * inverse + 0.0);
            }
        }
    }
}

/// Adds a tile to the softmax, and replaces its `scores` with the probabilities times the `steps`
/// of their values. `scale` converts scores to base-2 exponents.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn update<V: Lanes>(
    softmax: &mut Softmax,
    scores: &mut [f32; KEY_TILE],
    steps: &[f32],
    scale: f32,
) {
    let vectors = steps.len().div_ceil(V::LEN);
    scores[steps.len()..].fill(f32::NEG_INFINITY);
    // SAFETY: whole vectors within `scores`; the rest is this function's contract.
    unsafe {
        let old = V::splat(softmax.max);
        let mut max = old;
        for vector in 0..vectors {
            max = V::load(scores[vector * V::LEN..].as_ptr()).max(max);
        }
        softmax.max = max.max_lane();
        let shift = V::splat(softmax.max * -scale);
        for vector in 0..vectors {
            let at = scores[vector * V::LEN..].as_mut_ptr();
            math::exp2(V::load(at).fma(V::splat(scale), shift)).store(at);
        }
        softmax.alpha = math::exp2(old.fma(V::splat(scale), shift)).first();
    }
    scores[steps.len()..].fill(0.0);
    let mut sums = [0.0; TILE_PARTIALS];
    for p in scores.as_chunks::<TILE_PARTIALS>().0 {
        for r in 0..TILE_PARTIALS {
            sums[r] += p[r];
        }
    }
    for (r, partial) in softmax.partials.iter_mut().enumerate() {
        *partial = partial.mul_add(softmax.alpha, sums[r]);
    }
    for (j, p) in scores[..steps.len()].iter_mut().enumerate() {
        *p *= steps[j];
    }
}

/// `o = fma(o, alpha, product)`, both `(heads, D)`. Outside `at_level!`, each FMA would be a call.
///
/// # Safety
/// Always safe: it uses no vectors.
#[inline(always)]
#[allow(clippy::extra_unused_type_parameters, reason = "for `at_level!`")]
unsafe fn accumulate<V: Lanes>(states: &[Softmax], o: &mut [f32], product: &[f32]) {
    for (head, softmax) in states.iter().enumerate() {
        for i in nth(head, o.len() / states.len()) {
            o[i] = o[i].mul_add(softmax.alpha, product[i]);
        }
    }
}
