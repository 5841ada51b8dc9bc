//! The matmuls and attention of the `bf16` profile in f64, with an error bound for each element.
//!
//! The bounds assume no model of the tensor core, only that it keeps 23 bits of each term.

use half::bf16;
use neuroshard_kernels::ops::attention::Extents;

use crate::case::{Bits, paint, smooth};

/// The relative error of a rounding to bf16.
const BF16: f64 = 1.0 / 256.0;
/// The error that each term adds to a sum, relative to the sum of all absolute values.
const TERM: f64 = 1.0 / (1 << 22) as f64;
/// The relative error of a probability or of `lse` from its f32 scores and from `exp2`.
const SOFTMAX: f64 = 1.0 / (1 << 13) as f64;
/// Covers underflows.
const TINY: f64 = 1e-36;

/// An exact sum, and a bound on the error of the computed one.
#[derive(Clone, Copy, Default)]
struct Sum {
    exact: f64,
    error: f64,
}

impl Sum {
    /// Adds a term that the kernel knows to within `error`.
    fn add(&mut self, term: f64, error: f64) {
        self.exact += term;
        self.error += error;
    }

    /// The same sum after its rounding to bf16.
    fn rounded(self) -> Self {
        Self { error: self.error + BF16 * (self.exact.abs() + self.error), ..self }
    }
}

fn assert_within(what: &str, (name, got): &(&str, Vec<u32>), want: &[Sum]) {
    assert_eq!(got.len(), want.len(), "{what}: {name}");
    for (i, (got, Sum { exact, error })) in widened(got).into_iter().zip(want).enumerate() {
        let is_close = (got - exact).abs() <= error + TINY;
        assert!(is_close, "{what}: {name}[{i}]: {got:e} and {exact:e} differ by over {error:e}");
    }
}

fn widened(bits: &[u32]) -> Vec<f64> {
    bits.iter().map(|&bits| f32::from_bits(bits).into()).collect()
}

/// The values as a bf16 tensor holds them.
fn stored(values: &[f32]) -> Vec<f64> {
    values.iter().map(|&x| bf16::from_f32(x).to_f64()).collect()
}

/// Checks the results of `matmul::run_matmuls`.
pub fn assert_matmuls(
    what: &str,
    [n, i, o]: [usize; 3],
    numbers: fn(usize, usize) -> Vec<f32>,
    got: &Bits,
) {
    let inp = stored(&numbers(n * i, 1009));
    let weight = stored(&numbers(o * i, 997));
    let dout = stored(&numbers(n * o, 613));
    let out = product([n, o, i], |r, c, k| inp[r * i + k] * weight[c * i + k]);
    let dinp = product([n, i, o], |r, c, k| dout[r * o + k] * weight[k * i + c]);
    let mut dweight = product([o, i, n], |r, c, k| dout[k * o + r] * inp[k * i + c]);
    assert_within(what, &got[0], &Vec::from_iter(out.into_iter().map(Sum::rounded)));
    assert_within(what, &got[1], &Vec::from_iter(dinp.into_iter().map(Sum::rounded)));
    assert_within(what, &got[2], &dweight);
    for (sum, old) in dweight.iter_mut().zip(paint(o * i, 101)) {
        let old = f64::from(old);
        sum.add(old, TERM * (old.abs() + sum.exact.abs()));
    }
    assert_within(what, &got[3], &dweight);
}

/// For each row and column, the sum of `term(row, column, k)`.
fn product(
    [rows, columns, depth]: [usize; 3],
    term: impl Fn(usize, usize, usize) -> f64,
) -> Vec<Sum> {
    let mut sums = vec![Sum::default(); rows * columns];
    for (at, sum) in sums.iter_mut().enumerate() {
        for k in 0..depth {
            let term = term(at / columns, at % columns, k);
            sum.add(term, depth as f64 * TERM * term.abs());
        }
    }
    sums
}

/// Checks the results of `attention::run_attention`. Like the kernels, the backward pass takes the
/// computed `out` as its input.
pub fn assert_attention(what: &str, e: Extents, qkv: &[f32], got: &Bits) {
    let qkv = stored(qkv);
    let computed_out = widened(&got[0].1);
    let dout = stored(&smooth(computed_out.len(), 613));
    let mut out = vec![Sum::default(); dout.len()];
    let mut lse = vec![Sum::default(); e.rows() * e.heads];
    let mut dqkv = vec![Sum::default(); qkv.len()];
    let d = e.head_dim;
    let scale = 1.0 / (d as f64).sqrt();
    // A probability is rounded to bf16 before it enters a matmul, and so is a score's gradient.
    let relative = BF16 + SOFTMAX + (e.seq_len * e.heads) as f64 * TERM;
    let dot = |a: &[f64], b: &[f64]| (0..d).map(|i| a[i] * b[i]).sum::<f64>();
    let dot_abs = |a: &[f64], b: &[f64]| (0..d).map(|i| (a[i] * b[i]).abs()).sum::<f64>();
    for (row, head) in (0..e.rows()).flat_map(|row| (0..e.heads).map(move |head| (row, head))) {
        let t = row % e.seq_len;
        let q = row * e.qkv_width() + head * d;
        let o = (row * e.heads + head) * d;
        let kv_head = head / (e.heads / e.kv_heads);
        let key = |j: usize| (row - t + j) * e.qkv_width() + (e.heads + kv_head) * d;
        let scores = Vec::from_iter((0..=t).map(|j| dot(&qkv[q..], &qkv[key(j)..]) * scale));
        let total: f64 = scores.iter().map(|score| score.exp()).sum();
        lse[(row - t) * e.heads + head * e.seq_len + t].add(total.log2(), SOFTMAX);
        let delta = dot(&dout[o..], &computed_out[o..]);
        let delta_abs = dot_abs(&dout[o..], &computed_out[o..]);
        for (j, score) in scores.iter().enumerate() {
            let k = key(j);
            let v = k + e.kv_heads * d;
            let p = score.exp() / total;
            let ds = p * (dot(&dout[o..], &qkv[v..]) - delta) * scale;
            let cancelled = p * (dot_abs(&dout[o..], &qkv[v..]) + delta_abs) * scale;
            let ds_error = relative * ds.abs() + d as f64 * TERM * cancelled;
            for i in 0..d {
                out[o + i].add(p * qkv[v + i], relative * p * qkv[v + i].abs());
                dqkv[v + i].add(p * dout[o + i], relative * p * dout[o + i].abs());
                dqkv[q + i].add(ds * qkv[k + i], ds_error * qkv[k + i].abs());
                dqkv[k + i].add(ds * qkv[q + i], ds_error * qkv[q + i].abs());
            }
        }
    }
    assert_within(what, &got[0], &Vec::from_iter(out.into_iter().map(Sum::rounded)));
    assert_within(what, &got[1], &lse);
    assert_within(what, &got[2], &Vec::from_iter(dqkv.into_iter().map(Sum::rounded)));
}
