//! The memory of the base model in a LoRA run.

use neuroshard_kernels::ops::Precision;

use super::memory::{Buckets, JobShape, RankPosition, TensorKind};
use crate::model::WeightSizes;

impl JobShape {
    /// Bytes of the frozen weights of a stage. 0 without LoRA.
    pub(super) fn frozen_bytes(&self, position: &RankPosition) -> u128 {
        if self.dims.lora.is_none() {
            return 0;
        }
        let base = self.dims.without_lora();
        let weights = Buckets::new(&base, position, TensorKind::Weights);
        let sizes = WeightSizes::new(&base);
        let matrices = position.layers as u128 * (weights.block() - sizes.norms_of_block);
        // Only this profile stores them in a smaller type than its matmuls read.
        let saved = if self.precision == Precision::Bf16 { 2 * matrices } else { 0 };
        weights.compute_weight_bytes(&base, self.precision, |count| count) - saved
    }
}
