//! The self-test's cases for the KV cache.

use neuroshard_kernels::ops::Precision;
use neuroshard_kernels::ops::attention::{self, CachedSequence, Decode};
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

/// Fills a cache, and then decodes `tokens` more. The cache is not compared, because its layout
/// depends on the device.
fn case(precision: Precision, tokens: usize, head_dim: usize) -> Case {
    let end = CACHED + tokens;
    let dtype = precision.activation_dtype();
    let tensors = [2, 4].map(|heads| numbers(dtype, &[end, heads * head_dim]));
    let shape = [1, tokens, 2, 1, head_dim];
    Case::new("attention", "decode", precision, &shape, tensors, move |k, [out, qkv]| {
        let caches = &mut [k.zeros(dtype, &attention::cache_shape(end, 1, head_dim, precision))?];
        for positions in [0..CACHED, CACHED..end] {
            let args = Decode {
                out: out.view_mut().rows(positions.clone()),
                qkv: qkv.view().rows(positions.clone()),
                sequences: vec![CachedSequence { caches, positions }],
                layer: 0,
                heads: 2,
                kv_heads: 1,
                head_dim,
                precision,
            };
            attention::decode(k, args)?;
        }
        Ok(())
    })
}

/// Tokens in the cache: more than one tile of keys.
const CACHED: usize = 131;
