//! Muon (Jordan et al. 2024, <https://kellerjordan.github.io/posts/muon>): the momentum of a weight
//! matrix is orthogonalized by Newton-Schulz iteration before it is applied.
//!
//! docs/internals/arithmetic.md, section 11.1, has the formulas. Besides matmuls, it needs only
//! sums like `fma(a, x, b * y)`, which the AdamW kernel computes with a denominator of 1. So Muon
//! runs on every device.

use std::collections::BTreeSet;

use neuroshard_kernels::ops::matmul::AccumulatorInit;
use neuroshard_kernels::ops::{Kernels, OpError, Profile, adamw, elementwise, matmul, norm};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};

use super::{Config, NewtonSchulz, NewtonSchulzOp};

/// The scalars of one step of Muon. Its two parts are [`Self::update_momentum`] and
/// [`Self::update_weights`]. In between, [`Orthogonalizer`] needs whole matrices.
#[derive(Clone, Copy, Debug)]
pub struct MuonStep {
    grad_scale: f32,
    lr: f32,
    /// Weights are multiplied by this.
    decay: f32,
    /// Decay rate of the momentum.
    momentum: f64,
}

impl MuonStep {
    /// A step with the learning rate `lr`. Gradients are multiplied by `grad_scale`.
    pub fn new(config: &Config, lr: f64, grad_scale: f32) -> Self {
        let decay = (1.0 - lr * config.weight_decay) as f32;
        Self { grad_scale, lr: lr as f32, decay, momentum: config.muon_momentum() }
    }

    /// Some elements of a weight, for [`Self::update_momentum`]: `direction` is a copy of their
    /// gradient, `m` their momentum. `v` does not change. All views have the same elements.
    pub fn momentum_tensors<'a>(
        &self,
        direction: ViewMut<'a>,
        m: ViewMut<'a>,
        v: ViewMut<'a>,
        grad: View<'a>,
    ) -> adamw::Tensors<'a> {
        let decay = ((1.0 - self.momentum) * f64::from(self.grad_scale)) as f32;
        adamw::Tensors { param: direction, m, v, grad, copy: None, decay }
    }

    /// Updates the momentum, then blends it into each direction (Nesterov momentum). `checksum`
    /// follows the momentum.
    pub fn update_momentum(
        &self,
        kernels: &dyn Kernels,
        tensors: &mut [adamw::Tensors<'_>],
        checksum: Option<ViewMut<'_>>,
    ) -> Result<(), OpError> {
        let scalars = adamw::Scalars {
            grad_scale: self.grad_scale,
            beta1: self.momentum as f32,
            one_minus_beta1: (1.0 - self.momentum) as f32,
            ..add_multiple(self.momentum as f32)
        };
        let running = |sum| adamw::RunningChecksum { sum, has_weights: false, has_moments: true };
        adamw::update_with_checksum(kernels, tensors, scalars, checksum.map(running))
    }

    /// Some elements of a weight, for [`Self::update_weights`]. `v` is unchanged, and `grad`
    /// affects only the sign of zeros. A bf16 `copy`, if any, receives the new weights.
    pub fn weight_tensors<'a>(
        &self,
        param: ViewMut<'a>,
        direction: ViewMut<'a>,
        v: ViewMut<'a>,
        grad: View<'a>,
        copy: Option<ViewMut<'a>>,
    ) -> adamw::Tensors<'a> {
        adamw::Tensors { param, m: direction, v, grad, copy, decay: self.decay }
    }

    /// Applies the orthogonalized directions to the weights, which `checksum` follows.
    pub fn update_weights(
        &self,
        kernels: &dyn Kernels,
        tensors: &mut [adamw::Tensors<'_>],
        checksum: Option<ViewMut<'_>>,
    ) -> Result<(), OpError> {
        let running = |sum| adamw::RunningChecksum { sum, has_weights: true, has_moments: false };
        adamw::update_with_checksum(kernels, tensors, add_multiple(-self.lr), checksum.map(running))
    }
}

/// Scratch memory for orthogonalizing matrices one at a time.
#[derive(Debug)]
pub struct Orthogonalizer {
    iteration: NewtonSchulz,
    precision: Profile,
    /// The current and the next iterate, in the matmul input type.
    iterates: [Tensor; 2],
    /// One for each distinct shorter side.
    factors: Vec<Factor>,
}

/// The square matrix of the iteration, and its scratch memory.
#[derive(Debug)]
struct Factor {
    current: Square,
    /// Receives the next product, and then becomes the current one.
    spare: Square,
    /// The identity, and zeros.
    constants: [Tensor; 2],
}

/// A square matrix.
#[derive(Debug)]
struct Square {
    f32: Tensor,
    /// The same, if matmuls read bf16.
    rounded: Option<Tensor>,
}

