//! The devices that run operations. Only this module and a few others may use `unsafe`.
//!
//! The command line calls [`select`] once. All other modules get a `&dyn Kernels`.

pub mod cpu;
pub mod cuda;
pub(crate) mod dynamic_library;
pub mod tuning;

use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use serde::Serialize;

use tuning::Launches;
use tuning::Tuning;

use crate::ops::Kernels;
use crate::ops::TensorCore;
use cuda::device::CudaError;
use cuda::driver::Gpu;
use cuda::driver::detect_gpus;
use cuda::emulator::Emulator;
use cuda::emulator::ThreadOrder;
use cuda::graphs::GraphDevice;

/// `[device]`: the device that computes, and its settings. They change the speed, never the
/// results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The kind of device. `auto`: a GPU for each rank if this host has them, else the CPU.
    pub kind: DeviceKind,
    /// Instruction set for kind `cpu`: `auto` (the fastest available), `portable`, `avx2`, `avx512`,
    /// `avx512bf16` or `amx`.
    pub level: String,
    /// Threads per rank. 0: one per available core.
    pub threads: usize,
    /// The GPU for kind `cuda`, counted from 0 among those that CUDA_VISIBLE_DEVICES allows.
    /// Default: the rank's number on its host.
    pub index: Option<usize>,
    /// The library for kind `emulator`; scripts/build-emulator.sh builds it. It is code, so run files cannot ask for it,
    /// only `--set`. Default: what the variable NEUROSHARD_EMULATOR names, else
    /// `target/emulator/libneuroshard_emulator.so`.
    #[schemars(extend("format" = "path"))]
    pub emulator: Option<PathBuf>,
    /// A file of launch parameters for kinds `cuda` and `emulator`. `neuroshard bench kernels
    /// --sweep` writes it. Default: the built-in ones.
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

    /// These settings with the device that `auto` stands for, if each of the `ranks` on this host gets
    /// its own. Naming an instruction set means the CPU.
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
    /// The reason, and what to do.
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
