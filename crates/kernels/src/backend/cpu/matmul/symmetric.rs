//! A matrix times its own transpose (SYRK in BLAS), as in two of Muon's three matmuls.
//!
//! FMA operands commute, so outputs `(i, j)` and `(j, i)` are bitwise identical. Each panel is
//! computed from the diagonal down, and the rest is mirrored.

use super::gemm::{Gemm, RightFactor};
use crate::backend::cpu::Cpu;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::at_level;
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::ops::matmul::AccumulatorInit;

impl Gemm<'_> {
    /// Whether both operands are the same view of the same memory, and the output is overwritten.
    pub(super) fn is_symmetric(&self) -> bool {
        matches!(self.b, RightFactor::Plain(b) if self.a.is_same(b))
            && self.start == AccumulatorInit::Zero
    }
}

/// Mirrors `out (n, n)`, whose panels of `width` columns were computed from the diagonal down.
pub(super) fn mirror(cpu: &Cpu, out: &mut [f32], n: usize, width: usize) {
    let out = &SharedMatrix::new(out, n);
    let level = cpu.level();
    cpu.parallel_for(n / width, &|panel| {
        let first = panel * width;
        let end = (panel + 1) * width;
        at_level!(level, mirror_panel(out: &SharedMatrix<'_>, first: usize, end: usize));
    });
}

/// Copies the columns `first..end` below the row `end` to the same rows right of the column `end`.
///
/// # Safety
/// `V`'s instruction set is available. No other thread uses these elements.
#[inline(always)]
unsafe fn mirror_panel<V: Lanes>(out: &SharedMatrix<'_>, first: usize, end: usize) {
    let n = out.width();
    for row in (end..n).step_by(V::LEN) {
        let rows = V::LEN.min(n - row);
        for column in (first..end).step_by(V::LEN) {
            let from = out.tile((row, rows), (column, V::LEN));
            let to = out.tile((column, V::LEN), (row, rows));
            // SAFETY: `tile` has checked both, and they are on different sides of the diagonal.
            unsafe {
                if rows == V::LEN {
                    V::transpose(from, n, (V::LEN, V::LEN), to, n);
                } else {
                    for i in 0..rows {
                        (0..V::LEN).for_each(|j| *to.add(j * n + i) = *from.add(i * n + j));
                    }
                }
            }
        }
    }
}
