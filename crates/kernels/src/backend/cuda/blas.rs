//! Scaling, scaled addition and strided copies: one thread per four elements.

use super::Cuda;
use super::launch::WARP;
use crate::ops::OpError;
use crate::ops::blas::{Kernel, StridedCopy};
use crate::tensor::{DType, View, ViewMut};

impl Kernel for Cuda {
    fn blas_scale(&self, mut out: ViewMut<'_>, factor: f32) -> Result<(), OpError> {
        let count = out.shape().len();
        self.kernel("blas::scale", "blas_scale")
            .threads(count.div_ceil(PER_THREAD), THREADS)
            .pointer(self.tensor_address_mut("blas::scale out", &mut out, DType::F32)?)
            .f32(factor)
            .count(count)
            .launch()
    }

    fn blas_add_scaled(
        &self,
        mut out: ViewMut<'_>,
        inp: View<'_>,
        factor: f32,
    ) -> Result<(), OpError> {
        let count = out.shape().len();
        self.kernel("blas::add_scaled", "blas_add_scaled")
            .threads(count.div_ceil(PER_THREAD), THREADS)
            .pointer(self.tensor_address_mut("blas::add_scaled out", &mut out, DType::F32)?)
            .pointer(self.tensor_address("blas::add_scaled inp", inp, DType::F32)?)
            .f32(factor)
            .count(count)
            .launch()
    }

    fn blas_copy_strided(&self, args: StridedCopy<'_>) -> Result<(), OpError> {
        const OP: &str = "blas::copy_strided";
        let StridedCopy { mut out, out_stride, inp, inp_stride, rows, columns } = args;
        let t = out.dtype();
        let out = self.tensor_address_mut("blas::copy_strided out", &mut out, t)?;
        let inp = self.tensor_address("blas::copy_strided inp", inp, t)?;
        // This includes a flattened weight, whose one row would exceed the grid.
        if rows == 1 || (out_stride == columns && inp_stride == columns) {
            let copied = self.device.copy(out, inp, rows * columns * t.size_bytes());
            return copied.map_err(|error| self.op_error(OP, error));
        }
        let kernel = if t == DType::Bf16 { "blas_copy_strided_16" } else { "blas_copy_strided_32" };
        let threads = columns.div_ceil(PER_THREAD).next_multiple_of(WARP).min(THREADS);
        self.kernel(OP, kernel)
            .grid([rows, columns.div_ceil(PER_THREAD * threads), 1])
            .block([threads, 1, 1])
            .pointer(out)
            .pointer(inp)
            .count(out_stride)
            .count(inp_stride)
            .count(columns)
            .launch()
    }
}

/// `PER_THREAD` of kernels/vectors/blas.cu.
const PER_THREAD: usize = 4;
const THREADS: usize = 256;
