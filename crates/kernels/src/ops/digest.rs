//! Chaining values of BLAKE3 subtrees of a tensor (BLAKE3 paper, O'Connor et al. 2020, section
//! 2.1). They are computed on the tensor's device, so a hash of the state needs no copy to the
//! host.
//!
//! A subtree has [`SUBTREE_BYTES`] bytes: 128 chunks of 1 KiB. The host merges the values to the
//! hash of all bytes in mode `derive_key`.

use super::{Kernels, OpError, expect_shape};
use crate::tensor::View;

/// Size of a subtree.
pub const SUBTREE_BYTES: usize = 128 << 10;

/// Arguments of [`subtrees`].
#[derive(Debug)]
pub struct Subtrees<'a> {
    /// One value per subtree, overwritten.
    pub values: &'a mut [[u8; 32]],
    /// The tensor, or rows of it: a multiple of [`SUBTREE_BYTES`] bytes.
    pub inp: View<'a>,
    /// The key of the hash's context.
    pub key: &'a [u8; 32],
    /// Position of these bytes in the hashed data, a multiple of [`SUBTREE_BYTES`].
    pub offset: u64,
}

/// The chaining value of every subtree.
pub fn subtrees(kernels: &dyn Kernels, args: Subtrees<'_>) -> Result<(), OpError> {
    let bytes = args.inp.shape().len() * args.inp.dtype().size_bytes();
    expect_shape("digest::subtrees inp", &[bytes], &[args.values.len() * SUBTREE_BYTES])?;
    if !args.offset.is_multiple_of(SUBTREE_BYTES as u64) {
        let why = format!("{} is not a multiple of {SUBTREE_BYTES}", args.offset);
        return Err(OpError::Extent { what: "digest::subtrees offset", why });
    }
    kernels.digest_subtrees(args)
}

/// Implemented by each backend. Shapes are already checked.
pub trait Kernel {
    /// See [`subtrees`].
    fn digest_subtrees(&self, args: Subtrees<'_>) -> Result<(), OpError>;
}
