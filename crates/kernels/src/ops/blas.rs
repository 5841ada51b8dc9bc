//! Scaling, scaled addition and strided copies: `scal` and `axpy` of BLAS, and `lacpy` of LAPACK.
//!
//! Each element is independent. A product is rounded before it is added, and subnormals are
//! preserved, so [`add_scaled`] with the factor -1 is a subtraction.

use super::{Kernels, OpError, expect_dtype, expect_shape};
use crate::tensor::{DType, View, ViewMut};

/// `out = out * factor`, in f32.
pub fn scale(kernels: &dyn Kernels, out: ViewMut<'_>, factor: f32) -> Result<(), OpError> {
    expect_dtype("blas::scale out", out.dtype(), DType::F32)?;
    kernels.blas_scale(out, factor)
}

/// `out = out + factor * inp`, both f32 and of the same shape.
pub fn add_scaled(
    kernels: &dyn Kernels,
    out: ViewMut<'_>,
    inp: View<'_>,
    factor: f32,
) -> Result<(), OpError> {
    expect_shape("blas::add_scaled inp", &inp.shape(), &out.shape())?;
    expect_dtype("blas::add_scaled out", out.dtype(), DType::F32)?;
    expect_dtype("blas::add_scaled inp", inp.dtype(), DType::F32)?;
    kernels.blas_add_scaled(out, inp, factor)
}

/// Arguments of [`copy_strided`]. Both tensors count as flat, and have the same type.
#[derive(Debug)]
pub struct StridedCopy<'a> {
    /// Begins with the first row that is overwritten. Elements between the rows do not change.
    pub out: ViewMut<'a>,
    /// Elements from the start of one row of `out` to the next; at least `columns`.
    pub out_stride: usize,
    /// Begins with the first row that is read.
    pub inp: View<'a>,
    /// The same for `inp`.
    pub inp_stride: usize,
    pub rows: usize,
    pub columns: usize,
}

/// Copies a submatrix: `out[r * out_stride + c] = inp[r * inp_stride + c]`.
///
/// # Errors
/// [`OpError::Extent`] if the rows overlap, or exceed a tensor.
pub fn copy_strided(kernels: &dyn Kernels, args: StridedCopy<'_>) -> Result<(), OpError> {
    let StridedCopy { rows, columns, .. } = args;
    expect_dtype("blas::copy_strided inp", args.inp.dtype(), args.out.dtype())?;
    if rows == 0 || columns == 0 {
        return Ok(());
    }
    for (what, len, stride) in [
        ("blas::copy_strided out", args.out.shape().len(), args.out_stride),
        ("blas::copy_strided inp", args.inp.shape().len(), args.inp_stride),
    ] {
        if stride < columns || (rows - 1).saturating_mul(stride).saturating_add(columns) > len {
            let why = format!("{len} elements have no {rows} rows of {columns}, {stride} apart");
            return Err(OpError::Extent { what, why });
        }
    }
    kernels.blas_copy_strided(args)
}

/// Implemented by each backend. Shapes and types are already checked, and no copy is empty.
pub trait Kernel {
    fn blas_scale(&self, out: ViewMut<'_>, factor: f32) -> Result<(), OpError>;
    fn blas_add_scaled(&self, out: ViewMut<'_>, inp: View<'_>, factor: f32) -> Result<(), OpError>;
    fn blas_copy_strided(&self, args: StridedCopy<'_>) -> Result<(), OpError>;
}
