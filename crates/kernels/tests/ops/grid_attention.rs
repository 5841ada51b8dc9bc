//! Attention in the `grid` profile, against docs/internals/arithmetic.md, 21.5, in plain code.

use std::ops::Range;

use neuroshard_kernels::ops::attention::*;
use neuroshard_kernels::ops::{OpError, Profile};
use neuroshard_kernels::tensor::{DType, View, ViewMut};

use crate::attention::{Inputs, decode_positions, decoding_steps, extents, new_cache};
use crate::grid_matmul::{Rounding, best, dot, round};
use crate::*;

const EXTENTS: &[Extents] = &[
    extents([0, 5, 2, 1, 4]),    // no sequence
    extents([1, 1, 1, 1, 2]),    // one
    extents([2, 2, 3, 1, 32]),   // two sequences, a group of three
    extents([1, 63, 2, 2, 20]),  // less than a tile of queries, a padded width
    extents([1, 64, 3, 1, 20]),  // exactly a tile
    extents([2, 65, 2, 1, 32]),  // more than a tile
    extents([1, 127, 1, 1, 64]), // less than a tile of keys
    extents([1, 128, 3, 1, 32]), // exactly a tile
    extents([1, 129, 3, 1, 20]), // more than a tile
    extents([1, 200, 1, 1, 128]),
    extents([1, 260, 3, 1, 32]), // more than two tiles
];

/// The outputs of forward and backward. bf16 numbers are widened.
struct Results {
    out: Vec<f32>,
    lse: Vec<f32>,
    dqkv: Vec<f32>,
}

/// Random inputs that are bf16 numbers.
fn inputs(extents: Extents, spread: f32) -> Inputs {
    let mut inputs = Inputs::new(extents, spread);
    inputs.qkv = rounded(inputs.qkv);
    inputs.dout = rounded(inputs.dout);
    inputs
}

/// `2^x` as defined in docs/internals/arithmetic.md, 16.7.
fn exp2(x: f32) -> f32 {
    let x = if -125.0 > x { -125.0 } else { x };
    let shift = 12_582_912.0f32;
    let s = x + shift;
    let f = x - (s - shift);
    let mut p = 9.582852944731712e-3f64 as f32;
    for c in [5.5906426161527634e-2, 2.4024099111557007e-1, 6.931241750717163e-1, 1.0f64] {
        p = p.mul_add(f, c as f32);
    }
    let n = s.to_bits().wrapping_sub(shift.to_bits());
    f32::from_bits(p.to_bits().wrapping_add(n << 23))
}

fn run(x: &Inputs, cpu: &Cpu) -> Results {
    let precision = Profile::Grid;
    let e = x.extents;
    let qkv = narrow(&x.qkv);
    let dout = narrow(&x.dout);
    let mut out = bf16_nans(dout.len());
    let mut dqkv = bf16_nans(qkv.len());
    let mut lse = nans(e.sequences * e.heads * e.seq_len);
    let rows = [e.rows(), e.heads * e.head_dim];
    let packed = [e.rows(), e.qkv_width()];
    let per_query = [e.sequences, e.heads, e.seq_len];
    let extents = e;
    let qkv = View::from_slice(&qkv, &packed);
    let out_view = ViewMut::from_slice(&mut out, &rows);
    let lse_view = ViewMut::from_slice(&mut lse, &per_query);
    let args = Forward { out: out_view, lse: lse_view, qkv, extents, precision };
    forward(cpu, args).unwrap();
    let out_view = View::from_slice(&out, &rows);
    let lse_view = View::from_slice(&lse, &per_query);
    let dqkv_view = ViewMut::from_slice(&mut dqkv, &packed);
    let dout = View::from_slice(&dout, &rows);
    let args =
        Backward { dqkv: dqkv_view, dout, out: out_view, lse: lse_view, qkv, extents, precision };
    backward(cpu, args).unwrap();
    Results { out: widened(&out), lse, dqkv: widened(&dqkv) }
}

fn assert_results(what: &str, got: &Results, want: &Results) {
    assert_bits(&format!("out, {what}"), &got.out, &want.out);
    assert_bits(&format!("lse, {what}"), &got.lse, &want.lse);
    assert_bits(&format!("dqkv, {what}"), &got.dqkv, &want.dqkv);
}

/// The tolerances are relative to the largest value of each output. p, ds and the results have
/// errors of 2^-9 each. delta has the error of the rounded `out`, and ds has the same error.
fn assert_formulas(what: &str, got: &Results, x: &Inputs) {
    let [out, lse, dqkv] = x.naive_f64();
    let nats: Vec<f32> = got.lse.iter().map(|lse| lse * std::f32::consts::LN_2).collect();
    for (got, exact) in [(&got.out, out), (&nats, lse), (&got.dqkv, dqkv)] {
        let largest = exact.iter().fold(0.0f64, |m, x| m.max(x.abs()));
        assert_close(what, got, &exact, 2e-2, largest);
    }
}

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
            let got = run(&inputs, cpu);
            assert_results(&format!("{sizes:?}, {name}"), &got, &want);
        });
    }
}

#[test]
fn attention_is_close_to_f64() {
    for &extents in EXTENTS {
        let inputs = inputs(extents, 8.0);
        let got = run(&inputs, &best());
        assert_formulas(&format!("{extents:?}"), &got, &inputs);
    }
}

