//! Batched inference with a KV cache. The logits are bitwise identical to those of the training
//! forward pass, whatever else is in the batch.

use std::ops::Range;

use super::head::to_host;
use super::packed::PackedModel;
use super::qkv::{QkNormActivations, QkvScratch};
use super::{ModelError, WithContext};
use crate::ops::matmul::PackedWeight;
use crate::ops::{
    Kernels, OpError, attention, elementwise, embedding, matmul, rmsnorm, rope, run_in_pool, swiglu,
};
use crate::tensor::{DType, Tensor, View};

/// The KV cache of one sequence.
#[derive(Debug)]
pub struct KvCache {
    /// `(P, 2·K·D)` per block: keys, then values.
    cache: Vec<Tensor>,
    position: usize,
}

/// New tokens of a sequence, for [`PackedModel::append`].
#[derive(Debug)]
pub struct NewTokens<'a> {
    /// The cache to append them to.
    pub sequence: &'a mut KvCache,
    /// At least one token.
    pub tokens: &'a [u32],
}

impl NewTokens<'_> {
    /// Checks that there is at least one token, and that the cache has room.
    fn check(&self) -> Result<(), ModelError> {
        let (tokens, room) = (self.sequence.position + self.tokens.len(), self.sequence.room());
        if self.tokens.is_empty() {
            return Err(ModelError::NoTokens);
        }
        if tokens > room { Err(ModelError::TooLong { tokens, room }) } else { Ok(()) }
    }
}

/// New tokens that are computed together with those of other sequences.
struct Piece<'a> {
    sequence: &'a mut KvCache,
    tokens: &'a [u32],
    /// Their rows among those of all sequences.
    rows: Range<usize>,
    /// The rows for which logits are requested.
    wanted: Range<usize>,
}

impl KvCache {
    /// An empty cache for `model` with room for `positions` tokens.
    pub fn new(
        kernels: &dyn Kernels,
        model: &PackedModel,
        positions: usize,
    ) -> Result<Self, ModelError> {
        let room = model.context.positions();
        if positions > room {
            return Err(ModelError::TooLong { tokens: positions, room });
        }
        let shape = [positions, cache_width(model)];
        let cache = (0..model.context.dims().layers)
            .map(|_| kernels.zeros(model.context.precision().activation_dtype(), &shape))
            .collect::<Result<_, _>>()
            .with_context(|| "key/value cache".into())?;
        Ok(Self { cache, position: 0 })
    }

    /// The memory that [`Self::new`] takes.
    pub fn size_bytes(model: &PackedModel, positions: usize) -> u64 {
        let element = model.context.precision().activation_dtype().size_bytes();
        let layer = positions as u64 * (cache_width(model) * element) as u64;
        layer * model.context.dims().layers as u64
    }

    /// A copy with the same capacity, so that several completions can share one prefill.
    pub fn duplicate(&self, kernels: &dyn Kernels) -> Result<Self, ModelError> {
        let copy = |cache: &Tensor| {
            let mut copy = kernels.zeros(cache.dtype(), &cache.shape())?;
            let rows = 0..self.position;
            let to = copy.view_mut().rows(rows.clone());
            elementwise::copy(kernels, to, cache.view().rows(rows))?;
            Ok(copy)
        };
        let cache = self.cache.iter().map(copy).collect::<Result<_, OpError>>();
        Ok(Self { cache: cache.with_context(|| "key/value cache".into())?, ..*self })
    }

    /// Number of tokens so far.
    pub fn position(&self) -> usize {
        self.position
    }

    /// The capacity in tokens.
    fn room(&self) -> usize {
        self.cache.first().map_or(usize::MAX, |cache| cache.shape()[0])
    }
}

