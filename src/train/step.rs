//! One optimizer step, on any number of ranks.

use std::time::{Duration, Instant};

use super::loss_spike::SpikeDecision;
use super::non_finite::find_non_finite;
use super::step_reduction::StepTotals;
use super::update::WeightSteps;
use super::{Error, StopReasons, Trainer};
use crate::data::Batch;
use crate::{ops, optim};

impl Trainer {
    /// Runs one optimizer step on this rank's sequences ([`Self::sequences`]) of the batch, and
    /// sends `stop` to all ranks. Collective. If a loss or gradient is not finite, all ranks fail
    /// alike and keep the weights of the last good step.
    ///
    /// `batch` may also have k times as many sequences on every rank. The step is then bitwise
    /// identical to that of a plan with a k times larger batch and the same shards and
    /// micro-batches.
    pub fn step(&mut self, batch: &Batch, stop: StopReasons) -> Result<StepOutcome, Error> {
        let tokens = self.sequences().len() * self.plan.train.seq_len;
        let batches = batch.inputs.len() / tokens;
        let expected = batches.max(1) * tokens;
        assert_eq!(batch.inputs.len(), expected, "tokens of this rank's sequences");
        let kernels = self.kernels.clone();
        ops::run_in_pool(kernels.as_ref(), || {
            self.fit_to_batches(batches)?;
            self.step_in_pool(batch, stop)
        })
    }

    fn step_in_pool(&mut self, batch: &Batch, stop: StopReasons) -> Result<StepOutcome, Error> {
        let started = Instant::now();
        let Self { state, stage, comm, .. } = self;
        comm.take_waited();

        // 1. Forward and backward of this rank's micro-batches. Each layer's gradient starts its
        //    reduction as soon as it is complete.
        self.schedule.forward_backward(batch, state, stage, comm)?;

        // 2. Wait for the gradient sums over all ranks.
        stage.gradients.wait_for_sums(&mut comm.buckets)?;
        comm.peers.flush()?;
        stage.gradients.add_tied_head(state, &mut comm.peers)?;

        self.finish_step(batch, stop, started)
    }

    /// From the gradient of the whole batch to the new weights.
    pub(super) fn finish_step(
        &mut self,
        batch: &Batch,
        stop: StopReasons,
        started: Instant,
    ) -> Result<StepOutcome, Error> {
        let (kernels, step) = (self.kernels.clone(), self.done + 1);
        // 3. Loss and gradient norm of the whole batch, the same on all ranks.
        let StepTotals { stop, loss, norm } = self.reduce_totals(stop)?;
        if !(loss.is_finite() && norm.0.is_finite()) {
            let place = find_non_finite(self, batch)?;
            return Err(Error::NonFinite { step, place });
        }

        // 4. Skip the update on a loss spike. The detector's state is in hashes that others see,
        //    so it must not see the loss of a private step, which has no noise.
        let shown = if self.plan.privacy.is_on() { 0.0 } else { loss };
        let decision = self.guard.judge(shown, norm.0);

        // 5. The optimizer, with the gradient clipped.
        let lr = self.plan.optim.learning_rate(self.done, self.plan.train.steps);
        if decision == SpikeDecision::Apply {
            let updates = self.done - self.guard.skipped();
            let clip = optim::clip_scale(norm, self.plan.optim.clip);
            let steps = WeightSteps::new(&self.plan, updates, lr, clip);
            self.state.update(kernels.as_ref(), &steps, &self.stage.gradients, &mut self.comm)?;
        }

        self.done = step;
        let (duration, exchange) = (started.elapsed(), self.comm.take_waited());
        Ok(StepOutcome { step, loss, lr, grad_norm: norm.0, decision, stop, duration, exchange })
    }

    /// Adds the losses and squared gradients of all ranks; the loss is the mean over all tokens.
    fn reduce_totals(&mut self, stop: StopReasons) -> Result<StepTotals, Error> {
        let losses = self.stage.shard_losses()?;
        let block_sums = self.stage.gradients.block_sums(&self.state)?;
        let (world, started) = (self.mesh.world().as_ref(), Instant::now());
        let totals = self.step_reduction.reduce(world, stop, &losses, &block_sums)?;
        self.comm.buckets.waited += started.elapsed();
        let tokens = self.stage.micro_batches.tokens_per_step;
        Ok(StepTotals { loss: totals.loss / tokens as f64, ..totals })
    }
}

/// The result of a step; the same on all ranks except for the durations.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct StepOutcome {
    /// Its number, from 1.
    pub step: u64,
    /// Mean loss of its tokens in nats, before the update.
    pub loss: f64,
    /// Learning rate.
    pub lr: f64,
    /// Global norm of the gradient before clipping.
    pub grad_norm: f64,
    /// Whether the update was applied, or skipped as a loss spike.
    pub decision: SpikeDecision,
    /// The stop requests of all ranks.
    pub stop: StopReasons,
    /// The duration of the step.
    pub duration: Duration,
    /// The part of it spent waiting for other ranks.
    pub exchange: Duration,
}
