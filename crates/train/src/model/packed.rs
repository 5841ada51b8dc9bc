//! The inference model, whose weights are packed once.

use std::sync::Arc;

use super::neurollm::NeuroLlm;
use super::params::BlockParams;
use super::pass::ModelContext;
use super::qkv::QkvWeights;
use super::{ModelError, WithContext};
use crate::ops::matmul::PackedWeight;
use crate::ops::{Kernels, matmul};
use crate::tensor::Tensor;

/// A model whose weights are packed for matmuls of few rows. Any number of sequences can use it.
#[derive(Debug)]
pub struct PackedModel {
    pub(super) context: ModelContext,
    /// `(V, C)`: a row per token.
    pub(super) embedding: Arc<Tensor>,
    pub(super) blocks: Vec<PackedBlock>,
    /// `(C)`.
    pub(super) final_norm: Tensor,
    /// `(V, C)`, also if it is tied.
    pub(super) lm_head: PackedWeight,
}

/// The weights of a block; see [`BlockParams`].
#[derive(Debug)]
pub(super) struct PackedBlock {
    pub attn_norm: Tensor,
    pub qkv: PackedWeight,
    pub attn_out: PackedWeight,
    pub ffn_norm: Tensor,
    pub ffn_in: PackedWeight,
    pub ffn_out: PackedWeight,
    qkv_bias: Option<Tensor>,
    qk_norms: Option<[Tensor; 2]>,
}

impl PackedBlock {
    pub fn qkv_weights(&self) -> QkvWeights<'_> {
        let norms = self.qk_norms.as_ref().map(<[_; 2]>::each_ref);
        QkvWeights { bias: self.qkv_bias.as_ref(), norms }
    }
}

impl PackedModel {
    /// Packs the weights of `model`. Each is freed when it is packed, so this needs little more
    /// memory than the model.
    pub fn new(kernels: &dyn Kernels, model: NeuroLlm) -> Result<Self, ModelError> {
        let (context, params) = model.into_parts();
        let embedding = Arc::new(params.embedding);
        // Pack in order of use, so that the device reads them sequentially.
        let (mut vectors, mut weights) = (Vec::new(), Vec::new());
        for block in params.blocks {
            let BlockParams { attn_norm, qkv, attn_out, ffn_norm, ffn_in, ffn_out, .. } = block;
            let qk_norms = block.q_norm.zip(block.k_norm).map(Into::into);
            vectors.push((attn_norm, ffn_norm, block.qkv_bias, qk_norms));
            weights.extend([qkv, attn_out, ffn_in, ffn_out].map(Arc::new));
        }
        weights.push(params.lm_head.map_or_else(|| embedding.clone(), Arc::new));
        let packed = matmul::pack(kernels, weights, context.precision());
        let mut packed = packed.with_context(|| "packing".into())?.into_iter();
        let mut next = || {
            let Some(weight) = packed.next() else { unreachable!("as many as there were") };
            weight
        };
        let blocks =
            vectors.into_iter().map(|(attn_norm, ffn_norm, qkv_bias, qk_norms)| PackedBlock {
                attn_norm,
                qkv: next(),
                attn_out: next(),
                ffn_norm,
                ffn_in: next(),
                ffn_out: next(),
                qkv_bias,
                qk_norms,
            });
        let blocks = blocks.collect();
        Ok(Self { context, embedding, blocks, final_norm: params.final_norm, lm_head: next() })
    }

    /// Vocabulary size (V).
    pub fn vocab(&self) -> usize {
        self.context.dims().vocab
    }
}
