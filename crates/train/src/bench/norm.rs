//! The sum of squares of all tensors of a model. This only reads memory.

use super::case::read;
use super::{Case, Selection, adamw};
use crate::ops::Precision;
use crate::ops::norm::{block_count, block_sums};
use crate::tensor::{DType, Tensor};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    // Gradients are f32 in every profile.
    let mut cases = Vec::new();
    for (place, counts) in adamw::tensors(selection) {
        let all: usize = counts.iter().sum();
        let sums: usize = counts.iter().map(|&n| block_count(n)).sum();
        let tensors = counts.iter().map(|&n| read(DType::F32, &[n])).collect();
        let case = Case::with_tensors(
            "norm",
            "block_sums",
            Precision::F32,
            &[all],
            tensors,
            move |k, tensors| {
                let views: Vec<_> = tensors.iter().map(Tensor::view).collect();
                block_sums(k, &mut vec![0.0; sums], &views)
            },
        );
        cases.push(case.flops(2 * all).with_place(place));
    }
    cases
}
