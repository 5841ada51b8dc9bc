//! Fits the codec, rounds, spans and snapshots of a new federation to its slowest member.

use super::{Genesis, MIN_OVERLAP_ROUND, RoundTimes, TrafficForecast};
use crate::validation::ValidationErrors;

/// The settings for a member with this bandwidth and throughput, as `key=value`. `load` returns the
/// genesis file with some defaults (TOML) below the user's settings, and such settings above them.
pub fn fit_rounds<E: From<ValidationErrors>>(
    bits_per_s: f64,
    tokens_per_s: f64,
    load: impl Fn(&'static str, &[String]) -> Result<Genesis, E>,
) -> Result<Vec<String>, E> {
    let with_codec = |default| {
        let mut genesis = load(default, &[])?;
        let times = RoundTimes::new(&genesis, bits_per_s, tokens_per_s)?;
        let steps = times.inner_steps();
        let codec = toml::Value::try_from(genesis.codec.kind)
            .map_err(|error| ValidationErrors::single("codec.kind", error))?;
        let settings = vec![format!("codec.kind={codec}"), format!("outer.inner_steps={steps}")];
        // An error, such as a train.steps that is no multiple, matters only for the winner.
        genesis.outer.inner_steps = steps;
        let genesis = load("", &settings).unwrap_or(genesis);
        Ok::<_, E>((times.loss_penalty(&genesis), settings))
    };
    let (sign, sparse) = (with_codec("codec.kind = 'sign'")?, with_codec("codec.kind = 'top_k'")?);
    let mut settings = if sparse.0 < sign.0 { sparse.1 } else { sign.1 };
    let genesis = load("", &settings)?;
    settings.extend(timing(&genesis, bits_per_s, tokens_per_s)?);
    Ok(settings)
}

/// The settings that follow from the length of a round.
fn timing(
    genesis: &Genesis,
    bits_per_s: f64,
    tokens_per_s: f64,
) -> Result<Vec<String>, ValidationErrors> {
    let (traffic, federation) = (TrafficForecast::new(genesis)?, &genesis.federation);
    let times = RoundTimes::new(genesis, bits_per_s, tokens_per_s)?;
    let (compute_s, exchange_s) = (times.compute_s(genesis), times.exchange_s);
    let rounds = traffic.snapshot_rounds(bits_per_s, compute_s).max(federation.snapshot_rounds);
    let round_s = (compute_s + exchange_s + times.host_s).ceil().min(MAX_ROUND_S);
    if exchange_s > compute_s {
        tracing::warn!(
            "a round computes for {compute_s:.0} s, but its exchange takes {exchange_s:.0} s, so \
             trainers will wait much of the time; use a larger train.batch_sequences"
        );
    }
    let mut settings = vec![
        format!("federation.snapshot_rounds={rounds}"),
        format!("federation.slowest_round_s={round_s}"),
    ];
    if genesis.max_growths() == 0 && genesis.outer.inner_steps >= MIN_OVERLAP_ROUND {
        let span_steps = times.span_steps(genesis).max(federation.span_steps);
        settings.extend([
            format!("outer.overlap_steps={}", times.overlap_steps(genesis)),
            format!("federation.span_steps={span_steps}"),
        ]);
    }
    Ok(settings)
}

/// Keeps absurd flags within the range of a TOML integer.
const MAX_ROUND_S: f64 = 1e9;
