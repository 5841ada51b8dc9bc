//! One optimizer step, on any number of ranks.

use std::time::{Duration, Instant};

use neuroshard_base::crypto::Hash;
use neuroshard_data::{Batch, DataError, Loader};
use neuroshard_kernels::ops;

use super::communication::step_reduction::StepTotals;
use super::integrity::spot_check::{Execution, PassResults, Passes};
use super::integrity::straggler::Straggler;
use super::optimizer::decision::StepUpdate;
use super::optimizer::loss_spike::SpikeDecision;
use super::optimizer::update::WeightSteps;
use super::passes::non_finite::find_non_finite;
use super::{Error, FaultKind, StopReasons, Trainer};

impl Trainer {
    /// Runs the plan's next step, whose sub-batches it reads from `loader`. See [`Self::step`].
    pub fn next_step(&mut self, loader: &Loader, stop: StopReasons) -> Result<StepOutcome, Error> {
        let step = self.done;
        let mine = self.sequences();
        let sub_batch = self.plan.train.sub_batch_sequences();
        let read = |nth| loader.sequences(step, nth as usize * sub_batch + mine.start, mine.len());
        self.accumulated_step(self.plan.train.accumulation_steps as u64, &read, stop)
    }

    /// Runs one optimizer step on this rank's sequences ([`Self::sequences`]) of one batch, and
    /// sends `stop` to all ranks. Collective. If a loss or gradient is not finite, all ranks fail
    /// with the same error and keep the weights of the last good step. After [`Error::Hardware`],
    /// which all ranks get too, the trainer is of no further use.
    pub fn step(&mut self, batch: &Batch, stop: StopReasons) -> Result<StepOutcome, Error> {
        self.accumulated_step(1, &|_| Ok(batch.clone()), stop)
    }

    /// Like [`Self::step`], on the mean gradient of `batches` batches (at least 1), which `read`
    /// supplies by index. Only one batch is in memory at a time. Each is reduced over all ranks
    /// before it is added, so that the result does not depend on them.
    pub fn accumulated_step(
        &mut self,
        batches: u64,
        read: &dyn Fn(u64) -> Result<Batch, DataError>,
        stop: StopReasons,
    ) -> Result<StepOutcome, Error> {
        let batches = batches.max(1);
        self.fit_to_batches(batches)?;
        let kernels = self.kernels.clone();
        let passes = |trainer: &mut Self, shift| {
            let mut results = PassResults::default();
            for index in 0..batches {
                results.batch = trainer.rotate(read(index)?, shift)?;
                results.targets += results.batch.unmasked_targets();
                let add = || trainer.add_batch(&results.batch, index, batches);
                let more = ops::run_in_pool(kernels.as_ref(), add)?;
                results.losses.resize(more.len(), 0.0);
                for (sum, loss) in results.losses.iter_mut().zip(more) {
                    *sum += loss;
                }
            }
            trainer.stage.gradients.add_tied_head(&trainer.state, &mut trainer.comm.peers)?;
            Ok(results)
        };
        self.run_step(&passes, stop)
    }

    /// Makes the following steps those of a span ([`WeightSteps::in_span`]), with the learning rate
    /// `lr`. A federation's schedule follows the counted work instead of the plan.
    pub fn set_span_lr(&mut self, lr: f64) {
        self.span_lr = Some(lr);
    }

    /// Hash of the sums of squares of all gradient blocks in the last step that was finite. It is
    /// the same on any ranks and devices.
    pub fn gradient_digest(&self) -> Hash {
        self.gradient_digest
    }

    /// Adds a batch to the step's gradient, and returns the loss of each of this rank's shards.
    fn add_batch(&mut self, batch: &Batch, index: u64, batches: u64) -> Result<Vec<f64>, Error> {
        let tokens = self.sequences().len() * self.plan.train.seq_len;
        assert_eq!(batch.inputs.len(), tokens, "tokens of this rank's sequences");
        let Self { state, stage, comm, .. } = self;

        // 1. Forward and backward of this rank's micro-batches. Each layer's gradient starts its
        //    reduction as soon as it is complete.
        self.schedule.forward_backward(batch, state, stage, comm)?;

        // 2. Wait for the gradient sums over all ranks.
        stage.gradients.wait_for_sums(&mut comm.buckets)?;
        comm.peers.flush()?;
        stage.gradients.accumulate(index, batches)?;
        stage.shard_losses()
    }

