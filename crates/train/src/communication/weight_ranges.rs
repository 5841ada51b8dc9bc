//! Moves ranges of weights between the ranks that hold them for training, and the rank that owns
//! them in the DiLoCo outer loop.
//!
//! Device memory moves in an all-to-all between the GPUs, if they are linked and form one pipeline
//! stage. Everything else goes through the hosts.

use std::ops::Range;
use std::sync::{Arc, PoisonError};

use neuroshard_collective::{DeviceCommunicator, Partition, PartitionedTensor};
use neuroshard_formats::checkpoint::TensorGroup;
use neuroshard_kernels::ops::elementwise;
use neuroshard_kernels::tensor::{DType, HostBuffer, Tensor, View, ViewMut};
use neuroshard_model::{Bucket, TiedHead};

use crate::optimizer::state::Rounding;
use crate::parallel::{Zero, ZeroLayout};
use crate::persistence::resume;
use crate::{Error, Trainer};

/// Consecutive elements of a weight, and the rank that reads or writes them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WeightRange {
    /// The tensor's index in the canonical order.
    pub tensor: usize,
    /// The number of elements in the tensor.
    pub tensor_len: usize,
    /// The elements.
    pub range: Range<usize>,
    pub owner: usize,
}

/// A rank that holds a part of a [`WeightRange`].
struct Holder {
    rank: usize,
    /// Its elements, relative to the start of the range.
    part: Range<usize>,
}

/// What this rank exchanges with the others in an all-to-all.
struct RangeExchange<'a> {
    /// The parts of the ranges that it holds.
    held: Vec<(&'a WeightRange, Range<usize>)>,
    /// Their places in a buffer, by owner.
    by_owner: Partition,
    /// The parts of its own range, by holder.
    by_holder: Partition,
}

impl Trainer {
    /// Copies each range to its owner's `own`. A rank may own at most one. Ranks that hold their
    /// own range send nothing. `own` is flat f32, on all ranks in host memory or on all in that of
    /// the kernels. Collective.
    pub fn read_ranges(&self, ranges: &[WeightRange], own: ViewMut<'_>) -> Result<(), Error> {
        let devices = self.devices_for(own.as_view());
        let Some(devices) = devices.filter(|_| !self.state.division.has_whole_masters()) else {
            return self.read_group(TensorGroup::Weights, ranges, own);
        };
        let RangeExchange { held, by_owner, by_holder } = self.plan_exchange(ranges);
        let mut buffer = self.take_range_buffer(by_owner.len())?;
        for (range, part) in held {
            let to = buffer.view_mut().rows(by_owner.range_of(range.owner));
            self.copy_out(TensorGroup::Weights, range, &part, to)?;
        }
        let data = buffer.view_mut().rows(0..by_owner.len());
        let send = PartitionedTensor { data, parts: by_owner };
        let receive = PartitionedTensor { data: own, parts: by_holder };
        devices.all_to_all(&devices.record_event()?, send, receive)?;
        self.swap_range_buffer(Some(buffer));
        Ok(())
    }

    /// The whole weight or moment with the canonical index `tensor` on rank `owner`, and `None` on
    /// the others. The second moments of Muon's matrices are zeros. Collective.
    ///
    /// # Panics
    /// If the model has no such tensor.
    pub fn read_tensor(
        &self,
        group: TensorGroup,
        tensor: usize,
        owner: usize,
    ) -> Result<Option<Vec<f32>>, Error> {
        let (name, shape) = self.plan.dims.trainable_shapes().swap_remove(tensor);
        let tensor_len = shape.iter().product();
        let is_owner = self.mesh.world().rank() == owner;
        let mut whole = vec![0.0; if is_owner { tensor_len } else { 0 }];
        if group != TensorGroup::SecondMoments || self.plan.has_second_moments(&name) {
            for first in (0..tensor_len).step_by(MESSAGE_ELEMENTS) {
                let range = first..tensor_len.min(first + MESSAGE_ELEMENTS);
                let own = whole.get_mut(range.clone()).unwrap_or_default();
                let shape = [own.len()];
                let own = ViewMut::from_slice(own, &shape);
                self.read_group(group, &[WeightRange { tensor, tensor_len, range, owner }], own)?;
            }
        }
        Ok(is_owner.then_some(whole))
    }

