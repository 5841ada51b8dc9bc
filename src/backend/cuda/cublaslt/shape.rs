//! The shape of a matmul. Each plan belongs to one shape.

use std::fmt;

use crate::backend::cuda::matmul::{Gemm, Layout};
use crate::ops::matmul::AccumulatorInit;

/// Everything about a matmul except its addresses. Inputs are bf16. Outputs are f32 for weight
/// gradients, else bf16.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::backend::cuda) struct GemmShape {
    /// Which operands are contiguous along k.
    pub layout: Layout,
    /// M, N and K.
    pub extents: [usize; 3],
    /// Whether the result is added to the old output (docs/ARITHMETIC.md, 16.4).
    pub start: AccumulatorInit,
}

impl GemmShape {
    /// The shape of `gemm`.
    pub fn from_gemm(gemm: &Gemm) -> Self {
        Self { layout: gemm.layout, extents: gemm.extents, start: gemm.start }
    }

    /// Whether outputs are f32.
    pub fn is_f32(&self) -> bool {
        self.layout == Layout::BackwardWeight
    }

    /// Size of the output.
    pub fn out_bytes(&self) -> usize {
        self.extents[0] * self.extents[1] * if self.is_f32() { 4 } else { 2 }
    }
}

impl fmt::Display for GemmShape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let layout = match self.layout {
            Layout::Forward => "forward",
            Layout::BackwardInput => "backward_input",
            Layout::BackwardWeight => "backward_weight",
        };
        let added = if self.start == AccumulatorInit::Existing { ", added" } else { "" };
        let [m, n, k] = self.extents;
        write!(f, "matmul {layout} {m} x {n} x {k}{added}")
    }
}
