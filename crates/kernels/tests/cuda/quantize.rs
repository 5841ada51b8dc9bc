//! The passes of the codecs.

use neuroshard_kernels::cases::quantize::case;
use neuroshard_kernels::ops::quantize::*;
use neuroshard_kernels::tensor::DType;

use crate::case::{paint, same, same_case};

#[test]
fn sums_codes_and_errors_match_cpu() {
    for quantizer in [Quantizer::Sign, Quantizer::Int2] {
        for n in [0, 1, 67, 2 * 4096 + 77] {
            // With a wide range, the sums depend on their order. 0.5 lies between two levels.
            let spread = |(i, x)| [x, x * 1e-9, x * 1e-4, 0.5, x][i % 5];
            let numbers: Vec<f32> = paint(n, 1021).into_iter().enumerate().map(spread).collect();
            same_case(&case(n, quantizer, &[0.25, 0.0, f32::MIN_POSITIVE]), &[&numbers]);
        }
    }
}

#[test]
fn sums_of_extreme_elements_match_cpu() {
    for quantizer in [Quantizer::Sign, Quantizer::Int2] {
        for x in [1e-39, f32::MAX, f32::NEG_INFINITY, f32::NAN] {
            same(&format!("{quantizer:?} of {x}"), |device| {
                let values = device.put(DType::F32, &[3], &[0.0, x, x]);
                let sum = group_sums(device.0, values.view(), quantizer).unwrap()[0];
                let sum = if sum.is_nan() { f64::NAN } else { sum };
                vec![("sum", bytemuck::cast_slice(&[sum]).to_vec())]
            });
        }
    }
}
