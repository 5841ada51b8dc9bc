//! Attacks on block production: less than a third of the votes tries to decide what gets into
//! blocks. Each test prints what the cheater has achieved.

use neuroshard_protocol::{Amendment, LedgerEvent, Offence, Payload, Seat, Window};

use super::adversary::{Cheat, Move, Strategy};
use super::proposer::{Censorship, Trick};
use super::scenario::{MemberSetup, SECOND, Scenario};
use super::tactics::Tactic;
use super::world::World;

/// A federation with rounds and windows of seconds, whose members from `honest` on are hostile.
fn quick(members: usize, honest: usize, strategy: Strategy) -> Scenario {
    let mut scenario = Scenario { strategy, ..Scenario::new(members) };
    for member in &mut scenario.members[honest..] {
        member.is_honest = false;
    }
    scenario.parameters = 1000;
    scenario.compute_time = 2 * SECOND;
    scenario.max_lag = 1;
    let rules = &mut scenario.rules;
    rules.max_update_bytes = 1000;
    rules.round_ms = 2 * SECOND;
    rules.span_rounds = 2;
    rules.first_charter.total_batches *= 100;
    rules.draw_window_s = 4;
    rules.audit_window_s = 16;
    scenario
}

/// Three honest members with ten votes and shares each, and small hostile ones with one.
fn dwarfs(hostile: usize, strategy: Strategy) -> Scenario {
    let mut scenario = quick(3 + hostile, 3, strategy);
    scenario.members[..3].fill(MemberSetup::founder(10, 10));
    scenario
}

fn capture(censors: Censorship) -> Strategy {
    Strategy { censors: Some(censors), ..Strategy::default() }
}

impl World {
    /// The most consecutive blocks that hostile proposers have built.
    fn longest_capture(&self) -> usize {
        let blocks = (1..=self.ledger.height()).map(|height| self.chain.block(height));
        let is_hostile: Vec<_> = blocks.map(|block| self.chain.is_hostile(block)).collect();
        is_hostile.split(|it| !it).map(<[bool]>::len).max().unwrap_or(0)
    }

    fn vote_out(&mut self, seat: u32) {
        self.approve(Amendment::removal(Seat(seat)));
    }

    fn count_events(&self, is_meant: impl Fn(&LedgerEvent) -> bool) -> usize {
        self.events.iter().filter(|(_, event)| is_meant(event)).count()
    }

    fn report(&self) {
        println!(
            "{} s, {} blocks, {} in a row hostile, {} rounds, {} validators, longest {:?}",
            self.now / SECOND,
            self.ledger.height(),
            self.longest_capture(),
            self.ledger.open_round(),
            self.ledger.members().validators().len(),
            self.inclusion.longest
        );
    }
}

/// One of four censors everything. The others vote to remove it.
#[test]
fn one_proposer_cannot_halt_the_chain() {
    let world = World::run_until(quick(4, 3, capture(|_| true)), |world| {
        if world.ledger.height() == 40 {
            world.vote_out(3);
        }
        world.ledger.height() == 60
    });
    world.report();
    assert_eq!((world.longest_capture(), world.ledger.members().validators().len()), (1, 3));
}

/// One of four challenges a correct span, and leaves out the author's answer.
#[test]
fn a_censor_cannot_frame_an_honest_author() {
    let censors = |it: &_| matches!(it, Payload::Move(_) | Payload::Back { .. });
    let habits = vec![Move::Challenge];
    let scenario = quick(4, 3, Strategy { habits, ..capture(censors) });
    let is_decided = |world: &mut World| !world.ledger.convictions().recent().is_empty();
    let world = World::run_until(scenario, is_decided);
    world.report();
    assert_eq!(world.offences(3), [Offence::FalseChallenge]);
}

/// Two of seven compute nothing, and leave out all draws. The audit rate is 100%.
#[test]
fn a_censor_cannot_shield_false_spans_from_audits() {
    let censors = |it: &_| matches!(it, Payload::Draw { .. });
    let strategy = Strategy {
        cheats: vec![Cheat::Training],
        cheat_rate: 1.0,
        silences: vec![Move::Draw],
        tactics: vec![Tactic::StallAsAuthor(0)],
        ..capture(censors)
    };
    let world = World::run_until(quick(7, 5, strategy), |it| it.now > 30 * SECOND);
    let drawn = world.count_events(|it| match it {
        LedgerEvent::SpanDrawn { span, .. } => !world.is_honest(&span.author),
        _ => false,
    });
    world.report();
    println!("{drawn} false spans drawn");
    assert!(drawn > 0);
}

