//! Fits the codec, rounds, spans and snapshots of a new federation to its slowest member.

use crate::cli::Failure;
use crate::genesis::{Genesis, MIN_OVERLAP_ROUND, TrafficForecast};

/// The bandwidth and throughput of the slowest member.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct SlowestMember {
    /// Bandwidth of the slowest member, in Mbit/s. With --tokens-per-s, it chooses the codec, the
    /// length of a round and of its overlap, and federation.span_steps, snapshot_rounds and
    /// slowest_round_s.
    #[arg(long, value_name = "MBIT/S", requires = "tokens_per_s")]
    mbit: Option<f64>,
    /// Throughput of the slowest member. `neuroshard plan` on its machine estimates it.
    #[arg(long, value_name = "TOKENS/S", requires = "mbit")]
    tokens_per_s: Option<f64>,
}

impl SlowestMember {
    /// The resulting settings, as `key=value`. `load` returns the genesis file with some defaults
    /// (TOML) below the user's settings, and such settings above them.
    pub fn settings(
        &self,
        load: impl Fn(&'static str, &[String]) -> Result<Genesis, Failure>,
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
        let bits_per_s = mbit * 1e6;
        let with_codec = |default| {
            let mut genesis = load(default, &[])?;
            let traffic = TrafficForecast::new(&genesis)?;
            let steps = traffic.best_inner_steps(bits_per_s, step_s(&genesis));
            let codec = toml::Value::try_from(genesis.codec.kind)?;
            let settings =
                vec![format!("codec.kind={codec}"), format!("outer.inner_steps={steps}")];
            // An error, such as a train.steps that is no multiple, matters only for the winner.
            genesis.outer.inner_steps = steps;
            let genesis = load("", &settings).unwrap_or(genesis);
            Ok::<_, Failure>((
                traffic.loss_penalty(&genesis, bits_per_s, step_s(&genesis)),
                settings,
            ))
        };
        let (sign, sparse) =
            (with_codec("codec.kind = 'sign'")?, with_codec("codec.kind = 'top_k'")?);
        let mut settings = if sparse.0 < sign.0 { sparse.1 } else { sign.1 };
        let genesis = load("", &settings)?;
        settings.extend(timing(&genesis, bits_per_s, step_s(&genesis))?);
        Ok(settings)
    }
}

/// The settings that follow from the length of a round, for inner steps of `step_s` seconds.
fn timing(genesis: &Genesis, bits_per_s: f64, step_s: f64) -> Result<Vec<String>, Failure> {
    let (traffic, federation) = (TrafficForecast::new(genesis)?, &genesis.federation);
    let (steps, transfer_s) = (genesis.outer.inner_steps, traffic.transfer_s(bits_per_s));
    let compute_s = (steps as f64 * step_s).max(federation.round_s.unwrap_or(0) as f64);
    let rounds = traffic.snapshot_rounds(bits_per_s, compute_s).max(federation.snapshot_rounds);
    let round_s = (compute_s + transfer_s).ceil().min(MAX_ROUND_S);
    if transfer_s > compute_s {
        tracing::warn!(
            "a round computes for {compute_s:.0} s, but its exchange takes {transfer_s:.0} s, so \
             trainers will wait much of the time; use a larger train.batch_sequences"
        );
    }
    let mut settings = vec![
        format!("federation.snapshot_rounds={rounds}"),
        format!("federation.slowest_round_s={round_s}"),
    ];
    if genesis.max_growths() == 0 && steps >= MIN_OVERLAP_ROUND {
        let exchange_steps = transfer_s / traffic.fragments as f64 * steps as f64 / compute_s;
        let overlap = ((1.5 * exchange_steps).ceil() as u64).min(steps / traffic.fragments / 2);
        // The last exchange of a span cannot overlap, so it should be about 2% of the span.
        let span_steps = ((50.0 * exchange_steps) as u64).min(MAX_SPAN_ROUNDS * steps);
        settings.extend([
            format!("outer.overlap_steps={overlap}"),
            format!("federation.span_steps={}", span_steps.max(federation.span_steps)),
        ]);
    }
    Ok(settings)
}

/// Longer spans would make audits and the nodes' history too long.
const MAX_SPAN_ROUNDS: u64 = 20;
/// Keeps absurd flags within the range of a TOML integer.
const MAX_ROUND_S: f64 = 1e9;
