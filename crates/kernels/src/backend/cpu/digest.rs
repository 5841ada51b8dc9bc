//! BLAKE3 subtrees, with the crate `blake3`, and checksums.

use std::sync::atomic::{AtomicU64, Ordering};

use blake3::hazmat::HasherExt;
use half::bf16;

use super::activation::Activation;
use super::lanes::Lanes;
use super::level::at_level;
use crate::ops::digest::{Checksum, Kernel, SUBTREE_BYTES, Subtrees};
use crate::ops::{OpError, host_slice, host_slice_mut};
use crate::tensor::{DType, ViewMut};

impl Kernel for super::Cpu {
    fn digest_subtrees(&self, args: Subtrees<'_>) -> Result<(), OpError> {
        let want = args.inp.dtype();
        let got = args.inp.dtype();
        let elsewhere = OpError::DTypeOrDevice { what: "digest::subtrees inp", want, got };
        let bytes = args.inp.host_bytes().ok_or(elsewhere)?;
        let pieces = bytes.chunks(SUBTREE_BYTES).zip(args.values).enumerate();
        self.for_each(bytes.len(), pieces, |(i, (bytes, value))| {
            let mut hasher = blake3::Hasher::new_from_context_key(args.key);
            hasher.set_input_offset(args.offset + (i * SUBTREE_BYTES) as u64);
            *value = hasher.update(bytes).finalize_non_root();
        });
        Ok(())
    }

    fn digest_checksum(&self, Checksum { sum, inp, as_bf16 }: Checksum<'_>) -> Result<(), OpError> {
        const WHAT: &str = "digest::add_checksum inp";
        let level = self.level();
        let len = inp.shape().len();
        let task = self.rows_per_task(len.div_ceil(PIECE), PIECE) * PIECE;
        let parts: Vec<Part<'_>> = match (inp.dtype(), as_bf16) {
            (DType::Bf16, _) => host_slice(WHAT, inp)?.chunks(task).map(Part::Bf16).collect(),
            (_, true) => host_slice(WHAT, inp)?.chunks(task).map(Part::ToRound).collect(),
            (_, false) => host_slice(WHAT, inp)?.chunks(task).map(Part::F32).collect(),
        };
        let total = AtomicU64::new(0);
        self.for_each(len, parts.into_iter(), |part| {
            total.fetch_add(at_level!(level, checksum(part: Part<'_>) -> u64), Ordering::Relaxed);
        });
        add_to_sum(sum, total.into_inner())
    }
}

/// Adds `value` to the two halves of a checksum.
pub(super) fn add_to_sum(sum: ViewMut<'_>, value: u64) -> Result<(), OpError> {
    let halves: &mut [u32] = host_slice_mut("digest::add_checksum sum", sum)?;
    let new = (u64::from(halves[1]) << 32 | u64::from(halves[0])).wrapping_add(value);
    halves.copy_from_slice(&[new as u32, (new >> 32) as u32]);
    Ok(())
}

/// The elements of one task.
enum Part<'a> {
    F32(&'a [f32]),
    Bf16(&'a [bf16]),
    ToRound(&'a [f32]),
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn checksum<V: Lanes>(part: Part<'_>) -> u64 {
    // SAFETY: by this function's contract.
    unsafe {
        match part {
            Part::F32(values) => checksum_of::<V, f32, false>(values),
            Part::Bf16(values) => checksum_of::<V, bf16, true>(values),
            Part::ToRound(values) => checksum_of::<V, f32, true>(values),
        }
    }
}

/// The checksum of `values`, or with `AS_BF16` of the nearest bf16 values.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn checksum_of<V: Lanes, E: Activation, const AS_BF16: bool>(values: &[E]) -> u64 {
    let vectors = values.chunks_exact(V::LEN);
    let rest = vectors.remainder();
    // SAFETY: whole vectors, and then the rest; otherwise by this function's contract.
    unsafe {
        let mut sums = V::splat(0.0);
        for vector in vectors {
            V::prefetch_ahead(vector.as_ptr());
            sums = sums.add_squares_u64(counted_bits::<V, E, AS_BF16>(E::load(vector.as_ptr())));
        }
        let last = E::load_first(rest.as_ptr(), rest.len());
        total_u64(sums.add_squares_u64(counted_bits::<V, E, AS_BF16>(last)))
    }
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn counted_bits<V: Lanes, E: Activation, const AS_BF16: bool>(x: V) -> V {
    // SAFETY: by this function's contract.
    unsafe {
        match E::DTYPE {
            DType::Bf16 => x.upper_bits(),
            _ if AS_BF16 => x.nearest_bf16().upper_bits(),
            _ => x,
        }
    }
}

/// The wrapping sum of the u64 values in `sums`.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
pub(super) unsafe fn total_u64<V: Lanes>(sums: V) -> u64 {
    let mut words = [0u64; 8];
    // SAFETY: by this function's contract; the array holds the widest vector.
    unsafe { sums.store(words.as_mut_ptr().cast()) };
    words.into_iter().fold(0, u64::wrapping_add)
}

/// Tasks are multiples of this: whole cache lines and whole pages.
const PIECE: usize = 1024;