    fn read_group(
        &self,
        group: TensorGroup,
        ranges: &[WeightRange],
        mut own: ViewMut<'_>,
    ) -> Result<(), Error> {
        let world = self.mesh.world();
        let mut sent = Vec::new();
        let mut awaited = Vec::new();
        for range in ranges {
            for Holder { rank, part } in self.sources(group, range) {
                match (rank == world.rank(), range.owner == world.rank()) {
                    (true, true) => {
                        self.copy_out(group, range, &part, own.reborrow().rows(part.clone()))?
                    }
                    (true, false) => {
                        let mut values = vec![0.0; part.len()];
                        self.copy_out(
                            group,
                            range,
                            &part,
                            ViewMut::from_slice(&mut values, &[part.len()]),
                        )?;
                        let bytes = bytemuck::cast_slice(&values).to_vec();
                        sent.push(world.send(range.owner, TAG, bytes));
                    }
                    (false, true) => awaited.push((world.receive(rank, TAG, 4 * part.len()), part)),
                    (false, false) => {}
                }
            }
        }
        for (request, part) in awaited {
            let values: Vec<f32> = bytemuck::pod_collect_to_vec(&request.wait(world.timeout())?);
            let mut to = own.reborrow().rows(part);
            match to.reborrow().host() {
                Some(to) => to.copy_from_slice(&values),
                None => elementwise::copy(
                    self.kernels(),
                    to,
                    View::from_slice(&values, &[values.len()]),
                )?,
            }
        }
        for request in sent {
            request.wait(world.timeout())?;
        }
        Ok(())
    }

    /// Copies each range from its owner's `own` into the ZeRO partitions that contain it. A rank
    /// may own at most one. `own` is as in [`Self::read_ranges`], and does not change.
    /// Call [`Self::finish_writes`] after the last. Collective.
    pub fn write_ranges(&mut self, ranges: &[WeightRange], own: ViewMut<'_>) -> Result<(), Error> {
        if let Some(devices) = self.devices_for(own.as_view()) {
            return self.write_between_devices(devices.as_ref(), ranges, own);
        }
        let own = own.as_view();
        let mut downloaded = HostBuffer::zeroed(0);
        let world = self.mesh.world().clone();
        let mut values = Vec::new();
        let mut sent = Vec::new();
        let mut awaited = Vec::new();
        for range in ranges {
            for Holder { rank, part } in self.targets(range) {
                match (rank == world.rank(), range.owner == world.rank()) {
                    (true, true) => self.copy_in(range, &part, own.rows(part.clone()))?,
                    (true, false) => {
                        awaited.push((world.receive(range.owner, TAG, 4 * part.len()), range, part))
                    }
                    (false, true) => {
                        let part = own.rows(part);
                        let bytes =
                            elementwise::copy_to_host(self.kernels(), part, &mut downloaded)?;
                        sent.push(world.send(rank, TAG, bytes.to_vec()))
                    }
                    (false, false) => {}
                }
            }
        }
        for (request, range, part) in awaited {
            values.resize(part.len(), 0.0);
            bytemuck::cast_slice_mut(&mut values).copy_from_slice(&request.wait(world.timeout())?);
            self.copy_in(range, &part, View::from_slice(&values, &[part.len()]))?;
        }
        for request in sent {
            request.wait(world.timeout())?;
        }
        Ok(())
    }

