//! `neuroshard doctor`: checks the CPU, GPUs and libraries of this machine, and reports the
//! consequence of each missing component.

mod gpu;
mod machine;

use std::fmt;

use neuroshard_collective::nccl;
use neuroshard_kernels::backend;
use neuroshard_kernels::backend::cpu::SimdLevel;
use neuroshard_kernels::backend::cuda::device::CudaError;
use neuroshard_kernels::backend::cuda::{driver, embedded, machine_code};
use neuroshard_run::job::{describe_driver, describe_gpu, open_device, plan_without_data};
use neuroshard_train::parallel;
use neuroshard_train::parallel::{RankMemory, RankPosition};
use serde::Serialize;
use serde_json::json;

use super::next::{command_line, next_commands};
use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::config::RunConfig;
use crate::job::Rank;

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Test the NVIDIA GPUs instead, and write a report that you can send to us.
    ///
    /// It runs `train` on each GPU and on all together, in the profiles grid and bf16. On the first
    /// GPU, it also compares the kernels and decoding with the CPU's, and measures the speed. It
    /// takes less than ten minutes, even if a kernel hangs.
    /// The report is saved as neuroshard-gpu-report.txt, and the exit code is 1 if a check fails.
    #[arg(long)]
    gpu: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard doctor
A missing component is not an error. Its line says what you lose without it.";

/// A part of the machine or of this build.
#[derive(Serialize)]
struct MachineComponent {
    name: String,
    /// What was found, or why it is missing.
    detail: String,
    /// What its absence costs, if it is missing.
    cost_if_missing: Option<&'static str>,
}

/// Prints whether this machine can train, then a line per component. A missing one is not an error.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    if args.gpu {
        return gpu::run(args.json, out);
    }
    let verdict = find_device().map_err(|why| one_line(&why.to_string()));
    if args.json {
        out.json(&json!({
            "ready": verdict.is_ok(),
            "device": verdict.as_ref().ok(),
            "problem": verdict.as_ref().err(),
            "components": components(),
            "kernels": machine_code::hashes(),
        }))?;
        return Ok(CommandStatus::Done);
    }
    match &verdict {
        Ok(words) => out.line(format_args!("ready: trains on {words}\n"))?,
        Err(why) => out.line(format_args!("not ready: {why}\n"))?,
    }
    for MachineComponent { name, detail, cost_if_missing } in components() {
        match cost_if_missing {
            None => out.line(format_args!("{name:<10} {detail}"))?,
            Some(cost) => {
                out.line(format_args!("{name:<10} missing: {detail}\n{:10} costs: {cost}", ""))?;
            }
        }
    }
    if verdict.is_ok() {
        let first = ["train", "--out", "runs/first", "--steps", "200"];
        let commands = [
            ("train a small model", command_line(first)),
            ("see what a larger one needs", command_line(["plan", "--size", "125m"])),
        ];
        next_commands(out, &commands)?;
    }
    Ok(CommandStatus::Done)
}

fn components() -> Vec<MachineComponent> {
    let host = machine::describe().into_iter().map(|(name, words)| found(name, words));
    let mut all = Vec::from_iter(host);
    all.push(match SimdLevel::detect_amx() {
        Ok(()) => found("AMX", USES_AMX),
        Err(why) => missing("AMX", why, NO_AMX),
    });
    all.extend(driver_and_gpus());
    all.push(kernels());
    all.push(match nccl::probe() {
        Ok(nccl) => found("NCCL", nccl.version()),
        Err(error) => missing("NCCL", error, NO_NCCL),
    });
    all.push(match Rank::MPI.probe() {
        Ok(words) => found("MPI", words),
        Err(error) => missing("MPI", one_line(&error.to_string()), NO_MPI),
    });
    all.push(found("binding", Rank::MPI.description));
    all
}

/// The device that trains by default. An error if it cannot train the smallest preset.
fn find_device() -> Result<String, Failure> {
    let kernels = open_device(&backend::Config { self_test: Some(false), ..Default::default() })?;
    let job = plan_without_data(&RunConfig::load(None, &[])?)?.job_shape();
    let memory = RankMemory::predict(&job, &RankPosition::single_rank(&job.dims));
    let (needed, free_bytes) = match kernels.memory() {
        Some(gpu) => (memory.on_device(), gpu.free_bytes),
        None => (memory.total(), parallel::available_bytes().unwrap_or(u64::MAX)),
    };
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

fn driver_and_gpus() -> Vec<MachineComponent> {
    let (version, gpus) = match driver::detect_gpus() {
        Ok(seen) => seen,
        Err(error @ CudaError::NoDevice { .. }) => return vec![missing("GPU", error, NO_GPU)],
        Err(error) => return vec![missing("driver", error, NO_GPU)],
    };
    let mut all = vec![found("driver", describe_driver(version))];
    all.extend(gpus.iter().map(|gpu| found(&format!("GPU {}", gpu.index), describe_gpu(gpu))));
    if gpus.is_empty() {
        all.push(missing("GPU", "none found", NO_GPU));
    }
    all
}

fn kernels() -> MachineComponent {
    if embedded::FATBINS.is_empty() {
        return missing("kernels", CudaError::BuiltWithoutKernels, NO_KERNELS);
    }
    let text = format!(
        "{} files for {}, compiled with CUDA {}",
        embedded::FATBINS.len(),
        embedded::ARCHITECTURES.join(", "),
        embedded::COMPILER
    );
    found("kernels", text)
}

/// Joins the lines of a text.
fn one_line(text: &str) -> String {
    text.lines().map(str::trim).collect::<Vec<_>>().join("; ").replace(":; ", ": ")
}

fn found(name: &str, detail: impl fmt::Display) -> MachineComponent {
    MachineComponent { name: name.to_owned(), detail: detail.to_string(), cost_if_missing: None }
}

fn missing(name: &str, why: impl fmt::Display, cost: &'static str) -> MachineComponent {
    MachineComponent { cost_if_missing: Some(cost), ..found(name, why) }
}

const USES_AMX: &str = "the grid profile uses its tiles";
const NO_AMX: &str = "the grid profile uses vector instructions, with the same results";
const NO_GPU: &str =
    "device.kind = \"cuda\" does not work; the CPU is bitwise identical, but slower";
const NO_KERNELS: &str = "device.kind = \"cuda\" does not work in this build, with any GPU";
const NO_NCCL: &str = "ranks communicate through host memory, not from GPU to GPU";
const NO_MPI: &str = "ranks connect over TCP, with the same results, but without the RDMA of a \
                      fast network such as InfiniBand";
