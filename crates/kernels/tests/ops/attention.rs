//! Causal attention with grouped queries: forward, backward, decoding and the cache.

use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::ops::attention::*;
use neuroshard_kernels::tensor::{DType, Element, Tensor, View, ViewMut};

use crate::*;

pub const fn extents([sequences, seq_len, heads, kv_heads, head_dim]: [usize; 5]) -> Extents {
    Extents { sequences, seq_len, heads, kv_heads, head_dim }
}

const EXTENTS: &[Extents] = &[
    extents([0, 5, 2, 1, 4]),    // no sequence
    extents([1, 1, 1, 1, 2]),    // one
    extents([2, 9, 6, 2, 4]),    // groups of three, heads smaller than a vector
    extents([3, 17, 2, 2, 16]),  // no groups, a whole vector
    extents([1, 33, 3, 1, 6]),   // an odd number of tokens
    extents([1, 128, 3, 1, 32]), // one tile of keys
    extents([2, 130, 3, 1, 32]), // more than a tile
    extents([1, 257, 2, 1, 10]), // more than two tiles, heads that are not whole vectors
    extents([1, 129, 2, 1, 128]),
    extents([1, 71, 4, 2, 50]), // sizes without a common factor
];

pub struct Inputs {
    pub extents: Extents,
    pub qkv: Vec<f32>,
    pub dout: Vec<f32>,
}

/// The outputs of forward and backward.
struct Results {
    out: Vec<f32>,
    lse: Vec<f32>,
    dqkv: Vec<f32>,
}

impl Inputs {
    /// Random inputs whose scores are within about ±`spread`.
    pub fn new(extents: Extents, spread: f32) -> Self {
        let mut qkv = paint(extents.rows() * extents.qkv_width(), 251);
        let factor = 2.0 * (spread / (extents.head_dim as f32).sqrt()).sqrt();
        for x in &mut qkv {
            *x *= factor;
        }
        Self { extents, qkv, dout: paint(extents.rows() * extents.heads * extents.head_dim, 241) }
    }

    /// Head `head` of the packed row of token `t` of sequence `b`; key heads follow the query
    /// heads, then value heads.
    pub fn at(&self, b: usize, t: usize, head: usize) -> &[f32] {
        let e = self.extents;
        &self.qkv[(b * e.seq_len + t) * e.qkv_width() + head * e.head_dim..][..e.head_dim]
    }

    /// The key and the value for query head `h`.
    pub fn kv(&self, h: usize) -> (usize, usize) {
        let e = self.extents;
        let k = h / (e.heads / e.kv_heads);
        (e.heads + k, e.heads + e.kv_heads + k)
    }

    pub fn out_at(&self, b: usize, t: usize, h: usize) -> std::ops::Range<usize> {
        let e = self.extents;
        let start = ((b * e.seq_len + t) * e.heads + h) * e.head_dim;
        start..start + e.head_dim
    }

    fn naive(&self) -> Results {
        let e = self.extents;
        let mut results = Results {
            out: vec![0.0; self.dout.len()],
            lse: vec![0.0; e.sequences * e.heads * e.seq_len],
            dqkv: vec![0.0; self.qkv.len()],
        };
        for b in 0..e.sequences {
            for (h, t) in (0..e.heads).flat_map(|h| (0..e.seq_len).map(move |t| (h, t))) {
                let (out, lse) = self.naive_query(b, h, t);
                results.out[self.out_at(b, t, h)].copy_from_slice(&out);
                results.lse[(b * e.heads + h) * e.seq_len + t] = lse;
            }
            for k in 0..e.kv_heads {
                self.naive_group(b, k, &mut results);
            }
        }
        results
    }

