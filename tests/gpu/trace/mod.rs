//! The real trainer at real sizes, on eight devices that only record their calls. The traces show
//! what a step sends, what overlaps, and how work is balanced.

mod launches;
mod recorder;
mod rounding;
mod step_time;

use std::sync::Arc;
use std::{mem, thread};

use neuroshard::config::RunConfig;
use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_collective::{Communicator, new_device_group, thread_ranks};
use neuroshard_data::Batch;
use neuroshard_kernels::backend::cuda::Cuda;
use neuroshard_kernels::backend::cuda::graphs::GraphDevice;
use neuroshard_kernels::ops::Kernels;
use neuroshard_train::parallel::{
    Forecast, MachineSpeeds, MemoryBudget, Mesh, Placement, PlacementInput, place,
};
use neuroshard_train::{Plan, StopReasons, Trainer};
use recorder::{Call, CallLog, RecordingDevice, RecordingLink};

/// The second step of a job.
struct StepTrace {
    plan: Plan,
    placement: Placement,
    forecast: Forecast,
    ranks: Vec<RankTrace>,
}

struct RankTrace {
    compute: Vec<Call>,
    communication: Vec<Call>,
    /// The calls of the verification of the state, after the step.
    replica_check: Vec<Call>,
    /// The device memory that it holds after the step.
    allocated_bytes: u64,
}

impl StepTrace {
    fn record(sets: &str) -> Self {
        Self::record_within(sets, u64::MAX)
    }

