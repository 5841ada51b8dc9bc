//! What a worker can be asked to do.

use std::env;
use std::process::{Command, Stdio};
use std::sync::Arc;

use neuroshard_base::error_chain;
use neuroshard_base::event::{Event, Notice};
use neuroshard_kernels::backend;
use neuroshard_kernels::backend::Unavailable;
use neuroshard_kernels::backend::cuda::{Cuda, driver};
use neuroshard_kernels::backend::tuning::{Launches, device_model};
use neuroshard_kernels::cases::equal::{BitComparison, check};
use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::ops::{Kernels, OpError};
use neuroshard_train::bench::ExactSums;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::worker::TaskError;
use super::workloads::Workload;
use super::{cases, workloads};
use crate::job::Error;

/// A request to a worker. Each variant names the type of its result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum GpuTask {
    /// Describes the driver and all GPUs, usable or not: `Vec<(String, String)>`.
    Detect,
    /// Asks `nvidia-smi` what the driver's API does not tell: `Vec<String>`.
    QueryNvidiaSmi,
    /// Opens the GPU, and describes it: [`OpenedGpu`].
    Open,
    /// Compares the cases of `op` that only `profile` uses, or that all use: [`CaseResults`].
    /// The worker must have the `system` of [`describe_system`], under which a pass is cached.
    Compare { system: String, op: String, profile: Option<Profile>, launches: Launches },
    /// Runs a workload on the GPU, or on the CPU if there are no `launches`: `String`.
    Run { workload: Workload, launches: Option<Launches> },
    /// Times training steps: `MeasuredSpeed`.
    Time { profile: Profile, launches: Launches },
}

/// What a worker has opened.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenedGpu {
    /// From [`describe_system`].
    pub system: String,
    /// Says so if the kernels come from a folder.
    pub folder: Option<Notice>,
}

/// What the cases of an operation have shown.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct CaseResults {
    pub has_failed: bool,
    /// A line for each case that has failed, and for the check of exact sums.
    pub lines: Vec<String>,
}

/// The worker's side: opens the devices at their first use, and keeps them.
pub struct TaskRunner<'a> {
    /// Announces the next part of a task.
    begin: &'a dyn Fn(String),
    gpu: Option<Cuda>,
    cpu: Option<Arc<dyn Kernels>>,
}

impl<'a> TaskRunner<'a> {
    pub fn new(begin: &'a dyn Fn(String)) -> Self {
        Self { begin, gpu: None, cpu: None }
    }

    pub fn run(&mut self, device: &backend::Config, task: GpuTask) -> Result<Value, TaskError> {
        Ok(match task {
            GpuTask::Detect => json!(detect()?),
            GpuTask::QueryNvidiaSmi => json!(query_nvidia_smi()),
            GpuTask::Open => {
                let gpu = self.gpu(device)?;
                let folder = gpu.modules().map_err(Unavailable::from)?.folder.as_ref();
                let folder = folder.map(Event::notice);
                json!(OpenedGpu { system: describe_system(gpu)?, folder })
            }
            GpuTask::Compare { system, op, profile, launches } => {
                let gpu = self.gpu(device)?.with_launches(launches);
                if describe_system(&gpu)? != system {
                    let why = "the kernels have changed since the test began; try again";
                    return Err(TaskError::Interrupted(why.to_owned()));
                }
                let cpu = self.cpu(device)?;
                json!(self.compare(&op, profile, &gpu, cpu.as_ref())?)
            }
            GpuTask::Run { workload, launches } => {
                let kernels: Arc<dyn Kernels> = match launches {
                    Some(launches) => Arc::new(self.gpu(device)?.with_launches(launches)),
                    None => self.cpu(device)?,
                };
                json!(workload.run(kernels, self.begin)?)
            }
            GpuTask::Time { profile, launches } => {
                let gpu = Arc::new(self.gpu(device)?.with_launches(launches));
                json!(workloads::measure_speed(gpu, profile, self.begin)?)
            }
        })
    }

    fn gpu(&mut self, device: &backend::Config) -> Result<&Cuda, TaskError> {
        if self.gpu.is_none() {
            self.gpu = Cuda::from_kernels(backend::select(device)?.as_ref()).cloned();
        }
        self.gpu.as_ref().ok_or_else(|| TaskError::Interrupted("there is no GPU".to_owned()))
    }

    fn cpu(&mut self, device: &backend::Config) -> Result<Arc<dyn Kernels>, Unavailable> {
        let config = backend::Config { threads: device.threads, ..backend::Config::cpu() };
        let cpu = self.cpu.take().map_or_else(|| backend::select(&config), Ok)?;
        Ok(self.cpu.insert(cpu).clone())
    }

    fn compare(
        &self,
        op: &str,
        profile: Option<Profile>,
        gpu: &Cuda,
        cpu: &dyn Kernels,
    ) -> Result<CaseResults, OpError> {
        let simplest = gpu.with_launches(gpu.launches().with_simplest_kernels(op));
        let mut lines = Vec::new();
        for case in cases::cases_of_profile(op, profile, multiprocessors_to_fill(gpu)) {
            (self.begin)(format!("{case:?}"));
            let result = check(gpu, Some(cpu), &case, 1)?;
            if !matches!(result, BitComparison::Equal(_)) {
                lines.push(format!("{case:?} differs"));
            } else if !case.is_exact() && check(&simplest, None, &case, 1)? != result {
                lines.push(format!("{case:?} does not repeat"));
            }
        }
        let mut has_failed = !lines.is_empty();
        if op == "matmul" && profile.is_some_and(Profile::is_exact) {
            (self.begin)("the check of exact sums".to_owned());
            let sums = ExactSums::measure(gpu)?;
            has_failed |= !sums.has_passed();
            lines.push(sums.to_string());
        }
        Ok(CaseResults { has_failed, lines })
    }
}