    /// Output and logarithm of the sum for one query.
    fn naive_query(&self, b: usize, h: usize, t: usize) -> (Vec<f32>, f32) {
        let e = self.extents;
        let (kh, vh) = self.kv(h);
        let mut m = f32::NEG_INFINITY;
        let mut l = 0.0f32;
        let mut o = vec![0.0f32; e.head_dim];
        for tile in (0..=t).step_by(KEY_TILE) {
            let keys: Vec<usize> = (tile..=t.min(tile + KEY_TILE - 1)).collect();
            let score = |&j: &usize| dot(self.at(b, t, h), self.at(b, j, kh));
            let s: Vec<f32> = keys.iter().map(|j| score(j) * e.scale()).collect();
            let largest = s.iter().fold(m, |m, &x| if m > x { m } else { x });
            let p: Vec<f32> = s.iter().map(|x| math::exp_scalar(x - largest)).collect();
            let sum = p.iter().fold(0.0f32, |sum, p| sum + p);
            let alpha = math::exp_scalar(m - largest);
            l = if tile == 0 { sum } else { l.mul_add(alpha, sum) };
            for (d, o) in o.iter_mut().enumerate() {
                *o = if tile == 0 { 0.0 } else { *o * alpha };
                for (&j, &p) in keys.iter().zip(&p) {
                    *o = p.mul_add(self.at(b, j, vh)[d], *o);
                }
            }
            m = largest;
        }
        let inverse = 1.0 / l;
        (o.iter().map(|o| o * inverse + 0.0).collect(), m + math::log(l))
    }

    /// Gradients of one key/value head and of the queries that use it.
    fn naive_group(&self, b: usize, k: usize, r: &mut Results) {
        let e = self.extents;
        let group = e.heads / e.kv_heads;
        let d = e.head_dim;
        let len = e.seq_len;
        let (kh, vh) = self.kv(k * group);
        let mut dk = vec![0.0f32; len * d];
        let mut dv = vec![0.0f32; len * d];
        for h in k * group..(k + 1) * group {
            let dout = |t: usize| &self.dout[self.out_at(b, t, h)];
            let mut p = vec![0.0f32; len * len];
            let mut ds = vec![0.0f32; len * len];
            for t in 0..len {
                let out = &r.out[self.out_at(b, t, h)];
                let delta = (0..d).fold(0.0f32, |sum, i| dout(t)[i].mul_add(out[i], sum));
                let lse = r.lse[(b * e.heads + h) * len + t];
                for j in 0..=t {
                    let s = dot(self.at(b, t, h), self.at(b, j, kh)) * e.scale();
                    let dp = dot(dout(t), self.at(b, j, vh));
                    let at = t * len + j;
                    p[at] = math::exp_scalar(s - lse);
                    ds[at] = (p[at] * (dp - delta)) * e.scale();
                }
                for i in 0..d {
                    let add = |sum, j: usize| ds[t * len + j].mul_add(self.at(b, j, kh)[i], sum);
                    r.dqkv[self.packed(b, t, h) + i] = (0..=t).fold(0.0, add) + 0.0;
                }
            }
            for (j, i) in (0..len).flat_map(|j| (0..d).map(move |i| (j, i))) {
                let to_k = &mut dk[j * d + i];
                let to_v = &mut dv[j * d + i];
                for t in j..len {
                    *to_v = p[t * len + j].mul_add(dout(t)[i], *to_v);
                    *to_k = ds[t * len + j].mul_add(self.at(b, t, h)[i], *to_k);
                }
            }
        }
        for (j, i) in (0..len).flat_map(|j| (0..d).map(move |i| (j, i))) {
            r.dqkv[self.packed(b, j, kh) + i] = dk[j * d + i] + 0.0;
            r.dqkv[self.packed(b, j, vh) + i] = dv[j * d + i] + 0.0;
        }
    }

    /// Index of a token's head in the packed rows.
    pub fn packed(&self, b: usize, t: usize, head: usize) -> usize {
        (b * self.extents.seq_len + t) * self.extents.qkv_width() + head * self.extents.head_dim
    }

    fn run(&self, cpu: &Cpu) -> Results {
        let precision = Profile::F32;
        let e = self.extents;
        let mut r = Results {
            out: nans(self.dout.len()),
            lse: nans(e.sequences * e.heads * e.seq_len),
            dqkv: nans(self.qkv.len()),
        };
        let rows = [e.rows(), e.heads * e.head_dim];
        let packed = [e.rows(), e.qkv_width()];
        let per_query = [e.sequences, e.heads, e.seq_len];
        let extents = e;
        let qkv = View::from_slice(&self.qkv, &packed);
        let out = ViewMut::from_slice(&mut r.out, &rows);
        let lse = ViewMut::from_slice(&mut r.lse, &per_query);
        forward(cpu, Forward { out, lse, qkv, extents, precision }).unwrap();
        let out = View::from_slice(&r.out, &rows);
        let lse = View::from_slice(&r.lse, &per_query);
        let dqkv = ViewMut::from_slice(&mut r.dqkv, &packed);
        let dout = View::from_slice(&self.dout, &rows);
        backward(cpu, Backward { dqkv, dout, out, lse, qkv, extents, precision }).unwrap();
        r
    }

