//! `neuroshard privacy`: the differential privacy accountant.

use clap::Subcommand;

use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::privacy;
use crate::privacy::{Accountant, DpSgd, Error};

/// Subcommands of `privacy`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Compute the epsilon of a DP-SGD run, per training sequence.
    Epsilon(EpsilonArgs),
    /// Compute the smallest noise multiplier that achieves a target epsilon.
    Noise(NoiseArgs),
}

/// The sampling parameters of a DP-SGD run.
#[derive(Debug, clap::Args)]
#[command(allow_negative_numbers = true)]
struct Sampling {
    /// Poisson sampling rate: the batch size divided by the number of sequences in the dataset.
    #[arg(long, value_name = "Q")]
    sampling_rate: f64,
    /// Number of steps.
    #[arg(long, value_name = "T")]
    steps: u64,
    /// The delta of the (epsilon, delta) guarantee. Use less than 1 / number of sequences.
    #[arg(long, value_name = "D")]
    delta: f64,
}

/// Arguments of `privacy epsilon`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  neuroshard privacy epsilon --sampling-rate 0.0002 --noise 0.7 --steps 5000 --delta 1e-9
The last line of the output is an upper bound on epsilon.
See docs/how-to/differential-privacy.md.")]
pub struct EpsilonArgs {
    #[command(flatten)]
    sampling: Sampling,
    /// Noise multiplier: the standard deviation of the noise divided by the per-sequence clipping
    /// norm.
    #[arg(long, value_name = "S")]
    noise: f64,
}

/// Arguments of `privacy noise`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  neuroshard privacy noise --epsilon 2 --sampling-rate 0.0002 --steps 5000 --delta 1e-9
The last line of the output is the noise multiplier. See docs/how-to/differential-privacy.md.")]
pub struct NoiseArgs {
    /// The target epsilon.
    #[arg(long, value_name = "E")]
    epsilon: f64,
    #[command(flatten)]
    sampling: Sampling,
}

/// Runs the command.
pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Epsilon(EpsilonArgs { sampling, noise }) => {
            let training = DpSgd::new(sampling.sampling_rate, *noise, sampling.steps);
            let bound = training.and_then(|training| privacy::epsilon(&training, sampling.delta));
            let bound = bound.map_err(name_flag)?;
            out.line(match bound.accountant {
                _ if bound.epsilon == 0.0 => {
                    "epsilon; delta alone covers the influence of a sequence:"
                }
                _ if bound.epsilon.is_infinite() => "epsilon; this little noise protects nothing:",
                Accountant::Pld => "epsilon, by the privacy loss distribution (PLD):",
                Accountant::Rdp => "epsilon, by Renyi differential privacy (RDP):",
            })?;
            out.line(bound.epsilon)?;
        }
        Command::Noise(NoiseArgs { epsilon, sampling }) => {
            let Sampling { sampling_rate, steps, delta } = *sampling;
            let noise = privacy::least_noise(sampling_rate, steps, *epsilon, delta);
            let noise = noise.map_err(name_flag)?;
            out.line("noise multiplier, for gradients clipped to norm 1:")?;
            out.line(noise)?;
        }
    }
    Ok(CommandStatus::Done)
}

/// The flag that the error is about, and the error.
fn name_flag(error: Error) -> Failure {
    let flag = match error {
        Error::SamplingRate(_) => "--sampling-rate",
        Error::Noise(_) => "--noise",
        Error::Delta(_) => "--delta",
        Error::Epsilon(_) => "--epsilon",
    };
    format!("{flag}: {error}").into()
}
