//! The CPU and CUDA backends, which implement the operations of `ops`.
//!
//! A job calls [`select`] once; all other modules get a `&dyn Kernels`.

pub mod cpu;
pub mod cuda;
pub(crate) mod dynamic_library;
pub mod tuning;

use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use tuning::{Launches, Tuning};

use crate::ops::{Kernels, TensorCore};
use cuda::device::CudaError;
use cuda::driver::{Gpu, detect_gpus};
use cuda::emulator::{Emulator, ThreadOrder};
use cuda::graphs::GraphDevice;

/// `[device]`: the compute device. These settings affect speed, never results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Device type. `auto`: one GPU per rank if this host has enough, otherwise the CPU.
    pub kind: DeviceKind,
    /// Instruction set for kind `cpu`: `auto` (the fastest available), `portable`, `avx2`,
    /// `avx512`, `avx512bf16` or `amx`.
    pub level: String,
    /// Threads per rank. 0: one per available core.
    pub threads: usize,
    /// GPU index for kind `cuda`, from 0 within CUDA_VISIBLE_DEVICES. Default: the local rank.
    pub index: Option<usize>,
    /// The shared library for kind `emulator`, built by scripts/build-emulator.sh. It is executable
    /// code, so only `--set` can name it, not a config file. Default: the variable
    /// NEUROSHARD_EMULATOR, else `target/emulator/libneuroshard_emulator.so`.
    #[schemars(extend("format" = "path"))]
    pub emulator: Option<PathBuf>,
    /// A tuning file with launch parameters for kinds `cuda` and `emulator`, written by `neuroshard
    /// bench kernels --sweep`. Default: the built-in parameters.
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
    /// The GPU kernels, run on the CPU. For tests only.
    Emulator,
}

impl Default for Config {
    fn default() -> Self {
        let kind = DeviceKind::default();
        Self { kind, level: "auto".into(), threads: 0, index: None, emulator: None, tuning: None }
    }
}

impl Config {
    /// The CPU with all its threads.
    pub fn cpu() -> Self {
        Self { kind: DeviceKind::Cpu, ..Self::default() }
    }

    /// Resolves `auto`, given that each of the `ranks` on this host needs its own GPU. An explicit
    /// instruction set implies the CPU.
    pub fn resolve(&self, ranks: usize) -> Self {
        if self.kind != DeviceKind::Auto {
            return self.clone();
        }
        let needed = ranks.max(self.index.map_or(1, |index| index + 1));
        let why = match self.level.as_str() {
            "auto" => match usable_gpus() {
                Ok(gpus) if gpus >= needed => {
                    return Self { kind: DeviceKind::Cuda, ..self.clone() };
                }
                Ok(gpus) => format!("{gpus} GPUs for {needed} ranks on this host"),
                Err(error) => error.to_string(),
            },
            level => format!("device.level = \"{level}\" is a CPU instruction set"),
        };
        tracing::info!("device.kind = \"auto\" is the CPU: {why}");
        Self { kind: DeviceKind::Cpu, ..self.clone() }
    }
}

/// The number of GPUs on this host that this build can use. Those before Ampere have no bf16.
fn usable_gpus() -> Result<usize, CudaError> {
    if cuda::embedded::FATBINS.is_empty() {
        return Err(CudaError::BuiltWithoutKernels);
    }
    Ok(detect_gpus()?.1.iter().filter(|gpu| gpu.capability.0 >= 8).count())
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

impl Unavailable {
    fn new(key: &'static str, reason: impl Display) -> Self {
        Self { key, reason: reason.to_string() }
    }
}

/// Opens the device of `config`.
pub fn select(config: &Config) -> Result<Arc<dyn Kernels>, Unavailable> {
    let config = &config.resolve(1);
    if config.kind == DeviceKind::Cpu {
        if config.tuning.is_some() {
            return Err(Unavailable::new(
                "device.tuning",
                "a CPU has no launch parameters; leave it out",
            ));
        }
        let level = cpu::SimdLevel::by_name(&config.level)
            .map_err(|e| Unavailable::new("device.level", e))?;
        let cpu = cpu::Cpu::new(level, config.threads)
            .map_err(|e| Unavailable::new("device.threads", e))?;
        return Ok(Arc::new(cpu));
    }
    let device = open_gpu(config)?;
    let Some(tuning) = load_tuning(config)? else { return Ok(Arc::new(device)) };
    let described = device.describe();
    if !tuning.matches_device(&described) {
        let reason = format!(
            "it was measured on {}, not on {described}; `neuroshard bench kernels --sweep` \
             writes one for this device",
            tuning.device
        );
        return Err(Unavailable { key: "device.tuning", reason });
    }
    Ok(Arc::new(device.with_launches(tuning.launch)))
}

/// Loads the tuning file of `config`.
pub fn load_tuning(config: &Config) -> Result<Option<Tuning>, Unavailable> {
    let Some(path) = &config.tuning else { return Ok(None) };
    Tuning::load(path).map(Some).map_err(|error| {
        let remedy = "`neuroshard bench kernels --sweep` writes one";
        Unavailable::new("device.tuning", format!("{}: {error}; {remedy}", path.display()))
    })
}

/// Creates the kernels of one device with other launch parameters.
pub type KernelFactory = Box<dyn Fn(Launches) -> Arc<dyn Kernels>>;

/// Opens the device of `config` for tuning. `None` if it has no launch parameters.
pub fn open_tunable(config: &Config) -> Result<Option<KernelFactory>, Unavailable> {
    let config = &config.resolve(1);
    if config.kind == DeviceKind::Cpu {
        return Ok(None);
    }
    let device = open_gpu(config)?;
    Ok(Some(Box::new(move |launches| Arc::new(device.with_launches(launches)))))
}

/// Opens a GPU or the emulator.
fn open_gpu(config: &Config) -> Result<cuda::Cuda, Unavailable> {
    match config.kind {
        DeviceKind::Cpu | DeviceKind::Auto => {
            Err(Unavailable::new("device.kind", "cpu is not a GPU; use cuda"))
        }
        DeviceKind::Cuda => {
            let gpu = Gpu::open(config.index.unwrap_or(0))
                .map_err(|e| Unavailable::new("device.kind", e))?;
            Ok(cuda::Cuda::new(Arc::new(GraphDevice::new(Arc::new(gpu)))))
        }
        DeviceKind::Emulator => {
            let path = config.emulator.clone().unwrap_or_else(Emulator::default_path);
            let emulator = Emulator::open(&path, TensorCore::default(), ThreadOrder::default())
                .map_err(|e| Unavailable::new("device.emulator", e))?;
            Ok(cuda::Cuda::new(Arc::new(emulator)))
        }
    }
}
