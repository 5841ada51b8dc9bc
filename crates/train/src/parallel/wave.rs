//! Trades activations for partial gradient sums where a rank computes several batch shards.
//!
//! The tree over `s` shards (docs/internals/arithmetic.md, section 15) needs `1 + log2(s)` values
//! at once, in any order of evaluation. But every block has its own tree, and their peaks need not
//! coincide. If `g` shards pass through a block's backward together, only that block is at its
//! peak; the others hold at most `log2(s / g)` sums. The order of every sum is unchanged.

use neuroshard_model::{ActivationMode, ActivationSizes, WeightSizes};

use super::memory::{JobShape, RankPosition};
use super::tree::tree_values;

/// Micro-batches that go forward one by one, and then backward together, layer by layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wave {
    /// Their number: one, or whole batch shards.
    pub micro_batches: usize,
    /// The gradient buffers that the blocks of the stage share, each of the size of one block.
    pub block_buffers: usize,
}

impl JobShape {
    /// The wave that needs the least memory. ZeRO 2 and 3 take all micro-batches at once.
    pub fn wave(&self, position: &RankPosition) -> Wave {
        self.wave_with(position, &self.micro_batch_sizes())
    }

    /// Like [`Self::wave`], with the sizes of a micro-batch computed in advance.
    pub(super) fn wave_with(&self, position: &RankPosition, acts: &ActivationSizes) -> Wave {
        let shards = (self.shards / position.dp_size).max(1);
        let count = self.micro_batches(position.dp_size);
        let peak = tree_values(shards);
        if self.is_breadth_first() {
            // One more buffer is in flight to the other ranks.
            let block_buffers = peak + usize::from(position.dp_size > 1);
            return Wave { micro_batches: count, block_buffers };
        }
        let single = Wave { micro_batches: 1, block_buffers: position.layers * peak };
        // A private step needs the whole gradient of a sequence to clip it.
        if self.is_private || self.activation_mode == ActivationMode::ForwardOnly {
            return single;
        }
        let of_shards = |group: usize| Wave {
            micro_batches: group * (count / shards).max(1),
            block_buffers: position.layers.saturating_sub(1)
                * shards.div_ceil(group).ilog2() as usize
                + peak,
        };
        let groups = std::iter::successors(Some(1usize), |group| group.checked_mul(2));
        let waves = groups.take_while(|&group| group < shards).map(of_shards);
        // The 1F1B schedule of a pipeline takes one micro-batch at a time.
        let waves = waves.filter(|wave| position.stages == 1 || wave.micro_batches == 1);
        let activations = self.micro_batch_bytes(position, acts);
        let block = 4 * WeightSizes::trainable(&self.dims).block.iter().sum::<u128>();
        let bytes = |wave: &Wave| {
            wave.micro_batches as u128 * activations + wave.block_buffers as u128 * block
        };
        [single].into_iter().chain(waves).min_by_key(bytes).unwrap_or(single)
    }
}
