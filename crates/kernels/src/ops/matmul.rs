//! Matmuls in the three layouts of forward and backward.
//!
//! Each output is one chain over ascending k, from 0 or from the old value (see [`Profile`]).
//! Threads and tiles divide the outputs, never k. So in [`Profile::F32`], a weight gradient that
//! is summed over several micro-batches is bitwise identical to that of the whole batch.
//!
//! In [`Profile::Grid`], the chain adds the exact sums of groups of [`GRID_GROUP`] products. These
//! functions round their operands themselves. [`operand`](super::operand) does that in advance.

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
}
