//! Attention in `bf16`, the KV cache, and decoding.

use neuroshard_kernels::ops::attention::Extents;
use neuroshard_kernels::ops::{Precision, attention};
use neuroshard_kernels::tensor::{DType, Tensor};

use crate::case::{Bits, Device, assert_same, same, smooth};
use crate::{each_device, reference};

/// Sequences, tokens, query heads, key/value heads, head width.
const SHAPES: &[[usize; 5]] = &[
    [1, 1, 1, 1, 32],   // one
    [2, 17, 3, 1, 32],  // groups of three heads, an incomplete block of queries
    [1, 64, 2, 2, 64],  // a block of queries
    [1, 130, 2, 1, 32], // two keys more than a tile; three tiles of queries
    [1, 70, 1, 1, 128], // the widest heads
];

#[test]
fn tensor_core_attention_repeats_and_is_close_to_f64() {
    each_device(|cuda, name| {
        for &[sequences, seq_len, heads, kv_heads, head_dim] in SHAPES {
            let extents = Extents { sequences, seq_len, heads, kv_heads, head_dim };
            let what = format!("{name}: attention {extents:?}");
            let qkv = inputs(extents);
            let run = || run_attention(&Device(cuda), Precision::Bf16, extents, &qkv);
            let got = run();
            reference::assert_attention(&what, extents, &qkv, &got);
            assert_same(&what, &got, &run());
        }
    });
}

/// Queries, keys and values whose scores are far enough apart for their order to matter.
pub fn inputs(extents: Extents) -> Vec<f32> {
    smooth(extents.rows() * extents.qkv_width(), 1009).iter().map(|x| x * 3.0).collect()
}

/// `out` and `lse` of the forward pass.
fn forward(device: &Device<'_>, precision: Precision, e: Extents, qkv: &[f32]) -> [Tensor; 2] {
    let qkv = device.put(DType::Bf16, &[e.rows(), e.qkv_width()], qkv);
    let mut out = device.nans(DType::Bf16, &[e.rows(), e.heads * e.head_dim]);
    let mut lse = device.nans(DType::F32, &[e.sequences, e.heads, e.seq_len]);
    let args = attention::Forward {
        out: out.view_mut(),
        lse: lse.view_mut(),
        qkv: qkv.view(),
        extents: e,
        precision,
    };
    attention::forward(device.0, args).unwrap();
    [out, lse]
}

/// The forward pass, and the backward pass from `smooth(count, 613)`.
pub fn run_attention(
    device: &Device<'_>,
    precision: Precision,
    extents: Extents,
    qkv: &[f32],
) -> Bits {
    let n = extents.rows();
    let width = extents.heads * extents.head_dim;
    let row = extents.qkv_width();
    let t = DType::Bf16;
    let [out, lse] = forward(device, precision, extents, qkv);
    let qkv = device.put(t, &[n, row], qkv);
    let dout = device.put(t, &[n, width], &smooth(n * width, 613));
    let mut dqkv = device.nans(t, &[n, row]);
    let args = attention::Backward {
        dqkv: dqkv.view_mut(),
        dout: dout.view(),
        out: out.view(),
        lse: lse.view(),
        qkv: qkv.view(),
        extents,
        precision,
    };
    attention::backward(device.0, args).unwrap();
    vec![("out", device.bits(&out)), ("lse", device.bits(&lse)), ("dqkv", device.bits(&dqkv))]
}

#[test]
fn cache_append_matches_cpu() {
    // No token; a row with only keys and values; odd rows; a row with more elements than threads.
    for [n, row, width] in [[0, 8, 4], [1, 6, 6], [5, 9, 3], [3, 903, 602]] {
        let t = DType::Bf16;
        same(&format!("appending {n} rows, {width} of {row}"), |device| {
            let qkv = device.put(t, &[n, row], &smooth(n * row, 1009));
            let mut cache = device.nans(t, &[n + 2, width]);
            let rows = cache.view_mut().rows(1..n + 1);
            attention::append(device.0, attention::Append { cache: rows, qkv: qkv.view() })
                .unwrap();
            vec![("cache", device.bits(&cache))]
        });
    }
}

#[test]
fn grid_decoding_matches_cpu() {
    for head_dim in [20, 128] {
        let extents =
            Extents { sequences: 1, seq_len: CACHED + NEW, heads: 6, kv_heads: 2, head_dim };
        same(&format!("decoding {extents:?}"), |device| decode(device, Precision::Grid, extents));
    }
}

#[test]
fn bf16_decoding_matches_forward_bitwise() {
    each_device(|cuda, name| {
        let device = Device(cuda);
        for head_dim in [32, 64, 128] {
            let seq_len = CACHED + NEW;
            let extents = Extents { sequences: 1, seq_len, heads: 2, kv_heads: 1, head_dim };
            let [out, _] = forward(&device, Precision::Bf16, extents, &inputs(extents));
            let mut bits = device.bits(&out);
            bits.drain(..CACHED * extents.heads * head_dim);
            let got = decode(&device, Precision::Bf16, extents);
            assert_same(&format!("{name}: decoding {extents:?}"), &vec![("out", bits)], &got);
        }
    });
}

/// Tokens in the cache, which are more than a tile of keys, and tokens that are decoded.
const CACHED: usize = 130;
const NEW: usize = 3;

/// Decodes the last [`NEW`] tokens of [`inputs`].
fn decode(device: &Device<'_>, precision: Precision, all: Extents) -> Bits {
    let qkv = device.put(DType::Bf16, &[all.seq_len, all.qkv_width()], &inputs(all));
    // Rows of later positions must not be read.
    let mut cache = device.nans(DType::Bf16, &[all.seq_len + 2, 2 * all.kv_heads * all.head_dim]);
    let args = attention::Append { cache: cache.view_mut().rows(0..all.seq_len), qkv: qkv.view() };
    attention::append(device.0, args).unwrap();
    let mut out = device.nans(DType::Bf16, &[NEW, all.heads * all.head_dim]);
    let args = attention::Decode {
        out: out.view_mut(),
        qkv: qkv.view().rows(CACHED..all.seq_len),
        cache: cache.view(),
        first_position: CACHED,
        extents: all.single(NEW),
        precision,
    };
    attention::decode(device.0, args).unwrap();
    vec![("out", device.bits(&out))]
}
