//! The attacks that broke the first version of the protocol, and other named scenarios. Every run
//! checks all invariants too.

use neuroshard_protocol::{ByzantineFraction, LedgerEvent, Offence, Seat};

use super::adversary::{Cheat, Move, Serving, SpanChoice, Strategy};
use super::scenario::{BatchQueue, DAY, HOUR, MINUTE, MemberSetup, Millis, SECOND, Scenario};
use super::tactics::Tactic;
use super::volunteers::{Applicant, Conduct};
use super::world::World;
use crate::sweep;

const CHEATER: usize = 3;

/// Three honest members, and a cheater.
fn attack(strategy: Strategy) -> Scenario {
    let mut scenario = Scenario { strategy, ..Scenario::new(4) };
    scenario.members[CHEATER].is_honest = false;
    scenario
}

fn always(cheats: &[Cheat]) -> Strategy {
    Strategy { cheats: cheats.to_vec(), cheat_rate: 1.0, ..Strategy::default() }
}

impl World {
    pub fn offences(&self, node: usize) -> Vec<Offence> {
        let all = self.ledger.convictions().recent().iter();
        all.filter(|it| self.node_of[&it.member] == node).map(|it| it.offence).collect()
    }

    /// The rounds in which a node's update has counted.
    pub fn counted(&self, node: usize) -> usize {
        let updates = self.truth.closed.iter().flat_map(|closed| &closed.updates);
        updates.filter(|update| self.node_of[&update.member] == node).count()
    }

    /// What is in the accounts of a node's keys.
    fn balance(&self, node: usize) -> u64 {
        let own = self.ledger.accounts().iter().filter(|(key, _)| self.node_of[key] == node);
        own.map(|(_, account)| account.balance).sum()
    }

    /// Whether a node's accounts have the pay of one batch for each of its counted updates.
    pub fn is_paid_in_full(&self, node: usize) -> bool {
        self.balance(node) >= self.counted(node) as u64 * self.ledger.charter().economy.round_pay.0
    }

    fn is_removed(&self, node: usize) -> bool {
        self.ledger.members().get(Seat(node as u32)).is_none()
    }

    pub fn time_of(&self, event: LedgerEvent) -> Millis {
        self.events.iter().find(|(_, it)| *it == event).unwrap().0
    }
}

#[test]
fn false_findings_do_not_exclude_an_honest_auditor() {
    let habits = vec![Move::Challenge, Move::Attest];
    let mut scenario = attack(Strategy { habits, ..Strategy::default() });
    // The silence of a member without a trainer used to count as a finding.
    scenario.members[1].first_wait = Some(DAY);
    let world = World::run(scenario);
    assert!(world.offences(CHEATER).contains(&Offence::FalseChallenge));
    assert!(world.is_removed(CHEATER) && (0..3).all(|node| world.is_paid_in_full(node)));
}

#[test]
fn a_quarter_of_the_weight_cannot_move_the_model_while_two_trainers_are_queued() {
    let mut scenario = attack(Strategy { habits: vec![Move::Late], ..always(&[Cheat::Update]) });
    for member in &mut scenario.members[1..3] {
        member.first_wait = Some(DAY);
    }
    let world = World::run(scenario);
    assert!(world.time_of(LedgerEvent::RoundClosed { round: 0 }) > DAY);
    assert!(world.counted(CHEATER) > 0);
    let mut with_cheater =
        world.truth.closed.iter().filter(|it| it.update_from(&world.nodes[CHEATER].id).is_some());
    assert!(with_cheater.all(|closed| closed.updates.len() >= 3));
}

#[test]
fn a_member_that_computes_nothing_is_slashed_whatever_it_withholds() {
    for escapes in [vec![], vec![Move::Leave, Move::SetOwner]] {
        let serving = Serving::NoHistory;
        let world = World::run(attack(Strategy { serving, escapes, ..always(&[Cheat::Training]) }));
        assert_eq!(world.offences(CHEATER), [Offence::FalseTraining]);
        assert!(world.is_removed(CHEATER) && !world.is_paid_in_full(CHEATER));
    }
}