    /// The formulas in f64, with the softmax of all scores at once.
    pub fn naive_f64(&self) -> [Vec<f64>; 3] {
        let e = self.extents;
        let scale = 1.0 / (self.extents.head_dim as f64).sqrt();
        let mut out = vec![0.0; self.dout.len()];
        let mut lse = Vec::new();
        let mut dqkv = vec![0.0; self.qkv.len()];
        let dot_f64 = |a: &[f32], b: &[f32]| -> f64 {
            a.iter().zip(b).map(|(&a, &b)| f64::from(a) * f64::from(b)).sum()
        };
        for (b, h) in (0..e.sequences).flat_map(|b| (0..e.heads).map(move |h| (b, h))) {
            let (kh, vh) = self.kv(h);
            for t in 0..e.seq_len {
                let q = self.at(b, t, h);
                let s: Vec<_> = (0..=t).map(|j| dot_f64(q, self.at(b, j, kh)) * scale).collect();
                let m = s.iter().fold(f64::NEG_INFINITY, |m, &s| m.max(s));
                let log_sum = m + s.iter().map(|s| (s - m).exp()).sum::<f64>().ln();
                lse.push(log_sum);
                let p: Vec<_> = s.iter().map(|s| (s - log_sum).exp()).collect();
                let dout = &self.dout[self.out_at(b, t, h)];
                let dp: Vec<_> = (0..=t).map(|j| dot_f64(dout, self.at(b, j, vh))).collect();
                let delta: f64 = p.iter().zip(&dp).map(|(p, dp)| p * dp).sum();
                for j in 0..=t {
                    let ds = p[j] * (dp[j] - delta) * scale;
                    for i in 0..e.head_dim {
                        out[self.out_at(b, t, h).start + i] +=
                            p[j] * f64::from(self.at(b, j, vh)[i]);
                        dqkv[self.packed(b, t, h) + i] += ds * f64::from(self.at(b, j, kh)[i]);
                        dqkv[self.packed(b, j, kh) + i] += ds * f64::from(q[i]);
                        dqkv[self.packed(b, j, vh) + i] += p[j] * f64::from(dout[i]);
                    }
                }
            }
        }
        [out, lse, dqkv]
    }
}

/// The dot product of two vectors, as a chain from 0.
fn dot(a: &[f32], b: &[f32]) -> f32 {
    a.iter().zip(b).fold(0.0, |sum, (a, b)| a.mul_add(*b, sum))
}

fn assert_results(what: &str, got: &Results, want: &Results) {
    assert_bits(&format!("out, {what}"), &got.out, &want.out);
    assert_bits(&format!("lse, {what}"), &got.lse, &want.lse);
    assert_bits(&format!("dqkv, {what}"), &got.dqkv, &want.dqkv);
}

/// The tolerances are relative to the largest value of each output. Chains have a few hundred
/// roundings of 2^-24, and scores up to 8, whose errors change the probabilities.
fn assert_formulas(what: &str, got: &Results, exact: &[Vec<f64>; 3]) {
    for (got, exact) in [&got.out, &got.lse, &got.dqkv].into_iter().zip(exact) {
        let largest = exact.iter().fold(0.0f64, |m, x| m.max(x.abs()));
        assert_close(what, got, exact, 2e-5, largest);
    }
}

#[test]
fn attention_matches_the_contract() {
    for &extents in EXTENTS {
        let inputs = Inputs::new(extents, 8.0);
        let exact = inputs.naive_f64();
        let want = inputs.naive();
        let what = format!("{extents:?}");
        each_cpu(|cpu, name| {
            assert_results(&format!("{what}, {name}"), &inputs.run(cpu), &want);
        });
        assert_formulas(&what, &want, &exact);
    }
}

/// Very different scores: some exponentials are zero, or a later tile scales the earlier sums to
/// zero.
#[test]
fn extreme_scores_match_the_contract() {
    let inputs = Inputs::new(extents([1, 300, 2, 1, 8]), 3000.0);
    let want = inputs.naive();
    assert!(want.out.iter().chain(&want.dqkv).all(|x| x.is_finite()));
    each_cpu(|cpu, name| {
        assert_results(name, &inputs.run(cpu), &want);
    });
}

