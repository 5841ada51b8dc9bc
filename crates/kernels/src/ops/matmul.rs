//! Matmuls in the three layouts of forward and backward.
//!
//! Each output is one chain over ascending k, from 0 or from the old value (see [`Profile`]).
//! Threads and tiles divide the outputs, never k. So in [`Profile::F32`], a weight gradient that
//! is summed over several micro-batches is bitwise identical to that of the whole batch.
//!
//! In [`Profile::Grid`], the chain adds the exact sums of groups of [`GRID_GROUP`] products. An
//! operand's groups run along its rows in one matmul of a linear layer, and along its columns in
//! another. [`linear_forward`] and [`linear_backward`] let a GPU round both ways in one pass.

use super::packing::{MatrixSpec, MatrixUsage, PackedWeight, PackingBackend};
use super::{Kernels, OpError, Profile, expect_matrix, expect_shape};
use crate::tensor::{View, ViewMut};

/// Elements of k that share a step in [`Profile::Grid`], counted from the start of a call. It is
/// also the widest attention head in that profile. Results depend on it.
pub const GRID_GROUP: usize = 256;

/// Arguments of [`forward`].
#[derive(Debug)]
pub struct Forward<'a> {
    /// `(N, O)`, overwritten.
    pub out: ViewMut<'a>,
    /// `(N, I)`.
    pub inp: View<'a>,
    /// `(O, I)`.
    pub weight: View<'a>,
    /// Rounding and summation order.
    pub precision: Profile,
}

/// Arguments of [`forward_packed`].
#[derive(Debug)]
pub struct ForwardPacked<'a> {
    /// `(N, O)`, overwritten.
    pub out: ViewMut<'a>,
    /// `(N, I)`.
    pub inp: View<'a>,
    /// `(O, I)`, packed by the same device and level. It determines rounding and summation order.
    pub weight: &'a PackedWeight,
}

/// Arguments of [`backward_input`].
#[derive(Debug)]
pub struct BackwardInput<'a> {
    /// `(N, I)`, overwritten.
    pub dinp: ViewMut<'a>,
    /// `(N, O)`.
    pub dout: View<'a>,
    /// `(O, I)`.
    pub weight: View<'a>,
    /// Rounding and summation order.
    pub precision: Profile,
}

/// Arguments of [`backward_weight`].
#[derive(Debug)]
pub struct BackwardWeight<'a> {
    /// `(O, I)`, overwritten or accumulated into; see `start`.
    pub dweight: ViewMut<'a>,
    /// `(N, O)`.
    pub dout: View<'a>,
    /// `(N, I)`.
    pub inp: View<'a>,
    /// Rounding and summation order.
    pub precision: Profile,
    /// The start value of the chains.
    pub start: AccumulatorInit,
}

/// The start value of the chains of a matmul.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccumulatorInit {
    /// +0: the output is overwritten.
    Zero,
    /// The old values: the output is added to.
    Existing,
}

/// `out[n,o] = sum_i inp[n,i] * weight[o,i]`.
pub fn forward(kernels: &dyn Kernels, args: Forward<'_>) -> Result<(), OpError> {
    forward_from(kernels, args, AccumulatorInit::Zero)
}

/// `out[n,o] = start + sum_i inp[n,i] * weight[o,i]`. A bf16 result is rounded once, so an existing
/// value counts even if it is far below the product's last bit.
pub fn forward_from(
    kernels: &dyn Kernels,
    args: Forward<'_>,
    start: AccumulatorInit,
) -> Result<(), OpError> {
    let [n, i] = expect_matrix("matmul::forward inp", &args.inp.shape())?;
    let [o, _] = expect_matrix("matmul::forward weight", &args.weight.shape())?;
    expect_shape("matmul::forward weight", &args.weight.shape(), &[o, i])?;
    expect_shape("matmul::forward out", &args.out.shape(), &[n, o])?;
    kernels.matmul_forward(args, start)
}

/// Bitwise identical to [`forward`], with a packed weight.
///
/// # Panics
/// If the weight was packed only for lookups.
pub fn forward_packed(kernels: &dyn Kernels, args: ForwardPacked<'_>) -> Result<(), OpError> {
    forward_packed_from(kernels, args, AccumulatorInit::Zero)
}

/// Bitwise identical to [`forward_from`], with a packed weight.
///
/// # Panics
/// As [`forward_packed`].
pub fn forward_packed_from(
    kernels: &dyn Kernels,
    args: ForwardPacked<'_>,
    start: AccumulatorInit,
) -> Result<(), OpError> {
    let [n, _] = expect_matrix("matmul::forward_packed inp", &args.inp.shape())?;
    let [o, i] = args.weight.shape();
    assert!(args.weight.usage() != MatrixUsage::Embedding, "the weight is packed for matmuls");
    expect_shape("matmul::forward_packed inp", &args.inp.shape(), &[n, i])?;
    expect_shape("matmul::forward_packed out", &args.out.shape(), &[n, o])?;
    kernels.matmul_forward_packed(args, start)
}

