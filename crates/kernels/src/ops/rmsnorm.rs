//! RMSNorm over the last dimension (Zhang and Sennrich 2019, arXiv:1910.07467, eq. 4).
//!
//! ```text
//! rstd[n]  = 1 / sqrt(rowsum_c(inp[n,c]^2) / C + eps)
//! out[n,c] = (inp[n,c] * rstd[n]) * weight[c]
//! ```
//!
//! `rowsum` is the row sum of docs/internals/arithmetic.md: 128 interleaved partial sums `fma(x, x,
//! partial)`, then a butterfly. `rstd`, `weight` and `dweight` are f32. The other tensors are f32
//! or bf16. With a bf16 `out`, row sums have 256 partials, and the residual stream and its gradient
//! may have either type. See docs/internals/arithmetic.md, sections 5, 16.5 and 21.6.

use super::{
    Kernels, OpError, elementwise, expect_activation, expect_dtype, expect_matrix, expect_shape,
    expect_stream,
};
use crate::tensor::{DType, View, ViewMut};

/// With bf16 activations, weight gradients are summed in groups of this many rows.
pub const GROUP_ROWS: usize = 64;
/// Number of partial sums in such a group.
pub const GROUP_PARTIALS: usize = 8;

/// Arguments of [`forward`].
#[derive(Debug)]
pub struct Forward<'a> {
    /// `(N, C)`, overwritten.
    pub out: ViewMut<'a>,
    /// `(N)`, overwritten; backward needs it.
    pub rstd: ViewMut<'a>,
    /// `(N, C)`.
    pub inp: View<'a>,
    /// `(C)`.
    pub weight: View<'a>,
    /// Added to the mean square before the square root.
    pub eps: f32,
}

/// Arguments of [`forward_residual`].
#[derive(Debug)]
pub struct ForwardResidual<'a> {
    /// `(N, C)`, overwritten: the normalized sum.
    pub out: ViewMut<'a>,
    /// `(N)`, overwritten; backward needs it.
    pub rstd: ViewMut<'a>,
    /// `(N, C)`, overwritten: `inp + residual`, the new residual stream.
    pub sum: ViewMut<'a>,
    /// `(N, C)`: the old residual stream.
    pub residual: View<'a>,
    /// `(N, C)`: the output of the sublayer.
    pub inp: View<'a>,
    /// `(C)`.
    pub weight: View<'a>,
    /// Added to the mean square before the square root.
    pub eps: f32,
}

/// Arguments of [`backward`].
#[derive(Debug)]
pub struct Backward<'a> {
    /// `(N, C)`, accumulated into: the gradient of the residual stream.
    pub dinp: ViewMut<'a>,
    /// `(C)`, accumulated into: row by row in ascending order, or for a bf16 `dout` by groups of
    /// [`GROUP_ROWS`] rows.
    pub dweight: ViewMut<'a>,
    /// `(N, C)`.
    pub dout: View<'a>,
    /// `(N, C)`: the input of forward (`sum` in the fused version).
    pub inp: View<'a>,
    /// `(C)`.
    pub weight: View<'a>,
    /// `(N)`, from forward.
    pub rstd: View<'a>,
}

/// Divides each row of `inp` by its root mean square and multiplies it by `weight`.
pub fn forward(kernels: &dyn Kernels, args: Forward<'_>) -> Result<(), OpError> {
    let [n, c] = expect_matrix("rmsnorm::forward inp", &args.inp.shape())?;
    expect_shape("rmsnorm::forward out", &args.out.shape(), &[n, c])?;
    expect_shape("rmsnorm::forward rstd", &args.rstd.shape(), &[n])?;
    expect_shape("rmsnorm::forward weight", &args.weight.shape(), &[c])?;
    let dtype = expect_activation("rmsnorm::forward out", args.out.dtype())?;
    expect_stream("rmsnorm::forward inp", args.inp.dtype(), dtype)?;
    expect_dtype("rmsnorm::forward rstd", args.rstd.dtype(), DType::F32)?;
    expect_dtype("rmsnorm::forward weight", args.weight.dtype(), DType::F32)?;
    kernels.rmsnorm_forward(args)
}

/// Adds `inp` to the residual stream and normalizes the sum, in one pass.
///
/// Bitwise identical to an addition followed by [`forward`].
pub fn forward_residual(kernels: &dyn Kernels, args: ForwardResidual<'_>) -> Result<(), OpError> {
    let [n, c] = expect_matrix("rmsnorm::forward_residual inp", &args.inp.shape())?;
    expect_shape("rmsnorm::forward_residual residual", &args.residual.shape(), &[n, c])?;
    expect_shape("rmsnorm::forward_residual sum", &args.sum.shape(), &[n, c])?;
    expect_shape("rmsnorm::forward_residual out", &args.out.shape(), &[n, c])?;
    expect_shape("rmsnorm::forward_residual rstd", &args.rstd.shape(), &[n])?;
    expect_shape("rmsnorm::forward_residual weight", &args.weight.shape(), &[c])?;
    let dtype = expect_activation("rmsnorm::forward_residual inp", args.inp.dtype())?;
    let stream = expect_stream("rmsnorm::forward_residual residual", args.residual.dtype(), dtype)?;
    expect_dtype("rmsnorm::forward_residual sum", args.sum.dtype(), stream)?;
    expect_dtype("rmsnorm::forward_residual out", args.out.dtype(), dtype)?;
    expect_dtype("rmsnorm::forward_residual rstd", args.rstd.dtype(), DType::F32)?;
    expect_dtype("rmsnorm::forward_residual weight", args.weight.dtype(), DType::F32)?;
    kernels.rmsnorm_forward_residual(args)
}

