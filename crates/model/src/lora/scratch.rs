//! The operations of an adapter that are not plain matmuls, for training and decoding.

use std::ops::Range;

use neuroshard_kernels::ops::{Kernels, OpError, Profile, blas, elementwise, matmul};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};

use super::{AdaptedMatrix, Lora};
use crate::Dims;
use crate::executor::WeightGradients;
use crate::program::StackedFactors;
use crate::token_sums::TokenSums;

/// Flat buffers for `N` rows. A weight stacks M matrices, whose inputs `(N, M·R)` and outputs lie
/// side by side. Matmuls need contiguous operands, so the columns of each are copied.
#[derive(Debug)]
pub(crate) struct LoraScratch {
    matrices: Vec<AdaptedMatrix>,
    scale: f32,
    precision: Profile,
    /// `(N, M·R)` of f32.
    widened: Tensor,
    /// `(N, R)`: the input of one factor B, or its gradient.
    inp: Tensor,
    /// `(N, O)`: its output, or the gradient of that.
    out: Tensor,
}

impl LoraScratch {
    /// Memory for `n` rows, if the model has an adapter.
    pub fn new(
        kernels: &dyn Kernels,
        dims: &Dims,
        precision: Profile,
        n: usize,
    ) -> Result<Option<Self>, OpError> {
        let Some(lora) = dims.lora else { return Ok(None) };
        let [widened, inp, out] = buffers(dims, lora, precision)
            .map(|(dtype, columns)| kernels.zeros(dtype, &[n, columns]));
        Ok(Some(Self {
            matrices: AdaptedMatrix::all(dims),
            scale: lora.scale(),
            precision,
            widened: widened?,
            inp: inp?,
            out: out?,
        }))
    }

    /// What [`Self::new`] allocates, in bytes.
    pub fn predict_bytes(dims: &Dims, precision: Profile, n: u128) -> u128 {
        let bytes = |(dtype, columns): (DType, usize)| n * (dtype.size_bytes() * columns) as u128;
        dims.lora.map_or(0, |lora| buffers(dims, lora, precision).map(bytes).iter().sum())
    }

    pub fn size_bytes(&self) -> usize {
        [&self.widened, &self.inp, &self.out].map(Tensor::size_bytes).iter().sum()
    }

    /// The memory of a model whose program has the operations of an adapter.
    pub fn required(scratch: &mut Option<Self>) -> &mut Self {
        scratch.as_mut().expect("the model has an adapter")
    }

    /// Multiplies `values (N, M·R)` by `alpha / R`.
    pub fn scale(&mut self, k: &dyn Kernels, values: &mut Tensor) -> Result<(), OpError> {
        let mut widened = prefix_mut(&mut self.widened, &values.shape());
        elementwise::convert(k, widened.reborrow(), values.view())?;
        blas::scale(k, widened.reborrow(), self.scale)?;
        elementwise::convert(k, values.view_mut(), widened.as_view())
    }

    /// Overwrites `out`. `multiply(index, out, inp)` is the matmul with a weight of the block.
    pub fn forward(
        &mut self,
        k: &dyn Kernels,
        factors: StackedFactors,
        out: &mut Tensor,
        inp: &Tensor,
        multiply: impl Fn(usize, ViewMut<'_>, View<'_>) -> Result<(), OpError>,
    ) -> Result<(), OpError> {
        for (index, part) in factors.among(&self.matrices) {
            let inp = read_columns(k, &mut self.inp, inp, &part.a_rows)?;
            write_columns(k, &mut self.out, out, &part.matrix.rows, |out| {
                multiply(index, out, inp)
            })?;
        }
        Ok(())
    }

    /// Overwrites `dinp`, and computes the gradients of the `factors` among a block's `weights`.
    pub fn backward(
        &mut self,
        k: &dyn Kernels,
        sums: TokenSums,
        factors: StackedFactors,
        [dinp, dout, inp]: [&mut Tensor; 3],
        weights: &[&Tensor],
        grads: &mut WeightGradients<'_>,
    ) -> Result<(), OpError> {
        let precision = self.precision;
        for (index, part) in factors.among(&self.matrices) {
            let dout = read_columns(k, &mut self.out, dout, &part.matrix.rows)?;
            let weight = weights[index].view();
            write_columns(k, &mut self.inp, dinp, &part.a_rows, |dinp| {
                matmul::backward_input(k, matmul::BackwardInput { dinp, dout, weight, precision })
            })?;
            let args = matmul::BackwardWeight {
                dweight: grads.tensors[index].view_mut(),
                dout,
                inp: read_columns(k, &mut self.inp, inp, &part.a_rows)?,
                precision,
                start: grads.start,
            };
            sums.backward_weight(k, args)?;
        }
        Ok(())
    }
}

/// The types and columns of the tensors of a [`LoraScratch`], in order.
fn buffers(dims: &Dims, lora: Lora, precision: Profile) -> [(DType, usize); 3] {
    let dtype = precision.activation_dtype();
    [(DType::F32, 3 * lora.rank), (dtype, lora.rank), (dtype, dims.heads_width().max(dims.ffn))]
}

/// Some `columns` of `matrix`. They are copied to `buffer`, unless they are all.
fn read_columns<'a>(
    k: &dyn Kernels,
    buffer: &'a mut Tensor,
    matrix: &'a Tensor,
    columns: &Range<usize>,
) -> Result<View<'a>, OpError> {
    if columns.len() == matrix.shape()[1] {
        return Ok(matrix.view());
    }
    let shape = [matrix.shape()[0], columns.len()];
    copy_columns(k, prefix_mut(buffer, &shape), 0, matrix.view(), columns)?;
    Ok(buffer.view().reshape(&[buffer.shape().len()]).rows(0..shape[0] * shape[1]).reshape(&shape))
}

/// Lets `write` overwrite some `columns` of `matrix`: through `buffer`, unless they are all.
fn write_columns(
    k: &dyn Kernels,
    buffer: &mut Tensor,
    matrix: &mut Tensor,
    columns: &Range<usize>,
    write: impl FnOnce(ViewMut<'_>) -> Result<(), OpError>,
) -> Result<(), OpError> {
    if columns.len() == matrix.shape()[1] {
        return write(matrix.view_mut());
    }
    let mut part = prefix_mut(buffer, &[matrix.shape()[0], columns.len()]);
    write(part.reborrow())?;
    copy_columns(k, matrix.view_mut(), columns.start, part.as_view(), &(0..columns.len()))
}

/// Copies some `columns` of the matrix `inp` to those of `out` from `first` on.
pub(super) fn copy_columns(
    k: &dyn Kernels,
    out: ViewMut<'_>,
    first: usize,
    inp: View<'_>,
    columns: &Range<usize>,
) -> Result<(), OpError> {
    let to = out.shape();
    let from = inp.shape();
    let args = blas::StridedCopy {
        out: out.reshape(&[to.len()]).rows(first..to.len()),
        out_stride: to[1],
        inp: inp.reshape(&[from.len()]).rows(columns.start..from.len()),
        inp_stride: from[1],
        rows: from[0],
        columns: columns.len(),
    };
    blas::copy_strided(k, args)
}

/// The first elements of `buffer`, as a tensor of `shape`.
fn prefix_mut<'a>(buffer: &'a mut Tensor, shape: &[usize]) -> ViewMut<'a> {
    let len = buffer.shape().len();
    buffer.view_mut().reshape(&[len]).rows(0..shape.iter().product()).reshape(shape)
}
