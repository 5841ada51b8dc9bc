//! The memory that a GPU needs beside the tensors. Every command counts it by this rule.

use neuroshard_model::{ActivationSizes, WeightSizes, page_padding};

use super::memory::{JobShape, RankMemory, RankPosition};

/// What must stay free on a GPU beside tensors of `bytes`: for the unused ends of their pages, for
/// graphs, and for kernels that the driver loads at their first use.
pub fn gpu_reserve_bytes(bytes: u64) -> u64 {
    (256 << 20) + bytes / 32
}

impl RankMemory {
    /// Adds the reserve, and the unused ends of the pages of each layer's tensors. Training can
    /// have so many small ones that they take a third more than their size.
    pub(super) fn with_gpu_reserve(
        self,
        job: &JobShape,
        position: &RankPosition,
        acts: &ActivationSizes,
    ) -> Self {
        let block = acts.gpu_block_padding;
        let residual = acts.gpu_residual_padding;
        let padding = ActivationSizes { block, residual, tokens: 0, ..*acts };
        let in_flight = job.in_flight_with(position, acts) as u128;
        let of_activations = in_flight * job.micro_batch_bytes(position, &padding);
        // The state is counted as copies of a block in f32.
        let state = [self.weights, self.rounded, self.gradients, self.tree, self.moments];
        let lens = WeightSizes::trainable(&job.dims).block;
        let block_bytes = 4 * lens.iter().sum::<u128>();
        let copies = state.map(u128::from).iter().sum::<u128>() / block_bytes.max(1);
        let of_state = copies * lens.iter().map(|len| page_padding(4 * len)).sum::<u128>();
        let padding = u64::try_from(of_activations + of_state).unwrap_or(u64::MAX);
        Self { gpu_reserve: padding.saturating_add(gpu_reserve_bytes(self.on_device())), ..self }
    }
}