/// Gradients of [`forward`].
///
/// ```text
/// g[c]      = dout[n,c] * weight[c]
/// dot       = rowsum_c(g[c] * inp[n,c])                       (fma into each partial)
/// scale     = ((rstd * rstd) * rstd) * (dot / C)
/// dinp[n,c] = dinp[n,c] + fma(g[c], rstd, -(inp[n,c] * scale))
/// dweight[c] = fma(dout[n,c], inp[n,c] * rstd[n], dweight[c])  (n ascending)
/// ```
///
/// For a bf16 `dout`, the groups are summed in order from 0, and the result is added to `dweight`.
/// Each group has 8 partials: row r is added to partial `r % 8` with an FMA, then there is a
/// butterfly 4, 2, 1.
pub fn backward(kernels: &dyn Kernels, args: Backward<'_>) -> Result<(), OpError> {
    backward_in_parts(kernels, args, 1)
}

/// Bitwise identical to one [`backward`] for each of `parts` equal ranges of rows, in order.
pub fn backward_in_parts(
    kernels: &dyn Kernels,
    args: Backward<'_>,
    parts: usize,
) -> Result<(), OpError> {
    let [n, c] = expect_matrix("rmsnorm::backward inp", &args.inp.shape())?;
    expect_shape("rmsnorm::backward dinp", &args.dinp.shape(), &[n, c])?;
    expect_shape("rmsnorm::backward dweight", &args.dweight.shape(), &[c])?;
    expect_shape("rmsnorm::backward dout", &args.dout.shape(), &[n, c])?;
    expect_shape("rmsnorm::backward weight", &args.weight.shape(), &[c])?;
    expect_shape("rmsnorm::backward rstd", &args.rstd.shape(), &[n])?;
    let dtype = expect_activation("rmsnorm::backward dout", args.dout.dtype())?;
    let stream = expect_stream("rmsnorm::backward inp", args.inp.dtype(), dtype)?;
    expect_dtype("rmsnorm::backward dinp", args.dinp.dtype(), stream)?;
    expect_dtype("rmsnorm::backward dweight", args.dweight.dtype(), DType::F32)?;
    expect_dtype("rmsnorm::backward weight", args.weight.dtype(), DType::F32)?;
    expect_dtype("rmsnorm::backward rstd", args.rstd.dtype(), DType::F32)?;
    if parts == 0 || !n.is_multiple_of(parts) {
        let why = format!("{n} rows are not {parts} equal parts");
        return Err(OpError::Extent { what: "rmsnorm::backward inp", why });
    }
    kernels.rmsnorm_backward_in_parts(args, parts)
}

impl ForwardResidual<'_> {
    /// The default body, and the definition: an addition, and then [`forward`].
    pub(crate) fn run_unfused(self, kernel: &(impl Kernel + ?Sized)) -> Result<(), OpError> {
        let Self { out, rstd, mut sum, residual, inp, weight, eps } = self;
        if sum.dtype() == inp.dtype() {
            kernel.elementwise_copy(sum.reborrow(), inp)?;
        } else {
            kernel.elementwise_widen(sum.reborrow(), inp)?;
        }
        kernel.elementwise_add(sum.reborrow(), residual)?;
        kernel.rmsnorm_forward(Forward { out, rstd, inp: sum.as_view(), weight, eps })
    }
}

impl Backward<'_> {
    /// The arguments for part `index` of `parts` equal ranges of rows.
    pub(crate) fn part(&mut self, index: usize, parts: usize) -> Backward<'_> {
        let len = self.inp.shape()[0] / parts;
        let rows = index * len..(index + 1) * len;
        Backward {
            dinp: self.dinp.reborrow().rows(rows.clone()),
            dweight: self.dweight.reborrow(),
            dout: self.dout.rows(rows.clone()),
            inp: self.inp.rows(rows.clone()),
            weight: self.weight,
            rstd: self.rstd.rows(rows),
        }
    }
}

/// Implemented by each backend. Shapes and types are already checked.
pub trait Kernel: elementwise::Kernel {
    fn rmsnorm_forward(&self, args: Forward<'_>) -> Result<(), OpError>;
    fn rmsnorm_forward_residual(&self, args: ForwardResidual<'_>) -> Result<(), OpError> {
        args.run_unfused(self)
    }
    fn rmsnorm_backward(&self, args: Backward<'_>) -> Result<(), OpError>;
    fn rmsnorm_backward_in_parts(
        &self,
        mut args: Backward<'_>,
        parts: usize,
    ) -> Result<(), OpError> {
        (0..parts).try_for_each(|index| self.rmsnorm_backward(args.part(index, parts)))
    }
}
