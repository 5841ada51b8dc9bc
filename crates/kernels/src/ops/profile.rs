//! [`Profile`]: the arithmetic of a run, and all that follows from it.
//!
//! Only this file and the backends tell profiles apart. All other code asks the questions below, so
//! a new profile has to answer them in one place.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::DeviceType;
use super::matmul::GRID_GROUP;
use crate::tensor::DType;

/// A numerics profile; see docs/internals/arithmetic.md.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Profile {
    /// Mixed precision whose sums are exact, so that NVIDIA GPUs and CPUs compute the same bits.
    /// See docs/understand/grid-arithmetic.md.
    #[default]
    Grid,
    /// The native mixed precision of GPUs. It repeats bit for bit on one kind of GPU.
    Bf16,
    /// The reference, with everything in f32. It runs on CPUs, which all compute the same bits.
    F32,
}

/// What matmuls and attention make of their operands before they multiply them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperandFormat {
    /// Nothing.
    Plain,
    /// Each group of [`GRID_GROUP`] elements is rounded to a grid on which its products sum exactly
    /// (docs/internals/arithmetic.md, section 21).
    Grid,
}

/// The definition of a profile.
struct Properties {
    name: &'static str,
    stream: DType,
    activation: DType,
    operands: OperandFormat,
    is_exact: bool,
    devices: &'static [DeviceType],
}

impl Profile {
    /// Every profile, with the default first.
    #[doc(hidden)]
    pub const ALL: &[Self] = &[Self::Grid, Self::Bf16, Self::F32];

    fn properties(self) -> Properties {
        match self {
            Self::Grid => Properties {
                name: "grid",
                stream: DType::F32,
                activation: DType::Bf16,
                operands: OperandFormat::Grid,
                is_exact: true,
                devices: &[DeviceType::Cpu, DeviceType::Gpu],
            },
            // The tensor cores decide how its sums are rounded.
            Self::Bf16 => Properties {
                name: "bf16",
                stream: DType::Bf16,
                activation: DType::Bf16,
                operands: OperandFormat::Plain,
                is_exact: false,
                devices: &[DeviceType::Gpu],
            },
            // Each output is one chain of FMAs over ascending k.
            Self::F32 => Properties {
                name: "f32",
                stream: DType::F32,
                activation: DType::F32,
                operands: OperandFormat::Plain,
                is_exact: true,
                devices: &[DeviceType::Cpu],
            },
        }
    }

    /// Its name in a config file.
    pub fn name(self) -> &'static str {
        self.properties().name
    }

    /// Whether its results are the same on every device that runs it, with any micro-batch.
    pub fn is_exact(self) -> bool {
        self.properties().is_exact
    }

    /// Whether any machine can repeat its results, as federations, pools and receipts need.
    pub fn is_portable(self) -> bool {
        self.is_exact() && self.runs_on(DeviceType::Cpu) && self.runs_on(DeviceType::Gpu)
    }
}

#[doc(hidden)]
impl Profile {
    /// Whether this type of device has its matmuls and its attention.
    pub fn runs_on(self, device: DeviceType) -> bool {
        self.properties().devices.contains(&device)
    }

    /// The profiles that run on `device`.
    pub fn all_on(device: DeviceType) -> impl Iterator<Item = Self> + Clone {
        Self::ALL.iter().copied().filter(move |profile| profile.runs_on(device))
    }

    /// The profile in which the weights of a run are evaluated, served and exported. Those of an
    /// inexact one suit the default as they are.
    pub fn for_inference(self) -> Self {
        if self.is_exact() { self } else { Self::default() }
    }

    pub fn operand_format(self) -> OperandFormat {
        self.properties().operands
    }

    /// How many consecutive elements of an operand are rounded together, if any are.
    pub fn group_len(self) -> Option<usize> {
        match self.operand_format() {
            OperandFormat::Plain => None,
            OperandFormat::Grid => Some(GRID_GROUP),
        }
    }

    /// Whether matmuls read their operands in another form than that of activations.
    pub fn rounds_operands(self) -> bool {
        self.operand_format() != OperandFormat::Plain
    }

    /// Whether activations are narrower than the master weights and accumulators, which are f32.
    pub fn is_mixed_precision(self) -> bool {
        self.activation_dtype() != DType::F32
    }

    /// Type of the residual stream and of its gradient.
    pub fn stream_dtype(self) -> DType {
        self.properties().stream
    }

    /// Type of the other activations, of their gradients, and of weights in matmuls.
    pub fn activation_dtype(self) -> DType {
        self.properties().activation
    }
}
