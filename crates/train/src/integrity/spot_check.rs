//! Computes some steps twice: every `parallel.compare_every` steps with the sequences moved to the
//! next data-parallel replica, and in place after a loss spike or a NaN.

use std::time::Instant;

use neuroshard_collective::Partition;
use neuroshard_data::Batch;
use neuroshard_kernels::ops::{self, Kernels, OpError};
use neuroshard_model::ModelContext;

use super::checksums::Checksums;
use super::memory::{ReplicaSums, Replicas};
use super::straggler::StragglerDetector;
use super::verdict::{self, PassTrace};
use crate::communication::step_reduction::StepTotals;
use crate::optimizer::loss_spike::SpikeDecision;
use crate::passes::model_stage::PassSums;
use crate::{Error, FaultKind, LossSpikeDetector, StepMeans, StepSums, StopReasons, Trainer};

/// The state of a trainer's checks. None of it is saved.
#[derive(Debug)]
pub(crate) struct SelfChecks {
    /// Empty between uses.
    pub scratch: Checksums<4>,
    /// The checksum of [`ModelContext::constants`] and of frozen weights.
    pub constants: u64,
    pub stragglers: StragglerDetector,
    /// Unlike the trainer's own detector, this one is always on, and skips nothing.
    spikes: LossSpikeDetector,
    /// Grows with each repeated spike, and shrinks by one with each step.
    spike_debt: u64,
}

/// What a rank tells the others about an execution of a step.
#[derive(Clone, Copy, Debug, bytemuck::Pod, bytemuck::Zeroable)]
#[repr(C)]
pub(crate) struct RankReport {
    replicas: ReplicaSums,
    passes: PassSums,
    /// Nonzero if a signal made it skip work.
    is_interrupted: u64,
    /// Its time in forward and backward, without waiting for other ranks.
    pub busy_s: f64,
}

/// This rank's results of a step's passes, besides the gradients.
#[derive(Debug, Default)]
pub(crate) struct PassResults {
    /// The number of unmasked targets.
    pub targets: u64,
    /// The summed loss of each batch shard.
    pub losses: Vec<f64>,
    /// The last batch, in which to search for the origin of a NaN.
    pub batch: Batch,
}

/// Computes and reduces the gradients of a step, from sequences that are rotated by the given shift
/// ([`Trainer::rotate`]). It must not change the training state.
pub(crate) type Passes<'a> = &'a dyn Fn(&mut Trainer, usize) -> Result<PassResults, Error>;

/// One execution of a step's passes. All but `batch` is the same on all ranks.
#[derive(Debug)]
pub(crate) struct Execution {
    pub totals: StepTotals,
    /// `None` if they are not finite.
    pub means: Option<StepMeans>,
    pub batch: Batch,
    /// Whether this is a loss spike that has been reproduced.
    pub is_spike: bool,
    trace: PassTrace,
}

impl SelfChecks {
    pub fn new(kernels: &dyn Kernels, context: &ModelContext) -> Result<Self, OpError> {
        let mut scratch = Checksums::<4>::new(kernels)?;
        for table in context.constants() {
            scratch.add(kernels, 0, table)?;
        }
        let [constants, ..] = scratch.take(kernels)?;
        let stragglers = StragglerDetector::default();
        Ok(Self { scratch, constants, stragglers, spikes: spike_detector(), spike_debt: 0 })
    }

    /// Whether a step is an outlier, and the budget allows repeating it.
    fn should_repeat(&mut self, means: &StepMeans) -> bool {
        self.spike_debt = self.spike_debt.saturating_sub(1);
        if self.spikes.judge(means.loss, means.grad_norm.0) == SpikeDecision::Apply {
            return false;
        }
        // The detector ignores outliers, so it would never adapt to a lasting change.
        self.spikes = spike_detector();
        let is_allowed = self.spike_debt < SPIKE_BURST * STEPS_PER_SPIKE;
        self.spike_debt += if is_allowed { STEPS_PER_SPIKE } else { 0 };
        is_allowed
    }
}

impl Trainer {
    /// Whether the next step is computed twice.
    pub(crate) fn is_spot_check_due(&self) -> bool {
        let step = self.done + 1;
        let every = self.plan.parallel.compare_every;
        // The last step vouches for those since the last check, if the run can afford it.
        let is_last = step == self.plan.train.stop_after && every > 0 && step >= every / 2;
        is_last || step.is_multiple_of(every)
    }

    /// Runs `passes`, again if a check needs it, and leaves the step's gradients. Collective.
    pub(crate) fn execute_checked(
        &mut self,
        passes: Passes<'_>,
        stop: StopReasons,
    ) -> Result<Execution, Error> {
        // A private batch stays on its rank, and its loss must not show in the time of a step.
        let is_private = self.plan.privacy.is_on();
        let shift = usize::from(self.state.division.ranks > 1 && !is_private);
        // The extra execution comes first, because each overwrites the gradients.
        let extra =
            self.is_spot_check_due().then(|| self.execute(passes, shift, stop)).transpose()?;
        let mut execution = self.execute(passes, 0, stop)?;
        // Devices may differ in the payload of a NaN.
        if let Some(extra) = extra.filter(|it| it.means.or(execution.means).is_some()) {
            self.expect_same(&extra, &execution, passes)?;
        }
        let means = execution.means;
        let is_suspicious = means.is_none_or(|it| !is_private && self.checks.should_repeat(&it));
        if is_suspicious || (self.done + 1).is_multiple_of(VERIFY_EVERY) {
            self.verify_state()?;
        }
        if is_suspicious {
            let repeated = self.execute(passes, 0, stop)?;
            self.expect_same(&execution, &repeated, passes)?;
            execution.is_spike = true;
        }
        Ok(execution)
    }

