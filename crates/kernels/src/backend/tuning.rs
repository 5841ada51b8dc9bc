//! Kernel launch parameters and their tuning files. They affect speed, never results.
//!
//! `neuroshard bench --sweep` measures which are fastest on a GPU and writes such a file.
//! `device.tuning` names the file to use.

use std::fs;
use std::path::Path;

use neuroshard_base::bounded_toml;
use neuroshard_base::crypto::{Domain, Hash};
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
    /// The possible values.
    pub values: &'static [usize],
}

/// Lists all parameters, as `key: operation, default of [values]`.
macro_rules! launch_params {
    ($($(#[$doc:meta])* $key:ident: $op:literal, $default:literal of [$($value:literal),*];)*) => {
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

        pub const LAUNCH_PARAMS: &[LaunchParam] =
            &[$(LaunchParam { key: stringify!($key), op: $op, values: &[$($value),*] },)*];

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
    /// Rows (and warps) in a block of RMSNorm.
    rmsnorm_rows: "rmsnorm", 8 of [1, 2, 4, 8, 16];
    /// Threads in a block of SwiGLU.
    swiglu_threads: "swiglu", 256 of [64, 128, 256, 512, 1024];
    /// Threads in a block of the rotary position embedding.
    rope_threads: "rope", 256 of [64, 128, 256, 512, 1024];
    /// Threads in a block of fill, add and the conversions.
    elementwise_threads: "elementwise", 256 of [64, 128, 256, 512, 1024];
    /// Threads in a block of AdamW, which has 4,096 elements.
    adamw_threads: "adamw", 256 of [64, 128, 256, 512, 1024];
    /// Largest row of bf16 logits that is kept in shared memory, in KiB. 0: none is.
    cross_entropy_cache_kib: "cross_entropy", 100 of [0, 50, 64, 100, 200];
    /// Threads in a block (one row) of the embedding's forward pass.
    embedding_threads: "embedding", 128 of [64, 128, 256, 512];
    /// Maximum number of blocks of the embedding's backward pass. Each handles some of the tokens.
    embedding_blocks: "embedding", 256 of [64, 128, 256, 512, 1024];
    /// On Hopper, 1: matmuls use wgmma and TMA; 0: mma.sync.
    matmul_wgmma: "matmul", 1 of [0, 1];
    /// The same for attention.
    attention_wgmma: "attention", 1 of [0, 1];
}

impl Launches {
    /// The same parameters with the simplest kernels for the operation `op`.
    pub fn with_simplest_kernels(self, op: &str) -> Self {
        match op {
            "matmul" => Self { matmul_wgmma: 0, ..self },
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
    /// It has this many bytes.
    #[error("{0} bytes; the maximum is {MAX_BYTES}")]
    TooLarge(u64),
    /// It is not valid TOML, or has unknown keys.
    #[error("{}", .0.message().replace('\n', "; "))]
    Syntax(toml::de::Error),
    /// A parameter has an unsupported value.
    #[error("launch.{} = {} is not one of {:?}", .0.key, .1, .0.values)]
    Value(LaunchParam, usize),
}

impl Tuning {
    /// Reads the file at `path`. Unknown keys and invalid values are errors.
    pub fn load(path: &Path) -> Result<Self, TuningError> {
        match fs::metadata(path)?.len() {
            size_bytes if size_bytes > MAX_BYTES => Err(TuningError::TooLarge(size_bytes)),
            _ => Self::from_toml(&fs::read_to_string(path)?),
        }
    }

    /// Parses the text of a file.
    pub fn from_toml(text: &str) -> Result<Self, TuningError> {
        let tuning: Self = bounded_toml::from_str(text).map_err(TuningError::Syntax)?;
        for param in LAUNCH_PARAMS {
            let value = tuning.launch.get(param.key).unwrap_or_default();
            if !param.values.contains(&value) {
                return Err(TuningError::Value(*param, value));
            }
        }
        Ok(tuning)
    }

    /// The text of a file.
    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        toml::to_string(self)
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

/// Larger files cannot be tuning files.
const MAX_BYTES: u64 = 1 << 16;

#[cfg(test)]
mod tests {
    use super::*;

    fn tuning() -> Tuning {
        let launch = Launches::default().with_value("rope_threads", 512);
        Tuning { device: "cuda:0 NVIDIA H200".into(), version: "1".into(), launch }
    }

    #[test]
    fn tuning_file_round_trips() {
        let text = tuning().to_toml().unwrap();
        assert_eq!(Tuning::from_toml(&text).unwrap(), tuning());
        assert_ne!(tuning().hash(), Tuning { launch: Launches::default(), ..tuning() }.hash());
    }

    #[test]
    fn unknown_keys_and_impossible_values_are_rejected() {
        let text = tuning().to_toml().unwrap();
        let wrong = Tuning::from_toml(&text.replace("rope_threads", "rope_thread")).unwrap_err();
        assert!(wrong.to_string().contains("rope_thread"), "{wrong}");
        let wrong = Tuning::from_toml(&text.replace("= 512", "= 500")).unwrap_err();
        assert!(wrong.to_string().contains("launch.rope_threads = 500"), "{wrong}");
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
