//! The defaults of a federation's rounds, spans and snapshots (docs/internals/cost-model.md,
//! section 4).
//!
//! Nothing adjusts them when members join, so they are meant for at least four.

use neuroshard_diloco::codec::CodecKind;
use neuroshard_diloco::genesis::{
    ENOUGH_ROUNDS, FederationConfig, Genesis, RoundTimes, SHORTEST_ROUND, SlowestMember,
};
use neuroshard_diloco::{codec, outer};
use neuroshard_train::defaults::{Choice, Choices};

use crate::config::defaults::RunLength;

/// Completes the rounds of `genesis`, whose model and batch are final. Validation reports what
/// makes that impossible.
pub(super) fn derive_rounds(
    genesis: &mut Genesis,
    slowest: SlowestMember,
    length: RunLength,
    choices: &mut Choices,
) {
    if let Some(codec) = codec(genesis, slowest) {
        choices.apply("codec.kind", &mut genesis.codec.kind, codec);
    }
    let Some(times) = round_times(genesis, genesis.codec.kind, slowest) else { return };
    let steps = inner_steps(genesis, &times, slowest, length);
    choices.apply("outer.inner_steps", &mut genesis.outer.inner_steps, steps);
    let overlap = overlap_steps(genesis, &times, slowest);
    choices.apply("outer.overlap_steps", &mut genesis.outer.overlap_steps, overlap);
    let span = span_steps(genesis, &times, length);
    choices.apply("federation.span_steps", &mut genesis.federation.span_steps, span);
    let rounds = times.snapshot_rounds(genesis).max(FederationConfig::default().snapshot_rounds);
    let rounds = Choice::new(rounds, "A new member can download a snapshot in that time.");
    choices.apply("federation.snapshot_rounds", &mut genesis.federation.snapshot_rounds, rounds);
    // Nodes wait for stragglers by this number, so it must not be a guess.
    if slowest.tokens_per_s.is_some() {
        let seconds = times.compute_s(genesis) + times.sync_s + times.exposed_s;
        let seconds = Some(seconds.ceil().min(MAX_ROUND_S) as u64);
        let seconds = Choice::new(seconds, "It is the forecast without any overlap.");
        let setting = &mut genesis.federation.slowest_round_s;
        choices.apply("federation.slowest_round_s", setting, seconds);
    }
}

/// The times with this codec, unless a setting is invalid.
fn round_times(genesis: &Genesis, kind: CodecKind, slowest: SlowestMember) -> Option<RoundTimes> {
    let mut genesis = genesis.clone();
    genesis.codec.kind = kind;
    // A given overlap may not fit into the rounds yet.
    genesis.outer.overlap_steps = 0;
    RoundTimes::new(&genesis, slowest).ok()
}

/// One bit per weight, if the link would otherwise need long rounds. No amendment can change the
/// codec, so that takes a known throughput.
fn codec(genesis: &Genesis, slowest: SlowestMember) -> Option<Choice<CodecKind>> {
    slowest.tokens_per_s?;
    let times = |kind| round_times(genesis, kind, slowest);
    let usual = times(codec::Config::default().kind)?;
    // Where merging the outer step sets the length of a round, smaller updates hardly shorten it.
    let is_link_bound = times(CodecKind::Sign)?.needed_steps() < 0.75 * usual.needed_steps();
    let choice = Choice::new(CodecKind::Sign, "Larger updates would need long rounds.");
    (is_link_bound && usual.inner_steps() > MAX_DEFAULT_CODEC_STEPS).then_some(choice)
}

/// Rounds that are long enough for the link, unless the run would have too few of them.
fn inner_steps(
    genesis: &Genesis,
    times: &RoundTimes,
    slowest: SlowestMember,
    length: RunLength,
) -> Choice<u64> {
    let usual = outer::Config::default().inner_steps;
    let mut steps = times.inner_steps();
    // Members may be much faster than assumed, so rounds are only short if the run needs more.
    if slowest.tokens_per_s.is_none() {
        steps = steps.max(usual.min(member_steps(genesis, length, usual) / ENOUGH_ROUNDS));
    }
    steps = steps.min((member_steps(genesis, length, steps) / FEWEST_ROUNDS).max(SHORTEST_ROUND));
    steps = steps.max(genesis.outer.overlap_steps.saturating_mul(2));
    if let RunLength::Exactly(total) = length {
        let mut near = (0..=steps.min(MAX_SHORTENING) / 2).map(|less| steps - less);
        steps = near.find(|steps| total.is_multiple_of(*steps)).unwrap_or(steps);
    }
    Choice::new(steps, "Shorter rounds would wait for the link, and fewer would learn less.")
}

/// Enough steps to hide the synchronization. They cost loss, so a guess gets at most a fifth of a
/// round.
fn overlap_steps(genesis: &Genesis, times: &RoundTimes, slowest: SlowestMember) -> Choice<u64> {
    let mut steps = times.overlap_steps(genesis);
    if slowest.tokens_per_s.is_none() {
        steps = steps.min(genesis.outer.inner_steps / 5);
    }
    Choice::new(steps, "Members train on while their updates travel.")
}

/// Spans whose ends cost little, unless the run would have too few of them.
fn span_steps(genesis: &Genesis, times: &RoundTimes, length: RunLength) -> Choice<u64> {
    let usual = times.span_steps(genesis).max(FederationConfig::default().span_steps);
    let steps = member_steps(genesis, length, genesis.outer.inner_steps);
    let longest = (steps / MIN_SPANS).max(SHORTEST_SPAN);
    if longest < usual {
        Choice::new(longest, "With longer spans, most audits would begin after the training.")
    } else {
        Choice::new(usual, "Every span restarts the optimizer, and ends with a wait.")
    }
}

/// The inner steps of each member, in rounds of `inner_steps`, if the run has at least four.
fn member_steps(genesis: &Genesis, length: RunLength, inner_steps: u64) -> u64 {
    let mut genesis = genesis.clone();
    genesis.train.steps = match length {
        RunLength::Exactly(steps) | RunLength::AtLeast(steps) => steps,
        RunLength::Rounds(rounds) => rounds.saturating_mul(inner_steps),
    };
    genesis.planned_steps()
}

/// Above this round length, halving it with one bit per weight gains more than the coarser updates
/// lose (docs/evidence/benchmarks.md).
const MAX_DEFAULT_CODEC_STEPS: u64 = 50;
/// With fewer rounds, members learn too little from each other. Waiting for the link costs less.
const FEWEST_ROUNDS: u64 = 32;
/// A member replays a span between two of its own, so those of the last two are left for after the
/// run. With this many, even three replays take only a quarter of the training time.
const MIN_SPANS: u64 = 12;
/// The optimizer needs some dozen steps to recover from a restart.
const SHORTEST_SPAN: u64 = 50;
/// Bounds the search for a divisor of `train.steps`.
const MAX_SHORTENING: u64 = 1000;
/// Keeps absurd flags within the range of a TOML integer.
const MAX_ROUND_S: f64 = 1e9;
