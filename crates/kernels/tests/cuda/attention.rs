//! Attention in `bf16`, the KV cache, and decoding.

use std::ops::Range;

use neuroshard_kernels::cases::attention::{decode_case, documents_case, forward_case};
use neuroshard_kernels::ops::attention::Extents;
use neuroshard_kernels::ops::{Profile, attention};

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
            let run = || run_attention(&Device(cuda), Profile::Bf16, extents, &qkv);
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

/// The forward pass, and the backward pass from `smooth(count, 613)`.
pub fn run_attention(
    device: &Device<'_>,
    precision: Profile,
    extents: Extents,
    qkv: &[f32],
) -> Bits {
    let lengths = vec![extents.seq_len; extents.sequences];
    let dout = smooth(extents.rows() * extents.heads * extents.head_dim, 613);
    device.run(&documents_case(extents, precision, &lengths), &[qkv, &dout])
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
    let together = |device: &Device<'_>| {
        device.run(&documents_case(e, Profile::Bf16, &DOCUMENTS), &[&qkv, &dout])
    };
    let separately = |device: &Device<'_>| {
        let mut all: Bits = vec![("out", vec![]), ("lse", vec![]), ("dqkv", vec![])];
        for rows in attention::document_rows(&DOCUMENTS) {
            let own = [(&qkv, widths[0]), (&dout, widths[1])]
                .map(|(all, width)| &all[rows.start * width..rows.end * width]);
            let length = rows.len();
            let bits =
                device.run(&documents_case(e.single(length), Profile::Bf16, &[length]), &own);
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
        same(&format!("decoding {e:?}"), |device| decode(device, Profile::Grid, e));
    }
}

#[test]
fn bf16_decoding_matches_forward_bitwise() {
    each_device(|cuda, name| {
        let device = Device(cuda);
        for (heads, kv_heads, head_dim) in [(4, 2, 32), (1, 1, 64), (1, 1, 128)] {
            let e = Extents { sequences: 1, seq_len: 133, heads, kv_heads, head_dim };
            let forward = forward_case([1, e.seq_len, heads, kv_heads, head_dim], Profile::Bf16);
            let (_, out) = &device.run(&forward, &[&inputs(e)])[0];
            let want = rows_at(out, heads * head_dim, STEPS.as_flattened());
            let got = decode(&device, Profile::Bf16, e);
            assert_same(&format!("{name}: decoding {e:?}"), &vec![("out", want)], &got);
        }
    });
}

/// The positions that two sequences decode together: chunks that cross a tile of queries and one of
/// keys, and single tokens, one of which replaces a part of its cache.
const STEPS: [[Range<usize>; 2]; 2] = [[0..126, 0..7], [126..133, 4..5]];

/// Decodes [`inputs`] in [`STEPS`].
fn decode(device: &Device<'_>, precision: Profile, e: Extents) -> Bits {
    let qkv = rows_at(&inputs(e), e.qkv_width(), STEPS.as_flattened());
    device.run(&decode_case(e, precision, &STEPS), &[&qkv])
}

fn rows_at<T: Copy>(matrix: &[T], width: usize, rows: &[Range<usize>]) -> Vec<T> {
    rows.iter().flat_map(|rows| &matrix[rows.start * width..rows.end * width]).copied().collect()
}
