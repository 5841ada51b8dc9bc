//! BLAKE3 subtrees and checksums. These only read memory.

use neuroshard_kernels::ops::Precision;
use neuroshard_kernels::ops::digest::*;
use neuroshard_kernels::tensor::DType;

use super::case::{read, read_written};
use super::{Case, Selection};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    // Only master weights and moments are hashed, and they are f32 in every profile.
    let model_extents = |width| vec![("", [selection.tokens * width])];
    let shapes = selection.extents(|dims| model_extents(dims.width)).into_iter();
    let all = |n| {
        [
            case(n),
            checksum_case("checksum", DType::F32, false, n),
            checksum_case("checksum_rounded", DType::F32, true, n),
            checksum_case("checksum_bf16", DType::Bf16, false, n),
        ]
    };
    shapes.flat_map(|(place, [n])| all(n).map(|it| it.with_place(place.clone()))).collect()
}

fn checksum_case(name: &'static str, dtype: DType, as_bf16: bool, n: usize) -> Case {
    let tensors = [read_written(DType::U32, &[2]), read(dtype, &[n])];
    Case::new("digest", name, Precision::F32, &[n], tensors, move |k, [sum, inp]| {
        add_checksum(k, Checksum { sum: sum.view_mut(), inp: inp.view(), as_bf16 })
    })
}

/// A tensor of `n` elements, extended to whole subtrees.
fn case(n: usize) -> Case {
    let count = (n * size_of::<f32>()).div_ceil(SUBTREE_BYTES);
    let shape = [count * SUBTREE_BYTES / size_of::<f32>()];
    let tensors = [read(DType::F32, &shape)];
    Case::new("digest", "subtrees", Precision::F32, &shape, tensors, move |k, [inp]| {
        let mut values = vec![[0; 32]; count];
        let key = [7; 32];
        subtrees(k, Subtrees { values: &mut values, inp: inp.view(), key: &key, offset: 0 })
    })
}
