//! Clipping by the global norm (Pascanu et al. 2013, arXiv:1211.5063, algorithm 1).

use neuroshard_kernels::ops::norm;

/// The square root of the sum of squares of all gradients.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GradNorm(pub f64);

impl GradNorm {
    /// Computes it from the sums of squares of all blocks (`ops::norm`), with tensors in canonical
    /// order.
    pub fn from_block_sums<'a>(sums: impl IntoIterator<Item = &'a [f32]>) -> Self {
        Self(sums.into_iter().fold(0.0, norm::add_in_order).sqrt())
    }
}

/// The factor that scales a gradient with norm `norm` to at most `clip`, rounded once. `clip` = 0:
/// no clipping.
pub fn clip_scale(norm: GradNorm, clip: f64) -> f32 {
    if clip > 0.0 && norm.0 > clip { (clip / norm.0) as f32 } else { 1.0 }
}
