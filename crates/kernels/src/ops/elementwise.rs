//! Fill, copy, add, convert between f32 and bf16, and search for NaN or infinity.
//!
//! Each element is independent. bf16 inputs are widened. bf16 results are rounded once to nearest
//! even, and subnormals are preserved.

use super::{Kernels, OpError, expect_activation, expect_dtype, expect_shape};
use crate::tensor::{DType, HostBuffer, MemMut, Tensor, View, ViewMut};

/// Sets every element to `value`, rounded if the tensor is bf16. `out` is f32 or bf16.
pub fn fill(kernels: &dyn Kernels, out: ViewMut<'_>, value: f32) -> Result<(), OpError> {
    expect_activation("elementwise::fill out", out.dtype())?;
    kernels.elementwise_fill(out, value)
}

/// Copies `inp` to `out`. Either may be in host memory. Shapes and types must be equal.
pub fn copy(kernels: &dyn Kernels, out: ViewMut<'_>, inp: View<'_>) -> Result<(), OpError> {
    expect_shape("elementwise::copy inp", &inp.shape(), &out.shape())?;
    expect_dtype("elementwise::copy inp", inp.dtype(), out.dtype())?;
    kernels.elementwise_copy(out, inp)
}

/// A copy of `inp`, from either memory, in the memory of `kernels`.
pub fn to_device(kernels: &dyn Kernels, inp: View<'_>) -> Result<Tensor, OpError> {
    let mut out = kernels.zeros(inp.dtype(), &inp.shape())?;
    copy(kernels, out.view_mut(), inp)?;
    Ok(out)
}

/// A copy of `inp`, which is in the memory of `kernels`, in host memory.
pub fn to_host(kernels: &dyn Kernels, inp: View<'_>) -> Result<Tensor, OpError> {
    let mut out = Tensor::zeros(inp.dtype(), &inp.shape());
    copy(kernels, out.view_mut(), inp)?;
    Ok(out)
}

/// The bytes of `inp` in host memory. If they are on a device, they are copied to `buffer`, which
/// grows if it is too small. For tensors in host memory this does not use `kernels`, so any thread
/// may call it.
pub fn copy_to_host<'a>(
    kernels: &dyn Kernels,
    inp: View<'a>,
    buffer: &'a mut HostBuffer,
) -> Result<&'a [u8], OpError> {
    if let Some(bytes) = inp.host_bytes() {
        return Ok(bytes);
    }
    if buffer.bytes().len() < inp.size_bytes() {
        *buffer = HostBuffer::zeroed(inp.size_bytes());
    }
    let bytes = &mut buffer.bytes_mut()[..inp.size_bytes()];
    copy(kernels, ViewMut::new(MemMut::Host(bytes), inp.dtype(), inp.shape()), inp)?;
    Ok(bytes)
}

/// `out = out + inp`, both f32 or both bf16.
pub fn add(kernels: &dyn Kernels, out: ViewMut<'_>, inp: View<'_>) -> Result<(), OpError> {
    expect_shape("elementwise::add inp", &inp.shape(), &out.shape())?;
    expect_activation("elementwise::add out", out.dtype())?;
    expect_dtype("elementwise::add inp", inp.dtype(), out.dtype())?;
    kernels.elementwise_add(out, inp)
}

/// `out = bf(inp)`: f32 to bf16, nearest even. Subnormals and NaN are preserved.
pub fn round(kernels: &dyn Kernels, out: ViewMut<'_>, inp: View<'_>) -> Result<(), OpError> {
    expect_shape("elementwise::round inp", &inp.shape(), &out.shape())?;
    expect_dtype("elementwise::round out", out.dtype(), DType::Bf16)?;
    expect_dtype("elementwise::round inp", inp.dtype(), DType::F32)?;
    kernels.elementwise_round(out, inp)
}

/// `out = inp`: bf16 to f32, exactly.
pub fn widen(kernels: &dyn Kernels, out: ViewMut<'_>, inp: View<'_>) -> Result<(), OpError> {
    expect_shape("elementwise::widen inp", &inp.shape(), &out.shape())?;
    expect_dtype("elementwise::widen out", out.dtype(), DType::F32)?;
    expect_dtype("elementwise::widen inp", inp.dtype(), DType::Bf16)?;
    kernels.elementwise_widen(out, inp)
}

/// Copies, rounds or widens `inp`, as the types require.
pub fn convert(kernels: &dyn Kernels, out: ViewMut<'_>, inp: View<'_>) -> Result<(), OpError> {
    match (inp.dtype(), out.dtype()) {
        (DType::F32, DType::Bf16) => round(kernels, out, inp),
        (DType::Bf16, DType::F32) => widen(kernels, out, inp),
        _ => copy(kernels, out, inp),
    }
}

/// Index of the first element that is infinite or NaN. `inp` is f32 or bf16.
pub fn first_non_finite(kernels: &dyn Kernels, inp: View<'_>) -> Result<Option<usize>, OpError> {
    expect_activation("elementwise::first_non_finite inp", inp.dtype())?;
    kernels.elementwise_first_non_finite(inp)
}

/// Implemented by each backend. Shapes and types are already checked.
pub trait Kernel {
    fn elementwise_fill(&self, out: ViewMut<'_>, value: f32) -> Result<(), OpError>;
    fn elementwise_copy(&self, out: ViewMut<'_>, inp: View<'_>) -> Result<(), OpError>;
    fn elementwise_add(&self, out: ViewMut<'_>, inp: View<'_>) -> Result<(), OpError>;
    fn elementwise_round(&self, out: ViewMut<'_>, inp: View<'_>) -> Result<(), OpError>;
    fn elementwise_widen(&self, out: ViewMut<'_>, inp: View<'_>) -> Result<(), OpError>;
    fn elementwise_first_non_finite(&self, inp: View<'_>) -> Result<Option<usize>, OpError>;
}