/// Two cheaters also challenge each other, and every honest span that they draw.
#[test]
fn no_tactic_saves_a_cheater_or_harms_an_honest_author() {
    for tactic in Tactic::all(1) {
        let mut scenario = Scenario::new(5);
        scenario.members[..3].fill(MemberSetup::founder(2, 2));
        for member in &mut scenario.members[3..] {
            member.is_honest = false;
        }
        scenario.rules.first_charter.total_batches /= 3;
        scenario.strategy = Strategy {
            tactics: vec![tactic],
            habits: vec![Move::Challenge],
            spans: SpanChoice::Short,
            ..always(&[Cheat::Training])
        };
        let world = World::run(scenario);
        assert!((3..5).all(|node| !world.offences(node).is_empty()), "{tactic:?}");
        assert!((0..3).all(|node| world.is_paid_in_full(node)), "{tactic:?}");
    }
}

#[test]
fn a_cheater_that_concedes_is_reinstated_once() {
    let tactics = vec![Tactic::Concede(0)];
    let mut scenario = attack(Strategy { tactics, ..always(&[Cheat::Training]) });
    scenario.rules.span_rounds = 2;
    let world = World::run(scenario);
    assert_eq!(world.offences(CHEATER), [Offence::Conceded; 2]);
    assert!(world.is_removed(CHEATER));
}

#[test]
fn a_trainer_that_queues_for_a_day_before_every_move_does_not_time_out() {
    let habits = vec![Move::Challenge];
    let mut scenario = attack(Strategy { habits, ..Strategy::default() });
    let idle_exit = Some(MINUTE);
    scenario.queue = Some(BatchQueue { mean_allocation: 8 * HOUR, mean_wait: DAY, idle_exit });
    scenario.rules.first_charter.byzantine_fraction = ByzantineFraction::ZERO;
    scenario.rules.audit_window_s = 3 * 86_400;
    let world = World::run(scenario);
    assert!(world.offences(CHEATER).contains(&Offence::FalseChallenge));
    assert!(!world.coverage.contains_key("honest TimedOut"));
}

#[test]
fn claimed_batches_neither_use_up_the_run_nor_amend_it() {
    let habits = vec![Move::Back];
    let mut scenario =
        attack(Strategy { claims_batches: true, habits, ..always(&[Cheat::Training]) });
    for member in &mut scenario.members {
        member.grant.shares = 64;
    }
    scenario.rules.first_charter.audit_percent = 0;
    let world = World::run(scenario);
    assert!(world.truth.closed[0].updates.iter().any(|update| update.receipt.batches == 64));
    assert_eq!(world.ledger.charter().number, 0);
    // Its claims count for at most twice an honest member's work.
    assert!(world.counted(0) >= 48 / 5, "{}", world.counted(0));
}

#[test]
fn every_update_counts_on_slow_links() {
    let mut scenario = Scenario::new(4);
    for member in &mut scenario.members {
        member.mbit = 2.0;
    }
    // A member that audits sits out some rounds.
    scenario.rules.first_charter.audit_percent = 0;
    // Three updates of 125 MB take 25 minutes, and a round is planned to compute three times that.
    scenario.compute_time = 75 * MINUTE;
    scenario.rules.round_ms = 100 * MINUTE;
    let world = World::run(scenario);
    assert_eq!([0, 1, 2, 3].map(|node| world.counted(node)), [12; 4]);
}

