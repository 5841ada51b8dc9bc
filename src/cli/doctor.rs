//! `neuroshard doctor`: checks the CPU, GPUs and libraries of this machine, and reports the
//! consequence of each missing component.

use std::fmt;
use std::sync::Arc;

use neuroshard_kernels::backend;
use neuroshard_kernels::backend::cpu::SimdLevel;
use neuroshard_kernels::backend::cuda::device::CudaError;
use neuroshard_kernels::backend::cuda::driver::Gpu;
use neuroshard_kernels::backend::cuda::{Cuda, driver, embedded};
use neuroshard_train::collective::nccl;
use neuroshard_train::parallel;
use neuroshard_train::parallel::{RankMemory, RankPosition};

use super::model::job_shape_from_config;
use super::next::{command_line, next_commands};
use super::output::Stdout;
use super::{CommandStatus, Failure, device, machine};
use crate::config::RunConfig;
use crate::job::{Rank, SelfTest};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Instead, compare every training kernel on the first GPU with the CPU's, bit for bit, and
    /// print a report. Training does this by itself before it first uses a GPU model.
    #[arg(long)]
    gpu: bool,
}

/// Prints whether this machine can train, then a line per component. A missing one is not an error.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    if args.gpu {
        let test = SelfTest::run(&Cuda::new(Arc::new(Gpu::open(0)?)), 0)?;
        out.print(&test.to_string())?;
        return Ok(if test.has_passed() { CommandStatus::Done } else { CommandStatus::Failed });
    }
    let verdict = find_device();
    match &verdict {
        Ok(words) => out.line(format_args!("ready: trains on {words}"))?,
        Err(why) => out.line(format_args!("not ready: {}", one_line(&why.to_string())))?,
    }
    out.line("")?;
    for (what, words) in machine::describe() {
        out.line(row(what, words))?;
    }
    match SimdLevel::detect_amx() {
        Ok(()) => out.line(row("AMX", USES_AMX))?,
        Err(why) => missing(out, "AMX", why, NO_AMX)?,
    }
    driver(out)?;
    kernels(out)?;
    match nccl::probe() {
        Ok(nccl) => out.line(row("NCCL", nccl.version()))?,
        Err(error) => missing(out, "NCCL", error, NO_NCCL)?,
    }
    match Rank::MPI.probe() {
        Ok(words) => out.line(row("MPI", words))?,
        Err(error) => missing(out, "MPI", one_line(&error.to_string()), NO_MPI)?,
    }
    out.line(row("", format!("binding: {}", Rank::MPI.description)))?;
    if verdict.is_ok() {
        let first = ["train", "--out", "runs/first", "--steps", "200"];
        let commands = [
            ("train a small model", command_line(first)),
            ("see what a larger one needs", command_line(["plan", "--preset", "125m"])),
        ];
        next_commands(out, &commands)?;
    }
    Ok(CommandStatus::Done)
}

/// The device that trains by default. An error if it cannot train the smallest preset.
fn find_device() -> Result<String, Failure> {
    let kernels = device::open(&backend::Config { self_test: Some(false), ..Default::default() })?;
    let free_bytes = match kernels.memory() {
        Some(memory) => memory.free_bytes,
        None => parallel::available_bytes().unwrap_or(u64::MAX),
    };
    let job = job_shape_from_config(&RunConfig::load(None, &[])?)?;
    let needed = RankMemory::predict(&job, &RankPosition::single_rank(&job.dims)).total();
    if needed > free_bytes {
        let mib = |bytes: u64| bytes >> 20;
        return Err(format!(
            "{} MiB of memory are free, and the smallest preset needs {} MiB",
            mib(free_bytes),
            mib(needed)
        )
        .into());
    }
    let gpus = driver::detect_gpus().map_or(0, |(_, gpus)| gpus.len());
    let gpus = match (kernels.memory(), gpus) {
        (Some(_), 0 | 1) => String::new(),
        (Some(_), n) => format!("; {n} GPUs in all"),
        (None, 0) => "; no GPU".to_owned(),
        (None, _) => "; the GPU cannot be used".to_owned(),
    };
    Ok(format!("{}{gpus}", kernels.describe()))
}

fn driver(out: &mut Stdout) -> Result<(), Failure> {
    let (version, gpus) = match driver::detect_gpus() {
        Ok(seen) => seen,
        Err(error @ CudaError::NoDevice { .. }) => return missing(out, "GPU", error, NO_GPU),
        Err(error) => return missing(out, "driver", error, NO_GPU),
    };
    out.line(row("driver", format!("CUDA {}.{}", version / 1000, version % 1000 / 10)))?;
    for (index, gpu) in gpus.iter().enumerate() {
        let (major, minor) = gpu.capability;
        let gib = gpu.memory_bytes as f64 / f64::from(1 << 30);
        let bf16 = if major < 8 { "; too old: no bf16 tensor cores" } else { "" };
        let text = format!(
            "{}, compute capability {major}.{minor}, {gib:.1} GiB, {} SMs, clocks up to \
             {} MHz (core) and {} MHz (memory){bf16}",
            gpu.name,
            gpu.multiprocessors,
            gpu.clock_khz / 1000,
            gpu.memory_clock_khz / 1000
        );
        out.line(row(&format!("GPU {index}"), text))?;
    }
    if gpus.is_empty() { missing(out, "GPU", "none found", NO_GPU) } else { Ok(()) }
}

fn kernels(out: &mut Stdout) -> Result<(), Failure> {
    if embedded::FATBINS.is_empty() {
        return missing(out, "kernels", CudaError::BuiltWithoutKernels, NO_KERNELS);
    }
    let text = format!(
        "{} files for {}, compiled with CUDA {}",
        embedded::FATBINS.len(),
        embedded::ARCHITECTURES.join(", "),
        embedded::COMPILER
    );
    out.line(row("kernels", text))
}

/// Joins the lines of a text.
fn one_line(text: &str) -> String {
    text.lines().map(str::trim).collect::<Vec<_>>().join("; ").replace(":; ", ": ")
}

fn row(what: &str, text: impl fmt::Display) -> String {
    format!("{what:<10} {text}")
}

fn missing(
    out: &mut Stdout,
    what: &str,
    why: impl fmt::Display,
    cost: &str,
) -> Result<(), Failure> {
    out.line(row(what, format!("missing: {why}")))?;
    out.line(row("", format!("costs: {cost}")))
}

const USES_AMX: &str = "the grid profile uses its tiles";
const NO_AMX: &str = "the grid profile uses vector instructions, with the same results";
const NO_GPU: &str =
    "device.kind = \"cuda\" does not work; the CPU is bitwise identical, but slower";
const NO_KERNELS: &str = "device.kind = \"cuda\" does not work in this build, with any GPU";
const NO_NCCL: &str = "ranks communicate through host memory, not from GPU to GPU";
const NO_MPI: &str = "ranks of mpirun and srun --mpi=pmix cannot connect; use sockets instead: \
                      srun --mpi=none, NEUROSHARD_RENDEZVOUS, or --ranks N on one machine";
