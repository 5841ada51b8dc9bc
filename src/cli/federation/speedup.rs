//! The speedup that `federation create` predicts (docs/evidence/benchmarks.md).

use neuroshard_base::units::format_si;
use neuroshard_diloco::genesis::{ENOUGH_ROUNDS, Genesis, RoundTimes, SlowestMember};

use crate::cli::Failure;
use crate::cli::output::Stdout;

/// Prints how much sooner than one member alone the founders can expect to reach their loss.
pub fn print_expected(
    genesis: &Genesis,
    slowest: SlowestMember,
    times: &RoundTimes,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let inner_steps = genesis.outer.inner_steps;
    let (members, rounds) = match genesis.trainers() {
        1 => (4, genesis.planned_steps().div_ceil(inner_steps)),
        trainers => (trainers, genesis.rounds()),
    };
    let in_steps = speedup_in_steps(members, rounds, inner_steps);
    let training = times.utilization(genesis) / (1.0 + genesis.audit_overhead());
    let speedup = in_steps * training * MEASURED_SHARE;
    out.line(format_args!(
        "speedup     about {speedup:.1} on the clock over one member alone, with {members} equal \
         members (estimated from small models)"
    ))?;
    if speedup < 1.0 {
        out.line("            that is slower than training alone")?;
    }
    if times.utilization(genesis) < LINK_BOUND {
        out.line(format_args!(
            "            members would often wait for a link of {}; --mbit and --tokens-per-s \
             give your speeds",
            format_si(slowest.bits_per_s, "bit/s")
        ))?;
    } else if rounds < ENOUGH_ROUNDS / 2 {
        out.line("            a larger budget has more rounds, and gains more")?;
    }
    Ok(())
}

/// How many times as many steps one member needs alone, before audits.
fn speedup_in_steps(members: usize, rounds: u64, inner_steps: u64) -> f64 {
    let members = members.min(MEASURED[MEASURED.len() - 1].0);
    let index = MEASURED.iter().position(|(known, _)| *known >= members).unwrap_or(0).max(1);
    let (fewer, below) = MEASURED[index - 1];
    let (more, above) = MEASURED[index];
    let position = (members as f64 / fewer as f64).log(more as f64 / fewer as f64);
    let full = below * (above / below).powf(position);
    // Two rounds gain nothing, and each doubling up to `ENOUGH_ROUNDS` gains the same factor.
    let reached = (rounds.clamp(2, ENOUGH_ROUNDS) as f64 / 2.0).log(ENOUGH_ROUNDS as f64 / 2.0);
    let length = (inner_steps as f64 / MEASURED_ROUND_STEPS).max(1.0);
    (full * length.powf(LONG_ROUND_EXPONENT)).powf(reached)
}

/// Members, and their lowest speedup in steps over [`ENOUGH_ROUNDS`] rounds, before audits.
const MEASURED: [(usize, f64); 4] = [(2, 1.6), (4, 2.7), (16, 6.3), (64, 9.3)];
/// The round length of [`MEASURED`].
const MEASURED_ROUND_STEPS: f64 = 50.0;
/// In rounds of 200 steps, four members reached 2.3.
const LONG_ROUND_EXPONENT: f64 = -0.12;
/// What real members reached of the forecast, which leaves out their nodes' work, stragglers, and
/// the rounds that wait while two of them audit.
const MEASURED_SHARE: f64 = 0.7;
/// Below this utilization, the link matters more than the number of rounds.
const LINK_BOUND: f64 = 0.7;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_expected_speedup_passes_through_the_measurements() {
        for (members, speedup) in MEASURED {
            assert!((speedup_in_steps(members, ENOUGH_ROUNDS, 50) - speedup).abs() < 1e-9);
        }
        for (rounds, inner_steps, speedup) in [(8, 50, 1.4), (32, 50, 2.0), (1000, 200, 2.3)] {
            let found = speedup_in_steps(4, rounds, inner_steps);
            assert!((found - speedup).abs() < 0.05, "{found} in {rounds} rounds");
        }
        let with = |members| speedup_in_steps(members, 40, 10);
        assert!((2..64).all(|members| with(members) < with(members + 1)));
    }
}
