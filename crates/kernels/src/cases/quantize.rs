//! Both passes of a codec, with their transfers to and from the host.

use crate::ops::Profile;
use crate::ops::quantize::*;
use crate::tensor::DType;

use super::case::read_written;
use super::{Case, Selection};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let mut cases = Vec::new();
    for (place, [n]) in selection.extents(|dims| vec![("", [dims.width * dims.width])]) {
        let both = [Quantizer::Sign, Quantizer::Int2].map(|it| case(n, it, &[0.3]));
        cases.extend(both.map(|case| case.with_place(&place)));
    }
    cases
}

/// Encodes `n` elements, whose groups take turns in using the `steps`.
pub fn case(n: usize, quantizer: Quantizer, steps: &'static [f32]) -> Case {
    let pass = if quantizer == Quantizer::Sign { "sign" } else { "int2" };
    // Updates are f32 in every profile. They are read twice, and written once.
    let tensors = vec![read_written(DType::F32, &[n]).with_traffic_bytes(12 * n)];
    let case =
        Case::with_host_result("quantize", pass, Profile::F32, &[n], tensors, move |k, t| {
            let sums = group_sums(k, t[0].view(), quantizer)?;
            let steps = &Vec::from_iter(steps.iter().copied().cycle().take(sums.len()));
            let mut codes = pack(k, PackCodes { values: t[0].view_mut(), steps, quantizer })?;
            codes.extend_from_slice(bytemuck::cast_slice(&sums));
            Ok(codes)
        });
    case.flops(3 * n)
}
