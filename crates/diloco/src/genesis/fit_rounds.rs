//! Fits the rounds, spans and snapshots of a new federation to its slowest member.

use super::{Genesis, MIN_OVERLAP_ROUND, RoundTimes, TrafficForecast};
use crate::validation::ValidationErrors;

/// The settings for a member with this bandwidth and throughput, as `key=value`. `load` returns the
/// genesis file with such settings above the user's.
pub fn fit_rounds<E: From<ValidationErrors>>(
    bits_per_s: f64,
    tokens_per_s: f64,
    load: impl Fn(&[String]) -> Result<Genesis, E>,
) -> Result<Vec<String>, E> {
    let steps = RoundTimes::new(&load(&[])?, bits_per_s, tokens_per_s)?.inner_steps();
    let mut settings = vec![format!("outer.inner_steps={steps}")];
    let genesis = load(&settings)?;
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
    let compute_s = times.compute_s(genesis);
    let sync_s = times.sync_s;
    let rounds = traffic.snapshot_rounds(bits_per_s, compute_s).max(federation.snapshot_rounds);
    let round_s = (compute_s + sync_s + times.host_s).ceil().min(MAX_ROUND_S);
    if sync_s > compute_s {
        tracing::warn!(
            "a round computes for {compute_s:.0} s, but synchronizes for {sync_s:.0} s, so \
             trainers will wait much of the time; use a larger train.batch_sequences, or a codec \
             with smaller updates (docs/SCALING.md)"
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
