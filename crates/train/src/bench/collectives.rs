//! Times a step on several ranks, and then each of its collectives alone.
//!
//! The sizes are not derived from the model. A real step is recorded, so they are the trainer's at
//! any ZeRO stage, with any optimizer, and with or without an adapter.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytemuck::{cast_slice, cast_slice_mut};
use neuroshard_collective::{Communicator, Partition, PartitionedTensor, agree};
use neuroshard_kernels::ops::Kernels;
use neuroshard_kernels::tensor::{DType, Tensor};

use super::recorder::{Collective, CollectiveCall, Recorder};
use super::report::WholeStep;
use super::{Bandwidth, CallKind, Effort, Estimate, Report, Row, Timing, Training, Work, Workload};
use crate::parallel::Mesh;
use crate::{Error, Plan};

impl Report {
    /// Times the steps of `plan` on `mesh`, which has one stage, and then their collectives. All
    /// ranks get the same times. Collective.
    pub fn from_collectives(
        kernels: &Arc<dyn Kernels>,
        plan: &Plan,
        mesh: &Mesh,
        weight_cache_bytes: u64,
        effort: Effort,
    ) -> Result<Self, Error> {
        assert_eq!(mesh.stages(), 1, "all ranks make the same calls");
        let world = mesh.world().as_ref();
        let mut plan = plan.clone();
        // A spot check would repeat the collectives of its step.
        plan.parallel.compare_every = 0;
        let recorder = Arc::new(Recorder::default());
        let recorded = recorder.wrap_mesh(mesh)?;
        let mut training = Training::on_mesh(kernels, &plan, &recorded, weight_cache_bytes)?;
        let mut step = || training.step(kernels, Timing::Step).map(|times| times.seconds);
        let calls = recorder.record(|| step().map(drop))?;
        let seconds = time_slowest_rank(world, effort.divided(2), step)?;

        let zero = u8::from(plan.parallel.zero);
        let ranks = world.size();
        let workload = format!("{}, {ranks} ranks with ZeRO {zero}", training.describe());
        let mut report = Self::new(describe_ranks(kernels.as_ref(), mesh), workload, effort);
        report.step = Some(WholeStep { tokens: training.tokens(), seconds });
        // The buffers of the collectives take its memory.
        drop(training);

        let series = group_by_size(world, &calls)?;
        let effort = effort.divided(2 * series.len());
        for series in &series {
            let seconds = series.time(kernels.as_ref(), mesh, effort)?;
            report.rows.push(series.row(ranks, plan.precision.name(), seconds));
        }
        report.rows.sort_by(|a, b| b.seconds.value.total_cmp(&a.seconds.value));
        Ok(report)
    }
}

/// This rank's device, and all else that decides the speed of a collective.
fn describe_ranks(kernels: &dyn Kernels, mesh: &Mesh) -> String {
    let hosts = BTreeSet::from_iter(mesh.world().hosts()).len();
    let plural = if hosts == 1 { "" } else { "s" };
    let devices = mesh.devices().map_or(String::new(), |it| format!(", {}", it.describe()));
    format!("{}; {hosts} host{plural}, {}{devices}", kernels.describe(), mesh.world().describe())
}

/// The time of the slowest rank, after a round that warms up. `run` returns this rank's, in
/// seconds. All ranks stop after the same round, whatever their own clocks say. Collective.
fn time_slowest_rank(
    world: &dyn Communicator,
    effort: Effort,
    mut run: impl FnMut() -> Result<f64, Error>,
) -> Result<Estimate, Error> {
    let start = Instant::now();
    let mut samples = Vec::new();
    loop {
        world.barrier()?;
        let mine = [run()?, start.elapsed().as_secs_f64()];
        let mut all = vec![[0.0f64; 2]; world.size()];
        world.all_gather(cast_slice(&mine), cast_slice_mut(&mut all))?;
        let [seconds, elapsed] = [0, 1].map(|i| all.iter().map(|it| it[i]).fold(0.0, f64::max));
        samples.push(seconds);
        if !effort.allows_round(samples.len() - 1, Duration::from_secs_f64(elapsed)) {
            return Ok(Estimate::from_samples(samples.into_iter().skip(1)));
        }
    }
}

/// The calls of a step that have the same collective, link and size.
struct Series<'a> {
    /// It stands for all of them.
    first: &'a CollectiveCall,
    calls: u64,
    /// Of each call, averaged over the ranks. Only in an all-to-all do they differ.
    bytes: u64,
}