    fn write_between_devices(
        &mut self,
        devices: &dyn DeviceCommunicator,
        ranges: &[WeightRange],
        own: ViewMut<'_>,
    ) -> Result<(), Error> {
        let RangeExchange { held, by_owner, by_holder } = self.plan_exchange(ranges);
        let mut buffer = self.take_range_buffer(by_owner.len())?;
        let data = buffer.view_mut().rows(0..by_owner.len());
        let send = PartitionedTensor { data: own, parts: by_holder };
        let receive = PartitionedTensor { data, parts: by_owner.clone() };
        devices.all_to_all(&devices.record_event()?, send, receive)?;
        for (range, part) in held {
            self.copy_in(range, &part, buffer.view().rows(by_owner.range_of(range.owner)))?;
        }
        self.swap_range_buffer(Some(buffer));
        Ok(())
    }

    /// The link between the devices of all ranks, if there is one and `own` is on a device.
    fn devices_for(&self, own: View<'_>) -> Option<Arc<dyn DeviceCommunicator>> {
        self.mesh
            .devices()
            .filter(|_| self.stages.len() == 1 && own.host_bytes().is_none())
            .cloned()
    }

    fn plan_exchange<'a>(&self, ranges: &'a [WeightRange]) -> RangeExchange<'a> {
        let division = self.state.division;
        let mut held = Vec::new();
        let mut by_owner = vec![0; division.ranks];
        let mut by_holder = vec![0; division.ranks];
        for range in ranges {
            for Holder { rank, part } in self.partitions(0, range) {
                if range.owner == division.rank {
                    by_holder[rank] = part.len();
                }
                if rank == division.rank {
                    by_owner[range.owner] = part.len();
                    held.push((range, part));
                }
            }
        }
        let [by_owner, by_holder] = [by_owner, by_holder].map(Partition::from_lengths);
        RangeExchange { held, by_owner, by_holder }
    }

    /// Device memory for at least `len` weights. Allocating it anew would outlast the exchange.
    fn take_range_buffer(&self, len: usize) -> Result<Tensor, Error> {
        let kept = self.swap_range_buffer(None).filter(|buffer| buffer.shape().len() >= len);
        Ok(kept.map_or_else(|| self.kernels.zeros(DType::F32, &[len]), Ok)?)
    }

    fn swap_range_buffer(&self, buffer: Option<Tensor>) -> Option<Tensor> {
        let mut kept = self.range_buffer.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut kept, buffer)
    }

    /// All-gathers the written partitions where ranks hold full weights, and refreshes the rounded
    /// copies. With GPUs this uses NCCL, so each weight passes through one host only. Collective.
    pub fn finish_writes(&mut self) -> Result<(), Error> {
        self.state.share_partitions(self.kernels.as_ref(), &mut self.comm.buckets, Rounding::All)
    }

    /// The ranks whose partitions have a part of a range, including the copy of a tied embedding.
    fn targets(&self, range: &WeightRange) -> Vec<Holder> {
        let stage = self.stage_of(range.tensor);
        let last = self.stages.len() - 1;
        let copy =
            (self.plan.dims.trains_tied_head() && range.tensor == 0 && last > 0).then_some(last);
        [stage].into_iter().chain(copy).flat_map(|stage| self.partitions(stage, range)).collect()
    }

    /// One holder of each element: the owner itself if possible.
    fn sources(&self, group: TensorGroup, range: &WeightRange) -> Vec<Holder> {
        let stage = self.stage_of(range.tensor);
        let division = self.state.division;
        // Not this rank's own share: all ranks must agree, and one may own all of a small tensor.
        let is_partitioned = match group {
            TensorGroup::Weights => !division.has_whole_masters(),
            _ => division.zero >= Zero::Moments,
        };
        if is_partitioned {
            return self.partitions(stage, range);
        }
        let rank = stage * division.ranks + range.owner % division.ranks;
        vec![Holder { rank, part: 0..range.range.len() }]
    }

    fn partitions(&self, stage: usize, range: &WeightRange) -> Vec<Holder> {
        let division = self.state.division;
        let Range { start, end } = range.range.clone();
        let holder = |rank: usize| {
            let held = ZeroLayout { rank, ..division }.owned(range.tensor_len);
            let part = held.start.clamp(start, end) - start..held.end.clamp(start, end) - start;
            (!part.is_empty()).then_some(Holder { rank: stage * division.ranks + rank, part })
        };
        (0..division.ranks).filter_map(holder).collect()
    }

    fn stage_of(&self, tensor: usize) -> usize {
        (1..self.stages.len()).take_while(|&stage| self.first_tensor(stage) <= tensor).count()
    }

    /// The tensors of this rank's buckets, with their canonical indices. A tied head on another
    /// stage is a copy of the embedding, and has its index.
    fn numbered<T>(&self, buckets: impl Iterator<Item = Bucket<T>>) -> Vec<(usize, T)> {
        let layout = self.state.layout;
        let has_copy = layout.is_tied && !layout.has_embedding();
        let named = buckets.flat_map(Bucket::into_named);
        let first = self.first_tensor(self.mesh.stage());
        let number = |(i, (name, tensor)): (usize, (String, T))| {
            if has_copy && name == "lm_head" { (0, tensor) } else { (first + i, tensor) }
        };
        named.enumerate().map(number).collect()
    }

    /// Number of the first tensor of a stage.
    fn first_tensor(&self, stage: usize) -> usize {
        let buckets = self.stages[..stage]
            .iter()
            .flat_map(|layers| Bucket::shapes(&self.plan.dims, layers.clone(), TiedHead::Shared));
        buckets.map(|bucket| bucket.into_named().len()).sum()
    }

    /// A part of a range within what this rank holds of the tensor.
    fn held_rows(
        &self,
        group: TensorGroup,
        range: &WeightRange,
        part: &Range<usize>,
    ) -> Range<usize> {
        let held = resume::held(&self.state.division, group, range.tensor_len);
        let first = range.range.start + part.start - held.start;
        first..first + part.len()
    }

    fn copy_out(
        &self,
        group: TensorGroup,
        range: &WeightRange,
        part: &Range<usize>,
        mut out: ViewMut<'_>,
    ) -> Result<(), Error> {
        let buckets = match group {
            TensorGroup::Weights => &self.state.weights,
            TensorGroup::FirstMoments => &self.state.m,
            TensorGroup::SecondMoments => &self.state.v,
        };
        let held = self.numbered(buckets.iter().map(Bucket::as_ref));
        for (_, tensor) in held.into_iter().filter(|(number, _)| *number == range.tensor) {
            let from = tensor.view().reshape(&[tensor.shape().len()]);
            let to = out.reborrow();
            elementwise::copy(self.kernels(), to, from.rows(self.held_rows(group, range, part)))?;
        }
        Ok(())
    }

    fn copy_in(
        &mut self,
        range: &WeightRange,
        part: &Range<usize>,
        values: View<'_>,
    ) -> Result<(), Error> {
        let rows = self.held_rows(TensorGroup::Weights, range, part);
        let mut weights = std::mem::take(&mut self.state.weights);
        let held = self.numbered(weights.iter_mut().map(Bucket::as_mut));
        let mut held = held.into_iter().filter(|(number, _)| *number == range.tensor);
        // The copy of a tied embedding is checked against the original instead.
        let is_owned = range.tensor > 0 || self.state.layout.has_embedding();
        let kernels = self.kernels.as_ref();
        let checksum = &mut self.state.checksum;
        let copied = held.try_for_each(|(_, tensor)| {
            let len = tensor.shape().len();
            let mut to = tensor.view_mut().reshape(&[len]).rows(rows.clone());
            if !is_owned {
                return elementwise::copy(kernels, to, values);
            }
            checksum.remove(kernels, to.as_view())?;
            elementwise::copy(kernels, to.reborrow(), values)?;
            checksum.add(kernels, to.as_view())
        });
        self.state.weights = weights;
        Ok(copied?)
    }
}

/// The tag of these messages.
const TAG: u32 = 25;
/// Bounds the buffers for reading a whole tensor (16 MiB).
const MESSAGE_ELEMENTS: usize = 1 << 22;
