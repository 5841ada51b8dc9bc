//! Matmuls with AMX's `tdpbf16ps` (docs/ARITHMETIC.md, 16.2). CPUs with `vdpbf16ps` emulate it
//! (`tiles`); all others use `fma_chains`. Results are bitwise identical.
//!
//! [`gemm`] multiplies matrices; [`chains`] multiplies the small blocks of attention.

pub(super) mod chains;
mod detect;
pub(super) mod gemm;
mod pack;
mod registers;
mod tiles;

pub(in crate::backend::cpu) use detect::detect;
pub(super) use tiles::{burst, has_tiles};
