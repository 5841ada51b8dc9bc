//! Whole members in a simulated network: replicas and participants together.

mod attacks;
mod block_sync;
mod forwarding;
mod member;
mod rotations;
mod state_sync;
mod without_votes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use member::{Habits, Member};
use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::{Amendment, Ledger, LedgerEvent, Offence, Rules};

use crate::federation::{check_supply, grant, key, rules, with_epoch};
use crate::ledger::{audited, growing};
use crate::network::{Conditions, Network, Random};
use crate::sweep;

const SECOND: Duration = Duration::from_secs(1);
const HONEST: Habits = Habits { training: Some(Duration::from_secs(2)), has_wrong_state: false };

fn federation(seed: u64, habits: &[Habits]) -> Network<Member> {
    federation_with(rules(habits.len()), seed, habits)
}

/// One machine for each of the `habits`. Those beyond the founders are not members yet.
fn federation_with(rules: Rules, seed: u64, habits: &[Habits]) -> Network<Member> {
    rules.check().unwrap();
    let rules = Arc::new(rules);
    let machine = |(index, &habits): (usize, &Habits)| {
        let key = Arc::new(key(index));
        (key.public_key(), Member::new(key, rules.clone(), habits))
    };
    Network::new(seed, habits.iter().enumerate().map(machine).collect())
}

fn ledger(network: &Network<Member>, member: usize) -> &Ledger {
    network.machines[member].ledger().unwrap()
}

/// Runs until every member has closed this many rounds.
fn run_to(network: &mut Network<Member>, round: u64, limit: Duration) -> bool {
    let passed = |m: &Member| m.ledger().is_some_and(|ledger| ledger.open_round() >= round);
    network.run(limit, |network| network.machines.iter().all(passed))
}

/// The authors of the updates that counted in the last closed round.
fn last_counted(ledger: &Ledger) -> Vec<PeerId> {
    let closed = ledger.open_round().checked_sub(1).and_then(|last| ledger.rounds().closed(last));
    closed.iter().flat_map(|closed| &closed.updates).map(|update| update.member).collect()
}

/// The convictions for an offence that any member knows of.
fn convicted(network: &Network<Member>, offence: Offence) -> Vec<PeerId> {
    let ledgers = network.machines.iter().filter_map(Member::ledger);
    let all = ledgers.max_by_key(|ledger| ledger.height()).unwrap().convictions().recent().iter();
    all.filter(|it| it.offence == offence).map(|it| it.member).collect()
}

/// One chain, a conserved supply, and no honest member convicted.
fn check(network: &Network<Member>) {
    let mut blocks = BTreeMap::new();
    for member in &network.machines {
        for (block, _) in &member.disk.chain {
            let id = block.id();
            assert_eq!(*blocks.entry(block.height).or_insert(id), id, "a fork at {}", block.height);
        }
        let is_honest = !member.habits.has_wrong_state;
        for ledger in network.machines.iter().filter_map(Member::ledger) {
            let own = ledger.convictions().recent().iter().find(|it| it.member == member.id());
            assert!(!is_honest || own.is_none(), "{own:?}");
        }
        if let Some(ledger) = member.ledger() {
            check_supply(ledger);
        }
    }
}

#[test]
fn four_members_train_one_model() {
    let mut network = federation(1, &[HONEST; 4]);
    assert!(run_to(&mut network, 20, 120 * SECOND), "at {:?}", network.now);
    check(&network);
    for member in &network.machines {
        let ledger = member.ledger().unwrap();
        let inventory = &member.disk.inventory;
        let mut closed = ledger.rounds().iter().filter_map(|(_, it)| it.closed.as_ref());
        assert!(closed.all(|closed| closed.updates.len() == 4));
        // History is pruned, and work is paid.
        assert!(inventory.updates.keys().all(|key| key.round >= 8));
        assert!((2..=3).contains(&inventory.snapshots.len()), "{:?}", inventory.snapshots);
        let seat = ledger.members().by_key(&member.id()).unwrap().seat;
        assert!(ledger.deposit(seat).unwrap().balance > 0);
    }
    // Two seconds of training, and not much more.
    assert!(network.now < 70 * SECOND, "{:?}", network.now);
    let blocks = network.machines[0].disk.chain.len();
    assert!(blocks < 200, "{blocks} blocks for 20 rounds");
}