/// `dinp[n,i] = sum_o dout[n,o] * weight[o,i]`.
pub fn backward_input(kernels: &dyn Kernels, args: BackwardInput<'_>) -> Result<(), OpError> {
    let [n, o] = expect_matrix("matmul::backward_input dout", &args.dout.shape())?;
    let [_, i] = expect_matrix("matmul::backward_input weight", &args.weight.shape())?;
    expect_shape("matmul::backward_input weight", &args.weight.shape(), &[o, i])?;
    expect_shape("matmul::backward_input dinp", &args.dinp.shape(), &[n, i])?;
    kernels.matmul_backward_input(args)
}

/// `dweight[o,i] = start + sum_n dout[n,o] * inp[n,i]`.
pub fn backward_weight(kernels: &dyn Kernels, args: BackwardWeight<'_>) -> Result<(), OpError> {
    let [n, o] = expect_matrix("matmul::backward_weight dout", &args.dout.shape())?;
    let [_, i] = expect_matrix("matmul::backward_weight inp", &args.inp.shape())?;
    expect_shape("matmul::backward_weight inp", &args.inp.shape(), &[n, i])?;
    expect_shape("matmul::backward_weight dweight", &args.dweight.shape(), &[o, i])?;
    kernels.matmul_backward_weight(args)
}

/// The weight of a linear layer.
#[derive(Clone, Copy, Debug)]
pub struct LinearWeight<'a> {
    /// `(O, I)`.
    pub values: View<'a>,
    /// What [`round_weight`] has made of `values`. Without it, each matmul rounds them itself.
    pub rounded: Option<View<'a>>,
}

/// What [`linear_forward`] leaves in its input. [`linear_backward`] must be told the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SavedInput {
    /// The input itself.
    Unchanged,
    /// A form that only [`linear_backward`] can read, with the same rows on the same device.
    ForBackward,
}

/// Arguments of [`linear_forward`].
#[derive(Debug)]
pub struct LinearForward<'a> {
    /// `(N, O)`, overwritten.
    pub out: ViewMut<'a>,
    /// `(N, I)`.
    pub inp: ViewMut<'a>,
    /// What `inp` holds afterwards.
    pub saved: SavedInput,
    pub weight: LinearWeight<'a>,
    /// Rounding and summation order.
    pub precision: Profile,
}

/// Arguments of [`linear_backward`].
#[derive(Debug)]
pub struct LinearBackward<'a> {
    /// `(N, I)`, overwritten.
    pub dinp: ViewMut<'a>,
    /// `(N, O)`.
    pub dout: View<'a>,
    pub weight: LinearWeight<'a>,
    /// `None` computes only `dinp`.
    pub gradient: Option<LinearGradient<'a>>,
    /// Rounding and summation order.
    pub precision: Profile,
}

/// The weight gradient of [`linear_backward`].
#[derive(Debug)]
pub struct LinearGradient<'a> {
    /// `(O, I)`, overwritten or accumulated into; see `start`.
    pub dweight: ViewMut<'a>,
    /// `(N, I)`, as [`linear_forward`] has left it.
    pub inp: View<'a>,
    /// What `inp` holds.
    pub saved: SavedInput,
    /// The start value of the chains.
    pub start: AccumulatorInit,
}

/// The shape of the bf16 tensor that [`round_weight`] writes for a weight `(O, I)`: two copies
/// whose rows are padded to 16 bytes.
pub fn rounded_weight_shape([o, i]: [usize; 2]) -> [usize; 2] {
    [2 * o, i.next_multiple_of(8)]
}

/// Rounds `weight (O, I)` to the grid by rows and by columns, for [`LinearWeight::rounded`].
/// `out` has [`rounded_weight_shape`].
///
/// # Errors
/// [`OpError::Unsupported`] on a CPU, which rounds its operands while it packs them.
pub fn round_weight(
    kernels: &dyn Kernels,
    out: ViewMut<'_>,
    weight: View<'_>,
) -> Result<(), OpError> {
    let shape = expect_matrix("matmul::round_weight weight", &weight.shape())?;
    expect_shape("matmul::round_weight out", &out.shape(), &rounded_weight_shape(shape))?;
    kernels.matmul_round_weight(out, weight)
}

