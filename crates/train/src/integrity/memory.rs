//! Finds bit flips in weights and optimizer state.
//!
//! The elements that a rank owns have a running checksum, which the optimizer kernel keeps current.
//! A flip leaves a lasting difference, so comparing now and then finds all. Replicas and rounded
//! copies are overwritten in every step, so every step compares them with the owners' elements.

use neuroshard_kernels::ops::{self, Kernels, OpError, digest};
use neuroshard_kernels::tensor::{DType, View, ViewMut};
use neuroshard_model::{Bucket, TiedHead};

use super::checksums::Checksums;
use super::verdict;
use crate::optimizer::state::slice;
use crate::{Error, FaultKind, Trainer};

/// The checksum that a rank's own weights and moments must have.
#[derive(Debug)]
pub(crate) struct StateChecksum {
    /// Without what is still in `changes`.
    expected: u64,
    /// What was written, and what was overwritten.
    changes: Checksums<2>,
}

/// The checksums of a rank's copies of weights.
#[derive(Clone, Copy, Debug, Default, bytemuck::Pod, bytemuck::Zeroable)]
#[repr(C)]
pub(crate) struct ReplicaSums {
    /// What `owned` must be, according to the master weights.
    pub expected: u64,
    /// The elements of the copies that this rank owns.
    pub owned: u64,
    /// All other elements.
    pub others: u64,
    /// Its master weights of a tied embedding that two stages hold.
    pub tied: u64,
}

/// Which copies of the weights to check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replicas {
    /// Those that forward and backward read.
    Computed,
    /// The f32 master weights.
    Masters,
}

impl StateChecksum {
    /// For a state of zeros.
    pub fn new(kernels: &dyn Kernels) -> Result<Self, OpError> {
        Ok(Self { expected: 0, changes: Checksums::new(kernels)? })
    }

    /// The accumulator for the optimizer kernel.
    pub fn running(&mut self) -> ViewMut<'_> {
        self.changes.slot(0)
    }

    /// Counts elements that have just been written.
    pub fn add(&mut self, kernels: &dyn Kernels, values: View<'_>) -> Result<(), OpError> {
        self.changes.add(kernels, 0, values)
    }

    /// Discounts elements that are about to be overwritten.
    pub fn remove(&mut self, kernels: &dyn Kernels, values: View<'_>) -> Result<(), OpError> {
        self.changes.add(kernels, 1, values)
    }

    /// Its value. Waits for the device.
    pub fn value(&mut self, kernels: &dyn Kernels) -> Result<u64, OpError> {
        let [added, removed] = self.changes.take(kernels)?;
        self.expected = self.expected.wrapping_add(added).wrapping_sub(removed);
        Ok(self.expected)
    }
}

impl Trainer {
    /// Checks that no master weight or moment has changed in memory since the trainer was created,
    /// loaded or restarted. Call it after reading the state, and before publishing what was read.
    /// It reads the state once. Collective.
    ///
    /// # Errors
    /// [`Error::Hardware`] on all ranks. The trainer is then of no further use.
    pub fn verify_state(&mut self) -> Result<(), Error> {
        let kernels = self.kernels.clone();
        ops::run_in_pool(kernels.as_ref(), || {
            let expected = [self.state.checksum.value(kernels.as_ref())?, self.checks.constants];
            let is_corrupted = self.state_checksums()? != expected;
            self.agree_on_fault(FaultKind::Memory, is_corrupted)?;
            if !self.is_replicated(Replicas::Masters) {
                return Ok(());
            }
            let own = self.replica_sums(Replicas::Masters)?;
            let world = self.mesh.world();
            let mut all = vec![own; world.size()];
            world.all_gather(bytemuck::bytes_of(&own), bytemuck::cast_slice_mut(&mut all))?;
            let ranks = verdict::corrupted_replicas(&all, self.state.division.ranks);
            if ranks.is_empty() { Ok(()) } else { Err(self.fault(FaultKind::Memory, &ranks)) }
        })
    }

    /// Accepts the current state as sound, after all of it has been replaced.
    pub(crate) fn reset_checksum(&mut self) -> Result<(), Error> {
        self.state.checksum.value(self.kernels.as_ref())?;
        [self.state.checksum.expected, _] = self.state_checksums()?;
        Ok(())
    }

    /// Accepts the frozen weights as sound, after they have been loaded.
    pub(crate) fn reset_frozen_checksum(&mut self) -> Result<(), Error> {
        [_, self.checks.constants] = self.state_checksums()?;
        Ok(())
    }

    /// The checksums of the owned weights and moments, and of frozen weights and RoPE tables.
    fn state_checksums(&mut self) -> Result<[u64; 2], OpError> {
        let kernels = self.kernels.as_ref();
        let sums = &mut self.checks.scratch;
        for owned in self.state.owned_slices() {
            sums.add(kernels, 0, owned.view)?;
        }
        for table in self.stage.context.constants() {
            sums.add(kernels, 1, table)?;
        }
        self.state.remove_token_rows(kernels)?;
        for rows in &self.state.token_rows {
            sums.add(kernels, 1, rows.base.view())?;
        }
        for frozen in self.state.frozen.iter().flatten().flat_map(|it| it.as_ref().into_vec()) {
            sums.add(kernels, 1, frozen.view())?;
        }
        let [state, constants, ..] = sums.take(kernels)?;
        Ok([state, constants])
    }

    fn is_replicated(&self, which: Replicas) -> bool {
        let division = self.state.division;
        let is_rounded = which == Replicas::Computed && self.state.rounded.is_some();
        is_rounded || division.ranks > 1 && division.has_whole_masters()
    }

    pub(crate) fn replica_sums(&mut self, which: Replicas) -> Result<ReplicaSums, OpError> {
        let is_replicated = self.is_replicated(which);
        let kernels = self.kernels.as_ref();
        let state = &self.state;
        let sums = &mut self.checks.scratch;
        let rounded = state.rounded.as_ref().filter(|_| which == Replicas::Computed);
        let has_split_table = state.layout.is_tied && self.stages.len() > 1;
        let shapes = Bucket::shapes(&self.plan.dims, state.layout.layers(), TiedHead::Separate);
        let buckets = state.weights.iter().zip(rounded.unwrap_or(&state.weights)).zip(&shapes);
        for ((masters, copies), shapes) in buckets {
            let tensors = masters.as_ref().zip(copies.as_ref()).zip(shapes.as_ref());
            for (name, ((master, copy), shape)) in tensors.into_named() {
                let len = shape.iter().product();
                let owned = state.division.owned(len);
                let inp = slice(master.view(), &state.division.weights(len), &owned);
                if rounded.is_some() {
                    let sum = sums.slot(0);
                    let as_bf16 = copy.dtype() == DType::Bf16;
                    digest::add_checksum(kernels, digest::Checksum { sum, inp, as_bf16 })?;
                }
                if is_replicated {
                    for (slot, part) in [(2, 0..owned.start), (2, owned.end..len), (1, owned)] {
                        sums.add(kernels, slot, slice(copy.view(), &(0..len), &part))?;
                    }
                }
                if has_split_table && ["embedding", "lm_head"].contains(&name.as_str()) {
                    sums.add(kernels, 3, inp)?;
                }
            }
        }
        let [of_masters, owned, others, tied] = sums.take(kernels)?;
        let expected = if rounded.is_some() { of_masters } else { owned };
        Ok(ReplicaSums { expected, owned, others, tied })
    }
}