impl Orthogonalizer {
    /// For matrices of `shapes`, in a run of `precision`.
    pub fn new(
        kernels: &dyn Kernels,
        iteration: NewtonSchulz,
        precision: Profile,
        shapes: &[[usize; 2]],
    ) -> Result<Self, OpError> {
        let largest = shapes.iter().map(|[rows, columns]| rows * columns).max().unwrap_or(0);
        let factors =
            extents(shapes).into_iter().map(|extent| Factor::new(kernels, precision, extent));
        let iterate = || kernels.zeros(precision.activation_dtype(), &[largest]);
        Ok(Self {
            iteration,
            precision,
            iterates: [iterate()?, iterate()?],
            factors: factors.collect::<Result<_, _>>()?,
        })
    }

    /// Bytes of its memory.
    pub fn bytes(precision: Profile, shapes: &[[usize; 2]]) -> u128 {
        let each = precision.activation_dtype().size_bytes() as u128;
        let of_factor = if each == 4 { 4 * 4 } else { 4 * 4 + 2 * each };
        let largest = shapes.iter().map(|[rows, columns]| *rows as u128 * *columns as u128).max();
        let factors = extents(shapes).into_iter().map(|extent| of_factor * (extent as u128).pow(2));
        2 * each * largest.unwrap_or(0) + factors.sum::<u128>()
    }

    /// FLOPs of the matmuls for one matrix, with the longest iteration.
    pub fn flops([rows, columns]: [usize; 2]) -> u128 {
        let short = rows.min(columns) as u128;
        let long = rows.max(columns) as u128;
        NewtonSchulz::JORDAN.steps() as u128 * 2 * short * short * (2 * long + short)
    }

    /// Approximately orthogonalizes `matrix` (with Frobenius norm `norm`): its singular values
    /// become about 1. Then scales it by `0.2 * sqrt(longer side)`, to match AdamW's update RMS,
    /// and by `lr_factor`. It is f32, or has already been rounded to the matmul input type.
    ///
    /// # Panics
    /// If `matrix` has none of the shapes that [`Self::new`] was given.
    pub fn orthogonalize(
        &mut self,
        kernels: &dyn Kernels,
        matrix: ViewMut<'_>,
        norm: f64,
        lr_factor: f64,
    ) -> Result<(), OpError> {
        let precision = self.precision;
        let shape = matrix.shape();
        let rows = shape[0];
        let columns = shape[1];
        let extent = rows.min(columns);
        let Some(factor) = self.factors.iter_mut().find(|f| f.extent() == extent) else {
            panic!("no memory for matrices of {rows} x {columns}")
        };
        let [from, to] = &mut self.iterates;
        let mut from = from.view_mut().rows(0..rows * columns).reshape(&shape);
        let mut to = to.view_mut().rows(0..rows * columns).reshape(&shape);
        elementwise::convert(kernels, from.reborrow(), matrix.as_view())?;
        factor.reset(kernels)?;
        for op in self.iteration.ops([rows, columns], lr_factor) {
            let x = from.as_view();
            match op {
                NewtonSchulzOp::GramOfRows => {
                    factor.spare.set_to_gram_of_rows(kernels, precision, x)?;
                    factor.swap();
                }
                NewtonSchulzOp::GramOfColumns => {
                    factor.spare.set_to_gram_of_columns(kernels, precision, x)?;
                    factor.swap();
                }
                NewtonSchulzOp::ScaleAndShift(op) => {
                    factor.scale_and_shift(kernels, op.scalars(norm))?;
                }
                NewtonSchulzOp::Square => {
                    factor.spare.set_to_gram_of_rows(
                        kernels,
                        precision,
                        factor.current.operand(),
                    )?;
                    factor.swap();
                }
                NewtonSchulzOp::MultiplyLeft => {
                    factor.multiply_left(kernels, precision, to.reborrow(), x)?;
                    std::mem::swap(&mut from, &mut to);
                }
                NewtonSchulzOp::MultiplyRight => {
                    factor.multiply_right(kernels, precision, to.reborrow(), x)?;
                    std::mem::swap(&mut from, &mut to);
                }
            }
        }
        elementwise::convert(kernels, matrix, from.as_view())
    }
}

/// The distinct shorter sides of the matrices.
fn extents(shapes: &[[usize; 2]]) -> BTreeSet<usize> {
    shapes.iter().map(|[rows, columns]| *rows.min(columns)).collect()
}

