//! A private optimizer step.

use neuroshard_data::{Batch, DataError, Loader, MASKED, PrivacyUnits};
use neuroshard_kernels::ops;

use super::{Clipping, ClippingPass, PoissonSampler, PrivacySecret};
use crate::integrity::spot_check::PassResults;
use crate::parallel::Mesh;
use crate::passes::gradients::MicroBatches;
use crate::schedule::Schedule;
use crate::{Error, StepOutcome, StopReasons, Trainer};

/// The sequences that a rank reads in a private step. Their number differs from step to step.
#[derive(Clone, Debug, Default)]
pub struct PrivateBatch {
    /// `(N, T)`: as many for each shard, so some slots are empty.
    pub(crate) tokens: Batch,
    /// The number of unmasked targets in each slot; 0 if it is empty.
    targets: Vec<u64>,
    per_shard: usize,
    /// Sequences of the whole step, on all ranks.
    sequences: usize,
}

impl PrivateBatch {
    /// Draws the sequences of a step, and reads those of this rank's shards. Sequence `i` of the
    /// step belongs to shard `i mod S`.
    pub fn read(
        sampler: &PoissonSampler,
        step: u64,
        loader: &Loader,
        units: &PrivacyUnits,
        mesh: &Mesh,
    ) -> Result<Self, DataError> {
        let drawn = sampler.draw(step);
        Self::new(drawn.len(), loader.seq_len(), mesh, |i| {
            units.sequence(loader.dataset(), drawn[i], sampler.place(step, drawn[i]))
        })
    }

    /// A step on `count` sequences of `seq_len + 1` tokens. `sequence` reads one of them.
    pub fn new(
        count: usize,
        seq_len: usize,
        mesh: &Mesh,
        sequence: impl Fn(usize) -> Result<Vec<u32>, DataError>,
    ) -> Result<Self, DataError> {
        let per_shard = count.div_ceil(mesh.shards()).max(1);
        let mut tokens = Batch::default();
        let mut targets = Vec::new();
        for shard in mesh.local_shards() {
            for place in 0..per_shard {
                let index = place * mesh.shards() + shard;
                let slot = if index < count { sequence(index)? } else { vec![MASKED; seq_len + 1] };
                tokens.push(&slot);
                targets.push(slot[1..].iter().filter(|&token| token & MASKED == 0).count() as u64);
            }
        }
        Ok(Self { tokens, targets, per_shard, sequences: count })
    }

    /// Whether the whole step has no sequence.
    pub fn is_empty(&self) -> bool {
        self.sequences == 0
    }
}

impl Trainer {
    /// As [`Self::step`], but no weight depends much on any single sequence. Collective.
    pub fn private_step(
        &mut self,
        batch: &PrivateBatch,
        secret: PrivacySecret,
        stop: StopReasons,
    ) -> Result<StepOutcome, Error> {
        self.run_step(&|trainer, _| trainer.private_passes(batch, secret), stop)
    }

    /// Computes the sum of the clipped gradients, with noise.
    fn private_passes(
        &mut self,
        batch: &PrivateBatch,
        secret: PrivacySecret,
    ) -> Result<PassResults, Error> {
        let kernels = self.kernels.clone();
        ops::run_in_pool(kernels.as_ref(), || {
            let seq_len = self.plan.train.seq_len as u64;
            let micro_batches = MicroBatches {
                per_shard: batch.per_shard,
                count: batch.targets.len(),
                tokens_per_gradient: seq_len,
            };
            let Self { state, stage, comm, plan, .. } = self;
            let under_way = self.schedule.micro_batches_under_way(micro_batches.count);
            // Also clears the losses of the previous step.
            stage.resize(&plan.dims, micro_batches, under_way)?;
            stage.private_targets.clone_from(&batch.targets);
            let passes = match self.schedule {
                Schedule::DepthFirst(_) => &[ClippingPass::Whole][..],
                _ => &[ClippingPass::Measure, ClippingPass::Add],
            };
            let buckets = stage.gradients.shapes.len();
            let mut clipping =
                Clipping::new(kernels.as_ref(), plan, passes[0], micro_batches.count, buckets)?;
            for pass in passes {
                clipping.pass = *pass;
                stage.gradients.clipping = Some(clipping);
                let done = self.schedule.forward_backward(&batch.tokens, state, stage, comm);
                let Some(kept) = stage.gradients.clipping.take() else {
                    unreachable!("just there")
                };
                clipping = kept;
                done?;
                if *pass == ClippingPass::Measure {
                    clipping.finish_norms(&mut comm.peers)?;
                }
            }
            stage.gradients.wait_for_sums(&mut comm.buckets)?;
            comm.peers.flush()?;
            let privacy = plan.privacy;
            let average = plan.train.batch_sequences;
            let std = privacy.noise.unwrap_or(0.0) * privacy.clip() / average as f64;
            stage.gradients.add_noise(secret, self.done, std, state.layout.is_tied)?;
            stage.gradients.add_tied_head(state, &mut comm.peers)?;
            let losses = self.stage.shard_losses()?;
            let batch = batch.tokens.clone();
            Ok(PassResults { targets: batch.unmasked_targets(), losses, batch })
        })
    }
}
