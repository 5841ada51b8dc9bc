//! Batched inference with a KV cache. The logits are bitwise identical to those of the training
//! forward pass, whatever else is in the batch.

use neuroshard_kernels::ops::attention::CACHE_BLOCK;
use neuroshard_kernels::ops::{Kernels, OpError, Profile, attention, elementwise};
use neuroshard_kernels::tensor::Tensor;

use super::decoder::{Piece, decode};
use super::packed::PackedModel;
use super::pipeline::RemoteSequence;
use crate::program::OpKind;
use crate::{Dims, ModelError, WithContext};

/// The KV cache of one sequence.
#[derive(Debug)]
pub struct KvCache {
    /// A tensor of [`attention::cache_shape`] per attention operation.
    pub(super) cache: Vec<Tensor>,
    pub(super) position: usize,
    /// The capacity in tokens.
    pub(super) room: usize,
    /// Stands in for `cache` if a pipeline computes the blocks.
    pub(super) remote: RemoteSequence,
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
        let tokens = self.sequence.position + self.tokens.len();
        let room = self.sequence.room;
        if self.tokens.is_empty() {
            return Err(ModelError::NoTokens);
        }
        if tokens > room { Err(ModelError::TooLong { tokens, room }) } else { Ok(()) }
    }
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
        let Dims { kv_heads, head_dim, .. } = *model.context.dims();
        let precision = model.context.precision();
        let shape = attention::cache_shape(positions, kv_heads, head_dim, precision);
        let cache = (0..caches_per_block(model) * model.blocks.len())
            .map(|_| kernels.zeros(precision.activation_dtype(), &shape))
            .collect::<Result<_, _>>()
            .with_context(|| "key/value cache".into())?;
        Ok(Self { cache, position: 0, room: positions, remote: RemoteSequence::default() })
    }

    /// The memory that [`Self::new`] takes, on all stages of a pipeline together.
    pub fn size_bytes(model: &PackedModel, positions: usize) -> u64 {
        let dims = model.context.dims();
        let layer = Self::layer_bytes(dims, model.context.precision(), positions);
        let layers = (caches_per_block(model) * dims.layers) as u128;
        u64::try_from(layer * layers).unwrap_or(u64::MAX)
    }

    /// The bytes of one layer's cache with room for `positions` tokens, on any device.
    pub fn layer_bytes(dims: &Dims, precision: Profile, positions: usize) -> u128 {
        let [_, width] = attention::cache_shape(0, dims.kv_heads, dims.head_dim, precision);
        let rows = (positions as u128).next_multiple_of(CACHE_BLOCK as u128);
        rows * (width * precision.activation_dtype().size_bytes()) as u128
    }

    /// A copy with the same capacity, so that several completions can share one prefill.
    pub fn duplicate(&self, kernels: &dyn Kernels) -> Result<Self, ModelError> {
        self.copy_prefix(kernels, self.position, self.room)
    }

    /// A copy of the first `position` tokens, with room for `room`.
    pub(super) fn copy_prefix(
        &self,
        kernels: &dyn Kernels,
        position: usize,
        room: usize,
    ) -> Result<Self, ModelError> {
        let cache = self.cache.iter().map(|cache| copy_tokens(kernels, cache, position, room));
        let cache = cache.collect::<Result<_, _>>().with_context(|| "key/value cache".into())?;
        let mut remote = self.remote.duplicate();
        remote.truncate(position);
        Ok(Self { cache, position, room, remote })
    }

    /// Forgets all but the first `position` tokens.
    pub(super) fn truncate(&mut self, position: usize) {
        self.position = self.position.min(position);
        self.remote.truncate(position);
    }

    /// Reallocates it, one layer at a time, for `room` tokens: at least as many as it has.
    pub(super) fn set_capacity(
        &mut self,
        kernels: &dyn Kernels,
        room: usize,
    ) -> Result<(), ModelError> {
        if room == self.room {
            return Ok(());
        }
        for cache in &mut self.cache {
            *cache = copy_tokens(kernels, cache, self.position, room)
                .with_context(|| "key/value cache".into())?;
        }
        self.room = room;
        Ok(())
    }

    /// Number of tokens so far.
    pub fn position(&self) -> usize {
        self.position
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
        let mut ended = 0;
        let mut done = 0;
        while ended < new.len() {
            let mut pieces = Vec::new();
            let mut row = 0;
            for NewTokens { sequence, tokens } in &mut new[ended..] {
                let rest = &tokens[done..];
                let count = rest.len().min(MAX_ROWS - row);
                let rows = row..row + count;
                let is_last = count == rest.len();
                row = rows.end;
                if count > 0 {
                    let wanted = if is_last { row - 1..row } else { row..row };
                    pieces.push(Piece { sequence, tokens: &rest[..count], rows, wanted });
                }
                if !is_last {
                    done += count;
                    break;
                }
                ended += 1;
                done = 0;
            }
            logits.extend(decode(kernels, self, &mut pieces)?);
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
            logits.extend(decode(kernels, self, &mut [piece])?);
        }
        Ok(logits)
    }
}

/// A cache for `capacity` tokens that begins with the first `tokens` of `from`.
fn copy_tokens(
    kernels: &dyn Kernels,
    from: &Tensor,
    tokens: usize,
    capacity: usize,
) -> Result<Tensor, OpError> {
    let [rows, capacity] = [tokens, capacity].map(|count| count.next_multiple_of(CACHE_BLOCK));
    let mut to = kernels.zeros(from.dtype(), &[capacity, from.shape()[1]])?;
    elementwise::copy(kernels, to.view_mut().rows(0..rows), from.view().rows(0..rows))?;
    Ok(to)
}

/// The tensors of one block in a [`KvCache`].
fn caches_per_block(model: &PackedModel) -> usize {
    let block = &model.context.program().block;
    block.forward.iter().filter(|op| op.kind == OpKind::Attention).count()
}

/// Rows per chunk. More would only cost memory.
pub(super) const MAX_ROWS: usize = 1024;
