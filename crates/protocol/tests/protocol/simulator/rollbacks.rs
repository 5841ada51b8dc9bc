//! The rollbacks that nodes back by themselves. Every run checks I9 and all other invariants too.

use neuroshard_protocol::{Action, Amendment, LedgerEvent, Offence, Payload, Seat};

use super::adversary::{Cheat, Move, Strategy, back};
use super::scenario::{MINUTE, SECOND, Scenario, first_id};
use super::tactics::Tactic;
use super::world::World;

const CHEATER: usize = 3;
/// Of four members with four steps each.
const ROUND_BATCHES: u64 = 16;

/// Four members with a budget of `rounds`, in spans of two rounds. The last is hostile.
fn scenario(rounds: u64, strategy: Strategy) -> Scenario {
    let mut scenario = Scenario { strategy, ..Scenario::new(4) };
    scenario.members[CHEATER].is_honest = false;
    scenario.rules.first_charter.total_batches = rounds * ROUND_BATCHES;
    scenario.rules.span_rounds = 2;
    scenario.rules.snapshot_rounds = 2;
    scenario.rules.flags.keeps_model_history = true;
    scenario
}

/// Runs until `end` is open. From round `first` on, the hostile member's updates are false.
fn run(scenario: Scenario, first: u64, end: u64, mut steer: impl FnMut(&mut World)) -> World {
    World::run_until(scenario, |world| {
        let round = world.ledger.open_round();
        world.scenario.strategy.cheat_rate = if round >= first { 1.0 } else { 0.0 };
        steer(world);
        round >= end
    })
}

fn cheating(tactics: &[Tactic]) -> Strategy {
    Strategy { cheats: vec![Cheat::Training], tactics: tactics.to_vec(), ..Strategy::default() }
}

impl World {
    /// The rounds with updates that each rollback has undone.
    fn undone_rounds(&self) -> Vec<usize> {
        let count = |end| {
            let rounds = self.truth.rounds_in_weights(end).into_iter();
            rounds.filter(|round| !self.truth.closed[*round as usize].updates.is_empty()).count()
        };
        self.truth.rollbacks.iter().map(|it| count(it.end) - count(it.start)).collect()
    }

    fn has_no_proven_update(&self) -> bool {
        let rounds = self.truth.rounds_in_weights(self.ledger.open_round());
        let mut convictions = self.ledger.convictions().recent().iter();
        !convictions.any(|it| it.offence.proves_update_false() && rounds.contains(&it.round))
    }

    /// The rounds in the newest weights that have an update of the hostile member.
    fn rounds_of_cheater(&self) -> Vec<u64> {
        let has_update = |round: &u64| {
            self.truth.closed[*round as usize]
                .updates
                .iter()
                .any(|it| it.seat.0 as usize == CHEATER)
        };
        self.truth
            .rounds_in_weights(self.ledger.open_round())
            .into_iter()
            .filter(has_update)
            .collect()
    }

    fn is_clean(&self) -> bool {
        self.ledger.model_history().unwrap().is_clean(self.ledger.open_round())
    }

    fn open_rollback(&self) -> Option<Amendment> {
        let mut open = self.ledger.proposals().iter().map(|proposal| &proposal.amendment);
        open.find(|amendment| amendment.rollback.is_some()).cloned()
    }
}

/// Runs until six rounds after the first conviction. From round `first` on, this share of the
/// hostile member's updates is false, and an audit is rare enough to miss several.
fn run_past_conviction(mut scenario: Scenario, first: u64, rate: f64) -> World {
    scenario.rules.first_charter.audit_percent = 25;
    let mut end = u64::MAX;
    World::run_until(scenario, |world| {
        let round = world.ledger.open_round();
        world.scenario.strategy.cheat_rate = if round >= first { rate } else { 0.0 };
        if !world.offences(CHEATER).is_empty() {
            end = end.min(round + 6);
        }
        round >= end
    })
}

#[test]
fn a_proof_undoes_all_work_of_a_steady_an_occasional_and_a_late_cheater() {
    for (first, rate) in [(0, 1.0), (0, 0.3), (9, 1.0)] {
        let world = run_past_conviction(scenario(2000, cheating(&[])), first, rate);
        let [conviction] = world.ledger.convictions().recent() else { panic!() };
        assert!(conviction.round >= 2, "it has worked before the span that was proven false");
        assert_eq!((world.truth.rollbacks.len(), world.rounds_of_cheater()), (1, Vec::new()));
        assert!(world.is_clean());
    }
}

