//! Copies between host and device, and invalid arguments.

use half::bf16;
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::backend::cuda::Cuda;
use neuroshard_kernels::ops;
use neuroshard_kernels::ops::elementwise::*;
use neuroshard_kernels::ops::{Kernels, OpError};
use neuroshard_kernels::tensor::{DType, Element, Tensor, View, ViewMut};

use crate::case::{SHAPES, paint};
use crate::each_device;

fn lens() -> impl Iterator<Item = usize> {
    SHAPES.iter().map(|[rows, columns]| rows * columns).chain([1023, 1024, 1025, 20_003])
}

fn copies<E: Element + PartialEq>(make: impl Fn(usize) -> E) {
    for n in lens() {
        let data: Vec<E> = (0..n).map(&make).collect();
        each_device(|cuda, name| {
            let first = upload(cuda, &data, &[n]);
            let mut second = cuda.zeros(E::DTYPE, &[n]).unwrap();
            assert!(download::<E>(cuda, &second).iter().all(|x| *x == E::zeroed()), "{name}");
            copy(cuda, second.view_mut(), first.view()).unwrap();
            assert!(download::<E>(cuda, &second) == data, "{n}, {name}");
        });
    }
}

#[test]
fn copy_supports_every_dtype() {
    copies(|i| i as f32 * 1e-3);
    copies(|i| bf16::from_f32(i as f32));
    copies(|i| i as u32);
}

#[test]
fn row_range_copy_leaves_other_rows_unchanged() {
    each_device(|cuda, name| {
        let data = paint(5 * 7, 31);
        let mut table = upload(cuda, &[9.0f32; 35], &[5, 7]);
        let rows = View::from_slice(&data[..14], &[2, 7]);
        copy(cuda, table.view_mut().rows(2..4), rows).unwrap();
        let mut want = [9.0f32; 35];
        want[14..28].copy_from_slice(&data[..14]);
        assert_eq!(download::<f32>(cuda, &table), want, "{name}");
    });
}

#[test]
fn wrong_device_or_dtype_is_rejected() {
    each_device(|cuda, name| {
        let want = DType::F32;
        let got = DType::U32;
        let mut tokens = cuda.zeros(DType::U32, &[4]).unwrap();
        let refused = Err(OpError::DTypeOrDevice { what: "elementwise::fill out", want, got });
        assert_eq!(fill(cuda, tokens.view_mut(), 1.0), refused, "{name}");
        let mut numbers = cuda.zeros(DType::F32, &[4]).unwrap();
        let host = [1.0f32; 4];
        let outcome = add(cuda, numbers.view_mut(), View::from_slice(&host, &[4]));
        let what = "elementwise::add inp";
        assert_eq!(outcome, Err(OpError::DTypeOrDevice { what, want, got: DType::F32 }), "{name}");
        let mut on_host = [0.0f32; 4];
        let outcome = fill(&Cpu::new(SimdLevel::PORTABLE, 1).unwrap(), numbers.view_mut(), 1.0);
        assert!(matches!(outcome, Err(OpError::DTypeOrDevice { .. })), "{name}");
        let outcome = fill(cuda, ViewMut::from_slice(&mut on_host, &[4]), 1.0);
        assert!(matches!(outcome, Err(OpError::DTypeOrDevice { .. })), "{name}");
    });
}

fn upload<E: Element>(cuda: &Cuda, data: &[E], shape: &[usize]) -> Tensor {
    let mut tensor = cuda.zeros(E::DTYPE, shape).unwrap();
    ops::elementwise::copy(cuda, tensor.view_mut(), View::from_slice(data, shape)).unwrap();
    tensor
}

fn download<E: Element>(cuda: &Cuda, tensor: &Tensor) -> Vec<E> {
    let shape = tensor.shape();
    let mut data = vec![E::zeroed(); shape.len()];
    ops::elementwise::copy(cuda, ViewMut::from_slice(&mut data, &shape), tensor.view()).unwrap();
    data
}
