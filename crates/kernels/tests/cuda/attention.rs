//! Attention in all profiles.

use neuroshard_kernels::ops::attention::Extents;
use neuroshard_kernels::ops::{Precision, attention};
use neuroshard_kernels::tensor::DType;

use crate::case::{Bits, Device, Profile, same, smooth};

/// Sequences, tokens, query heads, key/value heads, head width.
const PLAIN: &[[usize; 5]] = &[[1, 1, 1, 1, 2], [2, 5, 3, 1, 6], [1, 131, 2, 2, 10]];
const TENSOR_CORES: &[[usize; 5]] = &[
    [1, 1, 1, 1, 32],   // one
    [2, 17, 3, 1, 32],  // groups of three heads, an incomplete block of queries
    [1, 64, 2, 2, 64],  // a block of queries
    [1, 130, 2, 1, 32], // two keys more than a tile; three tiles of queries
    [1, 70, 1, 1, 128], // the widest heads
];

#[test]
fn plain_attention_matches_cpu() {
    for profile in [Profile::F32, Profile::Bf16] {
        for &extents in PLAIN {
            check(profile, extents);
        }
    }
}

#[test]
fn tensor_core_attention_matches_cpu() {
    for &e in TENSOR_CORES {
        check(Profile::Tc, e);
    }
}

fn check(profile: Profile, [sequences, seq_len, heads, kv_heads, head_dim]: [usize; 5]) {
    let extents = Extents { sequences, seq_len, heads, kv_heads, head_dim };
    let qkv: Vec<_> =
        smooth(extents.rows() * extents.qkv_width(), 1009).iter().map(|x| x * 3.0).collect();
    same(&format!("attention {profile:?} {extents:?}"), |device| {
        run_attention(device, device.precision(profile), extents, &qkv)
    });
}

/// The forward and the backward pass.
pub fn run_attention(
    device: &Device<'_>,
    precision: Precision,
    extents: Extents,
    qkv: &[f32],
) -> Bits {
    let Extents { sequences, seq_len, heads, head_dim, .. } = extents;
    let n = extents.rows();
    let width = heads * head_dim;
    let row = extents.qkv_width();
    let t = precision.activation_dtype();
    let qkv = device.put(t, &[n, row], qkv);
    let dout = device.put(t, &[n, width], &smooth(n * width, 613));
    let mut out = device.nans(t, &[n, width]);
    let mut lse = device.nans(DType::F32, &[sequences, heads, seq_len]);
    let args = attention::Forward {
        out: out.view_mut(),
        lse: lse.view_mut(),
        qkv: qkv.view(),
        extents,
        precision,
    };
    attention::forward(device.0, args).unwrap();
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
        for t in [DType::F32, DType::Bf16] {
            same(&format!("appending {n} rows, {width} of {row} {t:?}"), |device| {
                let qkv = device.put(t, &[n, row], &smooth(n * row, 1009));
                let mut cache = device.nans(t, &[n + 2, width]);
                let rows = cache.view_mut().rows(1..n + 1);
                attention::append(device.0, attention::Append { cache: rows, qkv: qkv.view() })
                    .unwrap();
                vec![("cache", device.bits(&cache))]
            });
        }
    }
}

#[test]
fn decoding_matches_cpu() {
    let grid = [20, 128].map(|head_dim| (Profile::Grid, head_dim));
    let tc = [32, 64, 128].map(|head_dim| (Profile::Tc, head_dim));
    for (profile, head_dim) in
        [(Profile::F32, 32), (Profile::Bf16, 32)].into_iter().chain(tc).chain(grid)
    {
        let first_position = 130;
        let new = 3;
        let heads = 6;
        let kv_heads = 2;
        let extents = Extents { sequences: 1, seq_len: new, heads, kv_heads, head_dim };
        let row = extents.qkv_width();
        let kv = 2 * kv_heads * head_dim;
        same(&format!("decoding {profile:?} {extents:?}"), |device| {
            let precision = device.precision(profile);
            let t = precision.activation_dtype();
            let qkv = device.put(t, &[new, row], &smooth(new * row, 1009));
            let positions = first_position + new + 2;
            let mut cache = device.put(t, &[positions, kv], &smooth(positions * kv, 997));
            let args = attention::Append {
                cache: cache.view_mut().rows(first_position..first_position + new),
                qkv: qkv.view(),
            };
            attention::append(device.0, args).unwrap();
            let mut out = device.nans(t, &[new, heads * head_dim]);
            let args = attention::Decode {
                out: out.view_mut(),
                qkv: qkv.view(),
                cache: cache.view(),
                first_position,
                extents,
                precision,
            };
            attention::decode(device.0, args).unwrap();
            vec![("cache", device.bits(&cache)), ("out", device.bits(&out))]
        });
    }
}
