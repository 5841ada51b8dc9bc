//! Muon (Jordan et al. 2024, <https://kellerjordan.github.io/posts/muon>): the momentum of a weight
//! matrix is orthogonalized by Newton-Schulz iteration before it is applied.
//!
//! docs/ARITHMETIC.md, section 11.1, has the formulas. Besides matmuls, it needs only sums like
//! `fma(a, x, b * y)`, which the AdamW kernel computes with a denominator of 1. So Muon runs on
//! every device.

use std::collections::BTreeSet;

use super::Config;
use crate::ops::matmul::AccumulatorInit;
use crate::ops::{Kernels, OpError, Precision, adamw, elementwise, matmul, norm};
use crate::tensor::{DType, Tensor, View, ViewMut};

/// The scalars of one step of Muon. Its two parts are [`Self::update_momentum`] and
/// [`Self::update_weights`]. In between, [`Orthogonalizer`] needs whole matrices.
#[derive(Clone, Copy, Debug)]
pub struct MuonStep {
    grad_scale: f32,
    lr: f32,
    /// Weights are multiplied by this.
    decay: f32,
}

impl MuonStep {
    /// A step with the learning rate `lr`. Gradients are multiplied by `grad_scale`.
    pub fn new(config: &Config, lr: f64, grad_scale: f32) -> Self {
        Self { grad_scale, lr: lr as f32, decay: (1.0 - lr * config.weight_decay) as f32 }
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
        let decay = ((1.0 - MOMENTUM) * f64::from(self.grad_scale)) as f32;
        adamw::Tensors { param: direction, m, v, grad, copy: None, decay }
    }

