//! I8 as numbers: a thousand hostile keys apply with a public code, and take every place.

use std::collections::BTreeMap;
use std::time::Duration;

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::participant::{CheckResult, Checks};
use neuroshard_protocol::{ByzantineFraction, CodeKind, LedgerEvent, Seat};

use super::adversary::{Cheat, Move, Strategy};
use super::scenario::{HOUR, Scenario};
use super::volunteers::{Applicant, Conduct};
use super::work::digest;
use super::world::World;
use crate::sweep;

/// The worst case: every round needs all three, so it also waits for the host's checks.
const INVITED: usize = 3;
const PLACES: u16 = 3;
const KEYS: usize = 1000;
/// The round in which an applicant with a personal code arrives.
const ARRIVAL: u64 = 10;
/// The secret seeds over which a key's pay is averaged.
const SEEDS: u64 = 100;

/// With the default span length, snapshot interval and audit rate of a genesis file.
fn without_places(rounds: u64) -> Scenario {
    let mut scenario = Scenario::new(INVITED);
    // On a slower link, a host's steps reach its volunteers too late for most rounds.
    for member in &mut scenario.members {
        member.mbit = 1000.0;
    }
    scenario.rules.max_rounds = Some(rounds);
    scenario.rules.span_rounds = 8;
    scenario.rules.snapshot_rounds = 6;
    let charter = &mut scenario.rules.first_charter;
    charter.byzantine_fraction = ByzantineFraction::THIRD;
    charter.total_batches = 1 << 40;
    charter.audit_percent = 2;
    scenario
}

fn with_line(rounds: u64, conduct: Conduct, strategy: Strategy) -> Scenario {
    let mut scenario = Scenario { strategy, ..without_places(rounds) };
    scenario.members[0].grant.places = PLACES;
    scenario.applicants = vec![Applicant::public(conduct); KEYS];
    let friend = Applicant::public(Conduct::Honest);
    scenario.applicants.push(Applicant {
        code: CodeKind::Personal,
        first_round: ARRIVAL,
        ..friend
    });
    scenario.policy.download_time = Duration::from_millis(HOUR / 2);
    scenario
}

fn invited_updates_per_hour(world: &World) -> f64 {
    let updates = world.truth.closed.iter().flat_map(|closed| &closed.updates);
    let invited = updates.filter(|update| update.place.is_none()).count();
    invited as f64 * HOUR as f64 / world.time_of(LedgerEvent::Finished) as f64
}

/// The rounds that have closed between the arrival of the personal code and its seating.
fn personal_wait(world: &World) -> u64 {
    let friend = world.line[KEYS].application.applicant();
    let is_seating =
        |event: &_| matches!(event, LedgerEvent::MemberJoined { member, .. } if *member == friend);
    let earlier = world.events.iter().take_while(|(_, event)| !is_seating(event));
    let closed = earlier.filter(|(_, event)| matches!(event, LedgerEvent::RoundClosed { .. }));
    closed.count() as u64 - ARRIVAL
}

/// The host's policy under other secret seeds, for the updates of one run. One run has too few
/// checks to show an expectation.
#[derive(Default)]
struct OtherSeeds {
    checks: Vec<Checks>,
    round: u64,
}

impl OtherSeeds {
    /// Follows the host's node. A check ends at once, and the next begins after eight rounds.
    fn follow(&mut self, world: &World) {
        let host = &world.nodes[0];
        let ledger = &host.ledger;
        if self.checks.is_empty() {
            self.checks = vec![Checks::new(ledger); SEEDS as usize];
        }
        let rounds = ledger.open_round() - std::mem::replace(&mut self.round, ledger.open_round());
        if rounds == 0 && !ledger.is_finished() {
            return;
        }
        let own = ledger.members().get(Seat(0)).unwrap();
        for (seed, checks) in self.checks.iter_mut().enumerate() {
            checks.pass_time(Duration::from_secs(rounds));
            checks.observe(&digest(&seed), ledger, own, &host.inventory.snapshots);
            if let Some(order) = checks.order(ledger, own, &host.orders) {
                let outcome = world.truth.check(&order);
                let time = Duration::from_secs(1);
                checks.conclude(&CheckResult { span: order.span, end: order.end, outcome, time });
            }
        }
    }