/// The multiprocessors that the cases of several waves must fill. The stand-in driver would take
/// hours for those of a real GPU, so it gets such cases only if it is given a number of its own.
fn multiprocessors_to_fill(gpu: &Cuda) -> Option<usize> {
    let is_too_slow = device_model(&gpu.describe()).starts_with("stand-in ")
        && env::var_os("STANDIN_MULTIPROCESSORS").is_none();
    (!is_too_slow).then(|| gpu.device().multiprocessors())
}

/// The GPU model, its driver, this build and the code of the kernels.
pub fn describe_system(gpu: &Cuda) -> Result<String, Unavailable> {
    let (major, minor) = gpu.device().compute_capability();
    let driver = driver::detect_gpus().map_or(0, |(version, _)| version);
    Ok(format!(
        "{}, compute capability {major}.{minor}, {} SMs, driver for {}\n\
         neuroshard {} on {}, kernels {}{}",
        device_model(&gpu.describe()),
        gpu.device().multiprocessors(),
        describe_driver(driver),
        env!("CARGO_PKG_VERSION"),
        env::consts::ARCH,
        gpu.modules()?.hash(),
        if gpu.device().has_warp_groups() { ", with warp groups" } else { "" }
    ))
}

/// The CUDA version that a driver supports, from 1000 * major + 10 * minor.
pub fn describe_driver(version: u32) -> String {
    format!("CUDA {}.{}", version / 1000, version % 1000 / 10)
}

/// The name and the properties of a GPU, in one line.
pub fn describe_gpu(gpu: &driver::GpuInfo) -> String {
    let (major, minor) = gpu.capability;
    let gib = gpu.memory_bytes as f64 / f64::from(1 << 30);
    let bf16 = if major < 8 { "; too old: no bf16 tensor cores" } else { "" };
    format!(
        "{}, compute capability {major}.{minor}, {gib:.1} GiB, {} SMs, clocks up to {} MHz (core) \
         and {} MHz (memory){bf16}",
        gpu.name,
        gpu.multiprocessors,
        gpu.clock_khz / 1000,
        gpu.memory_clock_khz / 1000
    )
}

fn detect() -> Result<Vec<(String, String)>, Unavailable> {
    let (version, gpus) = driver::detect_gpus()?;
    let mut lines = vec![("driver".to_owned(), describe_driver(version))];
    lines.extend(gpus.iter().map(|gpu| (format!("GPU {}", gpu.index), describe_gpu(gpu))));
    Ok(lines)
}

/// A header and a line for each GPU, without serial numbers or processes. Empty without the tool.
fn query_nvidia_smi() -> Vec<String> {
    let fields = "name,driver_version,compute_mode,power.limit,temperature.gpu,memory.used";
    let query = |program| {
        let mut command = Command::new(program);
        command.args([&format!("--query-gpu={fields}"), "--format=csv"]).stdin(Stdio::null());
        command.output().ok()
    };
    let output = ["nvidia-smi", "/usr/lib/wsl/lib/nvidia-smi"].into_iter().find_map(query);
    let text = output.map_or_else(Vec::new, |output| output.stdout);
    String::from_utf8_lossy(&text).lines().map(str::to_owned).collect()
}

impl From<Unavailable> for TaskError {
    fn from(error: Unavailable) -> Self {
        Self::Interrupted(error.reason)
    }
}

impl From<OpError> for TaskError {
    fn from(error: OpError) -> Self {
        Self::from_cause(&error)
    }
}

impl From<Error> for TaskError {
    fn from(error: Error) -> Self {
        Self::from_cause(&error)
    }
}

impl TaskError {
    /// Blames the kernels for `error`, unless it comes down to a lack of memory.
    pub fn from_cause(error: &(dyn std::error::Error + 'static)) -> Self {
        let text = error_chain::messages(error).join(": ");
        let mut causes = std::iter::successors(Some(error), |error| error.source());
        if causes.any(|cause| matches!(cause.downcast_ref(), Some(OpError::Memory { .. }))) {
            let remedy = "free some memory (`nvidia-smi` lists its users) and try again";
            return Self::Interrupted(format!("{text}; {remedy}"));
        }
        Self::Failed(text)
    }
}

#[cfg(test)]
mod tests {
    use neuroshard_train as train;

    use super::*;

    #[test]
    fn a_trainer_that_runs_out_of_memory_gives_no_verdict_on_the_gpu() {
        let in_trainer = |error: OpError| TaskError::from(Error::from(train::Error::from(error)));
        let error = in_trainer(OpError::Memory { bytes: 1, device: "a GPU".to_owned() });
        assert!(matches!(error, TaskError::Interrupted(_)), "{error}");
        let error = in_trainer(OpError::Extent { what: "matmul", why: "wrong".to_owned() });
        assert!(matches!(error, TaskError::Failed(_)), "{error}");
    }
}