/// Bitwise identical to [`forward`].
pub fn linear_forward(kernels: &dyn Kernels, args: LinearForward<'_>) -> Result<(), OpError> {
    let [n, _] = expect_matrix("matmul::linear_forward inp", &args.inp.shape())?;
    let [o, i] = args.weight.checked_shape("matmul::linear_forward weight")?;
    expect_shape("matmul::linear_forward inp", &args.inp.shape(), &[n, i])?;
    expect_shape("matmul::linear_forward out", &args.out.shape(), &[n, o])?;
    kernels.matmul_linear_forward(args)
}

/// Bitwise identical to [`backward_input`] and [`backward_weight`].
pub fn linear_backward(kernels: &dyn Kernels, args: LinearBackward<'_>) -> Result<(), OpError> {
    let [n, _] = expect_matrix("matmul::linear_backward dout", &args.dout.shape())?;
    let [o, i] = args.weight.checked_shape("matmul::linear_backward weight")?;
    expect_shape("matmul::linear_backward dout", &args.dout.shape(), &[n, o])?;
    expect_shape("matmul::linear_backward dinp", &args.dinp.shape(), &[n, i])?;
    if let Some(gradient) = &args.gradient {
        expect_shape("matmul::linear_backward inp", &gradient.inp.shape(), &[n, i])?;
        expect_shape("matmul::linear_backward dweight", &gradient.dweight.shape(), &[o, i])?;
    }
    kernels.matmul_linear_backward(args)
}

impl<'a> From<View<'a>> for LinearWeight<'a> {
    /// A weight without rounded copies.
    fn from(values: View<'a>) -> Self {
        Self { values, rounded: None }
    }
}

impl LinearWeight<'_> {
    fn checked_shape(&self, what: &'static str) -> Result<[usize; 2], OpError> {
        let shape = expect_matrix(what, &self.values.shape())?;
        if let Some(rounded) = self.rounded {
            expect_shape(what, &rounded.shape(), &rounded_weight_shape(shape))?;
        }
        Ok(shape)
    }
}

impl LinearForward<'_> {
    /// Runs the plain matmul, which leaves the input unchanged.
    pub(crate) fn run_unfused(self, kernel: &(impl Kernel + ?Sized)) -> Result<(), OpError> {
        let Self { out, inp, weight, precision, .. } = self;
        kernel.matmul_forward(
            Forward { out, inp: inp.as_view(), weight: weight.values, precision },
            AccumulatorInit::Zero,
        )
    }
}

impl LinearBackward<'_> {
    /// Runs the plain matmuls, after [`LinearForward::run_unfused`].
    pub(crate) fn run_unfused(self, kernel: &(impl Kernel + ?Sized)) -> Result<(), OpError> {
        let Self { dinp, dout, weight, gradient, precision } = self;
        let weight = weight.values;
        kernel.matmul_backward_input(BackwardInput { dinp, dout, weight, precision })?;
        let Some(LinearGradient { dweight, inp, start, .. }) = gradient else { return Ok(()) };
        kernel.matmul_backward_weight(BackwardWeight { dweight, dout, inp, precision, start })
    }
}

/// Implemented by each backend. Shapes are already checked.
pub trait Kernel {
    fn matmul_forward(&self, args: Forward<'_>, start: AccumulatorInit) -> Result<(), OpError>;
    /// See [`WeightPacker::new`](super::packing::WeightPacker::new).
    fn matmul_packer<'a>(
        &'a self,
        specs: &'a [MatrixSpec],
        precision: Profile,
    ) -> Result<Box<dyn PackingBackend + 'a>, OpError>;
    fn matmul_forward_packed(
        &self,
        args: ForwardPacked<'_>,
        start: AccumulatorInit,
    ) -> Result<(), OpError> {
        let ForwardPacked { out, inp, weight } = args;
        let precision = weight.precision();
        let weight = weight.elements();
        self.matmul_forward(Forward { out, inp, weight, precision }, start)
    }
    fn matmul_backward_input(&self, args: BackwardInput<'_>) -> Result<(), OpError>;
    fn matmul_backward_weight(&self, args: BackwardWeight<'_>) -> Result<(), OpError>;
    fn matmul_round_weight(&self, _out: ViewMut<'_>, _weight: View<'_>) -> Result<(), OpError> {
        Err(OpError::Unsupported { what: "matmul::round_weight", precision: Profile::Grid })
    }
    fn matmul_linear_forward(&self, args: LinearForward<'_>) -> Result<(), OpError> {
        args.run_unfused(self)
    }
    fn matmul_linear_backward(&self, args: LinearBackward<'_>) -> Result<(), OpError> {
        args.run_unfused(self)
    }
}
