//! The inference model, whose weights are packed once.

use std::sync::Arc;

use neuroshard_kernels::ops::matmul::PackedWeight;
use neuroshard_kernels::ops::{Kernels, OpError, Precision, matmul};
use neuroshard_kernels::tensor::Tensor;

use super::decoding_buffers::DecodingBuffers;
use super::neurollm::NeuroLlm;
use super::params::HeadParams;
use super::pass::ModelContext;
use super::pipeline::DecodingPipeline;
use super::{ModelError, WithContext};

/// A model whose weights are packed for matmuls of few rows. Any number of sequences can use it.
#[derive(Debug)]
pub struct PackedModel {
    pub(super) context: ModelContext,
    /// `(V, C)`: a row per token. A pipeline stage has neither this nor the head.
    pub(super) embedding: Option<Arc<Tensor>>,
    /// The weights of each block, by [`WeightId`](super::WeightId).
    pub(super) blocks: Vec<Vec<PackedParam>>,
    /// The weights of the head. They include the LM head, also if it is tied.
    pub(super) head: Vec<PackedParam>,
    pub(super) block_buffers: DecodingBuffers,
    pub(super) head_buffers: DecodingBuffers,
    /// Computes the blocks, if they are not here.
    pub(super) pipeline: Option<Arc<DecodingPipeline>>,
}

/// A weight as decoding reads it.
#[derive(Debug)]
pub(super) enum PackedParam {
    /// A norm's scale or a bias.
    Vector(Arc<Tensor>),
    Matrix(PackedWeight),
}

impl PackedParam {
    pub fn vector(&self) -> &Tensor {
        let Self::Vector(vector) = self else { unreachable!("the weight is a matrix") };
        vector
    }

    pub fn matrix(&self) -> &PackedWeight {
        let Self::Matrix(matrix) = self else { unreachable!("the weight is a vector") };
        matrix
    }
}

impl PackedModel {
    /// Packs the weights of `model`. Each is freed when it is packed, so this needs little more
    /// memory than the model.
    pub fn new(kernels: &dyn Kernels, model: NeuroLlm) -> Result<Self, ModelError> {
        let (context, params) = model.into_parts();
        let embedding = Arc::new(params.embedding);
        let head = HeadParams {
            final_norm: Arc::new(params.final_norm),
            lm_head: params.lm_head.map_or_else(|| embedding.clone(), Arc::new),
        };
        let mut groups = Vec::new();
        for block in params.blocks {
            groups.push(block.into_vec().into_iter().map(Arc::new).collect());
        }
        groups.push(head.into_vec());
        let packed = pack(kernels, groups, context.precision());
        let mut blocks = packed.with_context(|| "packing".into())?;
        let Some(head) = blocks.pop() else { unreachable!("the last group is the head") };
        Ok(Self { embedding: Some(embedding), blocks, head, ..Self::without_weights(context) })
    }

    pub(super) fn without_weights(context: ModelContext) -> Self {
        Self {
            embedding: None,
            blocks: Vec::new(),
            head: Vec::new(),
            block_buffers: DecodingBuffers::new(&context.program().block),
            head_buffers: DecodingBuffers::new(&context.program().head),
            pipeline: None,
            context,
        }
    }

    /// The pipeline that computes its blocks, if they are not here.
    pub fn pipeline(&self) -> Option<&Arc<DecodingPipeline>> {
        self.pipeline.as_ref()
    }

    /// Vocabulary size (V).
    pub fn vocab(&self) -> usize {
        self.context.dims().vocab
    }
}

/// Packs the matrices among `groups` in one call. Their canonical order is the order of use, so
/// the device reads them sequentially.
pub(super) fn pack(
    kernels: &dyn Kernels,
    groups: Vec<Vec<Arc<Tensor>>>,
    precision: Precision,
) -> Result<Vec<Vec<PackedParam>>, OpError> {
    let mut matrices = Vec::new();
    let mut keep_vector = |weight: Arc<Tensor>| {
        if let [_] = *weight.shape() {
            return Some(weight);
        }
        matrices.push(weight);
        None
    };
    let vectors: Vec<Vec<_>> =
        groups.into_iter().map(|group| group.into_iter().map(&mut keep_vector).collect()).collect();
    let mut matrices = matmul::pack(kernels, matrices, precision)?.into_iter();
    let mut fill_in = |vector: Option<Arc<Tensor>>| {
        vector.map(PackedParam::Vector).or_else(|| matrices.next().map(PackedParam::Matrix))
    };
    Ok(vectors.into_iter().map(|it| it.into_iter().filter_map(&mut fill_in).collect()).collect())
}
