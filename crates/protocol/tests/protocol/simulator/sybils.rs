//! What it costs the honest members if an attacker has every place, and keys to spare.

use std::time::Duration;

use neuroshard_protocol::LedgerEvent;

use super::adversary::{Cheat, Move, Strategy};
use super::scenario::{HOUR, Scenario};
use super::tactics::Tactic;
use super::volunteers::{Applicant, Conduct};
use super::world::World;
use crate::sweep;

const INVITED: usize = 6;
const LINE: usize = 1000;

/// With the default span length, snapshot interval and audit rate of a genesis file.
fn without_places(rounds: u64) -> Scenario {
    let mut scenario = Scenario::new(INVITED);
    scenario.rules.max_rounds = Some(rounds);
    scenario.rules.span_rounds = 8;
    scenario.rules.snapshot_rounds = 6;
    scenario.rules.first_charter.total_batches = 1 << 40;
    scenario.rules.first_charter.audit_percent = 2;
    scenario
}

fn with_line(rounds: u64, conduct: Conduct, strategy: Strategy) -> Scenario {
    let mut scenario = Scenario { strategy, ..without_places(rounds) };
    scenario.members[0].grant.places = INVITED as u16 / 3;
    scenario.applicants = vec![Applicant { host: 0, conduct, speed: 1.0 }; LINE];
    scenario.policy.download_time = Duration::from_millis(HOUR / 2);
    scenario
}

fn honest_updates_per_hour(world: &World) -> f64 {
    let updates = world.truth.closed.iter().flat_map(|closed| &closed.updates);
    let honest = updates.filter(|update| world.is_honest(&update.member)).count();
    honest as f64 * HOUR as f64 / world.time_of(LedgerEvent::Finished) as f64
}

/// Prints the honest updates per hour, relative to a run without places.
#[test]
fn a_line_of_hostile_applicants_leaves_most_of_the_honest_work() {
    let rounds = sweep::cases(600, 24) as u64;
    let usual = honest_updates_per_hour(&World::run(without_places(rounds)));
    let announcing = Strategy { silences: vec![Move::Receipt], ..Strategy::default() };
    let playing =
        Strategy { cheats: vec![Cheat::Training], cheat_rate: 1.0, ..Strategy::default() };
    let stalling = Strategy { tactics: vec![Tactic::StallAsAuthor(0)], ..playing.clone() };
    println!("| volunteers | honest updates per hour | keys seated | slashed |");
    for (name, conduct, strategy, least) in [
        ("honest", Conduct::Honest, Strategy::default(), 1.1),
        ("absent", Conduct::Absent, Strategy::default(), 0.8),
        ("absent, but announced", Conduct::Hostile, announcing, 0.8),
        ("cheating and playing", Conduct::Hostile, playing, 0.8),
        ("cheating and stalling", Conduct::Hostile, stalling, 0.8),
    ] {
        let cheats = !strategy.cheats.is_empty();
        let world = World::run(with_line(rounds, conduct, strategy));
        let ratio = honest_updates_per_hour(&world) / usual;
        let seated = world.nodes.len() - INVITED;
        let slashed = world.ledger.convictions().recent().len();
        println!("| {name} | {ratio:.3} | {seated} | {slashed} |");
        assert!(ratio >= least, "{name}: {ratio}");
        assert_eq!(slashed > 0, cheats, "{name}");
        assert!(cheats || (seated == INVITED / 3) == (conduct == Conduct::Honest), "{name}");
        assert!(world.honest_members().all(|node| world.is_paid_in_full(node.index)), "{name}");
    }
}