/// One token has its own kernel. The last has a value or a key that is not finite. The tokens are
/// decoded in descending order, so the cache always has later ones, which must not matter.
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
        let want = run(&inputs, &best()).out;
        let width = e.heads * e.head_dim;
        let qkv = narrow(&inputs.qkv);
        let tokens = [261, 260, 130, 129, 128, 127, 16, 3, 2, 1, 0];
        each_grid_cpu(e.seq_len * e.seq_len * width, |cpu, name| {
            let mut cache = new_cache(e, Profile::Grid, bf16::NAN);
            let mut decode = |positions| {
                decode_positions(cpu, e, Profile::Grid, &qkv, vec![(&mut cache, positions)])
            };
            assert_bits(&format!("{sizes:?}, {name}"), &widened(&decode(0..e.seq_len)), &want);
            for t in tokens.into_iter().filter(|&t| t < e.seq_len) {
                let what = format!("{t} of {sizes:?}, {name}");
                assert_bits(&what, &widened(&decode(t..t + 1)), &want[t * width..][..width]);
            }
        });
    }
}

/// With few heads and many keys, the threads share the tiles of each head.
#[test]
fn one_long_sequence_decodes_alike_on_any_number_of_threads() {
    let e = extents([1, 700, 3, 1, 32]);
    let qkv = narrow(&inputs(e, 8.0).qkv);
    let mut cache = new_cache(e, Profile::Grid, bf16::NAN);
    let want = decode_positions(&best(), e, Profile::Grid, &qkv, vec![(&mut cache, 0..700)]);
    for threads in [1, 2, 7] {
        let cpu = Cpu::new(SimdLevel::best(), threads).unwrap();
        for t in [699, 640, 639, 300] {
            let got = decode_positions(&cpu, e, Profile::Grid, &qkv, vec![(&mut cache, t..t + 1)]);
            assert_eq!(got, want[t * 96..][..96], "token {t}, {threads} threads");
        }
    }
}

/// Later values of 356 steps give the largest norm that a tile can have.
#[test]
fn no_token_depends_on_a_later_one() {
    // The second is large enough for Winograd, in both products.
    for (d, earlier) in [(8, 3), (64, 99)] {
        let mut inputs = inputs(extents([1, 128, 1, 1, d]), 8.0);
        let want = run(&inputs, &best()).out;
        for later in [356.0, 510.0, 1e9, f32::INFINITY, f32::NAN] {
            inputs.qkv[earlier * 3 * d..].fill(later);
            each_grid_cpu(multiplications(inputs.extents), |cpu, name| {
                let got = run(&inputs, cpu).out;
                let (got, rest) = got.split_at(earlier * d);
                assert_bits(&format!("{later}, {name}"), got, &want[..earlier * d]);
                assert!(later.is_finite() || rest.iter().all(|x| x.is_nan()), "{name}");
            });
        }
    }
}

#[test]
fn decoding_matches_forward_bitwise() {
    for &e in EXTENTS.iter().filter(|e| e.sequences == 1) {
        let inputs = inputs(e, 8.0);
        let width = e.heads * e.head_dim;
        let qkv = narrow(&inputs.qkv);
        let want = run(&inputs, &Cpu::new(SimdLevel::PORTABLE, 1).unwrap()).out;
        each_cpu(|cpu, name| {
            let mut caches = [(); 2].map(|()| new_cache(e, Profile::Grid, bf16::NAN));
            for step in decoding_steps(e.seq_len) {
                let parts = caches.iter_mut().zip(step.clone()).collect();
                let got = widened(&decode_positions(cpu, e, Profile::Grid, &qkv, parts));
                let want = step.clone().map(|at| &want[at.start * width..at.end * width]);
                assert_bits(&format!("{step:?}, {e:?}, {name}"), &got, &want.concat());
            }
        });
    }
}

/// The last of an odd number of values shares its words with whatever the cache held before.
#[test]
fn stale_integers_in_the_cache_change_nothing() {
    for seq_len in (65..78).step_by(2) {
        let e = extents([1, seq_len, 1, 1, 32]);
        let inputs = inputs(e, 1.0);
        let want = run(&inputs, &best()).out;
        each_cpu(|cpu, name| {
            let cache = &mut new_cache(e, Profile::Grid, bf16::from_bits(0x7fff));
            let parts = vec![(cache, 0..seq_len)];
            let got = decode_positions(cpu, e, Profile::Grid, &narrow(&inputs.qkv), parts);
            assert_bits(&format!("{seq_len}, {name}"), &widened(&got), &want);
        });
    }
}

/// Inputs must be finite. If one is not, all rows that use it must have NaN.
#[test]
fn nans_propagate() {
    for head in 0..3 {
        let mut inputs = inputs(extents([1, 150, 1, 1, 16]), 8.0);
        let at = inputs.packed(0, 140, head) + 5;
        inputs.qkv[at] = f32::NAN;
        each_cpu(|cpu, name| {
            let results = run(&inputs, cpu);
            let what = format!("NaN in head {head}, {name}");
            assert!(results.out[inputs.out_at(0, 140, 0)].iter().any(|x| x.is_nan()), "{what}");
            assert!(results.dqkv.iter().any(|x| x.is_nan()), "{what}");
        });
    }
}

#[test]
fn other_types_are_rejected() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let extents = extents([1, 2, 1, 1, 4]);
    let qkv = nans(24);
    let mut out = bf16_nans(8);
    let mut lse = nans(2);
    let args = Forward {
        out: ViewMut::from_slice(&mut out, &[2, 4]),
        lse: ViewMut::from_slice(&mut lse, &[1, 1, 2]),
        qkv: View::from_slice(&qkv, &[2, 12]),
        extents,
        precision: Profile::Grid,
    };
    let what = "attention::forward qkv";
    let want = DType::Bf16;
    let got = DType::F32;
    assert_eq!(forward(&cpu, args), Err(OpError::DTypeOrDevice { what, want, got }));
}