#[test]
fn the_nodes_grow_the_model_by_their_policy_and_train_on() {
    let mut network = federation_with(growing(rules(4)), 1, &[HONEST; 4]);
    assert!(run_to(&mut network, 10, 60 * SECOND), "{}", describe(&network));
    check(&network);
    assert_eq!(ledger(&network, 0).epoch().model_size, 2);
    assert_eq!(last_counted(ledger(&network, 0)).len(), 4);
}

/// With timers that suit four members, every block would outlast them and cause a flood of
/// retransmissions and further consensus rounds.
#[test]
fn slow_blocks_of_a_large_federation_cause_no_message_storm() {
    const COUNT: usize = 24;
    let mut network = federation_with(rules(COUNT), 1, &[HONEST; COUNT]);
    network.conditions.delay = SECOND / 2..3 * SECOND / 2;
    assert!(run_to(&mut network, 1, 60 * SECOND), "at {:?}", network.now);
    check(&network);
    assert_eq!(last_counted(ledger(&network, 0)).len(), COUNT);
    let per_pair = network.messages as usize / (COUNT * (COUNT - 1));
    println!("{per_pair} messages per pair in {:?}", network.now);
    assert!(per_pair < 40, "{per_pair} messages per pair of members");
}

#[test]
fn a_finished_run_pays_everything_and_stops_sending() {
    let rules = with_epoch(audited(4), |epoch| epoch.total_batches = 4 * 2 * 5);
    let mut network = federation_with(rules, 1, &[HONEST; 4]);
    network.run_for(60 * SECOND);
    let last = height(&network);
    let supply = ledger(&network, 0).supply();
    assert!(ledger(&network, 0).is_finished() && supply.deposited == 0, "{supply:?}");
    let open = ledger(&network, 0).open_round();
    assert_eq!(ledger(&network, 0).rounds().snapshot_before(open), open);
    network.run_for(120 * SECOND);
    assert_eq!(height(&network), last);
}

#[test]
fn a_slow_member_counts_and_a_dead_trainer_costs_one_wait() {
    let slow = Habits { training: Some(Duration::from_millis(5500)), ..HONEST };
    let none = Habits { training: None, ..HONEST };
    let mut network = federation(2, &[HONEST, HONEST, HONEST, HONEST, HONEST, slow, none]);
    assert!(run_to(&mut network, 8, 120 * SECOND), "at {:?}", network.now);
    check(&network);
    assert_eq!(last_counted(ledger(&network, 0)).len(), 6);
    assert!(network.now < 8 * 7 * SECOND + 20 * SECOND, "{:?}", network.now);
}

#[test]
fn a_wrong_state_and_a_partitioned_member_change_nothing() {
    let faulty = Habits { has_wrong_state: true, ..HONEST };
    let mut network = federation(3, &[HONEST, HONEST, HONEST, HONEST, HONEST, HONEST, faulty]);
    assert!(run_to(&mut network, 3, 60 * SECOND));
    for other in 1..7 {
        network.set_link(0, other, false);
    }
    network.run_for(90 * SECOND);
    let ahead = ledger(&network, 1).open_round();
    assert!(ahead > ledger(&network, 0).open_round() + 5);
    for other in 1..7 {
        network.set_link(0, other, true);
    }
    assert!(run_to(&mut network, ahead + 6, 120 * SECOND), "the member did not recover");
    check(&network);
    let differs = |event: &LedgerEvent| matches!(event, LedgerEvent::OuterStateDiffers { .. });
    assert!(network.machines[1].events.iter().any(differs));
    let counted = last_counted(ledger(&network, 1));
    assert!(counted.len() == 6 && !counted.contains(&network.machines[6].id()), "{counted:?}");
}