/// The same series on every rank, without those that move nothing. Collective.
fn group_by_size<'a>(
    world: &dyn Communicator,
    calls: &'a [CollectiveCall],
) -> Result<Vec<Series<'a>>, Error> {
    let mine = Vec::from_iter(calls.iter().map(CollectiveCall::bytes));
    let mut all = vec![0u64; mine.len() * world.size()];
    world.all_gather(cast_slice(&mine), cast_slice_mut(&mut all))?;
    let mut series = BTreeMap::new();
    for (i, call) in calls.iter().enumerate() {
        let bytes = all[i..].iter().step_by(calls.len()).sum::<u64>().div_ceil(world.size() as u64);
        let key = (call.collective(), call.link(), bytes);
        series.entry(key).or_insert(Series { first: call, calls: 0, bytes }).calls += 1;
    }
    Ok(series.into_values().filter(|series| series.bytes > 0).collect())
}

impl Series<'_> {
    /// Times all its calls, one right after the other on the same buffers. Collective.
    fn time(&self, kernels: &dyn Kernels, mesh: &Mesh, effort: Effort) -> Result<Estimate, Error> {
        let world = mesh.world().as_ref();
        let mut call = agree(world, self.first.prepare(kernels, mesh))?;
        time_slowest_rank(world, effort, || {
            let start = Instant::now();
            (0..self.calls).try_for_each(|_| call())?;
            Ok(start.elapsed().as_secs_f64())
        })
    }

    fn row(&self, ranks: usize, profile: &str, seconds: Estimate) -> Row {
        let Self { first, calls, bytes } = *self;
        let collective = first.collective();
        let work = Work { calls, flops: 0, bytes: calls * bytes };
        let algorithm = work.bytes as f64 / seconds.value;
        let bus = algorithm * collective.bus_factor(ranks);
        Row {
            labels: Vec::new(),
            kind: CallKind::new(collective.name(), first.link(), bytes.to_string()),
            dtype: profile.into(),
            work,
            seconds,
            memory_s: 0.0,
            compute_s: 0.0,
            bytes_per_s: Some(Bandwidth { algorithm, bus }),
        }
    }
}

impl Collective {
    fn name(self) -> &'static str {
        match self {
            Self::AllReduce => "all_reduce",
            Self::ReduceScatter => "reduce_scatter",
            Self::AllGather => "all_gather",
            Self::AllToAll => "all_to_all",
        }
    }

    /// The share of its size that each rank must send, and receive.
    fn bus_factor(self, ranks: usize) -> f64 {
        let others = (ranks - 1) as f64 / ranks as f64;
        if self == Self::AllReduce { 2.0 * others } else { others }
    }

    /// The size of an element of its buffers in host memory.
    fn host_element_bytes(self) -> usize {
        match self {
            Self::AllReduce | Self::ReduceScatter => size_of::<f32>(),
            Self::AllGather | Self::AllToAll => 1,
        }
    }
}

/// Makes a call again, on buffers of its own.
type PreparedCall<'a> = Box<dyn FnMut() -> Result<(), Error> + 'a>;

impl CollectiveCall {
    fn collective(&self) -> Collective {
        let (Self::Host(collective, _) | Self::Device(collective, _)) = self;
        *collective
    }

    fn link(&self) -> &'static str {
        match self {
            Self::Host(..) => "host",
            Self::Device(..) => "device",
        }
    }

    /// Its size as nccl-tests count it: whole buffers, with this rank's own part. Of an all-to-all,
    /// it is the one that is sent.
    fn bytes(&self) -> u64 {
        let counted = if self.collective() == Collective::AllToAll { 1 } else { usize::MAX };
        let bytes: usize = match self {
            Self::Host(collective, buffers) => buffers[0].len() * collective.host_element_bytes(),
            Self::Device(_, tensors) => {
                let tensors = tensors.iter().take(counted);
                tensors.map(|(dtype, parts)| parts.len() * dtype.size_bytes()).sum()
            }
        };
        bytes as u64
    }

    fn prepare<'a>(
        &'a self,
        kernels: &dyn Kernels,
        mesh: &'a Mesh,
    ) -> Result<PreparedCall<'a>, Error> {
        match self {
            Self::Host(collective, parts) => Ok(prepare_on_host(mesh, *collective, parts)),
            Self::Device(collective, tensors) => {
                prepare_on_device(kernels, mesh, *collective, tensors)
            }
        }
    }
}

fn prepare_on_host<'a>(
    mesh: &'a Mesh,
    collective: Collective,
    parts: &'a [Partition],
) -> PreparedCall<'a> {
    // Unlike +0, it is written to every page. Sums of it never overflow.
    let buffer = |parts: &Partition| {
        vec![-0.0f32; (parts.len() * collective.host_element_bytes()).div_ceil(size_of::<f32>())]
    };
    let mut data = buffer(&parts[0]);
    let mut received = parts.get(1).map(buffer).unwrap_or_default();
    let world = mesh.world();
    Box::new(move || {
        Ok(match collective {
            Collective::AllReduce => world.all_reduce(&mut data),
            Collective::ReduceScatter => world.reduce_scatter(&mut data, &parts[0]),
            Collective::AllGather => {
                world.all_gather_bytes(bytes_of(&mut data, &parts[0]), &parts[0])
            }
            Collective::AllToAll => {
                let send = bytes_of(&mut data, &parts[0]);
                world.all_to_all(send, &parts[0], bytes_of(&mut received, &parts[1]), &parts[1])
            }
        }?)
    })
}

