//! Attention in `bf16`, the KV cache, and decoding.

use std::ops::Range;

use neuroshard_kernels::ops::attention::{CachedSequence, Extents};
use neuroshard_kernels::ops::{Precision, attention};
use neuroshard_kernels::tensor::{DType, Tensor};

use crate::case::{Bits, Device, assert_same, same, smooth};
use crate::{each_device, reference, warp_groups};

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

/// `out` and `lse` of the forward pass, for documents of these `lengths`.
fn forward(
    device: &Device<'_>,
    precision: Precision,
    e: Extents,
    lengths: &[usize],
    qkv: &[f32],
) -> [Tensor; 2] {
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
    attention::forward_varlen(device.0, args, lengths).unwrap();
    [out, lse]
}

/// The forward pass, and the backward pass from `smooth(count, 613)`.
pub fn run_attention(
    device: &Device<'_>,
    precision: Precision,
    extents: Extents,
    qkv: &[f32],
) -> Bits {
    let lengths = vec![extents.seq_len; extents.sequences];
    let dout = smooth(extents.rows() * extents.heads * extents.head_dim, 613);
    run_documents(device, precision, extents, &lengths, [qkv, &dout])
}

/// Both passes, for documents of these `lengths`.
pub fn run_documents(
    device: &Device<'_>,
    precision: Precision,
    extents: Extents,
    lengths: &[usize],
    [qkv, dout]: [&[f32]; 2],
) -> Bits {
    let n = extents.rows();
    let width = extents.heads * extents.head_dim;
    let row = extents.qkv_width();
    let t = DType::Bf16;
    let [out, lse] = forward(device, precision, extents, lengths, qkv);
    let qkv = device.put(t, &[n, row], qkv);
    let dout = device.put(t, &[n, width], dout);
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
    attention::backward_varlen(device.0, args, lengths).unwrap();
    vec![("out", device.bits(&out)), ("lse", device.bits(&lse)), ("dqkv", device.bits(&dqkv))]
}

/// The documents of 208 tokens: odd lengths, a single token, and more than a tile.
/// Their five tiles are padded to six.
pub const DOCUMENTS: [usize; 4] = [5, 131, 1, 71];

#[test]
fn bf16_documents_match_separate_sequences_bitwise() {
    let e = Extents { sequences: 1, seq_len: 208, heads: 2, kv_heads: 1, head_dim: 64 };
    let widths = [e.qkv_width(), e.heads * e.head_dim];
    let qkv = inputs(e);
    let dout = smooth(e.rows() * widths[1], 613);
    let together =
        |device: &Device<'_>| run_documents(device, Precision::Bf16, e, &DOCUMENTS, [&qkv, &dout]);
    let separately = |device: &Device<'_>| {
        let mut all: Bits = vec![("out", vec![]), ("lse", vec![]), ("dqkv", vec![])];
        for rows in attention::document_rows(&DOCUMENTS) {
            let own = [(&qkv, widths[0]), (&dout, widths[1])]
                .map(|(all, width)| &all[rows.start * width..rows.end * width]);
            let length = rows.len();
            let bits = run_documents(device, Precision::Bf16, e.single(length), &[length], own);
            all.iter_mut().zip(bits).for_each(|((_, all), (_, bits))| all.extend(bits));
        }
        all
    };
    each_device(|cuda, name| {
        assert_same(name, &separately(&Device(cuda)), &together(&Device(cuda)));
    });
    let Some((cuda, launched)) = warp_groups::open() else { return };
    let got = together(&Device(&cuda));
    assert!(launched.lock().unwrap().contains(&"attention_backward_keys_wgmma_64"));
    assert_same("wgmma", &separately(&Device(&cuda)), &got);
}

#[test]
fn grid_decoding_matches_cpu() {
    for (heads, kv_heads, head_dim) in [(4, 2, 20), (1, 1, 128), (1, 1, 72)] {
        let e = Extents { sequences: 1, seq_len: 133, heads, kv_heads, head_dim };
        same(&format!("decoding {e:?}"), |device| decode(device, Precision::Grid, e));
    }
}

#[test]
fn bf16_decoding_matches_forward_bitwise() {
    each_device(|cuda, name| {
        let device = Device(cuda);
        for (heads, kv_heads, head_dim) in [(4, 2, 32), (1, 1, 64), (1, 1, 128)] {
            let e = Extents { sequences: 1, seq_len: 133, heads, kv_heads, head_dim };
            let [out, _] = forward(&device, Precision::Bf16, e, &[e.seq_len], &inputs(e));
            let want = rows_at(&device.bits(&out), heads * head_dim, STEPS.as_flattened());
            let got = decode(&device, Precision::Bf16, e);
            assert_same(&format!("{name}: decoding {e:?}"), &vec![("out", want)], &got);
        }
    });
}

/// The positions that two sequences decode together: chunks that cross a tile of queries and one of
/// keys, and single tokens, one of which replaces a part of its cache.
const STEPS: [[Range<usize>; 2]; 2] = [[0..126, 0..7], [126..133, 4..5]];

/// Decodes [`inputs`] in [`STEPS`], with the caches of the second of two layers.
fn decode(device: &Device<'_>, precision: Precision, e: Extents) -> Bits {
    let shape = attention::cache_shape(e.seq_len, e.kv_heads, e.head_dim, precision);
    // Rows of later positions must not be read.
    let mut caches = [(); 2].map(|()| [[0, 0], shape].map(|it| device.nans(DType::Bf16, &it)));
    let mut bits = Vec::new();
    for step in STEPS {
        let rows = step.iter().map(Range::len).sum();
        let qkv = rows_at(&inputs(e), e.qkv_width(), &step);
        let qkv = device.put(DType::Bf16, &[rows, e.qkv_width()], &qkv);
        let mut out = device.nans(DType::Bf16, &[rows, e.heads * e.head_dim]);
        let sequences = caches.iter_mut().zip(step);
        let sequences = sequences.map(|(caches, positions)| CachedSequence { caches, positions });
        let args = attention::Decode {
            out: out.view_mut(),
            qkv: qkv.view(),
            sequences: sequences.collect(),
            layer: 1,
            heads: e.heads,
            kv_heads: e.kv_heads,
            head_dim: e.head_dim,
            precision,
        };
        attention::decode(device.0, args).unwrap();
        bits.extend(device.bits(&out));
    }
    vec![("out", bits)]
}

fn rows_at<T: Copy>(matrix: &[T], width: usize, rows: &[Range<usize>]) -> Vec<T> {
    rows.iter().flat_map(|rows| &matrix[rows.start * width..rows.end * width]).copied().collect()
}
