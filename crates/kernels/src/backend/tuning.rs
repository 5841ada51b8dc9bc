//! Kernel launch parameters and their tuning files. They affect speed, never results.
//!
//! `neuroshard bench --sweep` measures which are fastest on a device and writes such a file.
//! `device.tuning` names the file to use.

use std::path::Path;

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files::read_bounded;
use neuroshard_base::format::{self, Fields, Format};
use serde::{Deserialize, Serialize};

/// The content of a tuning file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tuning {
    /// The device it was measured on, from its own description.
    pub device: String,
    /// The version of the program that measured.
    pub version: String,
    pub launch: Launches,
}

/// A launch parameter.
#[derive(Clone, Copy, Debug)]
pub struct LaunchParam {
    /// Its key in the table `[launch]`.
    pub key: &'static str,
    /// The operation whose kernels it starts.
    pub op: &'static str,
    pub scope: LaunchScope,
    /// The possible values.
    pub values: &'static [usize],
}

/// The work on which a parameter is tuned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LaunchScope {
    /// Training on a CPU. Such a parameter also applies to the prompts of inference.
    CpuTraining,
    /// Decoding on a CPU.
    CpuDecoding,
    /// Both on a GPU.
    Gpu,
}

/// Lists all parameters, as `key: operation in scope, default of [values]`.
macro_rules! launch_params {
    ($(
        $(#[$doc:meta])*
        $key:ident: $op:literal in $scope:ident, $default:literal of $values:expr;
    )*) => {
        /// The launch parameters: `[launch]` of a tuning file.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct Launches {
            $($(#[$doc])* pub $key: usize,)*
        }

        impl Default for Launches {
            fn default() -> Self {
                Self { $($key: $default,)* }
            }
        }

        pub const LAUNCH_PARAMS: &[LaunchParam] = &[$(LaunchParam {
            key: stringify!($key),
            op: $op,
            scope: LaunchScope::$scope,
            values: &$values,
        },)*];

        impl Launches {
            /// The value of the parameter `key`, or `None` if it does not exist.
            pub fn get(&self, key: &str) -> Option<usize> {
                match key {
                    $(stringify!($key) => Some(self.$key),)*
                    _ => None,
                }
            }

            /// The same parameters with another value for `key`, if it exists.
            pub fn with_value(mut self, key: &str, value: usize) -> Self {
                match key {
                    $(stringify!($key) => self.$key = value,)*
                    _ => {}
                }
                self
            }
        }
    };
}

launch_params! {
    /// How `grid` multiplies integers, in attention too. 0: as suits the CPU. 1: plainly. 2: with
    /// Winograd's inner product. AMX and `bfmmla` ignore it.
    matmul_algorithm: "matmul" in CpuTraining, 0 of [0, 1, 2];
    /// Columns of the right operand that a task packs at a time, 516 bytes each in `grid`.
    /// 0: as many as suit the L2 cache.
    matmul_block_columns: "matmul" in CpuTraining, 0 of [0, 192, 384, 768, 1536];
    /// Rows of outputs whose sums are kept between the groups of k.
    matmul_block_rows: "matmul" in CpuTraining, 1024 of [128, 256, 512, 1024, 2048];
    /// Rows of the left operand that are packed at a time, for the L1 cache.
    matmul_strip_rows: "matmul" in CpuTraining, 32 of [32, 64, 128];
    /// Tasks for each thread. More balance the load, but each packs its own operands.
    matmul_tasks: "matmul" in CpuTraining, 1 of [1, 2, 4];
    /// From this many threads on, they pack an operand together, instead of each for itself.
    matmul_sharing_threads: "matmul" in CpuTraining, 8 of [2, 8, 64];
    /// Each thread takes whole key/value heads if that wastes less than this share of the threads'
    /// time, in percent. Otherwise all threads share each head.
    attention_idle_pct: "attention" in CpuTraining, 6 of [0, 6, 50];
    /// The keys that threads which share heads pack at a time, for each thread.
    attention_block_keys: "attention" in CpuTraining, 2048 of [128, 512, 2048, 8192];
    /// The most rows of a packed weight in one task, roughly.
    decode_block_rows: "matmul" in CpuDecoding, 768 of [96, 192, 768, 3072];
    /// Up to this many tokens, each thread streams its own blocks of a packed weight. More are
    /// bound by arithmetic, and are divided like any other matmul.
    decode_streamed_tokens: "matmul" in CpuDecoding, 32 of [8, 32, 128];
    /// Tasks for each thread. More balance the load, and fewer are longer runs of memory.
    decode_attention_tasks: "attention" in CpuDecoding, 4 of [1, 2, 4, 8];
    /// On Hopper, 1: matmuls use wgmma and TMA; 0: mma.sync.
    matmul_wgmma: "matmul" in Gpu, 1 of [0, 1];
    /// Columns of a tile of wgmma, which has 128 rows. Narrow ones keep more multiprocessors busy
    /// on small outputs, and in `bf16` their pipeline has 6 stages instead of 4.
    matmul_wgmma_columns: "matmul" in Gpu, 256 of [128, 256];
    /// The tile of mma.sync. 0: 128 by 128 with 3 stages. 1: the same with 4. 2: 256 by 128 with 3
    /// in `bf16`, and 64 by 128 with 4 in `grid`, whose registers allow no larger one.
    matmul_mma_tile: "matmul" in Gpu, 0 of [0, 1, 2];
    /// 1: one kernel rounds an operand by rows and by columns; 0: each has its own.
    matmul_fused_rounding: "matmul" in Gpu, 1 of [0, 1];
    /// On Hopper, 1: attention uses wgmma and TMA; 0: mma.sync.
    attention_wgmma: "attention" in Gpu, 1 of [0, 1];
    /// Rows (and warps) in a block of RMSNorm.
    rmsnorm_rows: "rmsnorm" in Gpu, 8 of [1, 2, 4, 8, 16];
    /// 1: one kernel adds to the residual stream and normalizes it; 0: each has its own.
    rmsnorm_fused: "rmsnorm" in Gpu, 1 of [0, 1];
    /// Largest row of bf16 logits that is kept in shared memory, in KiB. 0: none is.
    cross_entropy_cache_kib: "cross_entropy" in Gpu, 100 of [0, 50, 64, 100, 200];
}

impl Launches {
    /// The same parameters with the simplest kernels for the operation `op`.
    pub fn with_simplest_kernels(self, op: &str) -> Self {
        match op {
            "matmul" => {
                Self { matmul_wgmma: 0, matmul_mma_tile: 0, matmul_fused_rounding: 0, ..self }
            }
            "rmsnorm" => Self { rmsnorm_fused: 0, ..self },
            "attention" => Self { attention_wgmma: 0, ..self },
            "cross_entropy" => Self { cross_entropy_cache_kib: 0, ..self },
            _ => self,
        }
    }
}

/// Why a tuning file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum TuningError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// It is not valid TOML, or has unknown keys or an unknown version.
    #[error("{}", .0.to_string().replace('\n', "; "))]
    Format(#[from] format::Error),
    /// A parameter has an unsupported value.
    #[error("launch.{} = {} is not one of {:?}", .0.key, .1, .0.values)]
    Value(LaunchParam, usize),
}

impl Tuning {
    /// Reads the file at `path`. Unknown keys and invalid values are errors.
    pub fn load(path: &Path) -> Result<Self, TuningError> {
        Self::from_toml(&String::from_utf8_lossy(&read_bounded(path, MAX_BYTES)?))
    }

    /// Parses the text of a file.
    pub fn from_toml(text: &str) -> Result<Self, TuningError> {
        let tuning: Self = FORMAT.parse(text.as_bytes())?;
        for param in LAUNCH_PARAMS {
            let value = tuning.launch.get(param.key).unwrap_or_default();
            if !param.values.contains(&value) {
                return Err(TuningError::Value(*param, value));
            }
        }
        Ok(tuning)
    }

    /// The text of a file.
    pub fn to_toml(&self) -> Result<String, Diagnostic> {
        FORMAT.to_text(self)
    }

    /// A hash of everything, for the records of a run.
    pub fn hash(&self) -> Hash {
        Hash::digest(Domain::Bench, format!("{self:?}").as_bytes())
    }

    /// Whether it was measured on the same model of device. The device's number does not matter.
    pub fn matches_device(&self, device: &str) -> bool {
        device_model(&self.device) == device_model(device)
    }
}

/// A device's description without its number: `NVIDIA H200` for `cuda:0 NVIDIA H200`.
pub fn device_model(device: &str) -> &str {
    match device.split_once(' ') {
        Some((place, name)) if place.starts_with("cuda:") => name,
        _ => device,
    }
}

const FORMAT: Format = Format::toml(1, &[drop_retired_parameters]).beside_program_version();

/// Version 1 may have block sizes that the kernels fix for themselves.
fn drop_retired_parameters(mut fields: Fields) -> Result<Fields, Diagnostic> {
    const RETIRED: [&str; 6] = [
        "swiglu_threads",
        "rope_threads",
        "elementwise_threads",
        "adamw_threads",
        "embedding_threads",
        "embedding_blocks",
    ];
    if let Some(launch) = fields.get_mut("launch").and_then(|it| it.as_object_mut()) {
        launch.retain(|key, _| !RETIRED.contains(&key.as_str()));
    }
    Ok(fields)
}

/// Larger files cannot be tuning files.
const MAX_BYTES: u64 = 1 << 16;

#[cfg(test)]
mod tests {
    use super::*;

    fn tuning() -> Tuning {
        let launch = Launches::default().with_value("matmul_block_rows", 512);
        Tuning { device: "cuda:0 NVIDIA H200".into(), version: "1".into(), launch }
    }

    #[test]
    fn tuning_file_round_trips() {
        let text = tuning().to_toml().unwrap();
        assert_eq!(Tuning::from_toml(&text).unwrap(), tuning());
        assert_ne!(tuning().hash(), Tuning { launch: Launches::default(), ..tuning() }.hash());
    }

    #[test]
    fn a_file_of_the_first_release_keeps_the_parameters_that_remain() {
        let text = "device = 'cuda:0 NVIDIA H200'\nversion = '0.9.0'\n[launch]\nrmsnorm_rows = 4\n\
                    swiglu_threads = 64\nrope_threads = 64\nelementwise_threads = 64\n\
                    adamw_threads = 64\ncross_entropy_cache_kib = 100\nembedding_threads = 64\n\
                    embedding_blocks = 64\nmatmul_wgmma = 1\nattention_wgmma = 1\n";
        let launch = Launches::default().with_value("rmsnorm_rows", 4);
        assert_eq!(Tuning::from_toml(text).unwrap().launch, launch);
        let newer = Tuning::from_toml(&format!("format_version = 3\n{text}"));
        assert!(matches!(newer, Err(TuningError::Format(format::Error::Version(_)))));
    }

    #[test]
    fn unknown_keys_and_impossible_values_are_rejected() {
        let text = tuning().to_toml().unwrap();
        let wrong = Tuning::from_toml(&text.replace("block_rows", "block_row")).unwrap_err();
        assert!(wrong.to_string().contains("block_row"), "{wrong}");
        let wrong = Tuning::from_toml(&text.replace("= 512", "= 500")).unwrap_err();
        assert!(wrong.to_string().contains("launch.matmul_block_rows = 500"), "{wrong}");
    }

    #[test]
    fn defaults_are_valid_and_devices_match_by_name() {
        for param in LAUNCH_PARAMS {
            let default = Launches::default().get(param.key).unwrap();
            assert!(param.values.contains(&default), "{param:?}");
        }
        assert!(tuning().matches_device("cuda:3 NVIDIA H200"));
        assert!(!tuning().matches_device("cuda:0 NVIDIA H100"));
    }
}
