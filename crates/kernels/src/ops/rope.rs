//! Rotary position embedding (Su et al. 2021, arXiv:2104.09864, eq. 34), in place. As in Hugging
//! Face's Llama, element `i` of a head is paired with element `i + D/2`.
//!
//! ```text
//! a' = fma(a, cos, -(b * sin))      b' = fma(b, cos, a * sin)
//! ```
//!
//! The tables `cos` and `sin` are computed in f64 in software and rounded once. Results are rounded
//! to the type of `x`.

use std::ops::Range;

use super::{Kernels, OpError, expect_activation, expect_dtype, expect_matrix, expect_shape};
use crate::tensor::{DType, View, ViewMut};

/// The direction of the rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// By the angle of the position.
    Forward,
    /// Backwards. This is also the gradient: the same formulas with `-sin`.
    Inverse,
}

/// Arguments of [`rotate`].
#[derive(Debug)]
pub struct Rotate<'a> {
    /// `(N, W)`, f32 or bf16, changed in place. The first `heads * D` columns of each row are
    /// rotated.
    pub x: ViewMut<'a>,
    /// `(P, D/2)`, f32: one row per position.
    pub cos: View<'a>,
    /// `(P, D/2)`, f32.
    pub sin: View<'a>,
    /// Number of heads to rotate: query and key heads, but not value heads.
    pub heads: usize,
    /// The positions of the rows: a range for each sequence or document, in the order of the rows.
    pub positions: &'a [Range<usize>],
    pub direction: Direction,
}

/// Rotates the first heads of every row by the angle of its position.
pub fn rotate(kernels: &dyn Kernels, args: Rotate<'_>) -> Result<(), OpError> {
    let [n, w] = expect_matrix("rope::rotate x", &args.x.shape())?;
    let [positions, half] = expect_matrix("rope::rotate cos", &args.cos.shape())?;
    expect_shape("rope::rotate sin", &args.sin.shape(), &[positions, half])?;
    expect_activation("rope::rotate x", args.x.dtype())?;
    expect_dtype("rope::rotate cos", args.cos.dtype(), DType::F32)?;
    expect_dtype("rope::rotate sin", args.sin.dtype(), DType::F32)?;
    let rows: usize = args.positions.iter().map(Range::len).sum();
    if rows != n {
        let why = format!("{n} rows, but {rows} positions");
        return Err(OpError::Extent { what: "rope::rotate x", why });
    }
    if args.heads * 2 * half > w {
        let why = format!("{} heads of width {} in rows of {w}", args.heads, 2 * half);
        return Err(OpError::Extent { what: "rope::rotate heads", why });
    }
    if let Some(range) = args.positions.iter().find(|range| range.end > positions) {
        let why = format!("position {} in a table of {positions}", range.end - 1);
        return Err(OpError::Extent { what: "rope::rotate positions", why });
    }
    kernels.rope_rotate(args)
}

/// Implemented by each backend. Shapes and types are already checked.
pub trait Kernel {
    fn rope_rotate(&self, args: Rotate<'_>) -> Result<(), OpError>;
}
