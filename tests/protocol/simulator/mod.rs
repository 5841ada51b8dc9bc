//! A deterministic simulator of a whole federation, around the real `Ledger` and `Participant`.
//!
//! Time and sizes are virtual, so a 70B model on slow links with days in batch queues takes
//! milliseconds. Consensus is a sequencer that the coalition controls, within a bounded delay; it
//! has simulation tests of its own. A violated invariant is a panic that begins with its name.
//!
//! `scripts/simulate-protocol.sh` runs many seeds, and checks that the search finds the bugs in
//! `planted/`.

mod adversary;
mod invariants;
mod links;
mod node;
mod scenario;
mod trainer;
mod work;
mod world;

use std::panic::catch_unwind;
use std::sync::LazyLock;

use crate::sweep;
use scenario::Scenario;
use world::{Coverage, World};

static IS_TRACING: LazyLock<bool> =
    LazyLock::new(|| std::env::var_os("NEUROSHARD_SIMULATOR_TRACE").is_some());

#[test]
fn random_federations_keep_the_invariants() {
    let (first, count) = (sweep::seed(), sweep::cases(2000, 60) as u64);
    let (mut coverage, mut violations) = (Coverage::new(), 0);
    for seed in first..first + count {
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
    }
    coverage.iter().for_each(|(what, count)| println!("{count:>10} {what}"));
    assert_eq!(violations, 0);
}
