//! BLAKE3 subtrees and checksums. These only read memory.

use crate::ops::Profile;
use crate::ops::digest::*;
use crate::tensor::DType;

use super::case::{read, read_written};
use super::{Case, Selection};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    // Only master weights and moments are hashed, and they are f32 in every profile.
    let model_extents = |width| vec![("", [selection.tokens * width])];
    let shapes = selection.extents(|dims| model_extents(dims.width)).into_iter();
    let all = |n| {
        [
            subtrees_case(n),
            checksum_case("checksum", DType::F32, false, n),
            checksum_case("checksum_rounded", DType::F32, true, n),
            checksum_case("checksum_bf16", DType::Bf16, false, n),
        ]
    };
    shapes.flat_map(|(place, [n])| all(n).map(|it| it.with_place(place.clone()))).collect()
}

fn checksum_case(name: &'static str, dtype: DType, as_bf16: bool, n: usize) -> Case {
    let tensors = [read_written(DType::U32, &[2]), read(dtype, &[n])];
    Case::new("digest", name, Profile::F32, &[n], tensors, move |k, [sum, inp]| {
        add_checksum(k, Checksum { sum: sum.view_mut(), inp: inp.view(), as_bf16 })
    })
}

/// A tensor of `n` elements, extended to whole subtrees.
pub fn subtrees_case(n: usize) -> Case {
    let count = (n * size_of::<f32>()).div_ceil(SUBTREE_BYTES);
    let shape = [count * SUBTREE_BYTES / size_of::<f32>()];
    let tensors = vec![read(DType::F32, &shape)];
    Case::with_host_result("digest", "subtrees", Profile::F32, &shape, tensors, move |k, t| {
        let mut values = vec![[0; 32]; count];
        let key = std::array::from_fn(|i| i as u8 * 7);
        let offset = 5 * SUBTREE_BYTES as u64;
        subtrees(k, Subtrees { values: &mut values, inp: t[0].view(), key: &key, offset })?;
        Ok(values.into_flattened())
    })
}
