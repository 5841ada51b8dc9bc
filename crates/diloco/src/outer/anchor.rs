//! The passes of a round over a rank's slice of the weights, a slab at a time, on its device.
//!
//! If a GPU has room, it keeps the anchor and a copy of the outer weights. A round then uploads the
//! new outer weights, and downloads the update. Otherwise both stay on the host, and each crosses
//! the bus twice per round. The results are the same, so every rank decides for itself.

use std::ops::Range;

use neuroshard_kernels::ops::{Kernels, OpError, blas, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};
use neuroshard_train::{Checksums, Error};

use super::optimizer::parallel_checksum;
use super::partition::SlabGroup;
use super::{InnerTrainer, SlabPartition};

/// A rank's slice of the anchor of a [`Cluster`](super::Cluster).
#[derive(Debug)]
pub(super) struct Anchor {
    /// Flat f32; zeros before the first update of a span.
    pub values: Tensor,
    /// If `values` is on a GPU: the outer weights of the last restart or follow, also there.
    outer: Option<Tensor>,
    /// The checksums of the two when they were written.
    values_checksum: u64,
    outer_checksum: u64,
}

impl Anchor {
    /// An anchor of `len` zeros, on the host.
    pub fn zeros(len: usize) -> Self {
        let values = Tensor::zeros(DType::F32, &[len]);
        Self { values, outer: None, values_checksum: 0, outer_checksum: 0 }
    }

    /// An anchor with these flat f32 `values`, which are on the host.
    pub fn from_host(values: Tensor) -> Self {
        let values_checksum = parallel_checksum(values.host());
        Self { values, outer: None, values_checksum, outer_checksum: 0 }
    }

    /// Whether no bit has flipped in the anchor, or in a GPU's copy of the outer weights.
    pub fn is_intact(&self, kernels: &dyn Kernels) -> Result<bool, Error> {
        let Some(outer) = &self.outer else {
            return Ok(parallel_checksum(self.values.host()) == self.values_checksum);
        };
        let mut sums = Checksums::new(kernels)?;
        sums.add(kernels, 0, self.values.view())?;
        sums.add(kernels, 1, outer.view())?;
        Ok(sums.take(kernels)? == [self.values_checksum, self.outer_checksum])
    }

    /// Sets the local weights to `outer`, and the anchor to zero. Collective.
    pub fn restart(
        &mut self,
        trainer: &mut impl InnerTrainer,
        partition: &SlabPartition,
        outer: &[f32],
    ) -> Result<(), Error> {
        if self.values.is_on_host() {
            *self = Self::zeros(outer.len());
        } else {
            elementwise::fill(trainer.kernels(), self.values.view_mut(), 0.0)?;
            self.values_checksum = 0;
        }
        self.upload_outer(trainer.kernels(), outer)?;
        let mut buffer = slab_buffer(trainer, partition)?;
        for SlabGroup { ranges, own } in partition.groups(trainer.place()) {
            let mut slab = buffer.view_mut().rows(0..own.len());
            elementwise::copy(trainer.kernels(), slab.reborrow(), self.outer_slab(outer, own))?;
            trainer.write_ranges(&ranges, slab)?;
        }
        trainer.finish_writes()
    }

