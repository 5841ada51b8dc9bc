//! The CPU and CUDA backends, which implement the operations of `ops`.
//!
//! A job calls [`select`] once; all other modules get a `&dyn Kernels`.

pub mod cpu;
pub mod cuda;
pub mod dynamic_library;
pub mod malloc;
pub mod row_major;
pub mod tuning;

use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;

use cuda::device::CudaError;
use cuda::driver::{Gpu, GpuInfo, detect_gpus, is_gpu_present, usable_gpu};
use cuda::graphs::GraphDevice;
use cuda::modules::FOLDER_VARIABLE;
use neuroshard_base::diagnostic::{Diagnose, Diagnostic, Section};
use neuroshard_base::format;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tuning::{Launches, Tuning, TuningError};

use crate::ops::Kernels;

/// `[device]`: the compute device. These settings affect speed, never results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Device type. `auto`: one GPU per rank, otherwise the CPU; it warns if it cannot use a
    /// GPU.
    #[schemars(extend("scope" = "machine"))]
    pub kind: DeviceKind,
    /// Instruction set for kind `cpu`: `auto` (the fastest available), `portable`, `avx2`,
    /// `avx512`, `amx`, `neon` or `bfmmla`.
    pub level: String,
    /// Threads per rank. 0: one per available core.
    pub threads: usize,
    /// GPU index for kind `cuda`, from 0 within CUDA_VISIBLE_DEVICES. Default: the local rank, or
    /// the rank's own GPU if each sees only one.
    #[schemars(extend("scope" = "machine"))]
    pub index: Option<usize>,
    /// Whether to compare the kernels with the CPU's before the first use of a GPU model, as
    /// `neuroshard doctor --gpu` does. Without it, wrong results go unnoticed. Kernels from
    /// NEUROSHARD_KERNELS are always tested. Default: true.
    #[schemars(extend("scope" = "machine"))]
    pub self_test: Option<bool>,
    /// A tuning file with launch parameters, which `neuroshard bench --sweep` writes for one model
    /// of GPU, or for a CPU's instruction set and number of threads. Default: the built-in
    /// parameters.
    #[schemars(extend("format" = "path"))]
    pub tuning: Option<PathBuf>,
}

/// The kinds of devices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DeviceKind {
    /// A GPU where this program can use one, else the CPU.
    #[default]
    Auto,
    /// The CPU of this host.
    Cpu,
    /// An NVIDIA GPU.
    Cuda,
}

impl Default for Config {
    fn default() -> Self {
        let kind = DeviceKind::default();
        Self { kind, level: "auto".into(), threads: 0, index: None, self_test: None, tuning: None }
    }
}

impl Config {
    /// The CPU with all its threads.
    pub fn cpu() -> Self {
        Self { kind: DeviceKind::Cpu, ..Self::default() }
    }

    /// Resolves `auto` for a single rank.
    pub fn resolve(&self) -> Self {
        match self.find_gpu(0) {
            Ok(gpu) => self.with_gpu(gpu.as_ref()),
            Err(why) if self.kind == DeviceKind::Auto => {
                warn_of_unused_gpu(&why);
                self.with_gpu(None)
            }
            // Opening it reports the error.
            Err(_) => self.clone(),
        }
    }

    /// The GPU for this rank of a host. `None` if the CPU is requested, explicitly or by an
    /// instruction set, or if `auto` finds no GPU at all.
    pub fn find_gpu(&self, local_rank: usize) -> Result<Option<GpuInfo>, CudaError> {
        let is_auto = self.kind == DeviceKind::Auto;
        if self.kind == DeviceKind::Cpu || is_auto && (self.level != "auto" || !is_gpu_present()) {
            return Ok(None);
        }
        // A launcher may show each rank only its own GPU.
        let visible = detect_gpus()?.1.len();
        usable_gpu(self.index.unwrap_or(local_rank % visible.max(1))).map(Some)
    }

    /// These settings on `gpu`, or on the CPU.
    pub fn with_gpu(&self, gpu: Option<&GpuInfo>) -> Self {
        let kind = if gpu.is_some() { DeviceKind::Cuda } else { DeviceKind::Cpu };
        Self { kind, index: gpu.map(|gpu| gpu.index), ..self.clone() }
    }
}

