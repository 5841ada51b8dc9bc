//! Attention in the `grid` profile, against docs/reference/arithmetic.md, 21.5, in plain code.

use std::ops::Range;

use neuroshard_kernels::ops::Precision;
use neuroshard_kernels::ops::attention::{Decode, Extents, decode};
use neuroshard_kernels::tensor::{View, ViewMut};

use crate::attention::{Inputs, extents};
use crate::grid_matmul::{Rounding, best, dot, round};
use crate::tc_attention::{
    EXTENTS, Results, assert_decoding_matches_forward, assert_formulas, assert_results, exp2,
    inputs, run_in,
};
use crate::*;

/// The integers of a value, and their step.
fn round_value(value: &[f32]) -> (Vec<f32>, f32) {
    let largest = value.iter().fold(0.0f32, |m, x| m.max(x.abs()));
    let mut step = 0.5f32.powi(60);
    while 256.0 * step <= largest * (23.0 / 32.0) {
        step *= 2.0;
    }
    (value.iter().map(|x| (x / step).round_ties_even()).collect(), step)
}

fn tiles(len: usize, size: usize) -> impl DoubleEndedIterator<Item = Range<usize>> {
    (0..len).step_by(size).map(move |first| first..len.min(first + size))
}

/// The output and `lse` of one query. It reads no later token.
fn naive_query(x: &Inputs, b: usize, h: usize, t: usize) -> (Vec<f32>, f32) {
    let (kh, vh) = x.kv(h);
    let c = x.extents.log2_scale();
    let mut m = f32::NEG_INFINITY;
    let mut l = [0.0f32; 8];
    let mut o = vec![0.0f32; x.extents.head_dim];
    for keys in tiles(t + 1, 128) {
        let s = Vec::from_iter(keys.clone().map(|j| dot(x.at(b, t, h), x.at(b, j, kh))));
        let max = s.iter().copied().fold(m, f32::max);
        let alpha = exp2(m.mul_add(c, -(max * c)));
        m = max;
        let p = Vec::from_iter(s.iter().map(|s| exp2(s.mul_add(c, -(m * c)))));
        for (r, l) in l.iter_mut().enumerate() {
            *l = l.mul_add(alpha, p.iter().skip(r).step_by(8).fold(0.0, |sum, p| sum + p));
        }
        let (values, steps): (Vec<_>, Vec<_>) = keys.map(|j| round_value(x.at(b, j, vh))).unzip();
        let p = round(&Vec::from_iter(p.iter().zip(steps).map(|(p, w)| p * w)), Rounding::Nearest);
        for (d, o) in o.iter_mut().enumerate() {
            *o = o.mul_add(alpha, (0..p.len()).fold(0.0, |sum, j| sum + p[j] * values[j][d]));
        }
    }
    let sum = row_sum_of(8, 8, |r, _| l[r]);
    let out = rounded(o.iter().map(|o| o * (1.0 / sum) + 0.0).collect());
    (out, math::log(sum).mul_add(std::f32::consts::LOG2_E, m * c))
}

/// Adds the unscaled gradients that stem from query head `h`.
fn naive_backward(x: &Inputs, b: usize, h: usize, results: &mut Results) {
    let e = x.extents;
    let (kh, vh) = x.kv(h);
    let dout = |t| &x.dout[x.out_at(b, t, h)];
    let mut p = vec![vec![0.0; e.seq_len]; e.seq_len];
    let mut ds = p.clone();
    for t in 0..e.seq_len {
        let delta = dot(dout(t), &results.out[x.out_at(b, t, h)]);
        let lse = results.lse[(b * e.heads + h) * e.seq_len + t];
        for j in 0..=t {
            let (integers, step) = round_value(x.at(b, j, vh));
            let value = Vec::from_iter(integers.iter().map(|x| x * step));
            p[t][j] = exp2(dot(x.at(b, t, h), x.at(b, j, kh)).mul_add(e.log2_scale(), -lse));
            ds[t][j] = p[t][j] * (dot(dout(t), &value) - delta);
        }
    }
    for queries in tiles(e.seq_len, 64).rev() {
        let column = |of: &dyn Fn(usize) -> f32| Vec::from_iter(queries.clone().map(of));
        for d in 0..e.head_dim {
            let q = column(&|t| x.at(b, t, h)[d]);
            let dout = column(&|t| dout(t)[d]);
            for j in 0..queries.end {
                results.dqkv[x.packed(b, j, vh) + d] += dot(&column(&|t| p[t][j]), &dout);
                results.dqkv[x.packed(b, j, kh) + d] += dot(&column(&|t| ds[t][j]), &q);
            }
            for keys in tiles(queries.end, 64) {
                let k = Vec::from_iter(keys.clone().map(|j| x.at(b, j, kh)[d]));
                for t in queries.clone() {
                    results.dqkv[x.packed(b, t, h) + d] += dot(&ds[t][keys.clone()], &k);
                }
            }
        }
    }
}