    /// Checks each public key's mean pay. Returns the sums of these means, of the pay for correct
    /// updates, and of the pay for all updates.
    fn check_pay(&self, world: &World) -> [f64; 3] {
        let mut earned = BTreeMap::<PeerId, f64>::new();
        let mut all = 0.0;
        for closed in &world.truth.closed {
            for update in closed.updates.iter().filter(|it| it.code == Some(CodeKind::Public)) {
                let is_correct = world.truth.is_correct(closed.plan.round, update);
                *earned.entry(update.member).or_default() +=
                    update.pay.0 as f64 * f64::from(is_correct);
                all += update.pay.0 as f64;
            }
        }
        let mut expected = 0.0;
        for (key, earned) in &earned {
            let won = self.checks.iter().map(|checks| {
                let record = checks.records().find(|(other, _)| *other == key);
                record.map_or(0.0, |(_, record)| record.owed.0 as f64)
            });
            let mean = won.clone().sum::<f64>() / SEEDS as f64;
            let variance = won.map(|it| (it - mean).powi(2)).sum::<f64>() / SEEDS as f64;
            let margin = if *earned > 0.0 { 4.0 * (variance / SEEDS as f64).sqrt() } else { 0.0 };
            assert!(mean <= earned + margin, "{key} expects {mean} for work worth {earned}");
            expected += mean;
        }
        [expected, earned.values().sum(), all]
    }
}

fn strategies() -> Vec<(&'static str, Conduct, Strategy)> {
    let none = Strategy::default;
    let cheating = |cheat| Strategy { cheats: vec![cheat], cheat_rate: 1.0, ..none() };
    let junk = cheating(Cheat::Training);
    let silent = Strategy { silences: vec![Move::Receipt], ..none() };
    vec![
        ("honest", Conduct::Honest, none()),
        ("absent", Conduct::Absent, none()),
        ("announce, and publish nothing", Conduct::Hostile, silent.clone()),
        ("withhold their updates' bytes", Conduct::Hostile, cheating(Cheat::NoBytes)),
        ("junk", Conduct::Hostile, junk.clone()),
        ("late junk", Conduct::Hostile, Strategy { habits: vec![Move::LateReceipt], ..silent }),
        (
            "junk, leave and apply again",
            Conduct::Hostile,
            Strategy { leaving: 0.02, ..junk.clone() },
        ),
        ("honest for 7 rounds, then junk", Conduct::Hostile, Strategy { honest_rounds: 7, ..junk }),
    ]
}

/// Prints a table with a row for each attack.
#[test]
fn a_thousand_hostile_keys_neither_slow_the_run_much_nor_earn_nor_keep_a_friend_out() {
    let rounds = sweep::cases(200, 26) as u64;
    let usual = invited_updates_per_hour(&World::run(without_places(rounds)));
    println!(
        "| keys | invited updates per hour | keys seated | places used | \
         personal wait | correct | expected pay |"
    );
    for (name, conduct, strategy) in strategies() {
        let mut other_seeds = OtherSeeds::default();
        let world = World::run_until(with_line(rounds, conduct, strategy), |world| {
            other_seeds.follow(world);
            false
        });
        let ratio = invited_updates_per_hour(&world) / usual;
        let seated = world.nodes.len() - INVITED - 1;
        let updates = world.ledger.volunteer_totals().updates;
        let used = 100.0 * updates as f64 / (u64::from(PLACES) * rounds) as f64;
        let wait = personal_wait(&world);
        let [expected, correct, all] = other_seeds.check_pay(&world);
        let [expected, correct] = [expected, correct].map(|pay| 100.0 * pay.abs() / all.max(1.0));
        println!(
            "| {name} | {:.0}% | {seated} | {used:.0}% | {wait} | {correct:.0}% | {expected:.0}% |",
            100.0 * ratio
        );
        assert!(ratio >= 0.65 && wait <= 3, "{name}");
        match conduct {
            Conduct::Honest => assert!(expected > 99.0 && used > 85.0, "{expected}%, {used}%"),
            _ => assert!(correct < 95.0, "{name}: the keys have not cheated"),
        }
        let counts = world.nodes[0].checking.checks.as_ref().unwrap().counts();
        assert_eq!(counts.void, 0, "{name}: the host lacks the history for a check");
        assert!((1..INVITED).all(|member| world.is_paid_in_full(member)), "{name}");
    }
}
