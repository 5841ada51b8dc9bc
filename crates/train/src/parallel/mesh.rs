//! The device mesh: pipeline stages by data-parallel ranks.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_collective::{
    Communicator, DeviceCommunicator, Error, Partition, PartitionedTensor, merge_outcomes,
};
use neuroshard_kernels::ops::{Kernels, OpError};
use neuroshard_kernels::tensor::DType;

use super::launch_order::LaunchOrder;
use super::memory::RankPosition;

type DeviceGroup = Arc<dyn DeviceCommunicator>;

/// This rank's position. World rank = `stage * dp_size + dp_rank`, so a stage's data-parallel
/// ranks, which communicate most, are consecutive and usually share a host.
#[derive(Clone, Debug)]
pub struct Mesh {
    world: Arc<dyn Communicator>,
    dp_group: Arc<dyn Communicator>,
    stages: usize,
    shards: usize,
    devices: Option<DeviceGroup>,
    /// With the previous stage and with the next.
    stage_links: [Option<StageLink>; 2],
    launch_order: LaunchOrder,
    nccl_bytes: Option<u64>,
}

/// Direct links between the devices of two neighboring stages, of which the earlier is rank 0.
/// Each direction has its own, so that neither waits for the other's data.
#[derive(Clone, Debug)]
pub(crate) struct StageLink {
    pub pair: Arc<dyn Communicator>,
    pub activations: DeviceGroup,
    pub gradients: DeviceGroup,
}

impl Mesh {
    /// Creates the mesh of all ranks of `world`. Collective. Every rank gets the same error if the
    /// numbers do not match.
    pub fn new(world: Arc<dyn Communicator>, stages: usize, shards: usize) -> Result<Self, Error> {
        let ranks = world.size();
        let dp_size = data_parallel_size(ranks, stages, shards)
            .map_err(|e| Error::Group { what: e.to_string() })?;
        let dp_group =
            if stages == 1 { world.clone() } else { world.split(world.rank() / dp_size)? };
        Ok(Self::unlinked(world, dp_group, stages, shards))
    }

    /// A mesh with one rank, which computes `shards` shards.
    pub fn single(shards: usize) -> Self {
        let world = neuroshard_collective::single_rank();
        Self::unlinked(world.clone(), world, 1, shards)
    }

