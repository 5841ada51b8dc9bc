//! RMSNorm. A row is read once from memory and twice from the L1 cache.
//!
//! `S` is the type of the residual stream and its gradient, and `E` that of the other activations.

mod backward;
mod chain;
mod forward;
mod groups;

use backward::Rows;
use forward::{normalize_rows, normalize_sums};
use half::bf16;

use super::Cpu;
use super::activation::Activation;
use super::lanes::Lanes;
use super::level::at_level;
use super::math::RowSum;
use super::split::should_stream;
use crate::ops::rmsnorm::{Backward, Forward, ForwardResidual, Kernel};
use crate::ops::{OpError, host_slice, host_slice_mut};
use crate::tensor::DType;

impl Kernel for Cpu {
    fn rmsnorm_forward(&self, args: Forward<'_>) -> Result<(), OpError> {
        match (args.inp.dtype(), args.out.dtype()) {
            (DType::Bf16, _) => self.rmsnorm_forward_of::<bf16, bf16>(args),
            (_, DType::Bf16) => self.rmsnorm_forward_of::<f32, bf16>(args),
            _ => self.rmsnorm_forward_of::<f32, f32>(args),
        }
    }

    fn rmsnorm_forward_residual(&self, args: ForwardResidual<'_>) -> Result<(), OpError> {
        match (args.sum.dtype(), args.out.dtype()) {
            (DType::Bf16, _) => self.rmsnorm_forward_residual_of::<bf16, bf16>(args),
            (_, DType::Bf16) => self.rmsnorm_forward_residual_of::<f32, bf16>(args),
            _ => self.rmsnorm_forward_residual_of::<f32, f32>(args),
        }
    }

    fn rmsnorm_backward(&self, args: Backward<'_>) -> Result<(), OpError> {
        match (args.inp.dtype(), args.dout.dtype()) {
            (DType::Bf16, _) => self.rmsnorm_backward_of::<bf16, bf16>(args, groups::backward),
            (_, DType::Bf16) => self.rmsnorm_backward_of::<f32, bf16>(args, groups::backward),
            _ => self.rmsnorm_backward_of::<f32, f32>(args, chain::backward),
        }
    }
}

impl Cpu {
    fn rmsnorm_forward_of<S: Activation, E: NormElement>(
        &self,
        args: Forward<'_>,
    ) -> Result<(), OpError> {
        let n = args.inp.shape()[0];
        let c = args.inp.shape()[1];
        let out: &mut [E] = host_slice_mut("rmsnorm::forward out", args.out)?;
        let rstd: &mut [f32] = host_slice_mut("rmsnorm::forward rstd", args.rstd)?;
        let inp: &[S] = host_slice("rmsnorm::forward inp", args.inp)?;
        let weight: &[f32] = host_slice("rmsnorm::forward weight", args.weight)?;
        if c == 0 {
            rstd.fill(f32::NAN);
            return Ok(());
        }
        let level = self.level();
        let eps = args.eps;
        let stream = should_stream(out, c);
        let task = self.rows_per_task(n, 2 * c);
        let items = out.chunks_mut(task * c).zip(rstd.chunks_mut(task)).zip(inp.chunks(task * c));
        self.for_each(2 * n * c, items, |((out, rstd), inp)| {
            at_level!(level, normalize_rows<S: Activation, E: NormElement>(
                out: &mut [E], rstd: &mut [f32], inp: &[S], weight: &[f32], eps: f32, stream: bool
            ));
        });
        Ok(())
    }

    fn rmsnorm_forward_residual_of<S: Activation, E: NormElement>(
        &self,
        args: ForwardResidual<'_>,
    ) -> Result<(), OpError> {
        let n = args.inp.shape()[0];
        let c = args.inp.shape()[1];
        let out: &mut [E] = host_slice_mut("rmsnorm::forward_residual out", args.out)?;
        let rstd: &mut [f32] = host_slice_mut("rmsnorm::forward_residual rstd", args.rstd)?;
        let sum: &mut [S] = host_slice_mut("rmsnorm::forward_residual sum", args.sum)?;
        let residual: &[S] = host_slice("rmsnorm::forward_residual residual", args.residual)?;
        let inp: &[E] = host_slice("rmsnorm::forward_residual inp", args.inp)?;
        let weight: &[f32] = host_slice("rmsnorm::forward_residual weight", args.weight)?;
        if c == 0 {
            rstd.fill(f32::NAN);
            return Ok(());
        }
        let level = self.level();
        let eps = args.eps;
        let stream = should_stream(out, c) && should_stream(sum, c);
        let task = self.rows_per_task(n, 4 * c);
        let outputs = out.chunks_mut(task * c).zip(sum.chunks_mut(task * c));
        let inputs = residual.chunks(task * c).zip(inp.chunks(task * c));
        let items = outputs.zip(rstd.chunks_mut(task)).zip(inputs);
        self.for_each(4 * n * c, items, |(((out, sum), rstd), (residual, inp))| {
            at_level!(level, normalize_sums<S: Activation, E: NormElement>(
                out: &mut [E], sum: &mut [S], rstd: &mut [f32], residual: &[S], inp: &[E],
                weight: &[f32], eps: f32, stream: bool
            ));
        });
        Ok(())
    }

