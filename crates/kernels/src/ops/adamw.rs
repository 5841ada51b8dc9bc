//! AdamW (Loshchilov and Hutter 2019, arXiv:1711.05101, algorithm 2) with f32 state. One call
//! updates many tensors, so a GPU needs only one launch.
//!
//! ```text
//! g     = grad * grad_scale
//! m     = fma(beta1, m, one_minus_beta1 * g)
//! v     = fma(beta2, v, (one_minus_beta2 * g) * g)
//! denom = sqrt(v) * inv_sqrt_bias2 + eps
//! param = fma(-step_size, m / denom, param * decay)
//! copy  = bf(param)                                      if there is a copy
//! ```
//!
//! The host computes the scalars in f64 and rounds them once: `step_size = lr / (1 - beta1^t)`,
//! `inv_sqrt_bias2 = 1 / sqrt(1 - beta2^t)`, `decay = 1 - lr * weight_decay`.

use super::{Kernels, OpError, digest, expect_dtype, expect_shape};
use crate::tensor::{DType, View, ViewMut};

/// The scalars of one step. They are the same for all tensors.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Scalars {
    /// All gradients are multiplied by this, for clipping and the loss mask.
    pub grad_scale: f32,
    /// Decay of the first moment.
    pub beta1: f32,
    /// `1 - beta1`.
    pub one_minus_beta1: f32,
    /// Decay of the second moment.
    pub beta2: f32,
    /// `1 - beta2`.
    pub one_minus_beta2: f32,
    /// The learning rate divided by the bias correction of the first moment.
    pub step_size: f32,
    /// 1 divided by the square root of the second moment's bias correction.
    pub inv_sqrt_bias2: f32,
    /// Added to the denominator.
    pub eps: f32,
}

/// One weight for [`update`], with its moments and gradient. All have the same shape.
#[derive(Debug)]
pub struct Tensors<'a> {
    /// The weights, f32, updated.
    pub param: ViewMut<'a>,
    /// First moments, f32, updated.
    pub m: ViewMut<'a>,
    /// Second moments, f32, updated.
    pub v: ViewMut<'a>,
    /// The gradient, f32.
    pub grad: View<'a>,
    /// If matmuls read a bf16 copy, it receives the new weights (nearest even, subnormals kept).
    pub copy: Option<ViewMut<'a>>,
    /// The old weights are multiplied by this: `1 - lr * weight_decay`, or 1.
    pub decay: f32,
}

/// A [checksum](digest) that follows an update: it loses the elements as they are loaded, and gains
/// them as they are stored. If a bit flips in memory at any time, it differs from the checksum of
/// the tensors from then on (offline memory checking; Blum et al. 1994).
#[derive(Debug)]
pub struct RunningChecksum<'a> {
    /// As in [`digest::Checksum`].
    pub sum: ViewMut<'a>,
    /// Whether `param` counts.
    pub has_weights: bool,
    /// Whether `m` and `v` count.
    pub has_moments: bool,
}

/// Runs one optimizer step for all `tensors`. Each element is independent, so the result does not
/// depend on the order of tensors or on their distribution over calls.
pub fn update(
    kernels: &dyn Kernels,
    tensors: &mut [Tensors<'_>],
    scalars: Scalars,
) -> Result<(), OpError> {
    update_with_checksum(kernels, tensors, scalars, None)
}

/// Like [`update`], and keeps `checksum` current.
pub fn update_with_checksum(
    kernels: &dyn Kernels,
    tensors: &mut [Tensors<'_>],
    scalars: Scalars,
    checksum: Option<RunningChecksum<'_>>,
) -> Result<(), OpError> {
    if let Some(checksum) = &checksum {
        digest::expect_sum("adamw::update checksum", &checksum.sum)?;
    }
    for tensor in tensors.iter() {
        let shape = tensor.param.shape();
        expect_dtype("adamw::update param", tensor.param.dtype(), DType::F32)?;
        expect_shape("adamw::update m", &tensor.m.shape(), &shape)?;
        expect_dtype("adamw::update m", tensor.m.dtype(), DType::F32)?;
        expect_shape("adamw::update v", &tensor.v.shape(), &shape)?;
        expect_dtype("adamw::update v", tensor.v.dtype(), DType::F32)?;
        expect_shape("adamw::update grad", &tensor.grad.shape(), &shape)?;
        expect_dtype("adamw::update grad", tensor.grad.dtype(), DType::F32)?;
        if let Some(copy) = &tensor.copy {
            expect_shape("adamw::update copy", &copy.shape(), &shape)?;
            expect_dtype("adamw::update copy", copy.dtype(), DType::Bf16)?;
        }
    }
    kernels.adamw_update(tensors, &scalars, checksum)
}

/// Implemented by each backend. Shapes and types are already checked.
pub trait Kernel {
    fn adamw_update(
        &self,
        tensors: &mut [Tensors<'_>],
        scalars: &Scalars,
        checksum: Option<RunningChecksum<'_>>,
    ) -> Result<(), OpError>;
}
