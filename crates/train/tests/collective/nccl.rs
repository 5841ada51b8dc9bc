//! Ranks whose GPUs exchange data over NCCL: the requirements for communicators, in device memory.
//!
//! `cargo test` runs two ranks on the available GPUs, or prints that there are none. `--ranks N`
//! starts N ranks, if necessary several per GPU; cargo xtask check-emulator does so on the stand-in
//! driver. Under mpirun or srun, each process is a rank.

use std::env;
use std::process::{Command, exit};
use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_collective as collective;
use neuroshard_collective::{
    Communicator, DeviceCommunicator, DeviceTransport, Partition, PartitionedTensor, mpi, nccl,
};
use neuroshard_kernels::backend;
use neuroshard_kernels::backend::cuda::driver;
use neuroshard_kernels::ops::Kernels;
use neuroshard_kernels::tensor::DType;

use crate::cases;
use crate::on_devices::OnDevices;

pub fn main(arguments: &[String]) {
    if let [flag, ranks] = arguments
        && flag == "--ranks"
    {
        let ranks: usize = ranks.parse().unwrap_or_else(|_| panic!("--ranks {ranks}"));
        exit(start(ranks, gpus().max(1)));
    }
    let launched = ["NEUROSHARD_RENDEZVOUS", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "SLURM_STEP_ID"];
    if launched.iter().any(|name| env::var(name).is_ok()) {
        return as_a_rank();
    }
    match (nccl::probe(), gpus()) {
        (Ok(_), gpus) if gpus > 0 => {
            if start(2, gpus) != 0 {
                exit(1);
            }
        }
        (Err(why), _) => println!("SKIPPED nccl: nothing ran over NCCL. {why}"),
        (Ok(library), _) => {
            println!("SKIPPED no-gpu: {library:?} was loaded, but nothing ran over it");
        }
    }
    println!("test result: ok");
}

fn gpus() -> usize {
    driver::detect_gpus().map_or(0, |(_, gpus)| gpus.len())
}

/// Starts a process for each rank. Returns 0 if all succeeded.
fn start(ranks: usize, gpus: usize) -> i32 {
    let dir = tempfile::tempdir().unwrap();
    let spawn = |rank: usize| {
        let mut command = Command::new(env::current_exe().unwrap());
        command.arg("nccl");
        command.env("NEUROSHARD_RENDEZVOUS", format!("file://{}/meet", dir.path().display()));
        command.env("NEUROSHARD_RANK", rank.to_string());
        command.env("NEUROSHARD_RANKS", ranks.to_string());
        if ranks > gpus {
            let few = if ranks > 2 * gpus { "1" } else { "2" };
            let settings =
                [("MULTI_RANK_GPU_ENABLE", "1"), ("NVLS_ENABLE", "0"), ("MAX_CTAS", few)];
            command.envs(settings.map(|(name, value)| (format!("NCCL_{name}"), value)));
        }
        command.spawn().unwrap()
    };
    let children: Vec<_> = (0..ranks).map(spawn).collect();
    let ends = children.into_iter().map(|mut child| child.wait().unwrap());
    ends.map(|end| end.code().unwrap_or(1)).max().unwrap_or(0)
}

/// Runs all cases as one rank of a job.
fn as_a_rank() {
    let how =
        collective::StartOptions { run_dir: env::temp_dir(), timeout: LONG, mpi: mpi::LOADER };
    let job = collective::start(&how).unwrap_or_else(|error| {
        eprintln!("{error}");
        exit(3)
    });
    let comm = job.world.clone();
    comm.set_timeout(LONG);
    let index = Some(job.hosts.local_rank() % gpus().max(1));
    let config = backend::Config { kind: backend::DeviceKind::Cuda, index, ..Default::default() };
    let kernels = backend::select(&config).unwrap_or_else(|error| {
        eprintln!("rank {}: {error}", comm.rank());
        comm.abort(3)
    });
    let transport = DeviceTransport::Nccl;
    let ranks =
        collective::connect_devices(comm.as_ref(), kernels.as_ref(), transport, comm.rank());
    let devices = match ranks.map(|ranks| ranks.group) {
        Ok(Some(devices)) => devices,
        Ok(None) => return println!("SKIPPED one-rank: collectives need at least two ranks"),
        Err(error) => {
            eprintln!("rank {}: {error}", comm.rank());
            exit(3)
        }
    };
    let is_rank_zero = comm.rank() == 0;
    let on_devices: Arc<dyn Communicator> = Arc::new(OnDevices {
        comm: comm.clone(),
        kernels: kernels.clone(),
        devices: devices.clone(),
    });
    for (name, case) in cases::ALL {
        case(&on_devices);
        if is_rank_zero {
            println!("test {name} on {} GPU ranks, {} ... ok", comm.size(), devices.describe());
        }
    }
    // The stand-in has no timing to vary or to measure.
    if !kernels.describe().contains("stand-in") {
        // The result does not depend on the order in which ranks arrive.
        for _ in 0..ROUNDS {
            cases::ALL[0].1(&on_devices);
        }
        let seconds = time(kernels.as_ref(), devices.as_ref());
        if is_rank_zero {
            let gb = BENCH_BYTES as f64 / 1e9;
            println!("{ROUNDS} more rounds are bitwise identical");
            println!("all-reduce of {gb:.3} GB: {:.3} ms, {:.1} GB/s", seconds * 1e3, gb / seconds);
        }
    }
    drop((on_devices, devices));
    comm.barrier().unwrap();
}

/// The median time of an all-reduce, in seconds.
fn time(kernels: &dyn Kernels, devices: &dyn DeviceCommunicator) -> f64 {
    let len = BENCH_BYTES / size_of::<f32>();
    let mut tensor = kernels.zeros(DType::F32, &[len]).unwrap();
    let parts = Partition::even(len, devices.size(), 4096);
    let mut times: Vec<Duration> = (0..21)
        .map(|_| {
            let started = Instant::now();
            let after = devices.record_event().unwrap();
            let share = PartitionedTensor { data: tensor.view_mut(), parts: parts.clone() };
            devices.all_reduce(&after, vec![share]).unwrap();
            started.elapsed()
        })
        .collect();
    times.sort();
    times[times.len() / 2].as_secs_f64()
}

/// Longer than any wait of this test.
const LONG: Duration = Duration::from_secs(120);
/// Number of repetitions of the sum.
const ROUNDS: usize = 100;
const BENCH_BYTES: usize = 256 << 20;