    /// A step whose gradient `passes` computes.
    pub(crate) fn run_step(
        &mut self,
        passes: Passes<'_>,
        stop: StopReasons,
    ) -> Result<StepOutcome, Error> {
        let kernels = self.kernels.clone();
        let started = Instant::now();
        let step = self.done + 1;
        self.comm.take_waited();

        // 3. Loss and gradient norm of the whole batch, the same on all ranks.
        let Execution { totals, means, batch, is_spike, .. } =
            self.execute_checked(passes, stop)?;
        let Some(means) = means else {
            let place = ops::run_in_pool(kernels.as_ref(), || find_non_finite(self, &batch))?;
            return Err(Error::NonFinite { step, place });
        };
        self.gradient_digest = totals.digest;

        // 4. Skip the update on a loss spike, or clip the gradient.
        let (decision, update) = means.decide(&self.plan, self.done, &mut self.guard);

        // 5. The optimizer.
        let scheduled = || self.plan.optim.learning_rate(self.done, self.plan.train.steps);
        let lr = self.span_lr.unwrap_or_else(scheduled);
        let before = self.norms.is_some().then(|| self.begin_norms()).transpose()?;
        if let Some(update) = update {
            ops::run_in_pool(kernels.as_ref(), || self.update(update, lr))?;
        }

        self.done = step;
        if let Some(before) = before {
            self.norms = Some(self.finish_norms(&before, means.rescale)?);
        }
        self.report_straggler(&totals)?;
        Ok(StepOutcome {
            step,
            loss: means.loss,
            lr,
            grad_norm: means.grad_norm.0,
            decision,
            is_spike,
            stop: totals.stop,
            duration: started.elapsed(),
            exchange: self.comm.take_waited(),
        })
    }

    fn update(&mut self, update: StepUpdate, lr: f64) -> Result<(), Error> {
        let steps = match self.span_lr {
            Some(_) => WeightSteps::in_span(&self.plan, update, lr, self.tokens_in_step()),
            None => WeightSteps::new(&self.plan, update.updates, lr, update.grad_scale),
        };
        let kernels = self.kernels.as_ref();
        let is_checked = self.is_spot_check_due();
        let check = is_checked.then_some(&mut self.checks.scratch);
        self.state.update(kernels, &steps, &self.stage.gradients, &mut self.comm, check)?;
        if is_checked {
            let [first, second, ..] = self.checks.scratch.take(kernels)?;
            self.agree_on_fault(FaultKind::Computation, first != second)?;
        }
        Ok(())
    }

    /// The tokens of which the step's gradient is the mean.
    fn tokens_in_step(&self) -> u64 {
        // A private backward pass averages over one sequence, and clipping over the batch.
        if self.plan.privacy.is_on() {
            self.plan.tokens_per_step
        } else {
            self.stage.micro_batches.tokens_per_gradient
        }
    }

    /// Warns on rank 0 if a rank has become slow, and tells the communicator. Collective.
    fn report_straggler(&mut self, totals: &StepTotals) -> Result<(), Error> {
        let busy_s: Vec<_> = totals.reports.iter().map(|it| it.busy_s).collect();
        let tokens = self.tokens_in_step();
        let found = self.checks.stragglers.add(&busy_s, self.state.division.ranks, tokens);
        if let Some(Straggler { rank, factor }) = found
            && let [location] = &self.locate(&[rank])?[..]
            && self.mesh.is_rank_zero()
        {
            tracing::warn!(
                "straggler: {location} is {factor:.1} times as slow as expected, and the other \
                 ranks wait for it; check its load, temperature and swap"
            );
        }
        self.mesh.world().after_step(self.done);
        Ok(())
    }
}

/// The result of a step; the same on all ranks except for the durations.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct StepOutcome {
    /// Its number, from 1.
    pub step: u64,
    /// Mean loss of its unmasked targets in nats, before the update.
    pub loss: f64,
    pub lr: f64,
    /// Global norm of the gradient before clipping.
    pub grad_norm: f64,
    /// Whether the update was applied, or skipped as a loss spike.
    pub decision: SpikeDecision,
    /// Whether its loss or gradient norm is an outlier, which a repetition has reproduced.
    pub is_spike: bool,
    /// The stop requests of all ranks.
    pub stop: StopReasons,
    pub duration: Duration,
    /// The part of it spent waiting for other ranks.
    pub exchange: Duration,
}
