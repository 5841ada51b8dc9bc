//! BLAKE3 subtrees. This only reads memory.

use super::case::read;
use super::{Case, Selection};
use crate::ops::Precision;
use crate::ops::digest::*;
use crate::tensor::DType;

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    // Only master weights and moments are hashed, and they are f32 in every profile.
    let model_extents = |width| vec![("", [selection.tokens * width])];
    let shapes = selection.extents(|dims| model_extents(dims.width)).into_iter();
    shapes.map(|(place, [n])| case(n).with_place(place)).collect()
}

/// A tensor of `n` elements, extended to whole subtrees.
fn case(n: usize) -> Case {
    let count = (n * size_of::<f32>()).div_ceil(SUBTREE_BYTES);
    let shape = [count * SUBTREE_BYTES / size_of::<f32>()];
    let tensors = [read(DType::F32, &shape)];
    Case::new("digest", "subtrees", Precision::F32, &shape, tensors, move |k, [inp]| {
        let (mut values, key) = (vec![[0; 32]; count], [7; 32]);
        subtrees(k, Subtrees { values: &mut values, inp: inp.view(), key: &key, offset: 0 })
    })
}