/// The `tracing` target of this module's warnings, by which a log filter can select them.
pub const LOG_TARGET: &str = module_path!();

/// Warns that `auto` falls back to the CPU on a host with a GPU.
pub fn warn_of_unused_gpu(why: &dyn Display) {
    tracing::warn!(
        "running on the CPU although there is a GPU: {why}. To stop instead, set device.kind=cuda"
    );
}

/// The device is not available.
#[derive(Debug, thiserror::Error)]
#[error("{key}: {reason}")]
pub struct Unavailable {
    /// The configuration key that requested it.
    pub key: &'static str,
    /// The cause and the remedy.
    pub reason: String,
}

impl Diagnose for Unavailable {
    fn diagnose(&self) -> Diagnostic {
        let diagnostic = Diagnostic::new(self);
        match self.key {
            "device.kind" | "device.self_test" => diagnostic.see(Section::Gpu),
            TUNING_VERSION => diagnostic.see(Section::Upgrade),
            _ => diagnostic,
        }
    }
}

/// The key of an error about a tuning file that another release has written.
const TUNING_VERSION: &str = "the file of device.tuning";

impl Unavailable {
    fn new(key: &'static str, reason: impl Display) -> Self {
        Self { key, reason: reason.to_string() }
    }
}

impl From<CudaError> for Unavailable {
    fn from(error: CudaError) -> Self {
        match error {
            CudaError::KernelFolder(reason) => Self { key: FOLDER_VARIABLE, reason },
            error => Self::new("device.kind", error),
        }
    }
}

/// Opens the device of `config`.
pub fn select(config: &Config) -> Result<Arc<dyn Kernels>, Unavailable> {
    let (kernels_with, launches) = open_tunable(config)?;
    Ok(kernels_with(launches))
}

/// Creates the kernels of one device with different launch parameters. All share its threads and
/// its memory.
pub type KernelFactory = Box<dyn Fn(Launches) -> Arc<dyn Kernels>>;

/// Opens the device of `config`, and returns it with the parameters of its tuning file.
pub fn open_tunable(config: &Config) -> Result<(KernelFactory, Launches), Unavailable> {
    let config = &config.resolve();
    let kernels_with: KernelFactory = if config.kind == DeviceKind::Cpu {
        let level = cpu::SimdLevel::by_name(&config.level)
            .map_err(|e| Unavailable::new("device.level", e))?;
        let cpu = cpu::Cpu::new(level, config.threads)
            .map_err(|e| Unavailable::new("device.threads", e))?;
        Box::new(move |launches| Arc::new(cpu.with_launches(launches)))
    } else {
        let gpu = open_gpu(config)?;
        Box::new(move |launches| Arc::new(gpu.with_launches(launches)))
    };
    let Some(tuning) = load_tuning(config)? else { return Ok((kernels_with, Launches::default())) };
    let described = kernels_with(tuning.launch).describe();
    if !tuning.matches_device(&described) {
        let reason = format!(
            "it was measured on {}, not on {described}; `neuroshard bench --sweep FILE` \
             writes one for this device",
            tuning.device
        );
        return Err(Unavailable { key: "device.tuning", reason });
    }
    Ok((kernels_with, tuning.launch))
}

/// Loads the tuning file of `config`.
pub fn load_tuning(config: &Config) -> Result<Option<Tuning>, Unavailable> {
    // An empty path takes the file away from a resumed run.
    let path = config.tuning.as_ref().filter(|path| !path.as_os_str().is_empty());
    let Some(path) = path else { return Ok(None) };
    Tuning::load(path).map(Some).map_err(|error| {
        let remedy = "`neuroshard bench --sweep FILE` writes one";
        let key = match error {
            TuningError::Format(format::Error::Version(_)) => TUNING_VERSION,
            _ => "device.tuning",
        };
        Unavailable::new(key, format!("{}: {error}; {remedy}", path.display()))
    })
}

fn open_gpu(config: &Config) -> Result<cuda::Cuda, Unavailable> {
    let gpu = Gpu::open(config.index.unwrap_or(0))?;
    Ok(cuda::Cuda::new(Arc::new(GraphDevice::new(Arc::new(gpu)))))
}