    /// Sends `batch` to the replica `shift` places on, and returns what arrives. Collective.
    pub(crate) fn rotate(&self, batch: Batch, shift: usize) -> Result<Batch, Error> {
        if shift == 0 {
            return Ok(batch);
        }
        let group = self.mesh.dp_group();
        let size = group.size();
        let sent = [batch.inputs, batch.targets].concat();
        let bytes = size_of_val(sent.as_slice());
        let only = |peer: usize| {
            Partition::from_lengths((0..size).map(|r| if r == peer % size { bytes } else { 0 }))
        };
        let mut inputs = vec![0u32; sent.len()];
        group.all_to_all(
            bytemuck::cast_slice(&sent),
            &only(group.rank() + shift),
            bytemuck::cast_slice_mut(&mut inputs),
            &only(group.rank() + size - shift),
        )?;
        let targets = inputs.split_off(sent.len() / 2);
        Ok(Batch { inputs, targets })
    }

    /// Runs `passes` once, adds up the results of all ranks, and checks the weights that they read.
    fn execute(
        &mut self,
        passes: Passes<'_>,
        shift: usize,
        stop: StopReasons,
    ) -> Result<Execution, Error> {
        let kernels = self.kernels.clone();
        let started = Instant::now();
        let waited = self.comm.waited();
        let PassResults { targets, losses, batch } = passes(self, shift)?;
        let (block_sums, replicas) = ops::run_in_pool(kernels.as_ref(), || {
            let replicas = self.replica_sums(Replicas::Computed)?;
            Ok::<_, Error>((self.stage.gradients.block_sums(&self.state)?, replicas))
        })?;
        let interruption = self.stage.interrupt.interruption();
        let report = RankReport {
            replicas,
            passes: self.stage.take_pass_sums()?,
            is_interrupted: interruption.0,
            busy_s: started.elapsed().saturating_sub(self.comm.waited() - waited).as_secs_f64(),
        };
        let world = self.mesh.world().as_ref();
        let waiting = Instant::now();
        let stop = stop | interruption;
        let totals =
            self.step_reduction.reduce(world, stop, targets, report, &losses, &block_sums)?;
        self.comm.buckets.waited += waiting.elapsed();

        let replicas: Vec<_> = totals.reports.iter().map(|it| it.replicas).collect();
        let corrupted = verdict::corrupted_replicas(&replicas, self.state.division.ranks);
        if !corrupted.is_empty() {
            // If an owner's weights have changed, the copies are not to blame.
            self.verify_state()?;
            return Err(self.fault(FaultKind::Memory, &corrupted));
        }
        if totals.reports.iter().any(|it| it.is_interrupted != 0) {
            return Err(Error::Interrupted(totals.stop));
        }
        let StepTotals { loss, norm: grad_norm, targets, .. } = totals;
        let tokens_per_gradient = self.stage.micro_batches.tokens_per_gradient;
        let sums = StepSums { loss, grad_norm, targets, tokens_per_gradient };
        let trace = PassTrace { shift, sums: totals.reports.iter().map(|it| it.passes).collect() };
        let means = StepMeans::new(&self.plan, sums);
        Ok(Execution { totals, means, batch, is_spike: false, trace })
    }

    /// Fails if two executions differ. Runs more of them while it is open which rank is wrong.
    fn expect_same(
        &mut self,
        a: &Execution,
        b: &Execution,
        passes: Passes<'_>,
    ) -> Result<(), Error> {
        let dp_size = self.state.division.ranks;
        let mut traces = vec![a.trace.clone(), b.trace.clone()];
        let mut found = verdict::compare(&traces, dp_size);
        // Rotation changes the order of the sum over the ranks. Otherwise that is checked too.
        let is_same_sum = a.trace.shift != b.trace.shift || a.totals.digest == b.totals.digest;
        if found.involved.is_empty() && is_same_sum {
            return Ok(());
        }
        for shift in TIE_BREAKERS {
            if found.involved.is_empty() || !found.proven.is_empty() {
                break;
            }
            match self.execute(passes, shift % dp_size, StopReasons::NONE) {
                Err(Error::Interrupted(_)) => break,
                execution => traces.push(execution?.trace),
            }
            found = verdict::compare(&traces, dp_size);
        }
        self.verify_state()?;
        let ranks = if found.proven.is_empty() { found.involved } else { found.proven };
        Err(self.fault(FaultKind::Computation, &Vec::from_iter(ranks)))
    }
}

/// Eight standard deviations, after ten steps.
fn spike_detector() -> LossSpikeDetector {
    LossSpikeDetector::new(8.0, 10)
}

/// Steps between comparisons of the running checksum. It only limits the work that a flip wastes.
const VERIFY_EVERY: u64 = 20;
/// Repeating spikes costs at most one step in this many, after a burst of [`SPIKE_BURST`].
const STEPS_PER_SPIKE: u64 = 400;
const SPIKE_BURST: u64 = 3;
/// The shifts of further executions: a third replica if there is one, then each of the two again.
const TIE_BREAKERS: [usize; 3] = [2, 1, 0];