    fn unlinked(
        world: Arc<dyn Communicator>,
        dp_group: Arc<dyn Communicator>,
        stages: usize,
        shards: usize,
    ) -> Self {
        let (devices, stage_links, launch_order, nccl_bytes) = Default::default();
        Self { world, dp_group, stages, shards, devices, stage_links, launch_order, nccl_bytes }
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
    pub fn with_devices(self, devices: Option<DeviceGroup>) -> Self {
        // Without stages, a device has no other group.
        let ordered = |group| match self.stages {
            1 => group,
            _ => self.launch_order.apply_to(group),
        };
        Self { devices: devices.map(ordered), ..self }
    }

    /// Collectives of [`Self::dp_group`] in device memory. `None` if tensors go through host
    /// memory.
    pub fn devices(&self) -> Option<&DeviceGroup> {
        self.devices.as_ref()
    }

    /// Links this rank's device to those of the neighboring stages. `connect` links a pair of
    /// ranks, or returns `None` on both if they must go through host memory. Collective.
    pub fn with_stage_links(
        mut self,
        mut connect: impl FnMut(&dyn Communicator) -> Result<Option<DeviceGroup>, Error>,
    ) -> Result<Self, Error> {
        // First the pairs of stages (0, 1), (2, 3), ..., then (1, 2), (3, 4), ...
        let mut pairs = Vec::new();
        for shift in 0..(self.stages - 1).min(2) {
            let color = self.counterpart((self.stage() + shift) / 2);
            pairs.push(self.world.split(color)?);
        }
        // A rank that fails must still answer its other neighbor.
        let mut outcome = Ok(());
        for pair in pairs.into_iter().filter(|pair| pair.size() == 2) {
            match (connect(pair.as_ref()), connect(pair.as_ref())) {
                (Ok(Some(activations)), Ok(Some(gradients))) => {
                    let side = 1 - pair.rank();
                    let activations = self.launch_order.apply_to(activations);
                    let gradients = self.launch_order.apply_to(gradients);
                    self.stage_links[side] = Some(StageLink { pair, activations, gradients });
                }
                (Err(error), _) | (_, Err(error)) => outcome = Err(error),
                _ => {}
            }
        }
        outcome.map(|()| self)
    }

    /// The same mesh, where all tensors go through host memory.
    pub fn without_links(self) -> Self {
        Self { devices: None, stage_links: [None, None], ..self }
    }

    /// Whether this rank's device is linked to any other.
    pub fn has_links(&self) -> bool {
        self.devices.is_some() || self.stage_links.iter().any(Option::is_some)
    }

    /// The same mesh, in which some rank uses NCCL, and linking has taken `taken_bytes` of this
    /// rank's device.
    pub fn with_nccl(self, taken_bytes: u64) -> Self {
        let position = RankPosition {
            stages: self.stages,
            stage: self.stage(),
            layers: 0,
            dp_size: self.dp_group.size(),
        };
        Self { nccl_bytes: Some(taken_bytes.min(position.nccl_bytes())), ..self }
    }

    /// How much of this rank's [`super::RankMemory::gpu_nccl`] is in use already, and so is missing
    /// from its free memory. `None` if no rank uses NCCL.
    pub fn nccl_bytes(&self) -> Option<u64> {
        self.nccl_bytes
    }

    /// Sends a first message to every peer. If that fails on any link, all ranks get the cause, and
    /// must not use their links. Collective.
    ///
    /// NCCL connects lazily, and allocates then. In a step that could deadlock with another
    /// communicator's transfer, or take memory that the placement has counted on.
    pub fn warm_up_links(&self, kernels: &dyn Kernels) -> Result<Option<String>, Diagnostic> {
        // Each group with its first world rank, which is the same on all its members.
        let mut groups = Vec::new();
        for link in self.stage_links.iter().flatten() {
            let first = self.counterpart(self.stage() - link.pair.rank());
            groups.extend([(first, &link.activations), (first, &link.gradients)]);
        }
        if let Some(devices) = &self.devices {
            groups.push((self.stage() * devices.size(), devices));
        }
        // Groups take turns, so that only one connects at a time in a process.
        for turn in 0..self.world.size().min(WARM_UP_TURNS) {
            // A rank that fails must still answer its other peers.
            let mut failure = None;
            for (_, devices) in groups.iter().filter(|(first, _)| first % WARM_UP_TURNS == turn) {
                let started = Instant::now();
                if let Err(error) = warm_up(devices.as_ref(), kernels) {
                    failure.get_or_insert((started.elapsed().as_secs(), error.to_string()));
                }
            }
            // Peers may notice a failure only by their timeout. Unlike a barrier, this outwaits
            // them. The quickest failure is the cause of the others.
            let quickest = |a: Option<(u64, String)>, b| Ok(a.into_iter().chain(b).min());
            let world = self.world.as_ref();
            if let Some((_, cause)) = merge_outcomes::<_, Diagnostic>(world, Ok(failure), quickest)?
            {
                return Ok(Some(cause));
            }
        }
        Ok(None)
    }

    /// The links with the previous stage and with the next.
    pub(crate) fn stage_links(&self) -> &[Option<StageLink>; 2] {
        &self.stage_links
    }

    pub fn stages(&self) -> usize {
        self.stages
    }

    /// This rank's stage, from 0.
    pub fn stage(&self) -> usize {
        self.world.rank() / self.dp_group.size()
    }

    /// World rank of the rank in stage `stage` that has this rank's data-parallel rank.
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

/// Exchanges one element with every rank: Muon and the outer loop use all pairs.
fn warm_up(devices: &dyn DeviceCommunicator, kernels: &dyn Kernels) -> Result<(), Error> {
    let parts = Partition::even(devices.size(), devices.size(), 1);
    let failed = |error: OpError| Error::Transport {
        what: "connecting the devices".into(),
        cause: error.to_string(),
    };
    let mut send = kernels.zeros(DType::F32, &[parts.len()]).map_err(failed)?;
    let mut receive = kernels.zeros(DType::F32, &[parts.len()]).map_err(failed)?;
    let split = |data| PartitionedTensor { data, parts: parts.clone() };
    devices.all_to_all(&devices.record_event()?, split(send.view_mut()), split(receive.view_mut()))
}

/// Why the ranks cannot form a mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MeshError {
    /// The number of pipeline stages, and the smaller number of layers.
    #[error("{0} stages are not within 1..={1}, the model's layers")]
    Stages(usize, usize),
    /// The number of ranks, and a number of pipeline stages that does not divide it.
    #[error(
        "{0} ranks cannot form {1} stages; start a multiple of {1} ranks, or change \
         parallel.stages, which never affects results"
    )]
    Ranks(usize, usize),
    /// The data-parallel ranks cannot split the batch shards.
    #[error(
        "{dp_size} ranks{} do not divide the {shards} shards of the batch (parallel.shards) into a \
         power of two each; start {fitting} rank{}, raise parallel.stages, or begin a new run with \
         {dp_size} shards and a multiple of {dp_size} as train.batch_sequences",
        if *.stages > 1 { " in each stage" } else { "" },
        if *.fitting == 1 { "" } else { "s" }
    )]
    Shards {
        /// Ranks per pipeline stage.
        dp_size: usize,
        stages: usize,
        shards: usize,
        /// The largest smaller world size that works.
        fitting: usize,
    },
}

impl Diagnose for MeshError {}

/// The data-parallel size of `ranks` ranks in `stages` pipeline stages with `shards` batch shards.
pub fn data_parallel_size(ranks: usize, stages: usize, shards: usize) -> Result<usize, MeshError> {
    if stages == 0 || ranks == 0 || !ranks.is_multiple_of(stages) {
        return Err(MeshError::Ranks(ranks, stages));
    }
    let dp_size = ranks / stages;
    if can_divide_shards(dp_size, shards) {
        return Ok(dp_size);
    }
    let fitting = (1..dp_size).rev().find(|&fewer| can_divide_shards(fewer, shards));
    Err(MeshError::Shards { dp_size, stages, shards, fitting: fitting.unwrap_or(1) * stages })
}

/// Whether `dp_size` ranks can divide `shards` shards. Each must have a complete subtree of the
/// sum: a power of two of shards. One rank may have them all.
pub fn can_divide_shards(dp_size: usize, shards: usize) -> bool {
    let even = dp_size > 0 && shards > 0 && shards.is_multiple_of(dp_size);
    even && (dp_size == 1 || (shards / dp_size).is_power_of_two())
}

/// No process has more ranks than this.
const WARM_UP_TURNS: usize = 64;
