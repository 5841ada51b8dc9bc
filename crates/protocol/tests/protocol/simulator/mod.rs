//! A deterministic simulator of a whole federation. Every node runs the real `Replica` (consensus,
//! mempool and ledger) and the real `Participant`, and exchanges signed messages.
//!
//! Time and sizes are virtual, so a 70B model on slow links with days in batch queues takes under a
//! second. A violated invariant is a panic that begins with its name.
//!
//! A `World` runs a scenario to its end, and a `Script` lets a test steer it step by step.
//! `Validators` has only the replicas, for tests of consensus.
//!
//! `cargo xtask simulate` runs many seeds, and checks that the search finds the bugs in
//! `planted/`.

mod adversary;
mod cases;
mod censorship;
mod chain;
mod checks;
mod conditions;
mod consensus;
mod crashes;
mod faults;
mod host;
mod inclusion;
mod invariants;
mod links;
mod members;
mod node;
mod proposer;
mod recordings;
mod recovery;
mod rollbacks;
mod routing;
mod scenario;
mod script;
mod steering;
mod sybils;
mod tactics;
mod trainer;
mod validators;
mod volunteers;
mod without_votes;
mod work;
mod world;

use std::collections::BTreeSet;
use std::fs;
use std::panic::catch_unwind;
use std::path::Path;
use std::sync::LazyLock;

use scenario::Scenario;
pub use scenario::default_rules;
use world::{Coverage, World};

use crate::sweep;

static IS_TRACING: LazyLock<bool> =
    LazyLock::new(|| std::env::var_os("NEUROSHARD_SIMULATOR_TRACE").is_some());

/// The events that a search must cover to be meaningful.
const EXPECTED: &str = "SpanAttested, DrawExpired, FraudProved, ProofRejected, OuterStateDiffers, \
    MemberJoined, KeyReplaced, ModelGrown, RolledBack, Released, chain halted, snapshot downloads, \
    blocks below quorum with nobody to wait for, hostile FalseTraining, hostile FalseUpdate, \
    hostile FalseChallenge, hostile TimedOut, hostile Conceded, hostile DoubleVote, \
    hostile Reinstated, hostile MemberLeft, honest Conceded, honest Reinstated, \
    fault: lost disk, fault: node crash, fault: preemption, fault: congestion, forwarded messages, \
    honest late updates, hostile late updates, late receipt replaced, \
    late spans challenged, volunteers seated: Absent, volunteers seated again, \
    honest volunteer updates, hostile volunteer updates, capped volunteer updates, \
    honest volunteer left, personal codes seated, runs with passed checks, \
    runs with failed checks, volunteers paid, coalition signed Host";
/// Further events that a long search must cover.
const EXPECTED_RARELY: &str = "honest TimedOut, honest MemberLeft, honest receipt replaced, \
    hostile receipt replaced, rollbacks across a growth, runs resumed after their end, \
    places withdrawn, late spans attested";
/// Cheap seeds that together cover [`EXPECTED`]. A change of the rules or of the simulator may need
/// others: `cargo xtask simulate seeds 1 SEED` prints what a seed covers.
const SAMPLE: [u64; 11] = [6, 29, 33, 59, 76, 79, 89, 92, 117, 242, 305];
/// A search gives up after this many violations.
const MAX_VIOLATIONS: u32 = 20;

#[test]
fn random_federations_keep_the_invariants() {
    let first = sweep::seed();
    let count = sweep::cases(2000, 2) as u64;
    let coverage = search(first..first + count);
    for (what, count) in coverage.iter() {
        println!("{count:>10} {what}");
    }
    if count >= 2000 {
        check_coverage(&coverage, EXPECTED);
        check_coverage(&coverage, EXPECTED_RARELY);
    }
}

#[test]
fn a_fixed_sample_reaches_verdicts_faults_and_waits() {
    check_coverage(&search(SAMPLE), EXPECTED);
}

#[test]
fn a_seed_reproduces_its_run() {
    let run = || World::run(Scenario::random(1));
    let first = run();
    let second = run();
    assert_eq!((first.ledger, first.events), (second.ledger, second.events));
}

/// `cargo xtask simulate planted` takes minutes, so only this runs with the tests.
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
    assert_eq!(Vec::from_iter(invariants), Vec::from_iter((1..=9).map(|n| format!("i{n}"))));
}

fn search(seeds: impl IntoIterator<Item = u64>) -> Coverage {
    let mut coverage = Coverage::new();
    let mut violations = 0;
    for (done, seed) in (1..).zip(seeds) {
        let scenario = Scenario::random(seed);
        if *IS_TRACING {
            println!("{scenario:?}");
        }
        match catch_unwind(|| World::run(scenario).coverage) {
            Ok(counts) => {
                for (what, n) in counts {
                    *coverage.entry(what).or_default() += n;
                }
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
    assert_eq!(violations, 0, "`cargo xtask simulate seeds 1 SEED` repeats a seed");
    coverage
}

fn check_coverage(coverage: &Coverage, expected: &str) {
    let is_missing = |what: &&str| coverage.get(*what).is_none_or(|count| *count == 0);
    let missing: Vec<_> = expected.split(", ").filter(is_missing).collect();
    assert!(missing.is_empty(), "the search never saw {missing:?}");
}
