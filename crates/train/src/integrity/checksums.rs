//! Checksums that accumulate on the device, so that only reading them makes the host wait.

use neuroshard_kernels::ops::{Kernels, OpError, digest, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};

/// `N` accumulators for [`digest::add_checksum`].
#[derive(Debug)]
pub struct Checksums<const N: usize> {
    /// `(2N)`, u32. Never cleared.
    sums: Tensor,
    /// Their values at the last [`Self::take`].
    taken: [u64; N],
}

impl<const N: usize> Checksums<N> {
    /// Zeros in the memory of `kernels`.
    pub fn new(kernels: &dyn Kernels) -> Result<Self, OpError> {
        Ok(Self { sums: kernels.zeros(DType::U32, &[2 * N])?, taken: [0; N] })
    }

    /// Accumulator `index`, as an argument of an operation.
    pub fn slot(&mut self, index: usize) -> ViewMut<'_> {
        self.sums.view_mut().rows(2 * index..2 * index + 2)
    }

    /// Adds the checksum of `inp`, which is in the memory of `kernels`, to accumulator `index`.
    pub fn add(
        &mut self,
        kernels: &dyn Kernels,
        index: usize,
        inp: View<'_>,
    ) -> Result<(), OpError> {
        let sum = self.slot(index);
        digest::add_checksum(kernels, digest::Checksum { sum, inp, as_bf16: false })
    }

    /// What each has gained since the last call. Waits for the device.
    pub fn take(&mut self, kernels: &dyn Kernels) -> Result<[u64; N], OpError> {
        let mut now = [0u64; N];
        let halves: &mut [u32] = bytemuck::cast_slice_mut(&mut now);
        elementwise::copy(kernels, ViewMut::from_slice(halves, &[2 * N]), self.sums.view())?;
        let before = std::mem::replace(&mut self.taken, now);
        Ok(std::array::from_fn(|i| now[i].wrapping_sub(before[i])))
    }
}