/// No rotation would have kept that restore point.
#[test]
fn the_rollback_for_a_newcomer_undoes_no_more_than_it_must() {
    let mut scenario = scenario(400, cheating(&[]));
    scenario.members[CHEATER].first_wait = Some(120 * MINUTE);
    let world = run_past_conviction(scenario, 22, 1.0);
    let mut closed = world.truth.closed.iter();
    let first = closed.position(|it| it.updates.iter().any(|it| it.seat.0 as usize == CHEATER));
    let (first, [undone]) = (first.unwrap() as u64, &world.truth.rollbacks[..]) else { panic!() };
    assert!((6..16).contains(&first) && undone.start == first / 2 * 2, "{first}, {undone:?}");
    assert!(world.is_clean() && world.rounds_of_cheater().is_empty());
}

#[test]
fn work_from_before_the_last_tenth_stays_in_doubt_until_the_operators_decide() {
    let mut has_voted = false;
    let world = run(scenario(100, cheating(&[])), 10, 28, |world| {
        if world.ledger.open_round() == 24 && !std::mem::replace(&mut has_voted, true) {
            // Although the first rollback has made the rest shorter than a tenth.
            let [undone] = &world.truth.rollbacks[..] else { panic!() };
            assert!(undone.start > 0 && world.has_no_proven_update() && !world.is_clean());
            let keep = [(Seat(3), world.ledger.doubted_until(Seat(3)).unwrap())].into();
            world.approve(Amendment { keep, ..Amendment::default() });
        }
    });
    assert!(world.is_clean() && !world.rounds_of_cheater().is_empty());
}

#[test]
fn a_declined_rollback_stays_declined_after_a_restart() {
    let mut scenario = scenario(400, cheating(&[]));
    scenario.policy.declines_rollbacks = true;
    let mut has_crashed = false;
    let world = run(scenario, 2, 20, |world| {
        if world.ledger.members().len() == 3 && !std::mem::replace(&mut has_crashed, true) {
            for node in 0..3 {
                world.nodes[node].inventory.policy.declines_rollbacks = false;
                world.crash(node, MINUTE);
            }
        }
        assert_eq!(world.open_rollback(), None);
    });
    assert!(has_crashed && !world.is_clean());
}

#[test]
fn without_the_history_only_the_false_span_is_rolled_back_and_only_once() {
    let mut has_crashed = false;
    let mut scenario = scenario(200, cheating(&[]));
    scenario.rules.flags.keeps_model_history = false;
    let world = run(scenario, 5, 20, |world| {
        if !has_crashed && !world.truth.rollbacks.is_empty() {
            has_crashed = true;
            (0..3).for_each(|node| world.crash(node, MINUTE));
        }
    });
    let [conviction] = world.ledger.convictions().recent() else { panic!() };
    let [undone] = &world.truth.rollbacks[..] else { panic!("{:?}", world.truth.rollbacks) };
    // A span and a snapshot interval have two rounds each.
    assert!((conviction.round - 2..=conviction.round).contains(&undone.start), "{undone:?}");
    assert!(world.has_no_proven_update() && world.open_rollback().is_none());
}

#[test]
fn a_conviction_after_the_last_round_reopens_the_run() {
    let mut scenario = scenario(27, cheating(&[]));
    scenario.rules.span_rounds = 1;
    scenario.rules.snapshot_rounds = 1;
    let mut has_finished = false;
    let world = World::run_until(scenario, |world| {
        // The lottery draws its span of that round.
        world.scenario.strategy.cheat_rate = f64::from(world.ledger.open_round() == 26);
        has_finished |= world.ledger.is_finished() && world.offences(CHEATER).is_empty();
        false
    });
    assert!(has_finished && world.offences(CHEATER).len() == 1);
    assert_eq!(world.coverage["runs resumed after their end"], 1);
    assert!(world.ledger.is_finished() && world.has_no_proven_update());
}

#[test]
fn a_long_rollback_a_timeout_and_a_false_challenge_are_left_to_the_operators() {
    let mut stalling = scenario(1000, cheating(&[Tactic::StallAsAuthor(0)]));
    stalling.rules.audit_window_s = 60 * MINUTE / SECOND;
    let accusing = Strategy { habits: vec![Move::Challenge], ..Strategy::default() };
    let mut private = scenario(1000, cheating(&[]));
    private.rules.max_rounds = Some(19);
    for (scenario, offence, end) in [
        (scenario(19, cheating(&[])), Offence::FalseTraining, 14),
        (private, Offence::FalseTraining, 14),
        (stalling, Offence::TimedOut, 28),
        (scenario(1000, accusing), Offence::FalseChallenge, 14),
    ] {
        let world = run(scenario, 2, end, |world| assert_eq!(world.open_rollback(), None));
        assert_eq!(world.offences(CHEATER), [offence]);
        assert_eq!(world.truth.rollbacks, []);
    }
}