/// Eight small members fill their shares of every mempool.
#[test]
fn eight_identities_cannot_crowd_out_the_honest_members() {
    let floods = 3..7;
    let strategy = Strategy { floods: floods.clone(), ..Strategy::default() };
    let world = World::run_until(dwarfs(8, strategy), |world| {
        if world.ledger.height() + 1 == floods.start {
            world.vote_out(10);
        }
        world.ledger.height() + 1 == floods.end
    });
    let all = floods.flat_map(|height| &world.chain.block(height).transactions);
    let honest = all.clone().filter(|it| world.is_honest(&it.member())).count();
    world.report();
    println!("{} transactions, {honest} of them honest", all.count());
    assert_eq!(world.ledger.members().validators().len(), 10);
}

/// Eight small members propose in a row, and include nothing but ticks. A tick is
/// shorter than their turns, so the draws of a span would expire before an honest proposer's.
#[test]
fn the_clocks_wait_for_censored_statements() {
    let censors: Censorship = |it| !matches!(it, Payload::Tick { .. } | Payload::Held { .. });
    let strategy = Strategy { censors: Some(censors), ..Strategy::default() };
    let mut scenario = dwarfs(8, strategy);
    scenario.rules.span_rounds = 1;
    scenario.rules.draw_window_s = 1;
    let world = World::run_until(scenario, |it| it.ledger.clocks().ticks(Window::Draw) == 6);
    world.report();
    assert!(world.inclusion.longest.blocks >= 6 && world.inclusion.longest.ticks <= 1);
}

/// Every validator has a turn, however few its votes. So six small ones can let their turns time
/// out, until the others take their votes away.
#[test]
fn known_vulnerability_many_small_validators_slow_the_chain() {
    let run = |strategy| {
        let world = World::run_until(dwarfs(6, strategy), |it| it.ledger.open_round() == 3);
        world.report();
        world.now
    };
    let usual = run(Strategy::default());
    assert!(run(Strategy { tricks: vec![Trick::Withhold], ..Strategy::default() }) > 3 * usual);
}

/// Ten members ask to leave at once, which is more than a validator can back. They fill their own
/// backings, and withdraw whatever they can.
#[test]
fn requests_to_leave_do_not_use_up_the_honest_backings() {
    let habits = vec![Move::Leave, Move::Back, Move::Withdraw];
    let strategy = Strategy { habits, silences: vec![Move::Back], ..Strategy::default() };
    let mut is_approved = false;
    let world = World::run_until(dwarfs(10, strategy), |world| {
        if !std::mem::replace(&mut is_approved, true) {
            world.approve(Amendment { inner_steps: Some(3), ..Amendment::default() });
        }
        world.ledger.charter().number == 11 || world.ledger.height() == 60
    });
    world.report();
    assert_eq!(world.ledger.members().validators().len(), 3);
    assert_eq!(world.ledger.charter().inner_steps, 3);
}

/// Every honest seat follows a hostile one, which sends its block to all but that seat. An honest
/// proposer that has not fetched the block in time misses its turn.
#[test]
fn isolating_the_next_proposer_does_not_cost_it_its_turn() {
    let strategy = Strategy { tricks: vec![Trick::Isolate], ..capture(|_| true) };
    let mut scenario = quick(6, 6, strategy);
    for seat in [1, 3, 5] {
        scenario.members[seat - 1] = MemberSetup::founder(3, 3);
        scenario.members[seat].is_honest = false;
    }
    scenario.latency = 150;
    let world = World::run_until(scenario, |it| it.ledger.height() == 60);
    world.report();
    assert_eq!(world.longest_capture(), 1);
}

/// The largest federation that the search draws. The hostile seats propose the first ten blocks.
#[test]
fn ten_hostile_seats_of_32_do_not_stop_a_round() {
    let tricks = vec![Trick::Reorder];
    let mut scenario = quick(32, 32, Strategy { tricks, ..capture(|_| true) });
    for member in &mut scenario.members[1..=10] {
        member.is_honest = false;
    }
    let world = World::run_until(scenario, |it| it.ledger.open_round() > 0);
    world.report();
    assert_eq!((world.longest_capture(), world.truth.closed[0].updates.len()), (10, 32));
}
