//! Fits the codec, rounds, spans and snapshots of a new federation to its slowest member.

use neuroshard_base::validation::ValidationErrors;

use super::round_times::SHORTEST_ROUND;
use super::{Genesis, RoundTimes, TrafficForecast};

/// The settings for a member with this bandwidth and throughput, as `key=value`. `load` returns the
/// genesis file with such settings above the user's.
pub fn fit_rounds<E: From<ValidationErrors>>(
    bits_per_s: f64,
    tokens_per_s: f64,
    load: impl Fn(&[String]) -> Result<Genesis, E>,
) -> Result<Vec<String>, E> {
    let times = |settings: &[String]| {
        Ok::<_, E>(RoundTimes::new(&load(settings)?, bits_per_s, tokens_per_s)?)
    };
    let mut settings = Vec::new();
    let default_times = times(&[])?;
    let mut steps = default_times.inner_steps();
    let one_bit = ["codec.kind=sign".to_owned()];
    let one_bit_times = times(&one_bit)?;
    // Where merging the outer step sets the length of a round, smaller updates hardly shorten it.
    let is_link_bound = one_bit_times.needed_steps() < 0.75 * default_times.needed_steps();
    if steps > MAX_DEFAULT_CODEC_STEPS && is_link_bound {
        settings.extend(one_bit);
        steps = one_bit_times.inner_steps();
    }
    let with_steps = |steps: u64| [&settings[..], &[format!("outer.inner_steps={steps}")]].concat();
    // Unless the length of the run is given, it has the same number of rounds for any H.
    if !load(&with_steps(steps)).is_ok_and(|genesis| genesis.rounds() >= MIN_ROUNDS) {
        let given = load(&[])?;
        let longest = given.rounds().saturating_mul(given.outer.inner_steps) / MIN_ROUNDS;
        let longest = steps.min(longest.max(SHORTEST_ROUND));
        // H must divide a given `train.steps`.
        steps = (1..=longest).rev().find(|it| load(&with_steps(*it)).is_ok()).unwrap_or(steps);
    }
    let mut settings = with_steps(steps);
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
    let traffic = TrafficForecast::new(genesis)?;
    let federation = &genesis.federation;
    let times = RoundTimes::new(genesis, bits_per_s, tokens_per_s)?;
    let compute_s = times.compute_s(genesis);
    let sync_s = times.sync_s;
    let rounds = traffic.snapshot_rounds(bits_per_s, compute_s).max(federation.snapshot_rounds);
    let round_s = (compute_s + sync_s + times.exposed_s).ceil().min(MAX_ROUND_S);
    if sync_s > compute_s {
        tracing::warn!(
            "a round computes for {compute_s:.0} s, but synchronizes for {sync_s:.0} s, so \
             trainers will wait much of the time; use a larger train.batch_sequences \
             (docs/internals/cost-model.md)"
        );
    }
    let span_steps = times.span_steps(genesis).max(federation.span_steps);
    Ok(vec![
        format!("federation.snapshot_rounds={rounds}"),
        format!("federation.slowest_round_s={round_s}"),
        format!("outer.overlap_steps={}", times.overlap_steps(genesis)),
        format!("federation.span_steps={span_steps}"),
    ])
}

/// Above this round length, halving it with one bit per weight gains more than the coarser updates
/// lose (docs/internals/measurements.md).
const MAX_DEFAULT_CODEC_STEPS: u64 = 50;
/// With fewer rounds, members learn too little from each other. Waiting for the link costs less.
pub const MIN_ROUNDS: u64 = 100;
/// Keeps absurd flags within the range of a TOML integer.
const MAX_ROUND_S: f64 = 1e9;
