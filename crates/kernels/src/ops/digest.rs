//! Chaining values of BLAKE3 subtrees of a tensor (BLAKE3 paper, O'Connor et al. 2020, section
//! 2.1). They are computed on the tensor's device, so a hash of the state needs no copy to the
//! host.
//!
//! A subtree has [`SUBTREE_BYTES`] bytes: 128 chunks of 1 KiB. The host merges the values to the
//! hash of all bytes in mode `derive_key`.
//!
//! A *checksum* detects accidents at memory speed, but is no defense against an attacker. It is the
//! sum of the squares of the elements' bit patterns, modulo 2^64. Changing one element always
//! changes it. It ignores positions, so the checksums of any parts add up to that of the whole (an
//! incremental multiset hash; Clarke et al. 2003).

use super::{Kernels, OpError, expect_activation, expect_dtype, expect_shape};
use crate::tensor::{DType, View, ViewMut};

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

/// Arguments of [`add_checksum`].
#[derive(Debug)]
pub struct Checksum<'a> {
    /// `(2)`, u32: the low and the high half of the sum, aligned to 8 bytes. Updated.
    pub sum: ViewMut<'a>,
    /// f32 or bf16, of any shape.
    pub inp: View<'a>,
    /// Whether to round f32 elements to bf16 first.
    pub as_bf16: bool,
}

/// Adds the checksum of `inp` to `sum`, without waiting for the device.
pub fn add_checksum(kernels: &dyn Kernels, args: Checksum<'_>) -> Result<(), OpError> {
    expect_sum("digest::add_checksum sum", &args.sum)?;
    expect_activation("digest::add_checksum inp", args.inp.dtype())?;
    if args.inp.shape().is_empty() {
        return Ok(());
    }
    kernels.digest_checksum(args)
}

/// The checksum of values in host memory, on the calling thread.
#[inline(always)]
pub fn host_checksum(values: &[f32]) -> u64 {
    // A plain loop, which inherits the instruction set of a kernel that inlines it.
    let mut sum = 0u64;
    for x in values {
        let bits = u64::from(x.to_bits());
        sum = sum.wrapping_add(bits.wrapping_mul(bits));
    }
    sum
}

pub(super) fn expect_sum(what: &'static str, sum: &ViewMut<'_>) -> Result<(), OpError> {
    expect_dtype(what, sum.dtype(), DType::U32)?;
    expect_shape(what, &sum.shape(), &[2])
}

/// Implemented by each backend. Shapes are already checked.
pub trait Kernel {
    fn digest_subtrees(&self, args: Subtrees<'_>) -> Result<(), OpError>;
    fn digest_checksum(&self, args: Checksum<'_>) -> Result<(), OpError>;
}