/// The Frobenius norm of each matrix (f32).
pub fn norms(kernels: &dyn Kernels, matrices: &[View<'_>]) -> Result<Vec<f64>, OpError> {
    let blocks: Vec<_> = matrices.iter().map(|m| norm::block_count(m.shape().len())).collect();
    let mut sums = vec![0.0; blocks.iter().sum()];
    norm::block_sums(kernels, &mut sums, matrices)?;
    let mut sums = sums.into_iter();
    let norm =
        |count| norm::add_in_order(0.0, &sums.by_ref().take(count).collect::<Vec<_>>()).sqrt();
    Ok(blocks.into_iter().map(norm).collect())
}

impl Factor {
    fn new(kernels: &dyn Kernels, precision: Profile, extent: usize) -> Result<Self, OpError> {
        let shape = [extent, extent];
        let mut host = Tensor::zeros(DType::F32, &shape);
        host.host_mut().iter_mut().step_by(extent + 1).for_each(|x| *x = 1.0f32);
        let identity = elementwise::to_device(kernels, host.view())?;
        let square = || Square::new(kernels, precision, extent);
        let constants = [identity, kernels.zeros(DType::F32, &shape)?];
        Ok(Self { current: square()?, spare: square()?, constants })
    }

    /// Rows and columns.
    fn extent(&self) -> usize {
        self.current.f32.shape()[0]
    }

    fn swap(&mut self) {
        std::mem::swap(&mut self.current, &mut self.spare);
    }

    /// Clears what the first [`Self::scale_and_shift`] reads as the spare: an earlier matrix may
    /// have left a NaN there.
    fn reset(&mut self, kernels: &dyn Kernels) -> Result<(), OpError> {
        elementwise::fill(kernels, self.current.f32.view_mut(), 0.0)
    }

    /// `current = scale * current + shift * identity`. The kernel multiplies the spare by zero.
    fn scale_and_shift(
        &mut self,
        kernels: &dyn Kernels,
        [scale, shift]: [f32; 2],
    ) -> Result<(), OpError> {
        let [identity, zeros] = &mut self.constants;
        let tensors = adamw::Tensors {
            param: self.current.f32.view_mut(),
            m: identity.view_mut(),
            v: zeros.view_mut(),
            grad: self.spare.f32.view(),
            copy: self.current.rounded.as_mut().map(Tensor::view_mut),
            decay: scale,
        };
        adamw::update(kernels, &mut [tensors], add_multiple(shift))
    }

    /// `out = current · x`.
    fn multiply_left(
        &self,
        kernels: &dyn Kernels,
        precision: Profile,
        out: ViewMut<'_>,
        x: View<'_>,
    ) -> Result<(), OpError> {
        let dout = self.current.operand();
        let args = matmul::BackwardInput { dinp: out, dout, weight: x, precision };
        matmul::backward_input(kernels, args)
    }

    /// `out = x · currentᵀ`.
    fn multiply_right(
        &self,
        kernels: &dyn Kernels,
        precision: Profile,
        out: ViewMut<'_>,
        x: View<'_>,
    ) -> Result<(), OpError> {
        let weight = self.current.operand();
        matmul::forward(kernels, matmul::Forward { out, inp: x, weight, precision })
    }
}

impl Square {
    fn new(kernels: &dyn Kernels, precision: Profile, extent: usize) -> Result<Self, OpError> {
        let zeros = |dtype| kernels.zeros(dtype, &[extent, extent]);
        let rounded = match precision.activation_dtype() {
            DType::F32 => None,
            dtype => Some(zeros(dtype)?),
        };
        Ok(Self { f32: zeros(DType::F32)?, rounded })
    }

    /// As matmuls read it.
    fn operand(&self) -> View<'_> {
        self.rounded.as_ref().unwrap_or(&self.f32).view()
    }

    /// Sets it to `x xᵀ`.
    fn set_to_gram_of_rows(
        &mut self,
        kernels: &dyn Kernels,
        precision: Profile,
        x: View<'_>,
    ) -> Result<(), OpError> {
        let out = self.rounded.as_mut().unwrap_or(&mut self.f32).view_mut();
        matmul::forward(kernels, matmul::Forward { out, inp: x, weight: x, precision })?;
        match &self.rounded {
            Some(rounded) => elementwise::widen(kernels, self.f32.view_mut(), rounded.view()),
            None => Ok(()),
        }
    }

    /// Sets it to `xᵀ x`, in f32 only.
    fn set_to_gram_of_columns(
        &mut self,
        kernels: &dyn Kernels,
        precision: Profile,
        x: View<'_>,
    ) -> Result<(), OpError> {
        let dweight = self.f32.view_mut();
        let start = AccumulatorInit::Zero;
        let args = matmul::BackwardWeight { dweight, dout: x, inp: x, precision, start };
        matmul::backward_weight(kernels, args)
    }
}

/// Scalars that make the AdamW kernel compute `param = fma(factor, m, param * decay)` and leave
/// both moments unchanged: the denominator is `sqrt(v) * 0 + 1`.
fn add_multiple(factor: f32) -> adamw::Scalars {
    adamw::Scalars {
        grad_scale: 1.0,
        beta1: 1.0,
        one_minus_beta1: 0.0,
        beta2: 1.0,
        one_minus_beta2: 0.0,
        step_size: -factor,
        inv_sqrt_bias2: 0.0,
        eps: 1.0,
    }
}