    /// Calls `encode` with each slab of `outer - local`, and sets the anchor to the local weights
    /// plus the error that it leaves there. Collective.
    pub fn advance(
        &mut self,
        trainer: &impl InnerTrainer,
        partition: &SlabPartition,
        outer: &[f32],
        mut encode: impl FnMut(ViewMut<'_>) -> Result<(), OpError>,
    ) -> Result<(), Error> {
        let kernels = trainer.kernels();
        let mut local = slab_buffer(trainer, partition)?;
        let mut delta = slab_buffer(trainer, partition)?;
        let mut written = Checksums::<1>::new(kernels)?;
        // By now the inner steps have allocated their buffers.
        self.move_to_gpu(kernels, outer)?;
        for SlabGroup { ranges, own } in partition.groups(trainer.place()) {
            let mut local = local.view_mut().rows(0..own.len());
            let mut delta = delta.view_mut().rows(0..own.len());
            trainer.read_ranges(&ranges, local.reborrow())?;
            elementwise::copy(kernels, delta.reborrow(), self.outer_slab(outer, own.clone()))?;
            blas::add_scaled(kernels, delta.reborrow(), local.as_view(), -1.0)?;
            encode(delta.reborrow())?;
            elementwise::add(kernels, local.reborrow(), delta.as_view())?;
            written.add(kernels, 0, local.as_view())?;
            elementwise::copy(kernels, self.values.view_mut().rows(own), local.as_view())?;
        }
        [self.values_checksum] = written.take(kernels)?;
        Ok(())
    }

    /// `local = outer + (local - anchor)`. Collective.
    pub fn follow(
        &mut self,
        trainer: &mut impl InnerTrainer,
        partition: &SlabPartition,
        outer: &[f32],
    ) -> Result<(), Error> {
        self.upload_outer(trainer.kernels(), outer)?;
        let mut local = slab_buffer(trainer, partition)?;
        let mut buffer = slab_buffer(trainer, partition)?;
        for SlabGroup { ranges, own } in partition.groups(trainer.place()) {
            let kernels = trainer.kernels();
            let mut local = local.view_mut().rows(0..own.len());
            trainer.read_ranges(&ranges, local.reborrow())?;
            let anchor = staged(kernels, self.values.view().rows(own.clone()), &mut buffer)?;
            blas::add_scaled(kernels, local.reborrow(), anchor, -1.0)?;
            let outer = staged(kernels, self.outer_slab(outer, own), &mut buffer)?;
            elementwise::add(kernels, local.reborrow(), outer)?;
            trainer.write_ranges(&ranges, local)?;
        }
        trainer.finish_writes()
    }

    /// The elements `own` of the slice, in host memory.
    pub fn read(&self, kernels: &dyn Kernels, own: Range<usize>) -> Result<Vec<f32>, Error> {
        let view = self.values.view().rows(own);
        match view.host() {
            Some(values) => Ok(values.to_vec()),
            None => Ok(elementwise::to_host(kernels, view)?.host().to_vec()),
        }
    }

    /// Frees its GPU memory, until the next update finds room again.
    pub fn offload(&mut self, kernels: &dyn Kernels) -> Result<(), Error> {
        if !self.values.is_on_host() {
            self.values = elementwise::to_host(kernels, self.values.view())?;
            self.outer = None;
        }
        Ok(())
    }

    /// Takes at most half of a GPU's free memory, which leaves room for evaluation and the driver.
    /// The caller overwrites the values.
    fn move_to_gpu(&mut self, kernels: &dyn Kernels, outer: &[f32]) -> Result<(), OpError> {
        let needed_bytes = 2 * size_of_val(outer) as u64;
        let has_room = || kernels.memory().is_some_and(|it| it.free_bytes / 2 >= needed_bytes);
        if self.outer.is_some() || !has_room() {
            return Ok(());
        }
        let allocate = || kernels.zeros(DType::F32, &[outer.len()]);
        match allocate().and_then(|values| Ok((values, Some(allocate()?)))) {
            // Another process on this GPU was faster.
            Err(OpError::Memory { .. }) => return Ok(()),
            on_gpu => (self.values, self.outer) = on_gpu?,
        }
        self.upload_outer(kernels, outer)
    }

    fn upload_outer(&mut self, kernels: &dyn Kernels, outer: &[f32]) -> Result<(), OpError> {
        let Some(copy) = &mut self.outer else { return Ok(()) };
        self.outer_checksum = parallel_checksum(outer);
        elementwise::copy(kernels, copy.view_mut(), View::from_slice(outer, &[outer.len()]))
    }

    /// The elements `own` of `outer`, from the GPU's copy if there is one.
    fn outer_slab<'a>(&'a self, outer: &'a [f32], own: Range<usize>) -> View<'a> {
        self.outer.as_ref().map_or(View::from_slice(outer, &[outer.len()]), Tensor::view).rows(own)
    }
}

/// Device memory for the largest slab of this rank.
fn slab_buffer(trainer: &impl InnerTrainer, partition: &SlabPartition) -> Result<Tensor, OpError> {
    let longest = partition.owned_slabs(trainer.place()).map(|(_, own)| own.len()).max();
    trainer.kernels().zeros(DType::F32, &[longest.unwrap_or(0)])
}

/// `slab` in the memory of `kernels`: itself, or a copy in `buffer`.
fn staged<'a>(
    kernels: &dyn Kernels,
    slab: View<'a>,
    buffer: &'a mut Tensor,
) -> Result<View<'a>, OpError> {
    if slab.host_bytes().is_some() == buffer.is_on_host() {
        return Ok(slab);
    }
    let len = slab.shape().len();
    elementwise::copy(kernels, buffer.view_mut().rows(0..len), slab)?;
    Ok(buffer.view().rows(0..len))
}
