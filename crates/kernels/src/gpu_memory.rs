//! The memory that a GPU's kernels take, for forecasts on machines without one. These are the
//! launchers' own sizes, as u128 so that no config can overflow them.

use crate::backend::cuda;
use crate::ops::Profile;
use crate::ops::attention::Extents;

/// The bytes of a prepared [operand](crate::ops::operand).
pub fn operand_bytes(precision: Profile, rows: u128, columns: usize) -> u128 {
    cuda::operand_bytes(precision, rows, columns)
}

/// The scratch memory that a matmul takes for an operand that is not prepared.
pub fn rounding_bytes(precision: Profile, rows: u128, columns: usize) -> u128 {
    u128::from(precision.rounds_operands()) * operand_bytes(precision, rows, columns)
}

/// The scratch memory for the rounded inputs of attention, forward and backward, on `rows` tokens
/// with the heads of `extents`.
pub fn attention_bytes(precision: Profile, extents: Extents, rows: u128) -> [u128; 2] {
    if !precision.rounds_operands() {
        return [0; 2];
    }
    [
        cuda::forward_scratch(extents, rows).iter().sum(),
        cuda::backward_scratch(extents, rows).iter().sum(),
    ]
}
