//! The memory of the base model in a LoRA run.

use super::memory::{Buckets, JobShape, RankPosition, TensorKind};

impl JobShape {
    /// Bytes of the frozen weights of a stage. 0 without LoRA.
    pub(super) fn frozen_bytes(&self, position: &RankPosition) -> u128 {
        if self.dims.lora.is_none() {
            return 0;
        }
        let base = self.dims.without_lora();
        let weights = Buckets::new(&base, position, TensorKind::Weights);
        weights.compute_weight_bytes(&base, self.precision, |count| count)
    }
}
