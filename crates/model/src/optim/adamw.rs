//! One step of the inner optimizer.

use neuroshard_kernels::ops::{Kernels, OpError, adamw};
use neuroshard_kernels::tensor::{View, ViewMut};

use super::Config;
use crate::is_vector;

/// The scalars of one AdamW step. They can be applied to all weights, in parts of any size.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct AdamWStep {
    scalars: adamw::Scalars,
    /// Weights with decay are multiplied by this.
    decay: f32,
}

impl AdamWStep {
    /// Step `step` (from 0) with the learning rate `lr`. Gradients are multiplied by `grad_scale`.
    pub fn new(config: &Config, step: u64, lr: f64, grad_scale: f32) -> Self {
        let [beta1, beta2] = config.betas;
        let t = (step + 1) as f64;
        let bias1 = 1.0 - libm::pow(beta1, t);
        let bias2 = 1.0 - libm::pow(beta2, t);
        let scalars = adamw::Scalars {
            grad_scale,
            beta1: beta1 as f32,
            one_minus_beta1: (1.0 - beta1) as f32,
            beta2: beta2 as f32,
            one_minus_beta2: (1.0 - beta2) as f32,
            step_size: (lr / bias1) as f32,
            inv_sqrt_bias2: (1.0 / bias2.sqrt()) as f32,
            eps: config.eps as f32,
        };
        Self { scalars, decay: (1.0 - lr * config.weight_decay) as f32 }
    }

    /// Like [`Self::new`], for step `step` (from 0) after the moments were reset in the middle of a
    /// run. The first moment has no bias correction, so it warms the step size up from zero.
    pub fn after_restart(config: &Config, step: u64, lr: f64, grad_scale: f32) -> Self {
        let mut restarted = Self::new(config, step, lr, grad_scale);
        restarted.scalars.step_size = lr as f32;
        restarted
    }

    /// This step, number `step` from 0, with a prior for the second moments. Epsilon grows by what
    /// the denominator would be if the only gradient so far had been `gradient`, before step 0.
    pub fn with_prior(mut self, config: &Config, step: u64, gradient: f64) -> Self {
        let beta2 = config.betas[1];
        let remaining = libm::pow(beta2, (step + 1) as f64);
        let weight = remaining * (1.0 - beta2) / (1.0 - remaining);
        self.scalars.eps = (config.eps + gradient * weight.sqrt()) as f32;
        self
    }

    /// This step with its step size multiplied by `scale`. The weight decay is unchanged.
    pub fn scaled(mut self, scale: f64) -> Self {
        self.scalars.step_size = (f64::from(self.scalars.step_size) * scale) as f32;
        self
    }

    /// Some elements of the weight `name`, for [`Self::apply`]. All views have the same elements.
    /// If there is a `copy` (bf16), it gets the new weights for matmuls.
    pub fn tensors<'a>(
        &self,
        name: &str,
        param: ViewMut<'a>,
        m: ViewMut<'a>,
        v: ViewMut<'a>,
        grad: View<'a>,
        copy: Option<ViewMut<'a>>,
    ) -> adamw::Tensors<'a> {
        let decay = if is_vector(name) { 1.0 } else { self.decay };
        adamw::Tensors { param, m, v, grad, copy, decay }
    }

    /// Updates all `weights` in one call of the device. `checksum` follows weights and moments.
    pub fn apply(
        &self,
        kernels: &dyn Kernels,
        weights: &mut [adamw::Tensors<'_>],
        checksum: Option<ViewMut<'_>>,
    ) -> Result<(), OpError> {
        let running = |sum| adamw::RunningChecksum { sum, has_weights: true, has_moments: true };
        adamw::update_with_checksum(kernels, weights, self.scalars, checksum.map(running))
    }
}