/// Compares the gradients in f64, which other tests use, with central differences.
#[test]
fn reference_gradient_matches_finite_differences() {
    let mut inputs = Inputs::new(extents([2, 5, 4, 2, 4]), 2.0);
    let [_, _, dqkv] = inputs.naive_f64();
    let step = 2f32.powi(-10);
    let loss = |inputs: &Inputs| -> f64 {
        let [out, ..] = inputs.naive_f64();
        out.iter().zip(&inputs.dout).map(|(out, &dout)| out * f64::from(dout)).sum()
    };
    for (at, gradient) in dqkv.iter().enumerate() {
        let x = inputs.qkv[at];
        let above = x + step;
        let below = x - step;
        inputs.qkv[at] = above;
        let mut difference = loss(&inputs);
        inputs.qkv[at] = below;
        difference -= loss(&inputs);
        inputs.qkv[at] = x;
        let slope = difference / f64::from(above - below);
        assert!((slope - gradient).abs() < 1e-5, "[{at}]: {gradient}, but a slope of {slope}");
    }
}

/// A KV cache that is full of `garbage`, with room for a few more tokens than `e` has.
pub fn new_cache<E: Element>(e: Extents, precision: Profile, garbage: E) -> Tensor {
    let shape = cache_shape(e.seq_len + 3, e.kv_heads, e.head_dim, precision);
    Tensor::from_slice(&vec![garbage; shape[0] * shape[1]], &shape)
}

/// Decodes some positions of `qkv`, which is one sequence, with each cache, all in one call.
pub fn decode_positions<E: Element>(
    cpu: &Cpu,
    e: Extents,
    precision: Profile,
    qkv: &[E],
    parts: Vec<(&mut Tensor, std::ops::Range<usize>)>,
) -> Vec<E> {
    let row = e.qkv_width();
    let rows = parts.iter().flat_map(|(_, at)| &qkv[at.start * row..at.end * row]);
    let qkv = Vec::from_iter(rows.copied());
    let shape = [qkv.len() / row, e.heads * e.head_dim];
    let mut out = qkv[..shape[0] * shape[1]].to_vec();
    let sequences = parts.into_iter().map(|(cache, positions)| CachedSequence {
        caches: std::slice::from_mut(cache),
        positions,
    });
    let args = Decode {
        out: ViewMut::from_slice(&mut out, &shape),
        qkv: View::from_slice(&qkv, &[shape[0], row]),
        sequences: sequences.collect(),
        layer: 0,
        heads: e.heads,
        kv_heads: e.kv_heads,
        head_dim: e.head_dim,
        precision,
    };
    decode(cpu, args).unwrap();
    out
}

/// Steps that decode two copies of a sequence together: in uneven chunks, token by token, and again
/// from an earlier position.
pub fn decoding_steps(seq_len: usize) -> [[std::ops::Range<usize>; 2]; 3] {
    let [half, last] = [seq_len / 2, seq_len - 1];
    [[0..half, 0..last], [half..seq_len, last..seq_len], [last..seq_len, half..half + 1]]
}

#[test]
fn decoding_matches_forward_bitwise() {
    for &e in EXTENTS.iter().filter(|e| e.sequences == 1) {
        let inputs = Inputs::new(e, 8.0);
        let width = e.heads * e.head_dim;
        let want = inputs.run(&Cpu::new(SimdLevel::PORTABLE, 1).unwrap()).out;
        each_cpu(|cpu, name| {
            let mut caches = [(); 2].map(|()| new_cache(e, Profile::F32, f32::NAN));
            for step in decoding_steps(e.seq_len) {
                let parts = caches.iter_mut().zip(step.clone()).collect();
                let got = decode_positions(cpu, e, Profile::F32, &inputs.qkv, parts);
                let want = step.clone().map(|at| &want[at.start * width..at.end * width]);
                assert_bits(&format!("{step:?}, {e:?}, {name}"), &got, &want.concat());
            }
        });
    }
}

#[test]
fn attention_is_causal() {
    let extents = extents([1, 200, 3, 1, 16]);
    let inputs = Inputs::new(extents, 8.0);
    let mut changed = Inputs::new(extents, 8.0);
    let from = 131;
    for x in &mut changed.qkv[from * extents.qkv_width()..] {
        *x = 3.0 - *x;
    }
    each_cpu(|cpu, name| {
        let a = inputs.run(cpu).out;
        let b = changed.run(cpu).out;
        let same = from * extents.heads * extents.head_dim;
        assert_bits(name, &a[..same], &b[..same]);
        assert_ne!(a[same..], b[same..]);
    });
}