impl PackedModel {
    /// Appends the new tokens to their sequences. Returns the logits `(S, V)` after the last token
    /// of each sequence, in the order of `new`.
    ///
    /// Each weight is read once for all sequences. After a device error, a cache may hold only some
    /// of its new tokens.
    pub fn append(
        &self,
        kernels: &dyn Kernels,
        new: &mut [NewTokens<'_>],
    ) -> Result<Vec<f32>, ModelError> {
        new.iter().try_for_each(NewTokens::check)?;
        let mut logits = Vec::with_capacity(new.len() * self.context.dims().vocab);
        let (mut ended, mut done) = (0, 0);
        while ended < new.len() {
            let (mut pieces, mut row) = (Vec::new(), 0);
            for NewTokens { sequence, tokens } in &mut new[ended..] {
                let rest = &tokens[done..];
                let count = rest.len().min(MAX_ROWS - row);
                let (rows, is_last) = (row..row + count, count == rest.len());
                row = rows.end;
                if count > 0 {
                    let wanted = if is_last { row - 1..row } else { row..row };
                    pieces.push(Piece { sequence, tokens: &rest[..count], rows, wanted });
                }
                if !is_last {
                    done += count;
                    break;
                }
                (ended, done) = (ended + 1, 0);
            }
            logits.extend(run_in_pool(kernels, || self.forward(kernels, &mut pieces))?);
        }
        Ok(logits)
    }

    /// Prefills one sequence. Returns the logits `(T, V)` after each new token, bitwise identical
    /// to decoding token by token.
    pub fn append_with_all_logits(
        &self,
        kernels: &dyn Kernels,
        new: NewTokens<'_>,
    ) -> Result<Vec<f32>, ModelError> {
        new.check()?;
        let NewTokens { sequence, tokens } = new;
        let mut logits = Vec::with_capacity(tokens.len() * self.context.dims().vocab);
        for tokens in tokens.chunks(MAX_ROWS) {
            let rows = 0..tokens.len();
            let piece = Piece { sequence, tokens, wanted: rows.clone(), rows };
            logits.extend(run_in_pool(kernels, || self.forward(kernels, &mut [piece]))?);
        }
        Ok(logits)
    }

    fn forward(&self, k: &dyn Kernels, pieces: &mut [Piece<'_>]) -> Result<Vec<f32>, ModelError> {
        let dims = *self.context.dims();
        let tokens = pieces.iter().flat_map(|piece| piece.tokens).copied().collect::<Vec<_>>();
        let n = tokens.len();
        let dtype = self.context.precision().activation_dtype();
        let mut stream = k.zeros(dtype, &[n, dims.width]).with_context(|| "decoding".into())?;
        let mut tokens_on_device = k.zeros(DType::U32, &[n]).with_context(|| "tokens".into())?;
        elementwise::copy(k, tokens_on_device.view_mut(), View::from_slice(&tokens, &[n]))
            .with_context(|| "tokens".into())?;
        let args = embedding::Forward {
            out: stream.view_mut(),
            tokens: tokens_on_device.view(),
            table: self.embedding.view(),
        };
        embedding::forward(k, args).with_context(|| "embedding".into())?;
        let scratch = QkvScratch::new(k, &dims, self.context.precision(), n);
        let mut scratch = scratch.with_context(|| "decoding".into())?;
        for layer in 0..dims.layers {
            stream = self
                .block(k, layer, stream, pieces, &mut scratch)
                .with_context(|| format!("block {layer}, decoding"))?;
        }
        for piece in pieces.iter_mut() {
            piece.sequence.position += piece.rows.len();
        }
        self.wanted_logits(k, stream, pieces).with_context(|| "logits".into())
    }

    /// Runs one block on the new rows of the residual stream.
    fn block(
        &self,
        k: &dyn Kernels,
        layer: usize,
        stream: Tensor,
        pieces: &mut [Piece<'_>],
        scratch: &mut QkvScratch,
    ) -> Result<Tensor, OpError> {
        let (dims, weights) = (*self.context.dims(), &self.blocks[layer]);
        let n = stream.shape()[0];
        let zeros =
            |width: usize| k.zeros(self.context.precision().activation_dtype(), &[n, width]);
        let matmul = |inp: &Tensor, weight: &PackedWeight| -> Result<Tensor, OpError> {
            let mut out = zeros(weight.shape()[0])?;
            let args = matmul::ForwardPacked { out: out.view_mut(), inp: inp.view(), weight };
            matmul::forward_packed(k, args)?;
            Ok(out)
        };
        let (mut normed, mut rstd) = (zeros(dims.width)?, k.zeros(DType::F32, &[n])?);
        let args = rmsnorm::Forward {
            out: normed.view_mut(),
            rstd: rstd.view_mut(),
            inp: stream.view(),
            weight: weights.attn_norm.view(),
            eps: dims.norm_eps,
        };
        rmsnorm::forward(k, args)?;
        let mut qkv = matmul(&normed, &weights.qkv)?;
        let mut qk_norm = QkNormActivations::new(k, &dims, self.context.precision(), n)?;
        scratch.forward(k, weights.qkv_weights(), &mut qkv, qk_norm.as_mut())?;
        let mut heads = zeros(dims.heads_width())?;
        self.attention(k, layer, qkv, &mut heads, pieces)?;
        let sublayer_out = matmul(&heads, &weights.attn_out)?;
        let mut residual_mid = zeros(dims.width)?;
        let args = rmsnorm::ForwardResidual {
            out: normed.view_mut(),
            rstd: rstd.view_mut(),
            sum: residual_mid.view_mut(),
            residual: stream.view(),
            inp: sublayer_out.view(),
            weight: weights.ffn_norm.view(),
            eps: dims.norm_eps,
        };
        rmsnorm::forward_residual(k, args)?;
        let gates = matmul(&normed, &weights.ffn_in)?;
        let mut hidden = zeros(dims.ffn)?;
        swiglu::forward(k, swiglu::Forward { out: hidden.view_mut(), inp: gates.view() })?;
        let sublayer_out = matmul(&hidden, &weights.ffn_out)?;
        elementwise::add(k, residual_mid.view_mut(), sublayer_out.view())?;
        Ok(residual_mid)
    }

    /// Appends the new keys and values to each sequence's KV cache, and attends to it.
    fn attention(
        &self,
        k: &dyn Kernels,
        layer: usize,
        mut qkv: Tensor,
        heads: &mut Tensor,
        pieces: &mut [Piece<'_>],
    ) -> Result<(), OpError> {
        let (dims, (cos, sin)) = (*self.context.dims(), self.context.rotary());
        for Piece { sequence, rows, .. } in pieces.iter_mut() {
            let first_position = sequence.position;
            let args = rope::Rotate {
                x: qkv.view_mut().rows(rows.clone()),
                cos: cos.view(),
                sin: sin.view(),
                heads: dims.heads + dims.kv_heads,
                seq_len: rows.len(),
                first_position,
                direction: rope::Direction::Forward,
            };
            rope::rotate(k, args)?;
            let positions = first_position..first_position + rows.len();
            let args = attention::Append {
                cache: sequence.cache[layer].view_mut().rows(positions),
                qkv: qkv.view().rows(rows.clone()),
            };
            attention::append(k, args)?;
        }
        let mut sequences = Vec::with_capacity(pieces.len());
        for Piece { sequence, rows, .. } in pieces.iter() {
            sequences.push(attention::CachedSequence {
                cache: sequence.cache[layer].view(),
                first_position: sequence.position,
                new_tokens: rows.len(),
            });
        }
        let args = attention::DecodeAll {
            out: heads.view_mut(),
            qkv: qkv.view(),
            sequences: &sequences,
            heads: dims.heads,
            kv_heads: dims.kv_heads,
            head_dim: dims.head_dim,
            precision: self.context.precision(),
        };
        attention::decode_all(k, args)
    }

    /// The logits of the requested rows.
    fn wanted_logits(
        &self,
        k: &dyn Kernels,
        stream: Tensor,
        pieces: &[Piece<'_>],
    ) -> Result<Vec<f32>, OpError> {
        let dims = self.context.dims();
        let count = pieces.iter().map(|piece| piece.wanted.len()).sum();
        if count == 0 {
            return Ok(Vec::new());
        }
        let zeros = |width: usize| k.zeros(stream.dtype(), &[count, width]);
        let (mut inp, mut normed) = (zeros(dims.width)?, zeros(dims.width)?);
        let mut to = 0;
        for wanted in pieces.iter().map(|piece| &piece.wanted).filter(|wanted| !wanted.is_empty()) {
            let rows = to..to + wanted.len();
            to = rows.end;
            let from = stream.view().rows(wanted.clone());
            elementwise::copy(k, inp.view_mut().rows(rows), from)?;
        }
        let mut rstd = k.zeros(DType::F32, &[count])?;
        let args = rmsnorm::Forward {
            out: normed.view_mut(),
            rstd: rstd.view_mut(),
            inp: inp.view(),
            weight: self.final_norm.view(),
            eps: dims.norm_eps,
        };
        rmsnorm::forward(k, args)?;
        let mut logits = zeros(dims.vocab)?;
        let (out, inp, weight) = (logits.view_mut(), normed.view(), &self.lm_head);
        matmul::forward_packed(k, matmul::ForwardPacked { out, inp, weight })?;
        to_host(k, logits.view())
    }
}

/// Elements of a position in the cache of a block.
fn cache_width(model: &PackedModel) -> usize {
    let dims = model.context.dims();
    2 * dims.kv_heads * dims.head_dim
}

/// Rows per chunk. More would only cost memory.
const MAX_ROWS: usize = 1024;
