//! What some architectures do between the `qkv` matmul and RoPE: Qwen 2 adds a bias, and Qwen 3
//! normalizes each query and key head (QK-norm; Dehghani et al. 2023, arXiv:2302.05442).
//!
//! Both are composed of other operations, with the embedding lookup as a gather of rows. See
//! docs/ARITHMETIC.md, section 6.1.

use std::ops::Range;

use super::config::Dims;
use super::params::BlockParams;
use crate::ops::matmul::AccumulatorInit;
use crate::ops::{Kernels, OpError, Precision, elementwise, embedding, matmul, rmsnorm};
use crate::tensor::{DType, Tensor, View, ViewMut};

/// The optional weights of a block; see [`BlockParams`].
#[derive(Clone, Copy, Debug)]
pub(super) struct QkvWeights<'a> {
    pub bias: Option<&'a Tensor>,
    /// Of queries, then of keys.
    pub norms: Option<[&'a Tensor; 2]>,
}

/// What QK-norm saves for backward: all query heads by token, then all key heads by token.
#[derive(Debug)]
pub struct QkNormActivations {
    /// `(N·(H + K), D)`: the heads before the norm.
    pub inp: Tensor,
    /// `(N·(H + K))`.
    pub rstd: Tensor,
}

/// Memory that all blocks share, for `N` rows. Empty for a Llama.
#[derive(Debug)]
pub struct QkvScratch {
    precision: Precision,
    bias: Option<BiasScratch>,
    norm: Option<NormScratch>,
}

#[derive(Debug)]
struct BiasScratch {
    /// `(N, (H + 2K)·D)`: the bias in every row.
    rows: Tensor,
    /// `(N)` of `u32`: the indices that repeat one row.
    zeros: Tensor,
    /// `(N, 1)`: the input of the linear layer that a bias is.
    ones: Tensor,
}

#[derive(Debug)]
struct NormScratch {
    /// `(N·(H + 2K), D)`: the heads, sorted into queries, keys and values.
    sorted: Tensor,
    /// For each row of `sorted`, its place in `qkv`.
    sort: Tensor,
    /// The inverse permutation.
    unsort: Tensor,
    /// The rows of queries, keys and values in `sorted`.
    parts: [Range<usize>; 3],
    eps: f32,
}

impl<'a> From<&'a BlockParams<Tensor>> for QkvWeights<'a> {
    fn from(weights: &'a BlockParams<Tensor>) -> Self {
        let norms = weights.q_norm.as_ref().zip(weights.k_norm.as_ref()).map(Into::into);
        Self { bias: weights.qkv_bias.as_ref(), norms }
    }
}

impl QkNormActivations {
    /// Memory for `n` rows, if the model has QK-norm.
    pub(super) fn new(
        kernels: &dyn Kernels,
        dims: &Dims,
        precision: Precision,
        n: usize,
    ) -> Result<Option<Self>, OpError> {
        if !dims.qk_norm {
            return Ok(None);
        }
        let heads = n * (dims.heads + dims.kv_heads);
        let inp = kernels.zeros(precision.activation_dtype(), &[heads, dims.head_dim])?;
        Ok(Some(Self { inp, rstd: kernels.zeros(DType::F32, &[heads])? }))
    }
}

impl QkvScratch {
    /// Memory for `n` rows.
    pub(super) fn new(
        kernels: &dyn Kernels,
        dims: &Dims,
        precision: Precision,
        n: usize,
    ) -> Result<Self, OpError> {
        let dtype = precision.activation_dtype();
        let bias = dims.qkv_bias.then(|| {
            let mut ones = kernels.zeros(dtype, &[n, 1])?;
            elementwise::fill(kernels, ones.view_mut(), 1.0)?;
            let rows = kernels.zeros(dtype, &[n, dims.qkv_width()])?;
            Ok(BiasScratch { rows, zeros: kernels.zeros(DType::U32, &[n])?, ones })
        });
        let norm = dims.qk_norm.then(|| NormScratch::new(kernels, dims, dtype, n));
        Ok(Self { precision, bias: bias.transpose()?, norm: norm.transpose()? })
    }

    /// The memory that it takes.
    pub fn size_bytes(&self) -> usize {
        let bias = self.bias.iter().flat_map(|bias| [&bias.rows, &bias.zeros, &bias.ones]);
        let norm = self.norm.iter().flat_map(|norm| [&norm.sorted, &norm.sort, &norm.unsort]);
        bias.chain(norm).map(Tensor::size_bytes).sum()
    }

    /// Applies `weights` to `qkv (N, (H + 2K)·D)` in place, and overwrites `saved`.
    pub(super) fn forward(
        &mut self,
        k: &dyn Kernels,
        weights: QkvWeights<'_>,
        qkv: &mut Tensor,
        saved: Option<&mut QkNormActivations>,
    ) -> Result<(), OpError> {
        if let (Some(BiasScratch { rows, zeros, .. }), Some(bias)) = (&mut self.bias, weights.bias)
        {
            gather(k, rows.view_mut(), bias, zeros.view())?;
            elementwise::add(k, qkv.view_mut(), rows.view())?;
        }
        match (&mut self.norm, weights.norms, saved) {
            (Some(scratch), Some(norms), Some(saved)) => scratch.forward(k, norms, qkv, saved),
            _ => Ok(()),
        }
    }

