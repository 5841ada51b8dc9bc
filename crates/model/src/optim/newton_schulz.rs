//! The Newton-Schulz iteration of Muon, as a list of operations.
//!
//! [`Orthogonalizer`](super::Orthogonalizer) executes the list in training, and the judge of
//! disputes executes it tile by tile. docs/internals/arithmetic.md, section 11.1, has the formulas.

/// A Newton-Schulz iteration. Each step applies `a x + b x³ + c x⁵` to all singular values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NewtonSchulz(&'static [[f64; 3]]);

/// An operation on two matrices: the iterate `X`, and a square `S` with the shorter side of `X`.
/// Matmuls read and write the type of activations, unless stated otherwise.
#[derive(Clone, Copy, Debug)]
pub enum NewtonSchulzOp {
    /// `S = X Xᵀ`.
    GramOfRows,
    /// `S = Xᵀ X`, in f32.
    GramOfColumns,
    /// `S = scale · S + shift · I`, in f32, rounded for the next matmul.
    ScaleAndShift(ScaleAndShift),
    /// `S = S Sᵀ`.
    Square,
    /// `X = S X`.
    MultiplyLeft,
    /// `X = X Sᵀ`.
    MultiplyRight,
}

/// The scalars of [`NewtonSchulzOp::ScaleAndShift`]. Those of the first step depend on the norm of
/// the matrix, which a list does not know.
#[derive(Clone, Copy, Debug)]
pub struct ScaleAndShift {
    polynomial: [f64; 3],
    /// Whether `S` has been squared in this step.
    is_squared: bool,
    /// Whether this step also divides `X` by its norm.
    normalizes: bool,
    /// This step also multiplies `X` by this.
    gain: f64,
}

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

    /// The operations that orthogonalize a matrix `X` of `shape`, and then scale it by
    /// `0.2 * sqrt(longer side) * lr_factor`.
    ///
    /// With the Gram matrix A, a step multiplies `X` by `a + b A + c A²`, which it computes as
    /// `c (A + b/2c)² + (a - b²/4c)`.
    pub fn ops(self, shape: [usize; 2], lr_factor: f64) -> impl Iterator<Item = NewtonSchulzOp> {
        let [rows, columns] = shape;
        let length = STEP_LENGTH * (rows.max(columns) as f64).sqrt() * lr_factor;
        let is_tall = rows > columns;
        self.0.iter().enumerate().flat_map(move |(step, &polynomial)| {
            let gain = if step + 1 == self.steps() { length } else { 1.0 };
            let inner =
                ScaleAndShift { polynomial, is_squared: false, normalizes: step == 0, gain };
            [
                if is_tall { NewtonSchulzOp::GramOfColumns } else { NewtonSchulzOp::GramOfRows },
                NewtonSchulzOp::ScaleAndShift(inner),
                NewtonSchulzOp::Square,
                NewtonSchulzOp::ScaleAndShift(ScaleAndShift { is_squared: true, ..inner }),
                if is_tall { NewtonSchulzOp::MultiplyRight } else { NewtonSchulzOp::MultiplyLeft },
            ]
        })
    }
}

impl ScaleAndShift {
    /// The scale and the shift, for a matrix whose Frobenius norm was `norm` before the iteration.
    pub fn scalars(self, norm: f64) -> [f32; 2] {
        let [a, b, c] = self.polynomial;
        let normalization = if self.normalizes { 1.0 / (norm + NORM_EPS) } else { 1.0 };
        let scalars = if self.is_squared {
            let factor = normalization * self.gain;
            [factor * c, factor * (a - b * b / (4.0 * c))]
        } else {
            [normalization * normalization, b / (2.0 * c)]
        };
        scalars.map(|scalar| scalar as f32)
    }
}

/// Added to the norm, so that a matrix of zeros stays zero.
const NORM_EPS: f64 = 1e-7;
/// The update RMS at learning rate 1, chosen to match AdamW (Liu et al. 2025, arXiv:2502.16982).
const STEP_LENGTH: f64 = 0.2;