/// As many bytes of `buffer` as `parts` covers.
fn bytes_of<'a>(buffer: &'a mut [f32], parts: &Partition) -> &'a mut [u8] {
    &mut cast_slice_mut(buffer)[..parts.len()]
}

fn prepare_on_device<'a>(
    kernels: &dyn Kernels,
    mesh: &'a Mesh,
    collective: Collective,
    specs: &'a [(DType, Partition)],
) -> Result<PreparedCall<'a>, Error> {
    let Some(devices) = mesh.devices() else { unreachable!("its calls have been recorded") };
    let tensors = specs.iter().map(|(dtype, parts)| kernels.zeros(*dtype, &[parts.len()]));
    let mut tensors = tensors.collect::<Result<Vec<Tensor>, _>>()?;
    kernels.synchronize()?;
    Ok(Box::new(move || {
        let after = &devices.record_event()?;
        let views = tensors.iter_mut().map(Tensor::view_mut).zip(specs);
        let views =
            views.map(|(data, (_, parts))| PartitionedTensor { data, parts: parts.clone() });
        let mut views = Vec::from_iter(views);
        Ok(match collective {
            Collective::AllReduce => devices.all_reduce(after, views),
            Collective::ReduceScatter => devices.reduce_scatter(after, views),
            Collective::AllGather => devices.all_gather(after, views),
            Collective::AllToAll => devices.all_to_all(after, views.remove(0), views.remove(0)),
        }?)
    }))
}

#[cfg(test)]
mod tests {
    use neuroshard_collective::on_fake_devices;

    use super::*;

    /// Three ranks, so that no part is a whole number of elements of f32.
    #[test]
    fn every_collective_is_repeated_as_it_was_recorded_on_both_links() {
        on_fake_devices(3, |rank| {
            let kernels = rank.kernels.as_ref();
            let mesh = Mesh::new(rank.comm.clone(), 1, 3).unwrap().with_devices(Some(rank.devices));
            let recorder = Arc::new(Recorder::default());
            let recorded = recorder.wrap_mesh(&mesh).unwrap();
            let even = || vec![Partition::even(15, 3, 1)];
            // Rank r sends r + 1 elements to each rank.
            let sent = Partition::from_lengths([rank.comm.rank() + 1; 3]);
            let uneven = || vec![sent.clone(), Partition::from_lengths([1, 2, 3])];
            let of = |dtype, parts: Vec<_>| parts.into_iter().map(|it| (dtype, it)).collect();
            let calls = [
                CollectiveCall::Host(Collective::AllReduce, even()),
                CollectiveCall::Host(Collective::ReduceScatter, even()),
                CollectiveCall::Host(Collective::AllGather, even()),
                CollectiveCall::Host(Collective::AllGather, even()),
                CollectiveCall::Host(Collective::AllToAll, uneven()),
                CollectiveCall::Device(Collective::AllGather, of(DType::Bf16, even())),
                CollectiveCall::Device(Collective::AllToAll, of(DType::F32, uneven())),
                CollectiveCall::Device(Collective::AllReduce, of(DType::F32, even())),
                CollectiveCall::Device(Collective::ReduceScatter, of(DType::F32, even())),
            ];
            let repeat = || calls.iter().try_for_each(|it| it.prepare(kernels, &recorded)?());
            let again = recorder.record(repeat).unwrap();
            assert_eq!(format!("{again:?}"), format!("{calls:?}"));

            let describe = |series: &Series<'_>| {
                let row = series.row(3, "grid", Estimate { value: 2.0, error: 0.0 });
                let Bandwidth { algorithm, bus } = row.bytes_per_s.unwrap();
                let CallKind { op, pass, shape, .. } = row.kind;
                format!("{op} {pass}: {} x {shape}, {algorithm:.1}, {bus:.1}", row.work.calls)
            };
            let series = group_by_size(rank.comm.as_ref(), &again).unwrap();
            let rows = [
                "all_reduce device: 1 x 60, 30.0, 40.0",
                "all_reduce host: 1 x 60, 30.0, 40.0",
                "reduce_scatter device: 1 x 60, 30.0, 20.0",
                "reduce_scatter host: 1 x 60, 30.0, 20.0",
                "all_gather device: 1 x 30, 15.0, 10.0",
                "all_gather host: 2 x 15, 15.0, 10.0",
                "all_to_all device: 1 x 24, 12.0, 8.0",
                "all_to_all host: 1 x 6, 3.0, 2.0",
            ];
            assert_eq!(Vec::from_iter(series.iter().map(describe)), rows);
        });
    }
}