    /// On GPUs with `gpu_bytes` of memory each.
    fn record_within(sets: &str, gpu_bytes: u64) -> Self {
        let sets = format!("numerics.profile=bf16 {sets}");
        let sets: Vec<_> = sets.split(' ').map(str::to_owned).collect();
        let config = RunConfig::load(None, &sets).unwrap().with_gpu_micro_batch();
        let plan = Plan::new(&config.parts(), Hash::digest(Domain::Plan, &[])).unwrap();
        let budgets = vec![MemoryBudget { bytes: gpu_bytes, host_bytes: Some(u64::MAX) }; RANKS];
        let input = PlacementInput::new(plan.job_shape(), plan.parallel.stages, budgets).unwrap();
        let placement = place(&input).unwrap();
        let forecast = Forecast::new(&input, &placement, &MachineSpeeds::GPU_CLUSTER);
        let ranks = thread::scope(|scope| {
            let spawn = |world| scope.spawn(|| RankTrace::record(world, &plan, &placement));
            let threads: Vec<_> = thread_ranks(RANKS).into_iter().map(spawn).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        Self { plan, placement, forecast, ranks }
    }

    /// The mean over the ranks.
    fn sent_bytes(&self) -> f64 {
        let calls = self.ranks.iter().flat_map(|rank| &rank.communication);
        let sent = calls.map(|call| if let Call::Transfer { sent, .. } = call { *sent } else { 0 });
        sent.sum::<usize>() as f64 / RANKS as f64
    }

    /// The matmul FLOPs of the optimizer on the busiest rank, relative to the mean.
    fn muon_imbalance(&self) -> f64 {
        let flops = self.ranks.iter().map(|rank| {
            rank.compute[rank.optimizer_start()..].iter().map(matmul_flops).sum::<f64>()
        });
        flops.clone().fold(0.0, f64::max) / (flops.sum::<f64>() / RANKS as f64)
    }

    /// Checks what holds for every job: `plan` is right, and tensors stay on the devices.
    fn check(&self) {
        let stages = &self.forecast.traffic;
        let predicted =
            stages.iter().map(|it| it.reduce_scatter + it.all_gather + it.all_to_all + it.pipeline);
        let ratio = self.sent_bytes() * stages.len() as f64 / predicted.sum::<u64>() as f64;
        assert!((0.98..1.02).contains(&ratio), "sent {ratio} times the predicted bytes");
        for (index, rank) in self.ranks.iter().enumerate() {
            let stage = index / self.placement.dp_size;
            let predicted = self.tensor_bytes(stage) + self.placement.weight_cache[stage];
            let ratio = rank.allocated_bytes as f64 / predicted as f64;
            assert!((0.9..=1.0).contains(&ratio), "rank {index}: {ratio} of the predicted memory");
            assert!(!rank.compute.contains(&Call::AllocateOrFree), "rank {index}");
            assert!(!rank.communication.contains(&Call::AllocateOrFree), "rank {index}");
            assert!(downloaded_bytes(&rank.compute) < 4 << 20, "rank {index}");
            assert!(downloaded_bytes(&rank.replica_check) < 16 << 20, "rank {index}");
        }
    }

    /// The forecast without the reserve and NCCL, because the recorder has neither.
    fn tensor_bytes(&self, stage: usize) -> u64 {
        let memory = &self.placement.memory[stage];
        memory.on_device() - memory.gpu_reserve - memory.gpu_nccl
    }
}

impl RankTrace {
    fn record(world: Arc<dyn Communicator>, plan: &Plan, placement: &Placement) -> Self {
        let log = Arc::new(CallLog::default());
        let device = Arc::new(RecordingDevice { log: log.clone(), is_compute: true });
        let gpu = Cuda::new(Arc::new(GraphDevice::new(device)));
        let connect = |comm: &dyn Communicator| {
            let link = RecordingLink { log: log.clone(), rank: comm.rank(), size: comm.size() };
            new_device_group(comm, &gpu, Arc::new(link), world.rank()).map(Some)
        };
        let mesh = Mesh::new(world.clone(), plan.parallel.stages, plan.parallel.shards).unwrap();
        let devices = connect(mesh.dp_group().as_ref()).unwrap();
        let mesh = mesh.with_devices(devices).with_stage_links(connect).unwrap();
        let layers = placement.stages[mesh.stage()].clone();
        let mut trainer =
            Trainer::with_zero_weights(Arc::new(gpu.clone()), plan, &mesh, layers).unwrap();
        trainer.cache_weights(placement.weight_cache[mesh.stage()]).unwrap();
        let tokens = vec![0; trainer.sequences().len() * plan.train.seq_len];
        let batch = Batch { inputs: tokens.clone(), targets: tokens };
        let take_calls = || {
            gpu.synchronize().unwrap();
            [&log.compute, &log.communication].map(|calls| mem::take(&mut *calls.lock().unwrap()))
        };
        trainer.step(&batch, StopReasons::NONE).unwrap();
        take_calls();
        trainer.step(&batch, StopReasons::NONE).unwrap();
        let [compute, communication] = take_calls();
        trainer.verify_state().unwrap();
        let [replica_check, _] = take_calls();
        let allocated_bytes = log.allocations.lock().unwrap().values().sum();
        Self { compute, communication, replica_check, allocated_bytes }
    }

    /// The position in `compute` where the host reads the losses.
    fn optimizer_start(&self) -> usize {
        self.compute.iter().position(|call| matches!(call, Call::Download(_))).unwrap()
    }

    /// For each collective, whether a matmul reaches the device between its start and the wait.
    fn overlapped(&self) -> Vec<bool> {
        let mut overlapped = Vec::new();
        let mut awaited = 0;
        for call in &self.compute {
            match call {
                Call::Event => overlapped.push(false),
                Call::Flush => awaited += 1,
                _ if matmul_flops(call) > 0.0 => overlapped[awaited..].fill(true),
                _ => {}
            }
        }
        assert_eq!(awaited, overlapped.len(), "every wait must flush deferred launches");
        overlapped
    }

    fn exposed_collectives(&self) -> usize {
        self.overlapped().into_iter().filter(|is_overlapped| !is_overlapped).count()
    }
}

fn matmul_flops(call: &Call) -> f64 {
    match call {
        Call::Kernel { name, extents, .. } if name.starts_with("matmul") => {
            2.0 * extents[..3].iter().product::<f64>()
        }
        _ => 0.0,
    }
}

fn downloaded_bytes(calls: &[Call]) -> usize {
    calls.iter().map(|call| if let Call::Download(bytes) = call { *bytes } else { 0 }).sum()
}

#[test]
fn the_7b_model_fits_80_gb_and_muon_is_balanced_and_overlapped() {
    let trace = StepTrace::record(&format!("{JOB_7B} train.batch_sequences=16 optim.kind=muon"));
    trace.check();
    assert!(trace.tensor_bytes(0) < 70_000_000_000);
    assert!(trace.placement.memory[0].on_device() < 80_000_000_000);
    assert!(trace.muon_imbalance() < 1.05, "{}", trace.muon_imbalance());
    // The weights' all-gathers, the last two reductions, and Muon's first and last all-to-all.
    assert_eq!(trace.ranks[0].exposed_collectives(), (trace.plan.dims.layers + 2) + 2 + 2);
}

#[test]
fn zero_3_prefetches_during_matmuls() {
    let trace = StepTrace::record("model.preset=1b parallel.zero=3 optim.kind=adamw");
    trace.check();
    // No matmul comes before the embedding's gather and the first block's.
    let forward = &trace.ranks[0].overlapped()[2..trace.plan.dims.layers + 2];
    assert!(forward.iter().all(|is_overlapped| *is_overlapped), "{forward:?}");
}

#[test]
fn pipeline_stages_keep_activations_on_the_device() {
    StepTrace::record("model.preset=1b parallel.stages=4 optim.kind=muon").check();
}

const RANKS: usize = 8;
/// The defaults for 20 tokens per parameter.
const JOB_1B: &str = "model.preset=1b train.tokens=2.1e10";
/// The same, with the largest micro-batch that fits in 80 GB.
const JOB_7B: &str = "model.preset=7b train.tokens=1.4e11 train.micro_batch_sequences=2";
