//! Scripted faults and amendments. Every run checks all invariants too.

use neuroshard_protocol::{Amendment, Grant, LedgerEvent, MemberChange, Offence, Seat};

use super::adversary::{Cheat, Move, Strategy, back};
use super::scenario::{DAY, MemberSetup, Scenario, first_id};
use super::world::World;

/// Runs a scenario to its end, and intervenes after the first block that satisfies `is_due`.
fn run_with(
    scenario: Scenario,
    is_due: impl Fn(&World) -> bool,
    intervene: impl FnOnce(&mut World),
) -> World {
    let mut intervene = Some(intervene);
    let world = World::run_until(scenario, |world| {
        if let Some(intervene) = intervene.take_if(|_| is_due(world)) {
            intervene(world);
        }
        false
    });
    assert!(intervene.is_none());
    world
}

fn in_round(round: u64) -> impl Fn(&World) -> bool {
    move |world| world.ledger.open_round() >= round
}

/// Four members for six rounds, the last of which follows a strategy.
fn with_cheater(strategy: Strategy) -> Scenario {
    let mut scenario = Scenario { strategy, ..Scenario::new(4) };
    scenario.members[3].is_honest = false;
    scenario.rules.first_charter.total_batches /= 2;
    scenario
}

/// Three of five votes back an amendment. They are enough once a fourth member has left.
#[test]
fn a_departure_completes_a_tally() {
    let ending = Amendment { total_batches: Some(1), ..Amendment::default() };
    let world = run_with(Scenario::new(5), in_round(1), |world| {
        world.operators.authorized.insert(ending.id());
        for node in 0..3 {
            world.submit(first_id(node), back(&world.ledger, ending.clone(), true));
        }
        world.submit(first_id(4), back(&world.ledger, Amendment::removal(Seat(4)), true));
    });
    let removed = world.time_of(LedgerEvent::MemberRemoved { member: first_id(4) });
    assert_eq!(world.time_of(LedgerEvent::Finished), removed);
}

/// The quorum needs the faulty member, and no snapshot shows it the true state.
#[test]
fn a_member_replaces_a_receipt_with_a_wrong_state_after_a_halt() {
    let silences = vec![Move::Receipt, Move::Trainer];
    let scenario = with_cheater(Strategy { silences, abstains: true, ..Strategy::default() });
    let world = run_with(scenario, in_round(1), |world| {
        world.nodes[2].trainer.fault = Some(Cheat::OuterState);
        world.crash(1, DAY);
    });
    assert_eq!([world.coverage["chain halted"], world.coverage["honest receipt replaced"]], [1, 1]);
    assert!(world.truth.replays.values().all(|replay| replay.is_correct()));
    assert_eq!(world.ledger.convictions().recent(), []);
}

/// The first round's duration must not become the time for which nodes wait for a straggler.
#[test]
fn an_early_outage_is_not_waited_for_again() {
    let strategy =
        Strategy { cheats: vec![Cheat::NoBytes], cheat_rate: 1.0, ..Strategy::default() };
    let world = run_with(with_cheater(strategy), in_round(0), |world| {
        world.crash(1, 5 * DAY);
        world.crash(2, 5 * DAY);
    });
    assert!(world.time_of(LedgerEvent::RoundClosed { round: 0 }) > 5 * DAY);
    assert!(world.time_of(LedgerEvent::Finished) < 6 * DAY);
}

#[test]
fn a_new_key_gets_the_pay_of_the_old_one() {
    let world = run_with(Scenario::new(4), in_round(6), |world| {
        let change = MemberChange { key: Some(world.nodes[1].next_id), ..MemberChange::default() };
        world.approve(Amendment { members: [(Seat(1), change)].into(), ..Amendment::default() });
    });
    assert_ne!(world.nodes[1].id, first_id(1));
    assert!(world.truth.closed.iter().any(|closed| closed.update_from(&first_id(1)).is_some()));
    assert!(world.is_paid_in_full(1));
}

/// Every update of one member is corrupt until it has been slashed this often.
fn run_with_bit_flips(slashings: usize) -> World {
    let mut scenario = Scenario::new(4);
    scenario.rules.span_rounds = 1;
    World::run_until(scenario, |world| {
        let is_faulty = world.offences(3).len() < slashings;
        world.nodes[3].trainer.fault = is_faulty.then_some(Cheat::Training);
        false
    })
}

#[test]
fn an_author_is_reinstated_after_one_concession_and_removed_after_two() {
    let world = run_with_bit_flips(1);
    assert_eq!(world.offences(3), [Offence::Conceded]);
    assert_eq!(world.coverage["honest Reinstated"], 1);
    assert!(world.truth.closed.iter().rev().take(3).any(|it| it.updates.len() == 4));
    assert!(world.ledger.accounts().balance(&first_id(3)) > 0);

    let world = run_with_bit_flips(2);
    assert_eq!(world.offences(3), [Offence::Conceded; 2]);
    assert_eq!(world.ledger.members().len(), 3);
}

#[test]
fn an_invitee_that_goes_offline_stops_neither_rounds_nor_amendments() {
    let mut scenario = Scenario::new(1);
    let grant = Grant::TRAINER;
    scenario.members.push(MemberSetup { is_founder: false, grant, ..MemberSetup::founder(0, 1) });
    scenario.rules.first_charter.total_batches *= 3;
    let has_trained = |world: &World| world.counted(1) > 0;
    let world = run_with(scenario, has_trained, |world| {
        world.crash(1, 1000 * DAY);
        world.approve(Amendment { inner_steps: Some(3), ..Amendment::default() });
    });
    assert!(world.now < 1000 * DAY && !world.coverage.contains_key("chain halted"));
    assert_eq!(world.ledger.charter().inner_steps, 3);
}

#[test]
fn a_rollback_undoes_a_growth() {
    roll_back_after_a_growth(4);
}

#[test]
fn a_rollback_to_the_initial_state_undoes_a_growth() {
    roll_back_after_a_growth(0);
}

fn roll_back_after_a_growth(to: usize) {
    let mut scenario = Scenario::new(3);
    scenario.allow_growth();
    scenario.rules.snapshot_rounds = 2;
    scenario.rules.restore_points = 3;
    scenario.rules.growth.rounds = 5;
    scenario.policy.backs_growth = true;
    let has_grown = |world: &World| world.truth.closed.last().is_some_and(|it| it.plan.size == 1);
    let world = run_with(scenario, has_grown, |world| {
        world.approve(Amendment { rollback: Some(to as u64), ..Amendment::default() });
    });
    assert_eq!(world.coverage["rollbacks across a growth"], 1);
    let cancelled = *world.truth.cancelled.first().unwrap() as usize;
    assert_eq!(world.truth.closed[cancelled + 1].outer_state(), Some(world.truth.states[to]));
}

#[test]
fn a_finished_run_can_be_extended() {
    let mut scenario = Scenario::new(3);
    scenario.rules.first_charter.total_batches = 3 * 4 * 3;
    let world = run_with(
        scenario,
        |world| world.ledger.is_finished(),
        |world| world.approve(Amendment { total_batches: Some(6 * 4 * 3), ..Amendment::default() }),
    );
    assert_eq!(world.coverage["Finished"], 2);
    assert!((0..3).map(|node| world.counted(node)).sum::<usize>() >= 6 * 3);
    assert!((0..3).all(|node| world.is_paid_in_full(node)));
}