/// Otherwise a late vote would undo far more than the others have agreed to.
#[test]
fn a_node_withdraws_from_a_rollback_that_has_grown_too_long_but_its_operator_need_not() {
    let mut has_crashed = false;
    let mut backed = None;
    let mut has_voted = false;
    let world = run(scenario(120, cheating(&[])), 0, 24, |world| {
        for node in [2, CHEATER] {
            world.nodes[node].inventory.policy.declines_rollbacks = true;
        }
        match (world.open_rollback(), &backed) {
            (Some(amendment), None) => backed = Some(amendment),
            (Some(amendment), _) if !has_crashed => {
                has_crashed = world.ledger.proposals().is_backed_by(&amendment, Seat(0));
                if has_crashed {
                    world.crash(0, MINUTE);
                }
            }
            (None, Some(_)) if !has_voted && world.ledger.open_round() == 22 => {
                has_voted = true;
                let vote = back(&world.ledger, backed.clone().unwrap(), true);
                world.submit(first_id(1), vote);
            }
            _ => {}
        }
    });
    assert!(has_crashed && has_voted && !world.has_no_proven_update());
    let backers = Vec::from_iter(world.ledger.proposals().iter().flat_map(|it| it.backers.clone()));
    assert_eq!(backers, [Seat(1)]);
}

#[test]
fn a_node_fetches_the_restore_point_before_it_backs_a_rollback() {
    let mut lost = None;
    // The cheater has worked for more than a tenth, so the rollback needs a snapshot.
    let world = run(scenario(100, cheating(&[])), 11, 26, |world| {
        world.nodes[CHEATER].inventory.policy.declines_rollbacks = true;
        if let Some(point) = world.ledger.pinned_point().filter(|_| lost.is_none()) {
            lost = world.nodes[0].change_inventory().snapshots.remove(&point);
        }
        if let Some(amendment) = world.open_rollback()
            && world.ledger.proposals().is_backed_by(&amendment, Seat(0))
        {
            assert!(world.nodes[0].inventory.snapshots.values().any(|it| Some(*it) == lost));
        }
    });
    assert!(lost.is_some() && world.truth.rollbacks.len() == 1 && world.has_no_proven_update());
}

/// The worst cheater concedes just before a rollback would exceed a tenth of the run, is
/// reinstated, and does it again. It can wait that long if a move may take a tenth of the run.
#[test]
fn the_worst_cheater_undoes_a_fifth_of_the_run() {
    const BATCHES: u64 = 200 * ROUND_BATCHES;
    let mut scenario = scenario(200, cheating(&[Tactic::StallAsAuthor(0)]));
    scenario.strategy.cheat_rate = 1.0;
    let world = World::run_until(scenario, |world| {
        let ledger = world.ledger.clone();
        if let Some(game) = ledger.spans().disputes().next() {
            // Its first conviction still holds the pin at the second.
            let own = ledger.rounds().snapshot_before(game.id.span.first);
            let point = ledger.restore_points().get(&ledger.pinned_point().unwrap_or(own));
            let undone = ledger.rounds().counted_batches() - point.map_or(0, |it| it.batches);
            if undone + ROUND_BATCHES > BATCHES / 10 {
                let action = Action::Concede;
                let concession =
                    neuroshard_protocol::Move { dispute: game.id, after: game.hash, action };
                world.submit(first_id(CHEATER), Payload::Move(concession));
            }
        }
        world.truth.rollbacks.len() == 2 || ledger.open_round() > 70
    });
    assert_eq!(world.offences(CHEATER), [Offence::Conceded; 2]);
    let removal = LedgerEvent::MemberRemoved { member: first_id(CHEATER) };
    assert!(
        world.has_no_proven_update() && world.events.iter().any(|(_, event)| *event == removal)
    );
    let pay = world.ledger.charter().economy.round_pay.0;
    let lost = world.ledger.convictions().recent().iter().map(|it| it.forfeited / pay);
    let percent = 100.0 * world.undone_batches as f64 / BATCHES as f64;
    println!(
        "{:?} rounds are undone, with {} updates and {percent:.1}% of the run; the cheater has \
         lost the pay of {:?} updates",
        world.undone_rounds(),
        world.undone_batches * 4 / ROUND_BATCHES,
        Vec::from_iter(lost)
    );
    assert!((18.0..=20.0).contains(&percent));
}
