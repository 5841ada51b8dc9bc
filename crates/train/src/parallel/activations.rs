//! Predicts the memory of a rank's activations.

use neuroshard_kernels::ops::cut;
use neuroshard_model::{ActivationMode, ActivationSizes, BlockOrder};

use super::config::Zero;
use super::memory::{JobShape, RankPosition};
use super::pipeline::micro_batches_ahead;

/// The sizes of a job's activations. Computing them plans the model's buffers, so a search over
/// positions does it once.
#[derive(Clone, Copy, Debug)]
pub(super) struct JobActivations {
    pub micro_batch: ActivationSizes,
    /// Evaluation runs one sequence at a time.
    pub sequence: ActivationSizes,
}

impl JobActivations {
    pub fn new(job: &JobShape) -> Self {
        let sequence = ActivationSizes::new(&job.dims, job.precision, 1, job.seq_len);
        Self { micro_batch: job.micro_batch_sizes(), sequence }
    }
}

impl JobShape {
    /// Number of micro-batches that each data-parallel rank computes for a sub-batch.
    pub fn micro_batches(&self, dp_size: usize) -> usize {
        let sub_batch = self.batch_sequences / self.accumulation_steps;
        (sub_batch / (dp_size * self.micro_batch_sequences).max(1)).max(1)
    }

    /// Number of token rows in a micro-batch.
    pub fn rows(&self) -> u128 {
        self.micro_batch_sequences as u128 * self.seq_len as u128
    }

    /// Bytes of the residual stream for one micro-batch.
    pub fn stream_bytes(&self) -> u128 {
        let each = self.precision.stream_dtype().size_bytes() as u128;
        each * self.rows() * self.dims.width as u128
    }

    /// Bytes that a micro-batch sends between two stages, if they meet at a cut or elsewhere.
    pub fn boundary_bytes(&self, is_cut: bool) -> u128 {
        let packed = self.rows() * cut::packed_bytes(1, self.dims.width) as u128;
        if is_cut { packed } else { self.stream_bytes() }
    }

    /// Whether the schedule is breadth-first: each layer runs all micro-batches before the next, so
    /// only one layer needs full gradients at a time.
    pub fn is_breadth_first(&self) -> bool {
        self.zero >= Zero::Gradients
    }

    /// The order in which the passes of a batch visit the blocks.
    pub(crate) fn block_order(&self) -> BlockOrder {
        if self.is_breadth_first() { BlockOrder::BreadthFirst } else { BlockOrder::DepthFirst }
    }

    pub(super) fn micro_batch_sizes(&self) -> ActivationSizes {
        ActivationSizes::new(&self.dims, self.precision, self.micro_batch_sequences, self.seq_len)
    }

    /// Number of micro-batches whose activations a rank holds at once: a wave, or in a pipeline
    /// one more than it runs ahead.
    pub fn micro_batches_in_flight(&self, position: &RankPosition) -> usize {
        self.in_flight_with(position, &self.micro_batch_sizes())
    }

    pub(super) fn in_flight_with(&self, position: &RankPosition, acts: &ActivationSizes) -> usize {
        if self.activation_mode == ActivationMode::ForwardOnly {
            return 1;
        }
        let ahead = micro_batches_ahead(position.stages - 1 - position.stage, self.pipeline_slack);
        let ahead = (ahead + 1).min(self.micro_batches(position.dp_size));
        ahead.max(self.wave_with(position, acts).micro_batches)
    }

    /// Bytes of the activations that forward keeps for each micro-batch in flight.
    pub(super) fn micro_batch_bytes(
        &self,
        position: &RankPosition,
        acts: &ActivationSizes,
    ) -> u128 {
        let layers = position.layers as u128;
        let kept = match self.activation_mode {
            // The residual stream alternates between two tensors.
            ActivationMode::ForwardOnly => 2 * acts.residual,
            ActivationMode::Stored => layers * (acts.block + acts.residual) + acts.residual,
            ActivationMode::Recomputed => (layers + 1) * acts.residual,
        };
        // Each micro-batch has tokens, targets and losses.
        kept + 3 * acts.tokens
    }

    /// Bytes of the activations that forward keeps: per micro-batch in flight, and shared by all.
    pub(super) fn activation_bytes(&self, position: &RankPosition, acts: &ActivationSizes) -> u128 {
        let in_flight = self.in_flight_with(position, acts) as u128;
        let is_stored = self.activation_mode == ActivationMode::Stored;
        let block = if is_stored { 0 } else { acts.block };
        let head = if position.is_last() { acts.head } else { 0 };
        let shared = block + head + acts.qkv_scratch + acts.temporaries;
        in_flight * self.micro_batch_bytes(position, acts) + shared
    }
}
