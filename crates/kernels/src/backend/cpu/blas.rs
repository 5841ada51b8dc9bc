//! Scaling, scaled addition and strided copies. Memory limits them, so they are plain loops.

use super::Cpu;
use crate::ops::blas::{Kernel, StridedCopy};
use crate::ops::{OpError, host_slice, host_slice_mut};
use crate::tensor::{MemMut, View, ViewMut};

impl Kernel for Cpu {
    fn blas_scale(&self, out: ViewMut<'_>, factor: f32) -> Result<(), OpError> {
        let out: &mut [f32] = host_slice_mut("blas::scale out", out)?;
        let task = self.rows_per_task(out.len(), 1);
        self.for_each(out.len(), out.chunks_mut(task), move |out| {
            out.iter_mut().for_each(move |x| *x *= factor);
        });
        Ok(())
    }

    fn blas_add_scaled(&self, out: ViewMut<'_>, inp: View<'_>, factor: f32) -> Result<(), OpError> {
        let out: &mut [f32] = host_slice_mut("blas::add_scaled out", out)?;
        let inp: &[f32] = host_slice("blas::add_scaled inp", inp)?;
        let task = self.rows_per_task(out.len(), 1);
        self.for_each(out.len(), out.chunks_mut(task).zip(inp.chunks(task)), move |(out, inp)| {
            out.iter_mut().zip(inp).for_each(move |(x, y)| *x += factor * y);
        });
        Ok(())
    }

    fn blas_copy_strided(&self, args: StridedCopy<'_>) -> Result<(), OpError> {
        let StridedCopy { out, out_stride, inp, inp_stride, rows, columns } = args;
        let want = out.dtype();
        let (MemMut::Host(out), Some(inp)) = (out.into_mem(), inp.host_bytes()) else {
            return Err(OpError::DTypeOrDevice { what: "blas::copy_strided", want, got: want });
        };
        let size = want.size_bytes();
        let task = self.rows_per_task(rows, columns).min(rows);
        let out =
            out[..((rows - 1) * out_stride + columns) * size].chunks_mut(task * out_stride * size);
        self.for_each(
            rows * columns,
            out.zip(inp.chunks(task * inp_stride * size)),
            move |(out, inp)| {
                for (to, from) in
                    out.chunks_mut(out_stride * size).zip(inp.chunks(inp_stride * size))
                {
                    to[..columns * size].copy_from_slice(&from[..columns * size]);
                }
            },
        );
        Ok(())
    }
}
