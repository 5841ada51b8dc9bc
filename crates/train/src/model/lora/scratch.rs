//! The two halves of LoRA in training: merging a matrix, and the gradients of its factors.

use neuroshard_kernels::ops::{Kernels, OpError, Precision, blas, elementwise, matmul};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};

use super::{LORA_FACTORS, Lora, adapted_matrices, add_low_rank};
use crate::model::executor::WeightGradients;
use crate::model::token_sums::TokenSums;
use crate::model::{Dims, WeightId};

/// Flat buffers, each sized for the largest matrix. In all methods, `weights` and their gradients
/// are those of a block, followed by its [`LORA_FACTORS`].
#[derive(Debug)]
pub(in crate::model) struct LoraScratch {
    dims: Dims,
    lora: Lora,
    precision: Precision,
    /// `(O, I)` of f32: the merged weight.
    merged: Tensor,
    /// `(R, I)` or `(R, O)` of f32: a factor times the scale.
    scaled: Tensor,
    /// Either of the two, if matmuls read bf16.
    rounded: Tensor,
    /// `(N, R)`: the input or the output gradient, projected by a factor.
    projected: Tensor,
    /// `(N, O)`: the output gradient of one of the matrices that a weight stacks.
    dout: Tensor,
}

impl LoraScratch {
    /// Memory for `n` rows, if the model has an adapter.
    pub fn new(
        kernels: &dyn Kernels,
        dims: &Dims,
        precision: Precision,
        n: usize,
    ) -> Result<Option<Self>, OpError> {
        let Some(lora) = dims.lora else { return Ok(None) };
        let [merged, scaled, rounded, projected, dout] =
            buffers(dims, lora, precision, n).map(|(dtype, shape)| kernels.zeros(dtype, &shape));
        Ok(Some(Self {
            dims: *dims,
            lora,
            precision,
            merged: merged?,
            scaled: scaled?,
            rounded: rounded?,
            projected: projected?,
            dout: dout?,
        }))
    }

    /// What [`Self::new`] allocates, in bytes.
    pub fn predict_bytes(dims: &Dims, precision: Precision, n: usize) -> u128 {
        let bytes = |(dtype, [rows, columns]): (DType, [usize; 2])| {
            dtype.size_bytes() as u128 * rows as u128 * columns as u128
        };
        dims.lora.map_or(0, |lora| buffers(dims, lora, precision, n).map(bytes).iter().sum())
    }

    pub fn size_bytes(&self) -> usize {
        Self::predict_bytes(&self.dims, self.precision, self.dout.shape()[0]) as usize
    }

    /// The frozen `weight` plus its adapter, as matmuls read it.
    pub fn merge(
        &mut self,
        k: &dyn Kernels,
        weight: WeightId,
        weights: &[&Tensor],
    ) -> Result<View<'_>, OpError> {
        let frozen = weights[weight.index];
        let factors = &weights[weights.len() - LORA_FACTORS.len()..];
        let mut merged = prefix_mut(&mut self.merged, &frozen.shape());
        elementwise::convert(k, merged.reborrow(), frozen.view())?;
        for (matrix, [a, b]) in adapted_matrices(&self.dims, weight.name) {
            let a = scale(k, &mut self.scaled, factors[a], self.lora)?;
            add_low_rank(k, merged.reborrow().rows(matrix.rows), a, factors[b].view())?;
        }
        to_operand(k, &mut self.rounded, prefix(&self.merged, &frozen.shape()))
    }

    /// The gradients of the factors of `weight`, from its matmul's `inp (N, I)` and `dout (N, O)`.
    pub fn backward(
        &mut self,
        k: &dyn Kernels,
        sums: TokenSums,
        weight: WeightId,
        [inp, dout]: [View<'_>; 2],
        weights: &[&Tensor],
        grads: &mut WeightGradients<'_>,
    ) -> Result<(), OpError> {
        let precision = self.precision;
        let first_factor = weights.len() - LORA_FACTORS.len();
        for (matrix, [a, b]) in adapted_matrices(&self.dims, weight.name) {
            let dout = select_columns(k, &mut self.dout, dout, matrix.rows)?;
            // dA = (dout · sB)ᵀ · inp, and dBᵀ = (inp · sAᵀ)ᵀ · dout.
            for (factor, other, left, right) in [(a, b, dout, inp), (b, a, inp, dout)] {
                let other = scale(k, &mut self.scaled, weights[first_factor + other], self.lora)?;
                let args = matmul::Forward {
                    out: self.projected.view_mut(),
                    inp: left,
                    weight: to_operand(k, &mut self.rounded, other)?,
                    precision,
                };
                matmul::forward(k, args)?;
                let args = matmul::BackwardWeight {
                    dweight: grads.tensors[first_factor + factor].view_mut(),
                    dout: self.projected.view(),
                    inp: right,
                    precision,
                    start: grads.start,
                };
                sums.backward_weight(k, args)?;
            }
        }
        Ok(())
    }
}

