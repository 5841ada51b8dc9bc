//! A deterministic simulator of a whole federation, around the real `Ledger` and `Participant`.
//!
//! Time and sizes are virtual, so a 70B model on slow links with days in batch queues takes
//! milliseconds. Consensus is a sequencer that the coalition controls, within a bounded delay; it
//! has simulation tests of its own. A violated invariant is a panic that begins with its name.
//!
//! `scripts/simulate-protocol.sh` runs many seeds, and checks that the search finds the bugs in
//! `planted/`.

mod adversary;
mod cases;
mod invariants;
mod links;
mod node;
mod scenario;
mod steering;
mod tactics;
mod trainer;
mod work;
mod world;

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::panic::catch_unwind;
use std::path::Path;
use std::sync::LazyLock;

use crate::sweep;
use scenario::Scenario;
use world::{Coverage, World};

static IS_TRACING: LazyLock<bool> =
    LazyLock::new(|| std::env::var_os("NEUROSHARD_SIMULATOR_TRACE").is_some());

/// What a search must have seen, or it has checked little.
const EXPECTED: &str = "attestations, expired draws, chain halted, departures, \
    growths, snapshot downloads, wrong outer states, blocks below quorum with nobody to wait for, \
    convicted: FalseTraining, convicted: FalseUpdate, convicted: FalseChallenge, \
    convicted: AbandonedDraw, fault: lost disk, fault: node crash, fault: preemption, \
    standing: Invited, standing: Newcomer, amendments, rollbacks, Author defaults, \
    Challenger defaults";
/// What a long search must have seen too.
const EXPECTED_RARELY: &str = "reinstatements, convicted: WrongState, \
    convicted: DoubleVote, fault: replaced key, fault: honest member leaves, stake vested, \
    newcomers promoted";
/// A search gives up after this many violations.
const MAX_VIOLATIONS: u32 = 20;

#[test]
fn random_federations_keep_the_invariants() {
    let (first, count) = (sweep::seed(), sweep::cases(2000, 30) as u64);
    let coverage = search(first..first + count);
    coverage.iter().for_each(|(what, count)| println!("{count:>10} {what}"));
    if count >= 2000 {
        check_coverage(&coverage, EXPECTED);
        check_coverage(&coverage, EXPECTED_RARELY);
    }
}

#[test]
fn a_fixed_sample_reaches_verdicts_faults_and_waits() {
    check_coverage(&search(0..60), EXPECTED);
}

/// A member leaves in the block that has the others' ticks, which are then a quorum.
#[test]
fn a_departure_completes_a_tally_without_another_block() {
    search(11_650..11_651);
}

/// A node that runs ahead of a halted chain must still be able to name its older states.
#[test]
fn a_wrong_state_is_found_out_after_a_halt() {
    search(18_626..18_627);
}

/// An outage in the first round inflates every member's first measured time at once.
#[test]
fn an_early_outage_does_not_compound_the_wait_for_stragglers() {
    search(23_181..23_182);
    search(24_820..24_821);
}

/// Members that replace their keys publish twice in a round, and both updates are fetched.
#[test]
fn pay_is_reduced_only_by_the_updates_that_were_published() {
    search(34_509..34_510);
}

/// An author is suspended and reinstated within one round, whose quorum needs its update.
#[test]
fn a_reinstated_author_continues_its_span() {
    search(86_413_229..86_413_230);
}

#[test]
fn a_seed_repeats_its_run() {
    let run = || World::run(Scenario::random(1));
    let (first, second) = (run(), run());
    assert_eq!((first.ledger, first.events), (second.ledger, second.events));
}

/// The script takes minutes, so it does not run with the tests. This keeps its patches current.
#[test]
fn every_invariant_has_a_planted_bug_that_still_applies() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut invariants = BTreeSet::new();
    for entry in fs::read_dir(root.join("tests/protocol/simulator/planted")).unwrap() {
        let path = entry.unwrap().path();
        let patch = fs::read_to_string(&path).unwrap();
        let file = patch.lines().find_map(|line| line.strip_prefix("+++ b/")).unwrap();
        let source = fs::read_to_string(root.join("../..").join(file)).unwrap();
        for hunk in patch.split("\n@@").skip(1) {
            let old = hunk.lines().skip(1).filter_map(|line| line.strip_prefix([' ', '-']));
            let old = old.collect::<Vec<_>>().join("\n");
            assert_eq!(source.matches(&old).count(), 1, "update {} for {file}", path.display());
        }
        invariants.insert(path.file_name().unwrap().to_str().unwrap()[..2].to_owned());
    }
    assert_eq!(Vec::from_iter(invariants), ["i1", "i2", "i3", "i4", "i5", "i6"]);
}

fn search(seeds: Range<u64>) -> Coverage {
    let (mut coverage, mut violations) = (Coverage::new(), 0);
    for (done, seed) in (1..).zip(seeds) {
        let scenario = Scenario::random(seed);
        if *IS_TRACING {
            println!("{scenario:?}");
        }
        match catch_unwind(|| World::run(scenario).coverage) {
            Ok(counts) => {
                counts.into_iter().for_each(|(what, n)| *coverage.entry(what).or_default() += n);
            }
            Err(panic) => {
                println!("seed {seed}: {}", panic.downcast_ref::<String>().map_or("", |it| it));
                violations += 1;
            }
        }
        if done % 1000 == 0 {
            println!("{done} seeds, {violations} violations");
        }
        if violations == MAX_VIOLATIONS {
            break;
        }
    }
    assert_eq!(violations, 0, "`scripts/simulate-protocol.sh seeds 1 SEED` repeats a seed");
    coverage
}

fn check_coverage(coverage: &Coverage, expected: &str) {
    let is_missing = |what: &&str| coverage.get(*what).is_none_or(|count| *count == 0);
    let missing: Vec<_> = expected.split(", ").filter(is_missing).collect();
    assert!(missing.is_empty(), "the search never saw {missing:?}");
}