    /// Updates the momentum, then blends it into each direction (Nesterov momentum).
    pub fn update_momentum(
        &self,
        kernels: &dyn Kernels,
        tensors: &mut [adamw::Tensors<'_>],
    ) -> Result<(), OpError> {
        let scalars = adamw::Scalars {
            grad_scale: self.grad_scale,
            beta1: MOMENTUM as f32,
            one_minus_beta1: (1.0 - MOMENTUM) as f32,
            ..add_multiple(MOMENTUM as f32)
        };
        adamw::update(kernels, tensors, scalars)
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

    /// Applies the orthogonalized directions to the weights.
    pub fn update_weights(
        &self,
        kernels: &dyn Kernels,
        tensors: &mut [adamw::Tensors<'_>],
    ) -> Result<(), OpError> {
        adamw::update(kernels, tensors, add_multiple(-self.lr))
    }
}

/// A Newton-Schulz iteration. Each step applies `a x + b x³ + c x⁵` to all singular values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NewtonSchulz(&'static [[f64; 3]]);

impl NewtonSchulz {
    /// Five steps (Jordan et al. 2024). Singular values from 0.003 of the Frobenius norm end
    /// between 0.68 and 1.21.
    pub const JORDAN: Self = Self(&[[3.4445, -4.7750, 2.0315]; 5]);
    /// Two steps, each with the minimax polynomial for its range of inputs, widened by 2% for
    /// rounding (Amsel et al. 2025, arXiv:2505.16932). Singular values from 0.04 of the Frobenius
    /// norm end between 0.70 and 1.30, which is enough early in the training of narrow models.
    pub const POLAR_EXPRESS: Self = Self(&[[6.9295, -18.4579, 12.9008], [2.6844, -1.9320, 0.4213]]);

    /// The number of steps.
    pub fn steps(self) -> usize {
        self.0.len()
    }

    /// The scalars of `step` on a matrix of `shape` with Frobenius norm `norm`: the factor and the
    /// diagonal term for its Gram matrix A, then those for the square of that sum. Together they
    /// give `a + b A + c A²` as `c (A + b/2c)² + (a - b²/4c)`.
    pub fn terms(self, step: usize, shape: [usize; 2], norm: f64, lr_factor: f64) -> [[f64; 2]; 2] {
        let [a, b, c] = self.0[step];
        let length = STEP_LENGTH * (shape[0].max(shape[1]) as f64).sqrt() * lr_factor;
        // The first iterate is normalized, and the last is scaled to the update size.
        let before = if step == 0 { 1.0 / (norm + NORM_EPS) } else { 1.0 };
        let both = before * if step + 1 == self.steps() { length } else { 1.0 };
        [[before * before, b / (2.0 * c)], [both * c, both * (a - b * b / (4.0 * c))]]
    }
}

/// Scratch memory for orthogonalizing matrices one at a time.
#[derive(Debug)]
pub struct Orthogonalizer {
    iteration: NewtonSchulz,
    precision: Precision,
    /// The current and the next iterate, in the matmul input type.
    iterates: [Tensor; 2],
    /// One for each distinct shorter side.
    factors: Vec<Factor>,
}

/// The polynomial factor applied to an iterate, and its scratch memory.
#[derive(Debug)]
struct Factor {
    /// The Gram matrix of an iterate.
    gram: Square,
    factor: Square,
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
        precision: Precision,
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
    pub fn bytes(precision: Precision, shapes: &[[usize; 2]]) -> u128 {
        let each = precision.activation_dtype().size_bytes() as u128;
        let of_factor = if each == 4 { 4 * 4 } else { 4 * 4 + 2 * each };
        let largest = shapes.iter().map(|[rows, columns]| *rows as u128 * *columns as u128).max();
        let factors = extents(shapes).into_iter().map(|extent| of_factor * (extent as u128).pow(2));
        2 * each * largest.unwrap_or(0) + factors.sum::<u128>()
    }

    /// FLOPs of the matmuls for one matrix, with the longest iteration.
    pub fn flops([rows, columns]: [usize; 2]) -> u128 {
        let (short, long) = (rows.min(columns) as u128, rows.max(columns) as u128);
        NewtonSchulz::JORDAN.steps() as u128 * 2 * short * short * (2 * long + short)
    }

    /// Approximately orthogonalizes `matrix` (f32, with Frobenius norm `norm`): its singular values
    /// become about 1. Then scales it by `0.2 * sqrt(longer side)`, to match AdamW's update RMS,
    /// and by `lr_factor`.
    ///
    /// # Panics
    /// If `matrix` has none of the shapes that [`Self::new`] was given.
    pub fn orthogonalize(
        &mut self,
        kernels: &dyn Kernels,
        mut matrix: ViewMut<'_>,
        norm: f64,
        lr_factor: f64,
    ) -> Result<(), OpError> {
        let (precision, shape) = (self.precision, matrix.shape());
        let [rows, columns] = [shape[0], shape[1]];
        let extent = rows.min(columns);
        let Some(factor) = self.factors.iter_mut().find(|f| f.extent() == extent) else {
            panic!("no memory for matrices of {rows} x {columns}")
        };
        let [from, to] = &mut self.iterates;
        let mut from = from.view_mut().rows(0..rows * columns).reshape(&shape);
        let mut to = to.view_mut().rows(0..rows * columns).reshape(&shape);
        match from.dtype() {
            DType::F32 => elementwise::copy(kernels, from.reborrow(), matrix.as_view())?,
            _ => elementwise::round(kernels, from.reborrow(), matrix.as_view())?,
        }
        // `compute` reads it before writing it.
        elementwise::fill(kernels, factor.factor.f32.view_mut(), 0.0)?;
        for step in 0..self.iteration.steps() {
            let (inp, terms) =
                (from.as_view(), self.iteration.terms(step, [rows, columns], norm, lr_factor));
            let factor = factor.compute(kernels, precision, inp, terms)?;
            if rows > columns {
                let out = to.reborrow();
                let args = matmul::Forward { out, inp, weight: factor, precision };
                matmul::forward(kernels, args)?;
            } else {
                let dinp = to.reborrow();
                let args = matmul::BackwardInput { dinp, dout: factor, weight: inp, precision };
                matmul::backward_input(kernels, args)?;
            }
            std::mem::swap(&mut from, &mut to);
        }
        match from.dtype() {
            DType::F32 => elementwise::copy(kernels, matrix.reborrow(), from.as_view()),
            _ => elementwise::widen(kernels, matrix.reborrow(), from.as_view()),
        }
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
    fn new(kernels: &dyn Kernels, precision: Precision, extent: usize) -> Result<Self, OpError> {
        let shape = [extent, extent];
        let mut host = Tensor::zeros(DType::F32, &shape);
        host.host_mut().iter_mut().step_by(extent + 1).for_each(|x| *x = 1.0f32);
        let mut identity = kernels.zeros(DType::F32, &shape)?;
        elementwise::copy(kernels, identity.view_mut(), host.view())?;
        let square = || Square::new(kernels, precision, extent);
        let constants = [identity, kernels.zeros(DType::F32, &shape)?];
        Ok(Self { gram: square()?, factor: square()?, constants })
    }

    /// Rows and columns.
    fn extent(&self) -> usize {
        self.gram.f32.shape()[0]
    }

    /// The factor applied to `x`, from [`NewtonSchulz::terms`].
    fn compute(
        &mut self,
        kernels: &dyn Kernels,
        precision: Precision,
        x: View<'_>,
        [[gram_scale, shift], [scale, diagonal]]: [[f64; 2]; 2],
    ) -> Result<View<'_>, OpError> {
        if x.shape()[0] > x.shape()[1] {
            let (dweight, start) = (self.gram.f32.view_mut(), AccumulatorInit::Zero);
            let args = matmul::BackwardWeight { dweight, dout: x, inp: x, precision, start };
            matmul::backward_weight(kernels, args)?;
        } else {
            self.gram.multiply(kernels, precision, x)?;
        }
        self.gram.scale(kernels, &mut self.constants, &self.factor, gram_scale, shift)?;
        self.factor.multiply(kernels, precision, self.gram.operand())?;
        self.factor.scale(kernels, &mut self.constants, &self.gram, scale, diagonal)?;
        Ok(self.factor.operand())
    }
}

impl Square {
    fn new(kernels: &dyn Kernels, precision: Precision, extent: usize) -> Result<Self, OpError> {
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

    /// Sets it to the Gram matrix of `x`.
    fn multiply(
        &mut self,
        kernels: &dyn Kernels,
        precision: Precision,
        x: View<'_>,
    ) -> Result<(), OpError> {
        let out = self.rounded.as_mut().unwrap_or(&mut self.f32).view_mut();
        matmul::forward(kernels, matmul::Forward { out, inp: x, weight: x, precision })?;
        match &self.rounded {
            Some(rounded) => elementwise::widen(kernels, self.f32.view_mut(), rounded.view()),
            None => Ok(()),
        }
    }

    /// Becomes `scale * self + diagonal * identity`. The values of `other` do not matter.
    fn scale(
        &mut self,
        kernels: &dyn Kernels,
        [identity, zeros]: &mut [Tensor; 2],
        other: &Self,
        scale: f64,
        diagonal: f64,
    ) -> Result<(), OpError> {
        let tensors = adamw::Tensors {
            param: self.f32.view_mut(),
            m: identity.view_mut(),
            v: zeros.view_mut(),
            grad: other.f32.view(),
            copy: self.rounded.as_mut().map(Tensor::view_mut),
            decay: scale as f32,
        };
        adamw::update(kernels, &mut [tensors], add_multiple(diagonal as f32))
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

/// Decay rate of the momentum.
const MOMENTUM: f64 = 0.95;
/// Added to the norm, so that a matrix of zeros stays zero.
const NORM_EPS: f64 = 1e-7;
/// The update RMS at learning rate 1, chosen to match AdamW (Liu et al. 2025, arXiv:2502.16982).
const STEP_LENGTH: f64 = 0.2;
