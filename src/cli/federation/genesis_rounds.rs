//! Chooses the round length and snapshot interval of a new federation.

use crate::cli::Failure;
use crate::genesis::{Genesis, TrafficForecast};

/// The bandwidth and throughput of the slowest member.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct SlowestMember {
    /// Bandwidth of the slowest member, in Mbit/s. With --tokens-per-s, it sets the length of a
    /// round (outer.inner_steps), federation.snapshot_rounds and federation.slowest_round_s.
    #[arg(long, value_name = "MBIT/S", requires = "tokens_per_s")]
    mbit: Option<f64>,
    /// Throughput of the slowest member. `neuroshard plan` on its machine estimates it.
    #[arg(long, value_name = "TOKENS/S", requires = "mbit")]
    tokens_per_s: Option<f64>,
}

impl SlowestMember {
    /// The resulting settings, as `key=value`. `load` returns the genesis file with such settings.
    pub fn settings(
        &self,
        load: impl Fn(&[String]) -> Result<Genesis, Failure>,
    ) -> Result<Vec<String>, Failure> {
        let (Some(mbit), Some(tokens_per_s)) = (self.mbit, self.tokens_per_s) else {
            return Ok(Vec::new());
        };
        for (name, value) in [("--mbit", mbit), ("--tokens-per-s", tokens_per_s)] {
            if !(value.is_finite() && value > 0.0) {
                return Err(format!("{name} {value}: use a number above 0").into());
            }
        }
        let step_s = |genesis: &Genesis| genesis.tokens_per_batch() as f64 / tokens_per_s;
        let (bits_per_s, mut genesis, mut settings) = (mbit * 1e6, load(&[])?, Vec::new());
        // Twice, because fewer rounds may change the default codec, and with it the transfers.
        for _ in 0..2 {
            let steps =
                TrafficForecast::new(&genesis)?.best_inner_steps(bits_per_s, step_s(&genesis));
            settings = vec![format!("outer.inner_steps={steps}")];
            genesis = load(&settings)?;
        }
        let traffic = TrafficForecast::new(&genesis)?;
        let compute_s = (genesis.outer.inner_steps as f64 * step_s(&genesis))
            .max(genesis.federation.round_s.unwrap_or(0) as f64);
        let rounds = traffic.snapshot_rounds(bits_per_s, compute_s);
        let round_s = (compute_s + traffic.transfer_s(bits_per_s)).ceil().min(MAX_ROUND_S);
        settings.extend([
            format!(
                "federation.snapshot_rounds={}",
                rounds.max(genesis.federation.snapshot_rounds)
            ),
            format!("federation.slowest_round_s={round_s}"),
        ]);
        Ok(settings)
    }
}

/// Keeps absurd flags within the range of a TOML integer.
const MAX_ROUND_S: f64 = 1e9;