/// Inputs must be finite. If one is not, all rows that use it must have NaN.
#[test]
fn nans_propagate() {
    let extents = extents([1, 150, 1, 1, 16]);
    for head in 0..3 {
        let mut inputs = Inputs::new(extents, 8.0);
        let at = inputs.packed(0, 140, head) + 5;
        inputs.qkv[at] = f32::NAN;
        each_cpu(|cpu, name| {
            let results = inputs.run(cpu);
            let what = format!("NaN in head {head}, {name}");
            assert!(results.out[inputs.out_at(0, 140, 0)].iter().any(|x| x.is_nan()), "{what}");
            assert!(results.dqkv.iter().any(|x| x.is_nan()), "{what}");
        });
    }
}

#[test]
fn wrong_extents_and_shapes_are_rejected() {
    let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
    let precision = Profile::F32;
    let run = |e: Extents, out: &[usize], lse: &[usize]| {
        let qkv = vec![0.0; e.rows() * e.qkv_width()];
        let mut o = nans(out.iter().product());
        let mut l = nans(lse.iter().product());
        let out = ViewMut::from_slice(&mut o, out);
        let lse = ViewMut::from_slice(&mut l, lse);
        let qkv = View::from_slice(&qkv, &[e.rows(), e.qkv_width()]);
        forward(&cpu, Forward { out, lse, qkv, extents: e, precision })
    };
    let e = extents([2, 3, 4, 2, 6]);
    assert_eq!(run(e, &[6, 24], &[2, 4, 3]), Ok(()));
    let wrong = refused("attention::forward out", &[6, 24], &[24, 6]);
    assert_eq!(run(e, &[24, 6], &[2, 4, 3]), wrong);
    let wrong = refused("attention::forward lse", &[2, 4, 3], &[2, 3, 4]);
    assert_eq!(run(e, &[6, 24], &[2, 3, 4]), wrong);
    for bad in [
        extents([2, 3, 4, 3, 6]), // not a multiple of the key/value heads
        extents([2, 3, 4, 0, 6]), // no key
        extents([2, 3, 4, 2, 5]), // an odd width
        extents([2, 3, 4, 2, 0]), // a width of 0
    ] {
        let result = run(bad, &[6, 4 * bad.head_dim], &[2, 4, 3]);
        let extent = |e: &OpError| matches!(e, OpError::Extent { .. });
        assert!(result.as_ref().is_err_and(extent), "{bad:?}: {result:?}");
    }
    let x = vec![0.0; 400];
    let view = |shape: &[usize]| View::from_slice(&x[..shape.iter().product()], shape);
    let mut d = nans(288);
    let args = Backward {
        dqkv: ViewMut::from_slice(&mut d, &[6, 48]),
        dout: view(&[6, 12]),
        out: view(&[6, 24]),
        lse: view(&[2, 4, 3]),
        qkv: view(&[6, 48]),
        extents: e,
        precision,
    };
    assert_eq!(backward(&cpu, args), refused("attention::backward dout", &[6, 24], &[6, 12]));
    let decoded = |positions, layer, dtype| {
        let mut out = nans(3 * 24);
        let caches = &mut [Tensor::zeros(dtype, &[16, 24])];
        let args = Decode {
            out: ViewMut::from_slice(&mut out, &[3, 24]),
            qkv: view(&[3, 48]),
            sequences: vec![CachedSequence { caches, positions }],
            layer,
            heads: e.heads,
            kv_heads: e.kv_heads,
            head_dim: e.head_dim,
            precision,
        };
        decode(&cpu, args)
    };
    assert_eq!(decoded(13..16, 0, DType::F32), Ok(()));
    let too_short = refused("attention::decode cache", &[32, 24], &[16, 24]);
    assert_eq!(decoded(14..17, 0, DType::F32), too_short);
    assert_eq!(decoded(0..2, 0, DType::F32), refused("attention::decode qkv", &[2, 48], &[3, 48]));
    assert!(matches!(decoded(0..3, 1, DType::F32), Err(OpError::Extent { .. })));
    assert!(matches!(decoded(0..3, 0, DType::Bf16), Err(OpError::DTypeOrDevice { .. })));
}
