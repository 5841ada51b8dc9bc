//! `neuroshard bench`: measures operations, and checks their bits.

mod equal;
mod kernels;
mod sweep;
mod tensor_core;

use std::path::PathBuf;
use std::sync::Arc;

use super::output::Stdout;
use super::{CommandStatus, Failure, device};
use crate::bench::Selection;
use crate::config::RunConfig;
use crate::model;
use crate::ops::Kernels;
use crate::ops::Precision;
use crate::train::Numerics;
use crate::train::Profile;

/// What to measure or compare.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Measures the speed of every operation and compares it with the limits of the device.
    Kernels(kernels::Args),
    /// Runs operations many times at awkward shapes, and compares their bits with each other and
    /// with the CPU's.
    Equal(equal::Args),
    /// Compares random tensor-core products with the model of docs/ARITHMETIC.md, bit by bit.
    TensorCore(tensor_core::Args),
}

/// Runs the command.
pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Kernels(args) => kernels::run(args, out),
        Command::Equal(args) => equal::run(args, out),
        Command::TensorCore(args) => tensor_core::run(args, out),
    }
}

/// The common flags.
#[derive(Clone, Debug, clap::Args)]
struct Common {
    /// A run file. Only [device], [numerics] and [model] are used.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Overrides a value of the run file, such as device.kind=cuda or device.threads=1. Can be
    /// repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Operations, such as rmsnorm,matmul. Default: all.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    op: Vec<String>,
    /// Profiles: f32, bf16, tc. Row operations are the same in bf16 and f32.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', default_values = ["f32", "bf16", "tc"])]
    dtype: Vec<String>,
}

impl Common {
    fn load(&self) -> Result<RunConfig, Failure> {
        let mut config = RunConfig::load(self.config.as_deref(), &self.overrides)?;
        config.device = config.device.resolve(1);
        Ok(config)
    }

    fn open(&self, config: &RunConfig) -> Result<Arc<dyn Kernels>, Failure> {
        device::open(&config.device)
    }

    /// The chosen profiles, with the tensor core that the run file names.
    fn precisions(&self, config: &RunConfig) -> Result<Vec<Precision>, Failure> {
        let precision = |name: &String| {
            let profiles = [Profile::F32, Profile::Bf16, Profile::Tc];
            let Some(profile) = profiles.into_iter().find(|p| p.name() == name) else {
                return Err(
                    format!("--dtype: no profile is called `{name}`; f32, bf16 or tc").into()
                );
            };
            let tensor_core = config.numerics.tensor_core;
            Ok(Numerics { profile, tensor_core }.precision())
        };
        self.dtype.iter().map(precision).collect()
    }
}

/// The models with these names, or the model of the run file.
fn models(names: &[String], config: &RunConfig) -> Result<Vec<(String, model::Dims)>, Failure> {
    let dims = |config: &model::Config| config.dims().map_err(Failure::from);
    if names.is_empty() {
        let name = config.model.preset.clone().unwrap_or_else(|| "nano".into());
        return Ok(vec![(name, dims(&config.model)?)]);
    }
    let named = |name: &String| {
        let config = model::Config { preset: Some(name.clone()), ..model::Config::default() };
        Ok((name.clone(), dims(&config)?))
    };
    names.iter().map(named).collect()
}

/// Parses shapes such as `8192x768`.
fn shapes(texts: &[String]) -> Result<Vec<Vec<usize>>, Failure> {
    let shape = |text: &String| {
        let extents = text.split('x').map(str::parse).collect::<Result<Vec<usize>, _>>();
        let fits = |extents: &Vec<usize>| {
            extents.iter().try_fold(1usize, |all, &n| all.checked_mul(n).filter(|_| n > 0))
        };
        match extents {
            Ok(extents) if fits(&extents).is_some_and(|all| all <= MAX_ELEMENTS) => Ok(extents),
            _ => Err(Failure::from(format!(
                "--shape: `{text}` is not a shape; write extents such as 8192x768"
            ))),
        }
    };
    texts.iter().map(shape).collect()
}

/// Larger shapes must be typing errors.
const MAX_ELEMENTS: usize = 1 << 50;