    fn rmsnorm_backward_of<S: Activation, E: NormElement>(
        &self,
        args: Backward<'_>,
        gradients: fn(&Cpu, &mut [f32], Rows<'_, S, E>),
    ) -> Result<(), OpError> {
        let n = args.inp.shape()[0];
        let c = args.inp.shape()[1];
        let dinp: &mut [S] = host_slice_mut("rmsnorm::backward dinp", args.dinp)?;
        let dweight: &mut [f32] = host_slice_mut("rmsnorm::backward dweight", args.dweight)?;
        let dout: &[E] = host_slice("rmsnorm::backward dout", args.dout)?;
        let inp: &[S] = host_slice("rmsnorm::backward inp", args.inp)?;
        let weight: &[f32] = host_slice("rmsnorm::backward weight", args.weight)?;
        let rstd: &[f32] = host_slice("rmsnorm::backward rstd", args.rstd)?;
        if n == 0 || c == 0 {
            return Ok(());
        }
        gradients(self, dweight, Rows { dinp, dout, inp, rstd, weight });
        Ok(())
    }
}

/// The terms `a * b` of a row sum.
///
/// # Safety
/// The contract of both methods: `V`'s instruction set is available, and the elements are within
/// the row.
trait Terms<V: Lanes>: Copy {
    /// The factors of elements `i..i + V::LEN`.
    unsafe fn at(self, i: usize) -> [V; 2];
    /// The factors of elements `i..i + count`; the other lanes are zero.
    unsafe fn first_at(self, i: usize, count: usize) -> [V; 2];
}

/// A type of activations, and how its rows are summed.
trait NormElement: Activation {
    /// The row sum of `terms`. Each term is added to its partial with an FMA.
    ///
    /// # Safety
    /// `V`'s instruction set is available; `terms` has `len` elements.
    unsafe fn row_sum<V: Lanes>(terms: impl Terms<V>, len: usize) -> f32;
}

impl NormElement for f32 {
    #[inline(always)]
    unsafe fn row_sum<V: Lanes>(terms: impl Terms<V>, len: usize) -> f32 {
        // SAFETY: by the trait's contract.
        unsafe { row_sum::<V, 16>(terms, len) }
    }
}

impl NormElement for bf16 {
    #[inline(always)]
    unsafe fn row_sum<V: Lanes>(terms: impl Terms<V>, len: usize) -> f32 {
        // SAFETY: by the trait's contract.
        unsafe { row_sum::<V, 32>(terms, len) }
    }
}

/// The row sum of docs/internals/arithmetic.md with `8 * N` partials. Each term is added with an
/// FMA.
///
/// # Safety
/// `V`'s instruction set is available; `terms` has `len` elements.
#[inline(always)]
unsafe fn row_sum<V: Lanes, const N: usize>(terms: impl Terms<V>, len: usize) -> f32 {
    // SAFETY: indices stay below `len`; the rest is this function's contract.
    unsafe {
        let mut sum: RowSum<V, N> = RowSum::zero();
        let mut i = 0;
        while i + RowSum::<V, N>::PARTIALS <= len {
            for k in 0..RowSum::<V, N>::REGISTERS {
                let [a, b] = terms.at(i + k * V::LEN);
                *sum.at(k) = a.fma(b, *sum.at(k));
            }
            i += RowSum::<V, N>::PARTIALS;
        }
        let mut k = 0;
        while i + V::LEN <= len {
            let [a, b] = terms.at(i);
            *sum.at(k) = a.fma(b, *sum.at(k));
            i += V::LEN;
            k += 1;
        }
        if i < len {
            let [a, b] = terms.first_at(i, len - i);
            *sum.at(k) = a.fma(b, *sum.at(k));
        }
        sum.total()
    }
}
