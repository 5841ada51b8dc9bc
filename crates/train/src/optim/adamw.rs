//! One step of the inner optimizer.

use super::Config;
use crate::model::is_vector;
use crate::ops::{Kernels, OpError, adamw};
use crate::tensor::{View, ViewMut};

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

    /// Updates all `weights` in one call of the device.
    pub fn apply(
        &self,
        kernels: &dyn Kernels,
        weights: &mut [adamw::Tensors<'_>],
    ) -> Result<(), OpError> {
        adamw::update(kernels, weights, self.scalars)
    }
}
