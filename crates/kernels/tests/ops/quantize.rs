//! The passes of the codecs. The tests of the codecs compare whole updates.

use neuroshard_kernels::ops::quantize::*;
use neuroshard_kernels::tensor::Tensor;

use crate::each_cpu;

#[test]
fn elements_become_their_nearest_levels() {
    let numbers = [0.5f32, -2.5, 2.0, -1e-39, -4.0];
    let cases = [
        (Quantizer::Sign, 9.0, 1.0, &[0b1_0010][..], [-0.5, -1.5, 1.0, -1.0, -3.0]),
        (Quantizer::Int2, 26.5, 1.0, &[0b1100, 0b11], [-0.5, 0.5, 1.0, -1.0, -1.0]),
        (Quantizer::Int2, 26.5, 0.0, &[0, 0], numbers),
    ];
    each_cpu(|cpu, name| {
        for (quantizer, sum, step, codes, errors) in cases {
            let mut values = Tensor::from_slice(&numbers, &[5]);
            assert_eq!(group_sums(cpu, values.view(), quantizer).unwrap(), [sum], "{name}");
            let args = PackCodes { values: values.view_mut(), steps: &[step], quantizer };
            assert_eq!(pack(cpu, args).unwrap(), codes, "{name}");
            assert_eq!(values.host::<f32>(), errors, "{name}");
        }
    });
}
