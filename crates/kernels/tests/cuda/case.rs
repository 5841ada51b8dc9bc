//! Runs an operation on two devices and checks that the outputs are bitwise identical.

use half::bf16;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::{Kernels, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};

use crate::each_device;

/// Rows by columns, with the reason for each.
pub const SHAPES: &[(usize, usize)] = &[
    (0, 8),    // no rows
    (1, 1),    // one
    (3, 7),    // less than a run of 16 bytes
    (5, 8),    // whole runs
    (2, 17),   // an incomplete run with several elements
    (4, 129),  // one more than the partials of an f32 row sum
    (3, 256),  // exactly the partials of a bf16 row sum
    (65, 264), // one row more than a group of the weight gradient
    (9, 768),  // a real model
];

/// Creates tensors on a device, and reads them.
pub struct Device<'a>(pub &'a dyn Kernels);

/// Names of some outputs, with the bits of all elements.
pub type Bits = Vec<(&'static str, Vec<u32>)>;

impl Device<'_> {
    /// A tensor with `values`, rounded if `dtype` is bf16.
    pub fn put(&self, dtype: DType, shape: &[usize], values: &[f32]) -> Tensor {
        let mut tensor = self.0.zeros(dtype, shape).unwrap();
        let rounded: Vec<bf16> = values.iter().map(|&x| bf16::from_f32(x)).collect();
        let host = match dtype {
            DType::Bf16 => View::from_slice(&rounded, shape),
            _ => View::from_slice(values, shape),
        };
        elementwise::copy(self.0, tensor.view_mut(), host).unwrap();
        tensor
    }

    pub fn tokens(&self, tokens: &[u32]) -> Tensor {
        let mut tensor = self.0.zeros(DType::U32, &[tokens.len()]).unwrap();
        elementwise::copy(self.0, tensor.view_mut(), View::from_slice(tokens, &[tokens.len()]))
            .unwrap();
        tensor
    }

    /// A tensor with only NaN, for outputs that must be overwritten.
    pub fn nans(&self, dtype: DType, shape: &[usize]) -> Tensor {
        self.put(dtype, shape, &vec![f32::NAN; shape.iter().product()])
    }

    /// The bits of all elements, widened to f32.
    pub fn bits(&self, tensor: &Tensor) -> Vec<u32> {
        let shape = tensor.shape();
        let len = tensor.shape().len();
        if tensor.dtype() == DType::Bf16 {
            let mut host = vec![bf16::ZERO; len];
            elementwise::copy(self.0, ViewMut::from_slice(&mut host, &shape), tensor.view())
                .unwrap();
            return host.iter().map(|x| u32::from(x.to_bits()) << 16).collect();
        }
        let mut host = vec![0.0f32; len];
        elementwise::copy(self.0, ViewMut::from_slice(&mut host, &shape), tensor.view()).unwrap();
        host.iter().map(|x| x.to_bits()).collect()
    }
}

/// Runs `run` on the portable CPU kernels and on all available CUDA devices, and compares the
/// outputs.
pub fn same(what: &str, run: impl Fn(&Device<'_>) -> Bits) {
    let cpu = Cpu::new(SimdLevel::PORTABLE, 1).unwrap();
    each_device(|cuda, device_name| {
        let want = run(&Device(&cpu));
        assert_same(&format!("{device_name}: {what}"), &want, &run(&Device(cuda)));
    });
}

/// Names the first element in which a device differs from what it should repeat.
pub fn assert_same(what: &str, wanted: &Bits, device: &Bits) {
    for ((name, want), (_, got)) in wanted.iter().zip(device) {
        assert_eq!(want.len(), got.len(), "{what}: {name}");
        let mut wrong = (0..want.len()).filter(|&i| want[i] != got[i]);
        if let Some(i) = wrong.next() {
            panic!(
                "{what}: {name}[{i}] is {:08x}, but should be {:08x}; {} of {} elements differ",
                got[i],
                want[i],
                1 + wrong.count(),
                want.len()
            );
        }
    }
}

/// `n` numbers up to 1, repeated with a prime period. Some are subnormal or zeros of both signs.
pub fn paint(n: usize, period: usize) -> Vec<f32> {
    let number = |i: usize| {
        let x = ((i * 7919 % period) as f32 + 0.5) / period as f32 * 2.0 - 1.0;
        match i * 31 % period {
            3 => x * 1e-39,
            5 => -0.0,
            7 => 0.0,
            11 => x * 1e-20,
            _ => x,
        }
    };
    (0..n).map(number).collect()
}

/// Like [`paint`], but only normal numbers.
pub fn smooth(n: usize, period: usize) -> Vec<f32> {
    (0..n).map(|i| ((i * 7919 % period) as f32 + 0.5) / period as f32 * 2.0 - 1.0).collect()
}
