//! The sum of squares of all tensors of a model. This only reads memory.

use crate::ops::norm::{block_count, block_sums};
use crate::ops::{Kernels, Profile};
use crate::tensor::{DType, Tensor};

use super::case::read;
use super::{Case, Selection, adamw};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let lists = adamw::tensors(selection).into_iter();
    lists.map(|(place, counts)| case(&counts).with_place(place)).collect()
}

/// The block sums of tensors with these `counts` of elements. Gradients are f32 in every profile.
pub fn case(counts: &[usize]) -> Case {
    let all: usize = counts.iter().sum();
    let blocks: usize = counts.iter().map(|&n| block_count(n)).sum();
    let tensors = counts.iter().map(|&n| read(DType::F32, &[n])).collect();
    let call = move |k: &dyn Kernels, tensors: &mut [Tensor]| {
        let views: Vec<_> = tensors.iter().map(Tensor::view).collect();
        let mut sums = vec![f32::NAN; blocks];
        block_sums(k, &mut sums, &views)?;
        Ok(bytemuck::cast_slice(&sums).to_vec())
    };
    Case::with_host_result("norm", "block_sums", Profile::F32, &[all], tensors, call).flops(2 * all)
}