/// Mid-block, one of four members is partitioned and one loses its disk, then votes from
/// `votes_from`. Returns whether it has been slashed for a double vote after recovery.
fn lose_a_disk(seed: u64, votes_from: Option<u64>) -> bool {
    let mut network = federation(seed, &[HONEST; 4]);
    assert!(run_to(&mut network, 2, 60 * SECOND));
    for other in 0..3 {
        network.set_link(3, other, false);
    }
    network.machines[0].loses_disk = Some(votes_from);
    network.set_crash(0, Some(20 + seed % 40));
    network.run_for(30 * SECOND);
    for other in 0..3 {
        network.set_link(3, other, true);
    }
    let next = ledger(&network, 1).open_round() + 3;
    let goes_on = |network: &Network<Member>| ledger(network, 1).open_round() >= next;
    assert!(
        network.run(300 * SECOND, goes_on),
        "seed {seed}, {votes_from:?}:\n{}",
        describe(&network)
    );
    let slashed = convicted(&network, Offence::DoubleVote);
    assert!(slashed.iter().all(|member| *member == network.machines[0].id()));
    !slashed.is_empty()
}

#[test]
fn a_member_without_its_files_does_not_vote_twice_and_one_that_does_is_slashed() {
    assert!(!(0..20).any(|seed| lose_a_disk(seed, None)));
    assert!((0..200).any(|seed| lose_a_disk(seed, Some(0))));
}

/// No block can be decided without it, so its abstention cannot end. Nor can it trust the others
/// that it has not voted.
#[test]
fn a_member_of_three_that_lost_its_directory_votes_only_when_its_operator_says_so() {
    let mut network = federation(0, &[HONEST; 3]);
    assert!(run_to(&mut network, 2, 60 * SECOND));
    network.machines[0].loses_disk = Some(None);
    network.set_crash(0, Some(0));
    assert!(!run_to(&mut network, 5, 30 * SECOND));
    network.machines[0].disk.votes_from = Some(0);
    network.set_crash(0, Some(0));
    assert!(run_to(&mut network, 5, 60 * SECOND), "{}", describe(&network));
    check(&network);
}

/// The others could decide blocks without it, but have nothing to decide until it trains again.
#[test]
fn an_abstaining_member_completes_the_quorum_of_a_round() {
    let mut network = federation(1, &[HONEST, HONEST, HONEST, Habits { training: None, ..HONEST }]);
    assert!(run_to(&mut network, 2, 60 * SECOND));
    network.machines[0].habits.training = Some(20 * SECOND);
    network.run_for(10 * SECOND);
    network.machines[0].loses_disk = Some(None);
    network.set_crash(0, Some(0));
    assert!(run_to(&mut network, 5, 200 * SECOND), "{}", describe(&network));
}

/// The recovery times after fault injection.
#[derive(Debug, PartialEq)]
struct FaultRun {
    crashes: u64,
    /// Time from the end of the faults to the next block.
    next_block: Duration,
    /// Time until a round had the updates of all members again.
    all_count: Duration,
}

