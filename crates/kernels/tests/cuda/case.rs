//! Runs an operation on two devices and checks that the outputs are bitwise identical.

use half::bf16;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::cases::{Case, CaseTensor, Fill, Selection, Traffic};
use neuroshard_kernels::ops::{Kernels, Profile, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};

use crate::each_device;

/// Rows by columns, with the reason for each.
pub const SHAPES: &[[usize; 2]] = &[
    [0, 8],    // no rows
    [1, 1],    // one
    [3, 7],    // less than a run of 16 bytes
    [5, 8],    // whole runs
    [2, 17],   // an incomplete run with several elements
    [4, 129],  // one more than the partials of an f32 row sum
    [3, 256],  // exactly the partials of a bf16 row sum
    [65, 264], // one row more than a group of the weight gradient
    [9, 768],  // a real model
];

/// Creates tensors on a device, and reads them.
pub struct Device<'a>(pub &'a dyn Kernels);

/// Names of some outputs, with the bits of all elements.
pub type Bits = Vec<(&'static str, Vec<u32>)>;

impl Device<'_> {
    /// Runs a case of the table. Its outputs start as NaN, so they must be overwritten. Its other
    /// tensors hold `inputs`, in order, and after those the numbers of [`paint`].
    pub fn run(&self, case: &Case, inputs: &[&[f32]]) -> Bits {
        let mut inputs = inputs.iter().map(|values| values.to_vec());
        let mut periods = [1009, 997, 613, 101, 31, 13].into_iter().cycle();
        let tensors = case.tensors.iter().map(|spec| {
            if spec.traffic == Traffic::Written {
                return self.nans(spec.dtype, &spec.shape);
            }
            let values = inputs.next().unwrap_or_else(|| numbers(spec, periods.next().unwrap()));
            self.put(spec.dtype, &spec.shape, &values)
        });
        let mut prepared = case.prepare_with(self.0, tensors.collect()).unwrap();
        prepared.run(self.0).unwrap();
        let tensors = case.tensors.iter().zip(&prepared.tensors);
        let outputs = tensors.filter(|(spec, _)| spec.traffic != Traffic::Read);
        let mut bits = Vec::from_iter(outputs.map(|(_, tensor)| (case.pass, self.bits(tensor))));
        if !prepared.host_result.is_empty() {
            bits.push(("host", prepared.host_result.iter().map(|&byte| byte.into()).collect()));
        }
        bits
    }

    /// A tensor with `values`, rounded to its `dtype`.
    pub fn put(&self, dtype: DType, shape: &[usize], values: &[f32]) -> Tensor {
        let mut tensor = self.0.zeros(dtype, shape).unwrap();
        let rounded: Vec<bf16> = values.iter().map(|&x| bf16::from_f32(x)).collect();
        let whole: Vec<u32> = values.iter().map(|&x| x as u32).collect();
        let host = match dtype {
            DType::Bf16 => View::from_slice(&rounded, shape),
            DType::U32 => View::from_slice(&whole, shape),
            DType::F32 => View::from_slice(values, shape),
        };
        elementwise::copy(self.0, tensor.view_mut(), host).unwrap();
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

fn numbers(spec: &CaseTensor, period: usize) -> Vec<f32> {
    let len = spec.shape.iter().product();
    match spec.fill {
        // Some tokens are frequent.
        Fill::Tokens(vocab) => (0..len).map(|i| (i * i % 1009 % vocab) as f32).collect(),
        _ => paint(len, period),
    }
}

/// All cases of `op` in the table at these `shapes`.
pub fn cases<const N: usize>(op: &str, precisions: &[Profile], shapes: &[[usize; N]]) -> Vec<Case> {
    let ops = vec![op.to_owned()];
    let shapes = shapes.iter().map(Vec::from).collect();
    Selection { ops, shapes, ..Selection::ragged(precisions.to_vec()) }.cases().unwrap()
}

/// Like [`same`], for a case with the `inputs` of [`Device::run`].
pub fn same_case(case: &Case, inputs: &[&[f32]]) {
    same(&format!("{case:?}"), |device| device.run(case, inputs));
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
    assert_eq!(wanted.len(), device.len(), "{what}");
    for (nth, ((name, want), (_, got))) in wanted.iter().zip(device).enumerate() {
        let name = format!("output {nth} ({name})");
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