    /// Gradients of [`Self::forward`]. `dqkv` holds the output gradient on entry and the input
    /// gradient on exit. Those of the norms accumulate; that of the bias follows `start`.
    pub(super) fn backward(
        &mut self,
        k: &dyn Kernels,
        weights: QkvWeights<'_>,
        saved: Option<&QkNormActivations>,
        dqkv: &mut Tensor,
        grads: &mut BlockParams<Tensor>,
        start: AccumulatorInit,
    ) -> Result<(), OpError> {
        if let (Some(scratch), Some(norms), Some(saved), Some(dq_norm), Some(dk_norm)) =
            (&mut self.norm, weights.norms, saved, &mut grads.q_norm, &mut grads.k_norm)
        {
            scratch.backward(k, norms, saved, dqkv, [dq_norm, dk_norm])?;
        }
        let (Some(scratch), Some(dbias)) = (&self.bias, &mut grads.qkv_bias) else { return Ok(()) };
        let args = matmul::BackwardWeight {
            dweight: dbias.view_mut().reshape(&[dqkv.shape()[1], 1]),
            dout: dqkv.view(),
            inp: scratch.ones.view(),
            precision: self.precision,
            start,
        };
        matmul::backward_weight(k, args)
    }
}

impl NormScratch {
    fn new(k: &dyn Kernels, dims: &Dims, dtype: DType, n: usize) -> Result<Self, OpError> {
        let (h, kv) = (dims.heads, dims.kv_heads);
        let (kinds, per_token) = ([0..h, h..h + kv, h + kv..h + 2 * kv], h + 2 * kv);
        let count = n * per_token;
        if i32::try_from(count).is_err() {
            let why = format!("{count} heads in a micro-batch; use fewer sequences at a time");
            return Err(OpError::Extent { what: "qk_norm", why });
        }
        let (mut sort, mut unsort) = (Vec::with_capacity(count), vec![0u32; count]);
        for heads in &kinds {
            for place in (0..n).flat_map(|row| heads.clone().map(move |i| row * per_token + i)) {
                unsort[place] = sort.len() as u32;
                sort.push(place as u32);
            }
        }
        let load = |host: &[u32]| {
            let mut tensor = k.zeros(DType::U32, &[count])?;
            elementwise::copy(k, tensor.view_mut(), View::from_slice(host, &[count]))?;
            Ok(tensor)
        };
        Ok(Self {
            sorted: k.zeros(dtype, &[count, dims.head_dim])?,
            sort: load(&sort)?,
            unsort: load(&unsort)?,
            parts: kinds.map(|heads| n * heads.start..n * heads.end),
            eps: dims.norm_eps,
        })
    }

    fn forward(
        &mut self,
        k: &dyn Kernels,
        norms: [&Tensor; 2],
        qkv: &mut Tensor,
        saved: &mut QkNormActivations,
    ) -> Result<(), OpError> {
        let (values, sort) = (&self.parts[2], self.sort.view());
        gather(k, saved.inp.view_mut(), qkv, sort.rows(0..values.start))?;
        gather(k, self.sorted.view_mut().rows(values.clone()), qkv, sort.rows(values.clone()))?;
        for (rows, weight) in self.parts.iter().zip(norms) {
            let args = rmsnorm::Forward {
                out: self.sorted.view_mut().rows(rows.clone()),
                rstd: saved.rstd.view_mut().rows(rows.clone()),
                inp: saved.inp.view().rows(rows.clone()),
                weight: weight.view(),
                eps: self.eps,
            };
            rmsnorm::forward(k, args)?;
        }
        gather(k, qkv.view_mut().reshape(&self.sorted.shape()), &self.sorted, self.unsort.view())
    }

    fn backward(
        &mut self,
        k: &dyn Kernels,
        norms: [&Tensor; 2],
        saved: &QkNormActivations,
        dqkv: &mut Tensor,
        dnorms: [&mut Tensor; 2],
    ) -> Result<(), OpError> {
        let shape = self.sorted.shape();
        gather(k, self.sorted.view_mut(), dqkv, self.sort.view())?;
        for ((rows, weight), dweight) in self.parts.iter().zip(norms).zip(dnorms) {
            // `dqkv` is free until the last gather.
            let mut dinp = dqkv.view_mut().reshape(&shape).rows(rows.clone());
            elementwise::fill(k, dinp.reborrow(), 0.0)?;
            let args = rmsnorm::Backward {
                dinp: dinp.reborrow(),
                dweight: dweight.view_mut(),
                dout: self.sorted.view().rows(rows.clone()),
                inp: saved.inp.view().rows(rows.clone()),
                weight: weight.view(),
                rstd: saved.rstd.view().rows(rows.clone()),
            };
            rmsnorm::backward(k, args)?;
            elementwise::copy(k, self.sorted.view_mut().rows(rows.clone()), dinp.as_view())?;
        }
        gather(k, dqkv.view_mut().reshape(&shape), &self.sorted, self.unsort.view())
    }
}

/// `out[i] = from[indices[i]]`, where `from` is read in rows as long as those of `out`.
fn gather(
    kernels: &dyn Kernels,
    out: ViewMut<'_>,
    from: &Tensor,
    indices: View<'_>,
) -> Result<(), OpError> {
    let columns = out.shape()[1];
    let table = from.view().reshape(&[from.shape().len() / columns, columns]);
    embedding::forward(kernels, embedding::Forward { out, tokens: indices, table })
}
