//! What some architectures do between the `qkv` matmul and RoPE: Qwen 2 adds a bias, and Qwen 3
//! normalizes each query and key head (QK-norm; Dehghani et al. 2023, arXiv:2302.05442).
//!
//! Both are composed of other operations, with the embedding lookup as a gather of rows. See
//! docs/internals/arithmetic.md, section 6.1.

use std::ops::Range;

use neuroshard_kernels::ops::matmul::AccumulatorInit;
use neuroshard_kernels::ops::{Kernels, OpError, Profile, elementwise, embedding, matmul, rmsnorm};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};

use super::config::Dims;
use super::token_sums::TokenSums;

/// What QK-norm saves for backward: all query heads by token, then all key heads by token.
pub(super) struct QkNormActivations<'a> {
    /// `(N·(H + K), D)`: the heads before the norm.
    pub inp: &'a mut Tensor,
    /// `(N·(H + K))`.
    pub rstd: &'a mut Tensor,
}

/// Memory that all blocks share, for `N` rows. Empty for a Llama.
#[derive(Debug)]
pub(super) struct QkvScratch {
    bias: Option<BiasScratch>,
    norm: Option<NormScratch>,
}

#[derive(Debug)]
pub(super) struct BiasScratch {
    precision: Profile,
    /// `(N, (H + 2K)·D)`: the bias in every row.
    rows: Tensor,
    /// `(N)` of `u32`: the indices that repeat one row.
    zeros: Tensor,
    /// `(N, 1)`: the input of the linear layer that a bias is.
    ones: Tensor,
}

#[derive(Debug)]
pub(super) struct NormScratch {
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

impl QkvScratch {
    /// Memory for `n` rows.
    pub fn new(
        kernels: &dyn Kernels,
        dims: &Dims,
        precision: Profile,
        n: usize,
    ) -> Result<Self, OpError> {
        let dtype = precision.activation_dtype();
        let bias = dims.qkv_bias.then(|| {
            let mut ones = kernels.zeros(dtype, &[n, 1])?;
            elementwise::fill(kernels, ones.view_mut(), 1.0)?;
            let rows = kernels.zeros(dtype, &[n, dims.qkv_width()])?;
            Ok(BiasScratch { precision, rows, zeros: kernels.zeros(DType::U32, &[n])?, ones })
        });
        let norm = dims.qk_norm.then(|| NormScratch::new(kernels, dims, dtype, n));
        Ok(Self { bias: bias.transpose()?, norm: norm.transpose()? })
    }

    pub fn size_bytes(&self) -> usize {
        let bias = self.bias.iter().flat_map(|bias| [&bias.rows, &bias.zeros, &bias.ones]);
        let norm = self.norm.iter().flat_map(|norm| [&norm.sorted, &norm.sort, &norm.unsort]);
        bias.chain(norm).map(Tensor::size_bytes).sum()
    }

    /// Runs [`OpKind::QkvBias`](super::OpKind::QkvBias).
    pub fn bias(&mut self) -> &mut BiasScratch {
        let Some(bias) = &mut self.bias else { unreachable!("the model has a bias") };
        bias
    }

    /// Runs [`OpKind::QkNorm`](super::OpKind::QkNorm).
    pub fn norm(&mut self) -> &mut NormScratch {
        let Some(norm) = &mut self.norm else { unreachable!("the model has QK-norm") };
        norm
    }
}

impl BiasScratch {
    /// Adds `bias` to each row of `qkv (N, (H + 2K)·D)`.
    pub fn forward(
        &mut self,
        k: &dyn Kernels,
        bias: &Tensor,
        qkv: &mut Tensor,
    ) -> Result<(), OpError> {
        gather(k, self.rows.view_mut(), bias, self.zeros.view())?;
        elementwise::add(k, qkv.view_mut(), self.rows.view())
    }

    /// The gradient of the bias. `start` selects whether it accumulates.
    pub fn backward(
        &self,
        k: &dyn Kernels,
        sums: TokenSums,
        dqkv: &Tensor,
        dbias: &mut Tensor,
        start: AccumulatorInit,
    ) -> Result<(), OpError> {
        let args = matmul::BackwardWeight {
            dweight: dbias.view_mut().reshape(&[dqkv.shape()[1], 1]),
            dout: dqkv.view(),
            inp: self.ones.view(),
            precision: self.precision,
            start,
        };
        sums.backward_weight(k, args)
    }
}

impl NormScratch {
    fn new(k: &dyn Kernels, dims: &Dims, dtype: DType, n: usize) -> Result<Self, OpError> {
        let h = dims.heads;
        let kv = dims.kv_heads;
        let kinds = [0..h, h..h + kv, h + kv..h + 2 * kv];
        let per_token = h + 2 * kv;
        let count = n * per_token;
        if i32::try_from(count).is_err() {
            let why = format!("{count} heads in a micro-batch; use fewer sequences at a time");
            return Err(OpError::Extent { what: "qk_norm", why });
        }
        let mut sort = Vec::with_capacity(count);
        let mut unsort = vec![0u32; count];
        for heads in &kinds {
            for place in (0..n).flat_map(|row| heads.clone().map(move |i| row * per_token + i)) {
                unsort[place] = sort.len() as u32;
                sort.push(place as u32);
            }
        }
        let load = |host: &[u32]| elementwise::to_device(k, View::from_slice(host, &[count]));
        Ok(Self {
            sorted: k.zeros(dtype, &[count, dims.head_dim])?,
            sort: load(&sort)?,
            unsort: load(&unsort)?,
            parts: kinds.map(|heads| n * heads.start..n * heads.end),
            eps: dims.norm_eps,
        })
    }

    /// Normalizes the query and key heads of `qkv (N, (H + 2K)·D)` in place, with the scales
    /// `norms`. Overwrites `saved`.
    pub fn forward(
        &mut self,
        k: &dyn Kernels,
        norms: [&Tensor; 2],
        qkv: &mut Tensor,
        saved: QkNormActivations<'_>,
    ) -> Result<(), OpError> {
        let values = &self.parts[2];
        let sort = self.sort.view();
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

    /// Gradients of [`Self::forward`]. `dqkv` holds the output gradient on entry and the input
    /// gradient on exit. `dnorms` accumulate.
    pub fn backward(
        &mut self,
        k: &dyn Kernels,
        sums: TokenSums,
        norms: [&Tensor; 2],
        saved: QkNormActivations<'_>,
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
            sums.rmsnorm_backward(k, args)?;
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
