//! The flags of `genesis new` that describe the slowest member.

use crate::cli::Failure;
use crate::cli::output::Stdout;
use crate::cli::values::positive;
use crate::genesis::{Genesis, RoundTimes, fit_rounds};
use crate::plot::format_duration;

/// The bandwidth and throughput of the slowest member.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct SlowestMember {
    /// Bandwidth of the slowest member, in Mbit/s. With --tokens-per-s, it chooses the length of a
    /// round and of its overlap, and federation.span_steps, snapshot_rounds and slowest_round_s.
    #[arg(long, value_name = "MBIT/S", value_parser = positive, requires = "tokens_per_s")]
    mbit: Option<f64>,
    /// Throughput of the slowest member. `neuroshard plan` on its machine estimates it.
    #[arg(long, value_name = "TOKENS/S", value_parser = positive, requires = "mbit")]
    tokens_per_s: Option<f64>,
}

impl SlowestMember {
    /// The settings of [`fit_rounds`], if the flags are given.
    pub fn settings(
        &self,
        load: impl Fn(&[String]) -> Result<Genesis, Failure>,
    ) -> Result<Vec<String>, Failure> {
        let (Some(mbit), Some(tokens_per_s)) = (self.mbit, self.tokens_per_s) else {
            return Ok(Vec::new());
        };
        fit_rounds(mbit * 1e6, tokens_per_s, load)
    }

    /// Prints how much of its time this member is predicted to compute.
    pub fn show(&self, genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
        let Some((mbit, tokens_per_s)) = self.mbit.zip(self.tokens_per_s) else { return Ok(()) };
        let times = RoundTimes::new(genesis, mbit * 1e6, tokens_per_s)?;
        let (compute_s, utilization) = (times.compute_s(genesis), times.utilization(genesis));
        out.line(format_args!(
            "forecast    the slowest member computes {:.1}% of the time; a round takes {}, and \
             its replay of a span {}",
            100.0 * utilization,
            format_duration(compute_s / utilization),
            format_duration(compute_s * genesis.span_rounds() as f64)
        ))
    }
}