#[test]
fn receipts_without_updates_neither_halt_training_nor_cut_off_a_slow_member() {
    let run = |strategy| {
        let mut scenario = attack(strategy);
        scenario.members[1].speed = 0.5;
        World::run(scenario)
    };
    let silences = vec![Move::Receipt, Move::Trainer];
    let absent = run(Strategy { silences, ..Strategy::default() });
    let cheats = always(&[Cheat::NoBytes, Cheat::Garbage, Cheat::OthersBlob]);
    let trickle = Strategy { serving: Serving::Trickle, ..Strategy::default() };
    for strategy in [cheats, trickle] {
        let world = run(Strategy { habits: vec![Move::Late, Move::Held], ..strategy });
        assert_eq!(world.counted(1), world.truth.closed.len());
        let [time, usual] = [&world, &absent].map(|it| it.time_of(LedgerEvent::Finished));
        assert!(time < 2 * usual, "{time} ms instead of {usual}");
    }
}

#[test]
fn a_late_challenge_costs_the_challenger_and_burns_no_pay() {
    let habits = vec![Move::LateChallenge];
    let silences = vec![Move::Attest];
    let mut scenario = attack(Strategy { habits, silences, ..Strategy::default() });
    // The challenge comes long after the other nodes have deleted the span's history.
    scenario.rules.audit_window_s = 3 * 3600;
    let world = World::run(scenario);
    assert!(world.offences(CHEATER).contains(&Offence::FalseChallenge));
    assert!((0..3).all(|node| world.is_paid_in_full(node)));
}

#[test]
fn audits_end_on_slow_links_without_a_transfer_of_state() {
    let mut scenario = attack(always(&[Cheat::Update]));
    // An update of 7B parameters at 0.145 bits takes 100 s, and an outer state twelve hours.
    scenario.parameters = 7_000_000_000;
    scenario.rules.max_update_bytes = 127_000_000;
    for member in &mut scenario.members {
        member.mbit = 10.0;
    }
    let world = World::run(scenario);
    assert_eq!(world.offences(CHEATER), [Offence::FalseUpdate]);
    assert_eq!(world.links.transferred_snapshots, 0);
}

#[test]
fn a_slow_disk_costs_an_honest_member_no_pay() {
    let mut scenario = Scenario::new(4);
    // One pass over the outer state takes more than two rounds.
    scenario.members[3].disk_speed = 5.0;
    let world = World::run(scenario);
    assert_eq!(world.ledger.convictions().recent(), []);
    assert!(world.counted(3) > 0);
    assert!(world.is_paid_in_full(3));
}

#[test]
fn queued_jobs_use_up_no_rounds() {
    let mut scenario = Scenario::new(4);
    for member in &mut scenario.members {
        member.first_wait = Some(3 * DAY);
    }
    scenario.rules.first_charter.audit_percent = 0;
    let world = World::run(scenario);
    assert_eq!(world.truth.closed[0].plan.schedule.batches_before, 0);
    assert!(world.time_of(LedgerEvent::RoundClosed { round: 0 }) > 3 * DAY);
    assert_eq!((0..4).map(|node| world.counted(node)).sum::<usize>(), 4 * 12);
}

#[test]
fn a_private_member_is_neither_audited_nor_paid() {
    let mut scenario = attack(Strategy { habits: vec![Move::Draw], ..Strategy::default() });
    scenario.members[0].grant.is_private = true;
    scenario.rules.first_charter.total_batches /= 2;
    let world = World::run(scenario);
    assert!(world.counted(0) > 0 && world.coverage["SpanDrawn"] > 0);
    for (_, event) in &world.events {
        if let LedgerEvent::SpanDrawn { span, .. } | LedgerEvent::SpanSettled { span } = event {
            assert_ne!(span.author, world.nodes[0].id);
        }
    }
}

#[test]
fn rounds_wait_when_the_history_is_at_its_bound() {
    let mut scenario = Scenario::new(1);
    // The first span keeps all history until its draw window has ended.
    let rules = &mut scenario.rules;
    rules.draw_window_s = 3 * 86_400;
    rules.span_rounds = 16;
    rules.snapshot_rounds = 4;
    rules.first_charter.total_batches = 4 * (rules.max_history() + 10);
    assert!(World::run(scenario).coverage["history full"] > 0);
}

