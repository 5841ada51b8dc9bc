//! The self-test's cases for document masking, in which the kernels read a table of documents.

use neuroshard_kernels::ops::attention::{self, Extents};
use neuroshard_kernels::ops::{Precision, rope};
use neuroshard_kernels::tensor::DType;
use neuroshard_train::bench::Case;

use super::cases::numbers;

/// Both passes of attention, in each profile of GPUs.
pub fn cases() -> [Case; 2] {
    [Precision::Bf16, Precision::Grid].map(|it| case(it).with_reference(|| case(Precision::F32)))
}

/// RoPE with positions that restart in each document.
pub fn rope_case() -> Case {
    let x = numbers(DType::Bf16, &[ROWS, HEAD_DIM]);
    let table = numbers(DType::F32, &[ROWS, HEAD_DIM / 2]);
    let tensors = [x, table.clone(), table];
    Case::new("rope", "documents", Precision::Bf16, &SHAPE, tensors, |k, [x, cos, sin]| {
        let args = rope::Rotate {
            x: x.view_mut(),
            cos: cos.view(),
            sin: sin.view(),
            heads: 1,
            positions: &LENGTHS.map(|length| 0..length),
            direction: rope::Direction::Forward,
        };
        rope::rotate(k, args)
    })
}

/// `lse` is not compared, because its unit depends on the profile.
fn case(precision: Precision) -> Case {
    let [sequences, seq_len, heads, kv_heads, head_dim] = SHAPE;
    let extents = Extents { sequences, seq_len, heads, kv_heads, head_dim };
    let dtype = precision.activation_dtype();
    let tensors = [1, 3, 1, 3].map(|heads| numbers(dtype, &[ROWS, heads * HEAD_DIM]));
    Case::new("attention", "documents", precision, &SHAPE, tensors, move |k, tensors| {
        let [out, dqkv, dout, qkv] = tensors;
        let qkv = qkv.view();
        let mut lse = k.zeros(DType::F32, &[sequences, heads, seq_len])?;
        let args = attention::Forward {
            out: out.view_mut(),
            lse: lse.view_mut(),
            qkv,
            extents,
            precision,
        };
        attention::forward_varlen(k, args, &LENGTHS)?;
        let args = attention::Backward {
            dqkv: dqkv.view_mut(),
            dout: dout.view(),
            out: out.view(),
            lse: lse.view(),
            qkv,
            extents,
            precision,
        };
        attention::backward_varlen(k, args, &LENGTHS)
    })
}

/// The second document begins at an odd row.
const LENGTHS: [usize; 2] = [5, 18];
const ROWS: usize = LENGTHS[0] + LENGTHS[1];
const HEAD_DIM: usize = 64;
const SHAPE: [usize; 5] = [1, ROWS, 1, 1, HEAD_DIM];
