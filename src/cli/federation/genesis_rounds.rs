//! Chooses the round length of a new federation.

use crate::cli::Failure;
use crate::diloco;
use crate::genesis::{ExchangeForecast, Genesis, usual_update_bytes};

/// The bandwidth and throughput of the slowest member.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct SlowestMember {
    /// Bandwidth of the slowest member, in Mbit/s. With --tokens-per-s, it sets the length of a
    /// round (outer.inner_steps).
    #[arg(long, value_name = "MBIT/S", requires = "tokens_per_s")]
    mbit: Option<f64>,
    /// Throughput of the slowest member. `neuroshard plan` on its machine estimates it.
    #[arg(long, value_name = "TOKENS/S", requires = "mbit")]
    tokens_per_s: Option<f64>,
}

impl SlowestMember {
    /// The resulting setting for `genesis`, as `key=value`.
    pub fn setting(&self, genesis: &Genesis) -> Result<Option<String>, Failure> {
        let (Some(mbit), Some(tokens_per_s)) = (self.mbit, self.tokens_per_s) else {
            return Ok(None);
        };
        for (name, value) in [("--mbit", mbit), ("--tokens-per-s", tokens_per_s)] {
            if !(value.is_finite() && value > 0.0) {
                return Err(format!("{name} {value}: use a number above 0").into());
            }
        }
        let steps = inner_steps(genesis, mbit * 1e6, tokens_per_s)?;
        Ok(Some(format!("outer.inner_steps={steps}")))
    }
}

/// A round length that keeps the idle time of such a member small.
fn inner_steps(genesis: &Genesis, bits_per_s: f64, tokens_per_s: f64) -> Result<u64, Failure> {
    let dims = genesis.model.dims()?;
    let fragments = diloco::fragments(&dims, genesis.outer.fragments);
    let elements = fragments.iter().map(|part| part.layout.elements()).max().unwrap_or(0);
    let update = usual_update_bytes(genesis.codec.codec()?.as_ref(), elements as u64);
    let exchange = ExchangeForecast::new(genesis.members.len() as u64, update);
    let step_s = genesis.tokens_per_batch() as f64 / tokens_per_s;
    Ok(exchange.best_inner_steps(bits_per_s, step_s))
}