/// Prints the table in docs/evidence/benchmarks.md.
#[test]
fn members_in_batch_queues_finish_the_budget() {
    let rounds = sweep::cases(100, 8) as u64;
    let seeds = rounds.div_ceil(20);
    println!("| f | idle exit | days | jobs | allocated hours | counted | audits |");
    for (name, fraction) in [("0", ByzantineFraction::ZERO), ("1/3", ByzantineFraction::THIRD)] {
        for idle_exit in [None, Some(30 * MINUTE)] {
            let mut time = 0;
            let mut jobs = 0;
            let mut allocated = 0;
            let mut counted = 0;
            let mut audits = 0;
            for seed in 0..seeds {
                let queue =
                    BatchQueue { mean_allocation: 4 * HOUR, mean_wait: 6 * HOUR, idle_exit };
                let mut scenario = Scenario { seed, queue: Some(queue), ..Scenario::new(4) };
                let rules = &mut scenario.rules;
                rules.first_charter.byzantine_fraction = fraction;
                rules.first_charter.audit_percent = 2;
                rules.first_charter.total_batches = 4 * 4 * rounds;
                rules.snapshot_rounds = 16;
                let world = World::run(scenario);
                let updates: usize = (0..4).map(|node| world.counted(node)).sum();
                assert!(updates as u64 >= 4 * rounds);
                time += world.time_of(LedgerEvent::Finished);
                counted += updates as u64 * world.scenario.compute_time;
                for usage in &world.usage {
                    jobs += usage.jobs;
                    allocated += usage.allocated;
                    audits += usage.auditing;
                }
            }
            let percent = |part: Millis| 100.0 * part as f64 / allocated as f64;
            println!(
                "| {name} | {} | {:.1} | {} | {} | {:.0}% | {:.1}% |",
                if idle_exit.is_some() { "30 min" } else { "none" },
                (time / seeds) as f64 / DAY as f64,
                jobs / seeds,
                allocated / seeds / HOUR,
                percent(counted),
                percent(audits)
            );
        }
    }
}

#[test]
fn a_slow_volunteer_counts_late_in_every_other_round_and_keeps_its_place() {
    let mut scenario = Scenario::new(4);
    scenario.members[0].grant.places = 1;
    scenario.applicants = vec![Applicant { speed: 0.6, ..Applicant::public(Conduct::Honest) }];
    scenario.rules.first_charter.audit_percent = 0;
    scenario.rules.first_charter.total_batches = 4 * 4 * 21;
    let world = World::run(scenario);
    assert_eq!((world.counted(4), world.coverage["honest late updates"]), (10, 10));
    assert!(!world.is_removed(4));
}

#[test]
fn a_volunteers_messages_hardly_add_to_its_steps_beside_many_members() {
    const ROUNDS: usize = 10;
    // Of a model with 3.4 million parameters.
    const STEP_BYTES: usize = 1_780_000;
    let [few, many] = [(2, 2), (12, 13)].map(|(invited, places)| {
        let mut scenario = Scenario { compute_time: 20 * SECOND, ..Scenario::fast(invited, 0) };
        scenario.members[0].grant.places = places;
        scenario.applicants = vec![Applicant::public(Conduct::Honest); places.into()];
        scenario.rules.max_members = 32;
        scenario.rules.flags.has_explicit_fraction = true;
        let charter = &mut scenario.rules.first_charter;
        charter.byzantine_fraction = ByzantineFraction::THIRD;
        charter.audit_percent = 0;
        charter.total_batches = charter.inner_steps * (invited * (ROUNDS + 1)) as u64;
        let world = World::run(scenario);
        let counted = world.counted(invited);
        let bytes = world.chain.received_bytes[&invited] / (world.truth.closed.len() - 1);
        let of_validator = world.chain.received_bytes[&1] / world.truth.closed.len();
        println!("{invited} invited: {bytes} bytes per round; {of_validator} for a validator");
        assert!(counted > 0, "the volunteer has not trained");
        STEP_BYTES + bytes
    });
    assert!(10 * many < 11 * few, "{few} and {many} bytes");
}
