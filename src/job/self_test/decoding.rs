//! The self-test's cases for the KV cache.

use neuroshard_kernels::ops::Precision;
use neuroshard_kernels::ops::attention::{self, Append, Decode, Extents};
use neuroshard_train::bench::Case;

use super::cases::numbers;

/// Every decoding kernel, with one new token or several.
pub fn cases() -> Vec<Case> {
    let all = [
        (Precision::Bf16, 3, 32),
        (Precision::Bf16, 1, 64),
        (Precision::Bf16, 3, 128),
        (Precision::Grid, 3, 48),
        (Precision::Grid, 1, 128),
    ];
    let with_reference = |(precision, tokens, head_dim)| {
        case(precision, tokens, head_dim).with_reference(|| case(Precision::F32, tokens, head_dim))
    };
    all.into_iter().map(with_reference).collect()
}

/// Appends `tokens` to a cache, and attends to it.
fn case(precision: Precision, tokens: usize, head_dim: usize) -> Case {
    let extents = Extents { sequences: 1, seq_len: tokens, heads: 2, kv_heads: 1, head_dim };
    let end = CACHED + tokens;
    let shapes = [[tokens, 2 * head_dim], [tokens, 4 * head_dim], [end + 1, 2 * head_dim]];
    let tensors = shapes.map(|shape| numbers(precision.activation_dtype(), &shape));
    let shape = [1, tokens, 2, 1, head_dim];
    Case::new("attention", "decode", precision, &shape, tensors, move |k, [out, qkv, cache]| {
        let qkv = qkv.view();
        attention::append(k, Append { cache: cache.view_mut().rows(CACHED..end), qkv })?;
        let out = out.view_mut();
        let cache = cache.view();
        attention::decode(k, Decode { out, qkv, cache, first_position: CACHED, extents, precision })
    })
}

/// Tokens in the cache: more than one tile of keys.
const CACHED: usize = 131;
