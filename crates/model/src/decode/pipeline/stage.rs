//! Consecutive blocks of a model, with their KV caches.

use std::collections::BTreeMap;
use std::ops::Range;

use half::bf16;
use neuroshard_kernels::ops::packing::MatrixUsage;
use neuroshard_kernels::ops::{Kernels, Profile, elementwise, run_in_pool};
use neuroshard_kernels::tensor::{DType, Tensor};
use serde::{Deserialize, Serialize};

use super::WeightReader;
use crate::decode::decoder::{Decoder, Piece};
use crate::decode::generate::MAX_ROWS;
use crate::decode::packed::pack;
use crate::{
    BlockParams, Dims, KvCache, ModelContext, ModelError, PackedModel, UnpackedWeight, WithContext,
};

/// The new positions of some sequences, on their way through the stages. The default has none.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StageBatch {
    /// The sequences whose caches can be freed.
    pub(super) ended: Vec<u64>,
    pub(super) pieces: Vec<StagePiece>,
    /// The hidden states `(N, C)` in the type of the residual stream. They are not serialized.
    #[serde(skip)]
    pub hidden: Vec<u8>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StagePiece {
    pub id: u64,
    /// The position of its first row. Later tokens in its cache are discarded.
    pub position: usize,
    /// Its consecutive rows of the hidden states.
    pub rows: usize,
    /// The capacity of its cache, in tokens.
    pub room: usize,
}

/// One machine's part of a [`DecodingPipeline`](super::DecodingPipeline).
#[derive(Debug)]
pub struct DecodingStage {
    model: PackedModel,
    /// The layer of its first block.
    first: usize,
    caches: BTreeMap<u64, KvCache>,
}

impl DecodingStage {
    /// A stage without layers, for sequences of at most `positions` tokens.
    pub fn new(
        kernels: &dyn Kernels,
        dims: Dims,
        precision: Profile,
        positions: usize,
    ) -> Result<Self, ModelError> {
        let model =
            PackedModel::without_weights(ModelContext::new(kernels, dims, precision, positions)?);
        Ok(Self { model, first: 0, caches: BTreeMap::new() })
    }

    /// Takes over `layers`, and drops all caches. It reads only the layers that it lacks, one at a
    /// time. After an error it has a prefix of them.
    pub fn load<E: From<ModelError> + Send>(
        &mut self,
        kernels: &dyn Kernels,
        layers: Range<usize>,
        read: WeightReader<'_, E>,
    ) -> Result<(), E> {
        self.caches.clear();
        let PackedModel { context, blocks, .. } = &mut self.model;
        let precision = context.precision();
        let held = (self.first..).zip(blocks.drain(..));
        let mut kept = BTreeMap::from_iter(held.filter(|(layer, _)| layers.contains(layer)));
        self.first = layers.start;
        for layer in layers {
            if let Some(block) = kept.remove(&layer) {
                blocks.push(block);
                continue;
            }
            let weights = BlockParams::shapes(context.dims())
                .try_map(|name, shape| Ok::<_, E>((format!("blocks.{layer}.{name}"), shape)))?;
            let mut open =
                |name: &str, shape: &[usize]| read(name, shape).map(UnpackedWeight::Tensor);
            let weights = weights.into_vec();
            blocks.push(pack(kernels, precision, &weights, MatrixUsage::Embedding, &mut open)?);
        }
        Ok(())
    }

    /// Runs its blocks on the batch's hidden states, in place. Unusable after an error, until the
    /// next [`Self::load`].
    pub fn forward(
        &mut self,
        kernels: &dyn Kernels,
        batch: &mut StageBatch,
    ) -> Result<(), ModelError> {
        self.caches.retain(|id, _| !batch.ended.contains(id));
        if batch.pieces.is_empty() || self.model.blocks.is_empty() {
            return Ok(());
        }
        let mut caches = Vec::new();
        for piece in &batch.pieces {
            let known = self.caches.remove(&piece.id);
            let new = || KvCache::new(kernels, &self.model, piece.room);
            let mut cache = known.map_or_else(new, Ok)?;
            let capacities = piece.position..=self.model.context.positions();
            if piece.position > cache.position || !capacities.contains(&piece.room) {
                return Err(ModelError::MalformedBatch);
            }
            cache.truncate(piece.position);
            cache.set_capacity(kernels, piece.room)?;
            caches.push(cache);
        }
        let mut pieces = Vec::new();
        let mut end = 0;
        for (&StagePiece { rows, .. }, sequence) in batch.pieces.iter().zip(&mut caches) {
            if rows == 0 || rows > (sequence.room - sequence.position).min(MAX_ROWS - end) {
                return Err(ModelError::MalformedBatch);
            }
            pieces.push(Piece { sequence, tokens: &[], rows: end..end + rows, wanted: 0..0 });
            end += rows;
        }
        let model = &self.model;
        batch.hidden = run_in_pool(kernels, || {
            model.block_buffers.with_tensors(kernels, &model.context, end, |tensors| {
                upload(kernels, &mut tensors.stream, &batch.hidden)?;
                Decoder::new(kernels, model, &mut pieces).blocks(tensors)?;
                download(kernels, &tensors.stream)
            })
        })?;
        self.caches.extend(batch.pieces.iter().map(|piece| piece.id).zip(caches));
        Ok(())
    }

    /// The sequences for which it has caches.
    pub fn sequences(&self) -> usize {
        self.caches.len()
    }
}

/// The bytes of hidden states.
pub(super) fn download(kernels: &dyn Kernels, stream: &Tensor) -> Result<Vec<u8>, ModelError> {
    let host =
        elementwise::to_host(kernels, stream.view()).with_context(|| "hidden states".into())?;
    Ok(host.view().host_bytes().unwrap_or_default().to_vec())
}

/// Overwrites `stream` with the hidden states that have these bytes.
pub(super) fn upload(
    kernels: &dyn Kernels,
    stream: &mut Tensor,
    bytes: &[u8],
) -> Result<(), ModelError> {
    let dtype = stream.dtype();
    let mut host = Tensor::zeros(dtype, &stream.shape());
    let target: &mut [u8] = match dtype {
        DType::Bf16 => bytemuck::cast_slice_mut(host.host_mut::<bf16>()),
        _ => bytemuck::cast_slice_mut(host.host_mut::<f32>()),
    };
    if target.len() != bytes.len() {
        return Err(ModelError::MalformedBatch);
    }
    target.copy_from_slice(bytes);
    elementwise::copy(kernels, stream.view_mut(), host.view())
        .with_context(|| "hidden states".into())
}
