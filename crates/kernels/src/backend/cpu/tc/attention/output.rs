//! Writes a head's sums to its columns, rounded to bf16, with canonical NaNs.

use half::bf16;

use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::backend::cpu::tc::sum::NOT_A_NUMBER;

/// Some rows of the columns of a head. Only the task that computes them has one.
#[derive(Clone, Copy)]
pub(super) struct HeadRows<'a> {
    matrix: &'a SharedMatrix<'a, bf16>,
    /// The first row, and the first column.
    first: [usize; 2],
    /// Rows, and D.
    shape: [usize; 2],
}

impl<'a> HeadRows<'a> {
    /// # Safety
    /// No other thread uses these elements of `matrix` meanwhile.
    pub unsafe fn new(
        matrix: &'a SharedMatrix<'a, bf16>,
        first: [usize; 2],
        shape: [usize; 2],
    ) -> Self {
        Self { matrix, first, shape }
    }

    /// Writes rows of `sums`, which are `stride` apart, times `factor`.
    pub fn write(self, level: SimdLevel, sums: &[f32], stride: usize, factor: f32) {
        let to = self;
        at_level!(level, write(to: HeadRows<'_>, sums: &[f32], stride: usize, factor: f32));
    }

    /// Writes the columns of `sums (D, 2·LEN)` as rows, each times its factor.
    pub fn write_transposed(self, level: SimdLevel, sums: &[f32], factors: &[f32; 32]) {
        let to = self;
        at_level!(level, write_transposed(to: HeadRows<'_>, sums: &[f32], factors: &[f32; 32]));
    }

    /// Writes `from`, times `factor`, to a row from `column` on.
    ///
    /// # Safety
    /// `V`'s instruction set is available, and `from` has at most `V::LEN` elements.
    #[inline(always)]
    unsafe fn put<V: Lanes>(self, [row, column]: [usize; 2], from: &[f32], factor: f32) {
        // SAFETY: by the contracts of this function and of `new`.
        unsafe {
            let to = self.matrix.row(self.first[0] + row, self.first[1] + column, from.len());
            let x = V::load_first(from.as_ptr(), from.len()).mul(V::splat(factor));
            one_nan(x).store_bf16_first(to.as_mut_ptr(), to.len());
        }
    }
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn write<V: Lanes>(to: HeadRows<'_>, sums: &[f32], stride: usize, factor: f32) {
    let [rows, d] = to.shape;
    for row in 0..rows {
        for (i, from) in sums[row * stride..][..d].chunks(V::LEN).enumerate() {
            // SAFETY: by this function's contract.
            unsafe { to.put::<V>([row, i * V::LEN], from, factor) };
        }
    }
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn write_transposed<V: Lanes>(to: HeadRows<'_>, sums: &[f32], factors: &[f32; 32]) {
    let [rows, d] = to.shape;
    let width = 2 * V::LEN;
    assert!(rows <= width && sums.len() >= d * width, "a block");
    let mut square = [0.0f32; 256];
    for first in (0..rows).step_by(V::LEN) {
        for column in (0..d).step_by(V::LEN) {
            let count = V::LEN.min(d - column);
            // SAFETY: the assertion, and `square` holds a square of the widest vector; the rest is
            // this function's contract.
            unsafe {
                let from = sums.as_ptr().add(column * width + first);
                V::transpose(from, width, (count, V::LEN), square.as_mut_ptr(), V::LEN);
                for (row, from) in (first..rows).zip(square.chunks_exact(V::LEN)).take(V::LEN) {
                    to.put::<V>([row, column], &from[..count], factors[row]);
                }
            }
        }
    }
}

/// `x`, with NaNs replaced by the tensor cores' canonical NaN.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn one_nan<V: Lanes>(x: V) -> V {
    // SAFETY: by this function's contract.
    unsafe {
        let nan = V::splat(f32::from_bits(NOT_A_NUMBER));
        // `-|x|`, or NaN. It is below 1 unless it is NaN.
        let negative = x.max(x.mul(V::splat(-1.0))).mul(V::splat(-1.0));
        V::select_less(negative, V::splat(1.0), x, nan)
    }
}
