//! Both passes of a codec, with their transfers to and from the host.

use neuroshard_kernels::ops::Precision;
use neuroshard_kernels::ops::quantize::*;
use neuroshard_kernels::tensor::DType;

use super::case::read_written;
use super::{Case, Selection};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let mut cases = Vec::new();
    for (place, [n]) in selection.extents(|dims| vec![("", [dims.width * dims.width])]) {
        for (pass, quantizer) in [("sign", Quantizer::Sign), ("int2", Quantizer::Int2)] {
            // Updates are f32 in every profile. They are read twice, and written once.
            let tensors = [read_written(DType::F32, &[n]).with_traffic_bytes(12 * n)];
            let case = Case::new("quantize", pass, Precision::F32, &[n], tensors, move |k, [x]| {
                let sums = group_sums(k, x.view(), quantizer)?;
                let steps = &vec![0.3; sums.len()];
                pack(k, PackCodes { values: x.view_mut(), steps, quantizer }).map(drop)
            });
            cases.push(case.flops(3 * n).with_place(&place));
        }
    }
    cases
}