/// Crashes at any effect, partitions, loss, slow disks, an attacker, growth, a joiner and a lost
/// disk; then everything heals.
fn inject_faults(seed: u64) -> FaultRun {
    println!("seed {seed}");
    let mut random = Random::new(!seed);
    let mut habits = [HONEST; 5];
    if random.chance(0.5) {
        habits[random.below(4) as usize].has_wrong_state = true;
    }
    // The last one is not a member yet.
    let rules = Rules { audit_window_s: 4000, ..growing(rules(4)) };
    let joiner = (key(4).public_key(), grant(random.below(2) as u32, 1));
    let invitation = Amendment { join: [joiner].into(), ..Amendment::default() };
    let mut network = federation_with(rules, seed, &habits);
    if random.chance(0.2) {
        network.machines[random.below(4) as usize].loses_disk = Some(None);
    }
    network.conditions = Conditions {
        delay: Duration::from_millis(1)..Duration::from_millis(20 + random.below(500)),
        loss: 0.02 * random.below(4) as f64,
        duplicates: 0.05,
        corruption: 0.01,
        disk: Duration::from_millis(random.below(300)),
    };
    for part in 0..8 {
        match random.below(4) {
            0 => {
                let away: Vec<bool> = (0..5).map(|_| random.chance(0.25)).collect();
                network.set_links(|a, b| !away[a] && !away[b]);
            }
            1 => network.set_links(|_, _| true),
            _ => network.set_crash(random.below(5) as usize, Some(random.below(200))),
        }
        if part == 4 {
            approve(&mut network, &invitation);
        }
        network.run_for(Duration::from_millis(200 + random.below(6000)));
    }
    network.set_links(|_, _| true);
    network.conditions = Conditions::good();
    for member in 0..5 {
        network.set_crash(member, None);
    }

    let healed = network.now;
    let height = height(&network);
    let progress = |network: &Network<Member>| self::height(network) > height;
    assert!(network.run(600 * SECOND, progress), "no more blocks:\n{}", describe(&network));
    let next_block = network.now - healed;
    let first = network.machines.iter().filter_map(Member::ledger).map(Ledger::open_round).max();
    // All trainers are repaired.
    for member in &mut network.machines {
        member.habits = HONEST;
    }
    for member in &mut network.machines {
        member.disk.inventory.receipt = None;
    }
    let all_count = |member: &Member| {
        member
            .ledger()
            .is_some_and(|it| Some(it.open_round()) > first && last_counted(it).len() == 5)
    };
    let done = |network: &Network<Member>| network.machines.iter().all(all_count);
    assert!(network.run(600 * SECOND, done), "not all count again:\n{}", describe(&network));
    check(&network);
    FaultRun { crashes: network.crashes, next_block, all_count: network.now - healed }
}

/// What each member knows, for failed runs.
fn describe(network: &Network<Member>) -> String {
    let line = |member: &Member| {
        let Some(ledger) = member.ledger() else { return format!("{}: away\n", member.id()) };
        let members = Vec::from_iter(ledger.members().iter().map(|it| ledger.trainer(it.seat)));
        let height = ledger.height();
        let open = ledger.open_round();
        let missing = ledger.missing();
        let id = member.id();
        let mood = member.describe();
        format!("{id:.8} ({mood}) at block {height}, round {open}: {members:?} {missing:?}\n")
    };
    network.machines.iter().map(line).collect()
}

/// All operators approve an amendment.
fn approve(network: &mut Network<Member>, amendment: &Amendment) {
    for member in &mut network.machines {
        member.approve(amendment);
    }
}

fn height(network: &Network<Member>) -> u64 {
    network.machines.iter().filter_map(Member::ledger).map(Ledger::height).max().unwrap_or(0)
}

#[test]
fn random_faults_never_halt_or_fork_a_federation() {
    let first = sweep::seed();
    let runs: Vec<_> = (first..first + sweep::cases(1000, 8) as u64).map(inject_faults).collect();
    let median_and_longest = |time: fn(&FaultRun) -> Duration| {
        let mut times: Vec<_> = runs.iter().map(time).collect();
        times.sort();
        (times[times.len() / 2], times[times.len() - 1])
    };
    println!("{} crashes", runs.iter().map(|run| run.crashes).sum::<u64>());
    println!(
        "median and longest time to the next block: {:?}",
        median_and_longest(|run| run.next_block)
    );
    println!("until all members count again: {:?}", median_and_longest(|run| run.all_count));
    assert_eq!(inject_faults(first), inject_faults(first), "a seed does not reproduce its run");
}
