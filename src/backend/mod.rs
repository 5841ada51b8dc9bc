//! The devices that run operations. Only this module and a few others may use `unsafe`.
//!
//! The command line calls [`select`] once. All other modules get a `&dyn Kernels`.

pub mod cpu;
pub mod cuda;
pub(crate) mod dynamic_library;
pub mod tuning;

use std::fmt;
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
        let gpus = match self.level.as_str() {
            "auto" => check_gpus(needed),
            level => Err(format!("device.level = \"{level}\" is a CPU's")),
        };
        let kind = match gpus {
            Ok(()) => DeviceKind::Cuda,
            Err(why) => {
                tracing::info!("device.kind = \"auto\" is the CPU: {why}");
                DeviceKind::Cpu
            }
        };
        Self { kind, ..self.clone() }
    }
}

/// Whether this program can compute on so many GPUs of this host, or why not.
fn check_gpus(needed: usize) -> Result<(), String> {
    if cuda::embedded::FATBINS.is_empty() {
        return Err(CudaError::BuiltWithoutKernels.to_string());
    }
    let (_, gpus) = detect_gpus().map_err(|error| error.to_string())?;
    // Older ones have no bf16.
    let usable = gpus.iter().filter(|gpu| gpu.capability.0 >= 8).count();
    match usable >= needed {
        true => Ok(()),
        false => Err(format!("{usable} GPUs for {needed} ranks on this host")),
    }
}

/// The device is not available.
#[derive(Debug, thiserror::Error)]
pub struct Unavailable {
    /// The configuration key that requested it.
    pub key: &'static str,
    /// The reason, and what to do.
    pub reason: String,
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.reason)
    }
}

/// Opens the device of `config`.
pub fn select(config: &Config) -> Result<Arc<dyn Kernels>, Unavailable> {
    let config = &config.resolve(1);
    if config.kind == DeviceKind::Cpu {
        return match &config.tuning {
            None => Ok(Arc::new(open_cpu(config)?)),
            Some(_) => {
                let reason = "a CPU has no launch parameters; leave it out".into();
                Err(Unavailable { key: "device.tuning", reason })
            }
        };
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
    let loaded = config.tuning.as_deref().map(Tuning::load).transpose();
    loaded.map_err(|reason| Unavailable { key: "device.tuning", reason })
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
            Err(Unavailable { key: "device.kind", reason: "cpu is not a GPU; use cuda".into() })
        }
        DeviceKind::Cuda => {
            let gpu = Gpu::open(config.index.unwrap_or(0))
                .map_err(|e| Unavailable { key: "device.kind", reason: e.to_string() })?;
            Ok(cuda::Cuda::new(Arc::new(GraphDevice::new(Arc::new(gpu)))))
        }
        DeviceKind::Emulator => {
            let path = config.emulator.clone().unwrap_or_else(Emulator::default_path);
            let emulator = Emulator::open(&path, TensorCore::default(), ThreadOrder::default())
                .map_err(|e| Unavailable { key: "device.emulator", reason: e.to_string() })?;
            Ok(cuda::Cuda::new(Arc::new(emulator)))
        }
    }
}

/// Opens the CPU of this host.
fn open_cpu(config: &Config) -> Result<cpu::Cpu, Unavailable> {
    let level = cpu::SimdLevel::by_name(&config.level)
        .map_err(|reason| Unavailable { key: "device.level", reason })?;
    cpu::Cpu::new(level, config.threads)
        .map_err(|reason| Unavailable { key: "device.threads", reason })
}
