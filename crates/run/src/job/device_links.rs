//! Links between the GPUs of a job: NCCL if it works, and else host memory.

use neuroshard_collective as collective;
use neuroshard_collective::{Communicator, DeviceTransport};
use neuroshard_kernels::ops::Kernels;
use neuroshard_train::parallel::{
    Forecast, MachineSpeeds, MemoryBudget, Mesh, PlacementInput, place,
};
use neuroshard_train::{Plan, all_reduce_or};

use super::{Error, Rank};

/// Links the devices of `mesh`. Also returns how tensors travel, for logs. Collective.
pub(super) fn link_devices(
    rank: &Rank,
    mesh: Mesh,
    plan: &Plan,
    kernels: &dyn Kernels,
) -> Result<(Mesh, Option<String>), Error> {
    let transport = plan.parallel.device_link;
    let free_bytes = || kernels.memory().map_or(0, |memory| memory.free_bytes);
    let free_before = free_bytes();
    let mut description = None;
    let mut failure = None;
    let mut connect = |comm: &dyn Communicator| {
        let connection = collective::connect_devices(comm, kernels, transport, rank.world.rank())?;
        description = description.take().or(connection.description);
        failure = failure.take().or(connection.nccl_failure);
        Ok(connection.group)
    };
    let devices = rank.agree(connect(mesh.dp_group().as_ref()))?;
    let mut mesh = rank.agree(mesh.with_devices(devices).with_stage_links(connect))?;
    if let Some(cause) = mesh.warm_up_links(kernels)? {
        let connection = transport.fall_back(format!("{cause}; {FIRST_TRANSFER_REMEDY}"))?;
        description = connection.description;
        failure = connection.nccl_failure;
        mesh = mesh.without_links();
    }
    if all_reduce_or(rank.world.as_ref(), mesh.has_links().into())? != 0 {
        mesh = mesh.with_nccl(free_before.saturating_sub(free_bytes()));
    }
    // NCCL may be missing only in another stage than that of rank 0.
    let first = |a: Option<String>, b| Ok(a.or(b));
    let failure = collective::merge_outcomes::<_, Error>(rank.world.as_ref(), Ok(failure), first)?;
    if let Some(failure) = failure.filter(|_| rank.is_rank_zero()) {
        let cost = slowdown_without_nccl(plan, &rank.world.hosts()).map_or(String::new(), |it| {
            format!(", which on H200s would make a step {:.0}% longer", 100.0 * (it - 1.0))
        });
        tracing::warn!("without NCCL, the GPUs exchange data through host memory{cost}. {failure}");
    }
    Ok((mesh, description))
}

/// The predicted time of a step without NCCL, relative to one with it, if rank r is on `hosts[r]`.
fn slowdown_without_nccl(plan: &Plan, hosts: &[u64]) -> Option<f64> {
    let budgets = vec![MemoryBudget { bytes: u64::MAX, host_bytes: Some(u64::MAX) }; hosts.len()];
    let input = PlacementInput::new(plan.job_shape(), plan.parallel.stages, budgets).ok()?;
    let placement = place(&input).ok()?;
    let mut machine = MachineSpeeds::gpu_cluster(&input.job, DeviceTransport::Nccl);
    machine.host_ranks = hosts.iter().filter(|host| **host == hosts[0]).count();
    let step_s = |machine| Forecast::new(&input, &placement, &machine).step_s;
    Some(step_s(machine.staged_through_host()) / step_s(machine))
}

/// Under cgroups, NCCL cannot reach a GPU that belongs to another task
/// (<https://github.com/NVIDIA/nccl/issues/1066>).
const FIRST_TRANSFER_REMEDY: &str =
    "NCCL_DEBUG=INFO prints more. Under Slurm, request --gpus-per-node, not --gpus-per-task";
