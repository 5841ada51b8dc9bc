//! The ranks of a job as a mesh of stages and data ranks.

use std::ops::Range;
use std::sync::Arc;

use crate::collective::Communicator;
use crate::collective::DeviceCommunicator;
use crate::collective::Error;

/// The position of this rank. World rank = `stage * dp_size + dp_rank`. So the data ranks of a
/// stage, which communicate most, have consecutive numbers and usually share a host.
#[derive(Clone, Debug)]
pub struct Mesh {
    world: Arc<dyn Communicator>,
    dp_group: Arc<dyn Communicator>,
    stages: usize,
    shards: usize,
    devices: Option<Arc<dyn DeviceCommunicator>>,
}

impl Mesh {
    /// Makes the mesh of all ranks of `world`. Collective. Every rank gets the same error if the
    /// numbers do not match.
    pub fn new(world: Arc<dyn Communicator>, stages: usize, shards: usize) -> Result<Self, Error> {
        let ranks = world.size();
        let dp_size =
            data_parallel_size(ranks, stages, shards).map_err(|what| Error::Group { what })?;
        let dp_group =
            if stages == 1 { world.clone() } else { world.split(world.rank() / dp_size)? };
        Ok(Self { world, dp_group, stages, shards, devices: None })
    }

    /// A mesh with one rank, which computes `shards` shards.
    pub fn single(shards: usize) -> Self {
        let world = crate::collective::single_rank();
        Self { dp_group: world.clone(), world, stages: 1, shards, devices: None }
    }

    /// All ranks.
    pub fn world(&self) -> &Arc<dyn Communicator> {
        &self.world
    }

    /// The ranks of this stage, in the order of their shards.
    pub fn dp_group(&self) -> &Arc<dyn Communicator> {
        &self.dp_group
    }

    /// The same mesh, where the ranks of [`Self::dp_group`] use `devices`, if given, to exchange
    /// tensors in device memory.
    pub fn with_devices(self, devices: Option<Arc<dyn DeviceCommunicator>>) -> Self {
        Self { devices, ..self }
    }

    /// Collectives of [`Self::dp_group`] in device memory. `None` if tensors go through host memory.
    pub fn devices(&self) -> Option<&Arc<dyn DeviceCommunicator>> {
        self.devices.as_ref()
    }

    /// Number of stages.
    pub fn stages(&self) -> usize {
        self.stages
    }

    /// This rank's stage, from 0.
    pub fn stage(&self) -> usize {
        self.world.rank() / self.dp_group.size()
    }

    /// World rank of the rank in stage `stage` that has this rank's data rank.
    pub fn counterpart(&self, stage: usize) -> usize {
        stage * self.dp_group.size() + self.dp_group.rank()
    }

    /// Number of shards S of the batch.
    pub fn shards(&self) -> usize {
        self.shards
    }

    /// The shards that this rank computes.
    pub fn local_shards(&self) -> Range<usize> {
        let each = self.shards / self.dp_group.size();
        self.dp_group.rank() * each..(self.dp_group.rank() + 1) * each
    }

    /// Whether this is rank 0, which writes the output and the files of the job.
    pub fn is_rank_zero(&self) -> bool {
        self.world.rank() == 0
    }
}

/// Number of data ranks per stage if `ranks` ranks train in `stages` stages a batch of `shards`
/// shards. An error says why this is not possible.
pub fn data_parallel_size(ranks: usize, stages: usize, shards: usize) -> Result<usize, String> {
    if stages == 0 || ranks == 0 || !ranks.is_multiple_of(stages) {
        return Err(format!(
            "{ranks} ranks cannot form {stages} stages (parallel.stages); \
             start a multiple of {stages} ranks"
        ));
    }
    let dp_size = ranks / stages;
    if can_divide_shards(dp_size, shards) {
        return Ok(dp_size);
    }
    let fitting = (1..dp_size).rev().find(|&fewer| can_divide_shards(fewer, shards));
    let start = fitting.unwrap_or(1) * stages;
    Err(format!(
        "{dp_size} ranks{} do not divide the {shards} shards of the batch \
         (parallel.shards); start {start} rank{}, or begin a new run with {dp_size} shards and a \
         multiple of {dp_size} as train.batch_sequences",
        if stages > 1 { " in each stage" } else { "" },
        if start == 1 { "" } else { "s" },
    ))
}

/// Whether `dp_size` ranks can divide `shards` shards. Each must have a complete subtree of the
/// sum: a power of two of shards. One rank may have them all.
pub fn can_divide_shards(dp_size: usize, shards: usize) -> bool {
    let even = dp_size > 0 && shards > 0 && shards.is_multiple_of(dp_size);
    even && (dp_size == 1 || (shards / dp_size).is_power_of_two())
}
