//! Whether and how a step is applied, from its loss and gradient norm. The trainer and the judge of
//! disputes both decide with this code.

use neuroshard_model::optim;
use neuroshard_model::optim::GradNorm;

use super::loss_spike::{LossSpikeDetector, SpikeDecision};
use crate::Plan;

/// Sums over all micro-batches of a step.
#[derive(Clone, Copy, Debug)]
pub struct StepSums {
    /// The losses of all tokens, in nats.
    pub loss: f64,
    /// The norm of the gradient as the backward pass has computed it.
    pub grad_norm: GradNorm,
    /// The number of unmasked targets.
    pub targets: u64,
    /// The number of tokens by which the backward pass has divided the gradient.
    pub tokens_per_gradient: u64,
}

/// The loss and the gradient norm of a step, both finite.
#[derive(Clone, Copy, Debug)]
pub struct StepMeans {
    /// The mean loss of the unmasked targets, in nats.
    pub loss: f64,
    /// The norm of its gradient, before clipping.
    pub grad_norm: GradNorm,
    targets: u64,
    /// Turns the computed gradient into that of `loss`.
    pub(crate) rescale: f64,
}

/// How the optimizer applies a step.
#[derive(Clone, Copy, Debug)]
pub struct StepUpdate {
    /// Earlier steps that were applied.
    pub updates: u64,
    /// The factor of the computed gradient, clipping included.
    pub grad_scale: f32,
}

impl StepMeans {
    /// `None` if the loss or the norm is not finite: the run has diverged.
    pub fn new(plan: &Plan, sums: StepSums) -> Option<Self> {
        let divisor = sums.targets.max(1) as f64;
        // Backward divided by the number of all targets, since no rank knew yet how many count.
        // A private gradient must not depend on the mask of another sequence, so it stays as it is.
        let rescale =
            if plan.privacy.is_on() { 1.0 } else { sums.tokens_per_gradient as f64 / divisor };
        let loss = sums.loss / divisor;
        let grad_norm = GradNorm(sums.grad_norm.0 * rescale);
        let is_finite = loss.is_finite() && grad_norm.0.is_finite();
        is_finite.then_some(Self { loss, grad_norm, targets: sums.targets, rescale })
    }

    /// Shows the step, which follows `done` others, to `detector`. Returns its verdict, and the
    /// update unless the step is skipped as a loss spike.
    pub fn decide(
        &self,
        plan: &Plan,
        done: u64,
        detector: &mut LossSpikeDetector,
    ) -> (SpikeDecision, Option<StepUpdate>) {
        let decision = if plan.privacy.is_on() {
            // The detector's state is in hashes that others see, and the loss has no noise.
            detector.judge(0.0, self.grad_norm.0)
        } else if self.targets == 0 {
            // The loss and the gradient are zero, which would distort the statistics.
            SpikeDecision::Apply
        } else {
            detector.judge(self.loss, self.grad_norm.0)
        };
        let update = (decision == SpikeDecision::Apply).then(|| StepUpdate {
            updates: done - detector.skipped(),
            grad_scale: optim::clip_scale(self.grad_norm, plan.optim.clip) * self.rescale as f32,
        });
        (decision, update)
    }
}