fn naive(x: &Inputs) -> Results {
    let e = x.extents;
    let mut results =
        Results { out: nans(x.dout.len()), lse: Vec::new(), dqkv: vec![0.0; x.qkv.len()] };
    for (b, h) in (0..e.sequences).flat_map(|b| (0..e.heads).map(move |h| (b, h))) {
        for t in 0..e.seq_len {
            let (out, lse) = naive_query(x, b, h, t);
            results.out[x.out_at(b, t, h)].copy_from_slice(&out);
            results.lse.push(lse);
        }
        naive_backward(x, b, h, &mut results);
    }
    for row in results.dqkv.chunks_mut(e.qkv_width()) {
        row[..(e.heads + e.kv_heads) * e.head_dim].iter_mut().for_each(|x| *x *= e.scale());
    }
    Results { dqkv: rounded(results.dqkv), ..results }
}

/// Roughly, in the seven matmuls of forward and backward.
fn multiplications(e: Extents) -> usize {
    7 * e.rows() * e.seq_len * e.heads * e.head_dim
}

#[test]
fn attention_matches_the_contract() {
    for (sizes, spread) in [
        ([0, 5, 2, 1, 4], 8.0),      // no sequence
        ([1, 1, 1, 1, 2], 8.0),      // one
        ([2, 35, 4, 2, 20], 8.0),    // several sequences and groups, a padded width
        ([1, 9, 1, 1, 256], 8.0),    // the widest head
        ([1, 64, 1, 1, 32], 8.0),    // exactly a tile of the backward pass
        ([1, 261, 1, 1, 4], 8.0),    // more than two tiles of keys
        ([1, 131, 2, 1, 6], 3000.0), // tiny probabilities
    ] {
        let inputs = inputs(extents(sizes), spread);
        let want = naive(&inputs);
        assert!(want.out.iter().chain(&want.dqkv).all(|x| x.is_finite()));
        each_grid_cpu(multiplications(inputs.extents), |cpu, name| {
            let got = run_in(&inputs, cpu, Precision::Grid);
            assert_results(&format!("{sizes:?}, {name}"), &got, &want);
        });
    }
}

#[test]
fn attention_is_close_to_f64() {
    for &extents in EXTENTS {
        let inputs = inputs(extents, 8.0);
        let got = run_in(&inputs, &best(), Precision::Grid);
        assert_formulas(&format!("{extents:?}"), &got, &inputs);
    }
}

#[test]
fn decoding_matches_forward_bitwise() {
    assert_decoding_matches_forward(Precision::Grid);
}

/// One token has its own kernel. The last has a value or a key that is not finite.
#[test]
fn single_tokens_match_forward_bitwise() {
    for (sizes, spread) in
        [([1, 262, 6, 2, 20], 8.0), ([1, 131, 2, 2, 6], 3000.0), ([1, 4, 34, 2, 256], 8.0)]
    {
        let e = extents(sizes);
        let mut inputs = inputs(e, spread);
        for (head, special) in [(e.heads, f32::NAN), (e.heads + 3, f32::INFINITY)] {
            let at = inputs.packed(0, e.seq_len - 1, head);
            inputs.qkv[at] = special;
        }
        let want = run_in(&inputs, &best(), Precision::Grid).out;
        let width = e.heads * e.head_dim;
        let qkv = narrow(&inputs.qkv);
        let cache =
            Vec::from_iter(qkv.chunks(e.qkv_width()).flat_map(|row| &row[width..]).copied());
        let tokens = [0, 1, 2, 3, 16, 127, 128, 129, 130, 260, 261];
        each_grid_cpu(tokens.len() * 2 * e.seq_len * width, |cpu, name| {
            for t in tokens.into_iter().filter(|&t| t < e.seq_len) {
                let mut out = vec![bf16::MAX; width];
                let args = Decode {
                    out: ViewMut::from_slice(&mut out, &[1, width]),
                    qkv: View::from_slice(&qkv, &[e.seq_len, e.qkv_width()]).rows(t..t + 1),
                    cache: View::from_slice(&cache, &[e.seq_len, e.qkv_width() - width]),
                    first_position: t,
                    extents: Extents { seq_len: 1, ..e },
                    precision: Precision::Grid,
                };
                decode(cpu, args).unwrap();
                assert_bits(
                    &format!("{t} of {sizes:?}, {name}"),
                    &widened(&out),
                    &want[t * width..][..width],
                );
            }
        });
    }
}

/// Later values of 356 steps give the largest norm that a tile can have.
#[test]
fn no_token_depends_on_a_later_one() {
    let mut inputs = inputs(extents([1, 128, 1, 1, 8]), 8.0);
    let want = run_in(&inputs, &best(), Precision::Grid).out;
    for later in [356.0, 510.0, 1e9, f32::INFINITY, f32::NAN] {
        inputs.qkv[3 * 24..].fill(later);
        each_grid_cpu(multiplications(inputs.extents), |cpu, name| {
            let got = run_in(&inputs, cpu, Precision::Grid).out;
            assert_bits(&format!("{later}, {name}"), &got[..3 * 8], &want[..3 * 8]);
            assert!(later.is_finite() || got[3 * 8..].iter().all(|x| x.is_nan()), "{name}");
        });
    }
}