/// The types and sizes of the tensors of a [`LoraScratch`], in order.
fn buffers(dims: &Dims, lora: Lora, precision: Precision, n: usize) -> [(DType, [usize; 2]); 5] {
    let dtype = precision.activation_dtype();
    let longest = dims.qkv_width().max(2 * dims.ffn).max(dims.width);
    [
        (DType::F32, [longest, dims.width]),
        (DType::F32, [longest, lora.rank]),
        (dtype, [if dtype == DType::F32 { 0 } else { longest }, dims.width]),
        (dtype, [n, lora.rank]),
        (dtype, [n, dims.heads_width().max(dims.ffn)]),
    ]
}

/// `factor` times the scale, in `buffer`.
fn scale<'a>(
    k: &dyn Kernels,
    buffer: &'a mut Tensor,
    factor: &Tensor,
    lora: Lora,
) -> Result<View<'a>, OpError> {
    let mut scaled = prefix_mut(buffer, &factor.shape());
    elementwise::copy(k, scaled.reborrow(), factor.view())?;
    blas::scale(k, scaled, lora.scale())?;
    Ok(prefix(buffer, &factor.shape()))
}

/// `values` in the type of `buffer`.
fn to_operand<'a>(
    k: &dyn Kernels,
    buffer: &'a mut Tensor,
    values: View<'a>,
) -> Result<View<'a>, OpError> {
    if buffer.dtype() == values.dtype() {
        return Ok(values);
    }
    elementwise::round(k, prefix_mut(buffer, &values.shape()), values)?;
    Ok(prefix(buffer, &values.shape()))
}

/// Some `columns` of `matrix`. They are copied to `buffer`, unless they are all.
fn select_columns<'a>(
    k: &dyn Kernels,
    buffer: &'a mut Tensor,
    matrix: View<'a>,
    columns: std::ops::Range<usize>,
) -> Result<View<'a>, OpError> {
    let shape = matrix.shape();
    if columns.len() == shape[1] {
        return Ok(matrix);
    }
    let args = blas::StridedCopy {
        out: buffer.view_mut(),
        out_stride: columns.len(),
        inp: matrix.reshape(&[shape.len()]).rows(columns.start..shape.len()),
        inp_stride: shape[1],
        rows: shape[0],
        columns: columns.len(),
    };
    blas::copy_strided(k, args)?;
    Ok(prefix(buffer, &[shape[0], columns.len()]))
}

/// The first elements of `buffer`, as a tensor of `shape`.
fn prefix<'a>(buffer: &'a Tensor, shape: &[usize]) -> View<'a> {
    buffer.view().reshape(&[buffer.shape().len()]).rows(0..shape.iter().product()).reshape(shape)
}

fn prefix_mut<'a>(buffer: &'a mut Tensor, shape: &[usize]) -> ViewMut<'a> {
    let len = buffer.shape().len();
    buffer.view_mut().reshape(&[len]).rows(0..shape.iter().product()).reshape(shape)
}
