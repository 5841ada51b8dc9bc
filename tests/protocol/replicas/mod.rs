//! Whole members in a simulated network: ledger, consensus, statements and catching up together.

mod attacks;
mod forwarding;
mod member;
mod state_sync;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use neuroshard::crypto::{Hash, PeerId, SigningKey};
use neuroshard::protocol;
use neuroshard::protocol::{
    ATOMS_PER_NEURO, Economy, ExchangePhase, GrowthRules, Ledger, LedgerEvent, MemberStanding,
    ModelSize, Quorum, Rules,
};

use crate::network::{Conditions, Network, Random};
use crate::sweep;
use member::{Habits, Member};

const FEDERATION: Hash = Hash([9; 32]);
const SECOND: Duration = Duration::from_secs(1);
const HONEST: Habits =
    Habits { training: Some(Duration::from_secs(2)), is_byzantine: false, audits: false };

fn federation(seed: u64, habits: &[Habits]) -> Network<Member> {
    federation_of(habits.len(), seed, habits)
}

/// The first `count` are members from the beginning.
fn federation_of(count: usize, seed: u64, habits: &[Habits]) -> Network<Member> {
    federation_with(rules_of(count), seed, habits)
}

fn key(index: usize) -> Arc<SigningKey> {
    Arc::new(SigningKey::from_secret(&[index as u8 + 1; 32]))
}

fn rules_of(count: usize) -> Rules {
    let members =
        (0..count).map(|i| protocol::Member { id: key(i).public_key(), stake: ATOMS_PER_NEURO });
    // The model grows again and again.
    let size = |times| ModelSize { flops_per_token: 1_u64 << times, max_update_bytes: 1 << 20 };
    let sizes = (0..6).map(size).collect();
    Rules {
        federation: FEDERATION,
        members: members.collect(),
        private_members: BTreeMap::new(),
        outer_state: Hash([0; 32]),
        open_exchanges: 2,
        fragments: 1,
        max_batches: 16,
        grace_blocks: 4,
        settle_blocks: 100,
        max_update_bytes: 1 << 20,
        growth: GrowthRules { sizes, rounds: 2, last_exchange: u64::MAX },
        invited_stake: Some(ATOMS_PER_NEURO),
        is_open: false,
        max_members: 64,
        kept_exchanges: 8,
        away_exchanges: 0,
        min_stake_percent: 30,
        // Nobody audits here, but without audits nothing is paid.
        audit_percent: 10,
        quorum: Quorum::TwoThirds,
        round_tokens: 1,
        economy: Economy::default(),
    }
}

fn federation_with(rules: Rules, seed: u64, habits: &[Habits]) -> Network<Member> {
    rules.check().unwrap();
    let rules = Arc::new(rules);
    let machine = |(index, &habits): (usize, &Habits)| {
        let key = key(index);
        (key.public_key(), Member::new(key, rules.clone(), habits))
    };
    Network::new(seed, habits.iter().enumerate().map(machine).collect())
}

/// Exchanges that a member knows to be settled.
fn settled(member: &Member) -> usize {
    let settled = |event: &&LedgerEvent| matches!(event, LedgerEvent::ExchangeSettled { .. });
    member.events.iter().filter(settled).count()
}

/// Runs until every member has an exchange with this number behind it.
fn run_to(network: &mut Network<Member>, exchange: u64, limit: Duration) -> bool {
    let passed = |m: &Member| m.ledger().is_some_and(|ledger| ledger.first_pending() >= exchange);
    network.run(limit, |network| network.machines.iter().all(passed))
}

/// One chain, one outer state per exchange, and a conserved supply.
fn check(network: &Network<Member>) {
    let (mut blocks, mut states) = (BTreeMap::new(), BTreeMap::new());
    for member in &network.machines {
        for (block, _) in &member.disk.chain {
            let id = block.id();
            assert_eq!(*blocks.entry(block.height).or_insert(id), id, "a fork at {}", block.height);
        }
        if let Some(ledger) = member.ledger() {
            let supply = ledger.supply();
            let sum = supply.liquid + supply.staked + supply.escrowed + supply.burnt;
            assert_eq!(supply.minted, sum, "{supply:?}");
        }
        for event in &member.events {
            if let LedgerEvent::ExchangeSettled { exchange, outer_state } = event {
                let first = *states.entry(*exchange).or_insert(*outer_state);
                assert_eq!(first, *outer_state, "two outer states after exchange {exchange}");
            }
            assert!(!matches!(event, LedgerEvent::Contradiction { .. }), "{event:?}");
        }
    }
}

#[test]
fn four_members_train_one_model() {
    let mut network = federation(1, &[HONEST; 4]);
    assert!(run_to(&mut network, 10, 60 * SECOND), "at {:?}", network.now);
    check(&network);
    for member in &network.machines {
        assert!(settled(member) >= 10);
        let ledger = member.ledger().unwrap();
        for exchange in ledger.exchanges().values().filter(|e| !e.is_open()) {
            assert_eq!(exchange.counted.len(), 4, "{exchange:?}");
        }
    }
    // Two seconds of training, and not much more.
    assert!(network.now < 35 * SECOND, "{:?}", network.now);
    let blocks = network.machines[0].disk.chain.len();
    assert!(blocks < 100, "{blocks} blocks for 10 exchanges");
}

/// L34, L35
#[test]
fn a_stranger_joins_and_earns_its_stake() {
    let rules = Rules { is_open: true, away_exchanges: 64, ..rules_of(4) };
    let mut network = federation_with(rules, 4, &[Habits { audits: true, ..HONEST }; 5]);
    let stranger = network.machines[4].id();
    assert!(run_to(&mut network, 2, 60 * SECOND));
    network.act(4, |member, now| member.join(now));
    let standing = |member: &Member| Some(member.ledger()?.members().get(&stranger)?.standing);
    let votes = |network: &Network<Member>| {
        network.machines.iter().all(|m| standing(m) == Some(MemberStanding::Validator))
    };
    assert!(network.run(300 * SECOND, votes), "{:?}", standing(&network.machines[0]));
    check(&network);
    let ledger = network.machines[0].ledger().unwrap();
    // Twenty rounds of pay, each for an audited update.
    assert_eq!(ledger.members()[&stranger].stake, ATOMS_PER_NEURO / 50);
    assert!(ledger.first_pending() > 22 && ledger.convictions().is_empty());
    let next = ledger.first_open() + 3;
    assert!(run_to(&mut network, next, 60 * SECOND));
    let last = &network.machines[0].ledger().unwrap().exchanges()[&(next - 1)];
    assert!(last.counted.iter().any(|counted| counted.member == stranger));
}

#[test]
fn a_slow_member_counts_again_and_a_dead_trainer_costs_one_wait() {
    let slow = Habits { training: Some(Duration::from_millis(2900)), ..HONEST };
    let none = Habits { training: None, ..HONEST };
    let mut network = federation(2, &[HONEST, HONEST, HONEST, slow, none]);
    assert!(run_to(&mut network, 12, 120 * SECOND), "at {:?}", network.now);
    check(&network);
    let ledger = network.machines[0].ledger().unwrap();
    let slow = ledger.members().keys().copied().collect::<Vec<PeerId>>();
    let counted = ledger.exchanges().values().flat_map(|e| &e.counted);
    let mut by_member = BTreeMap::<PeerId, usize>::new();
    counted.for_each(|update| *by_member.entry(update.member).or_default() += 1);
    assert_eq!(by_member.len(), 4, "{slow:?} {by_member:?}");
    assert!(by_member.values().all(|&count| count >= 3), "{by_member:?}");
}

#[test]
fn an_attacker_and_a_partitioned_member_change_nothing() {
    let attacker = Habits { is_byzantine: true, ..HONEST };
    let mut network = federation(3, &[HONEST, HONEST, HONEST, HONEST, HONEST, HONEST, attacker]);
    assert!(run_to(&mut network, 3, 60 * SECOND));
    (1..7).for_each(|other| network.set_link(0, other, false));
    network.run_for(60 * SECOND);
    let ahead = network.machines[1].ledger().unwrap().first_pending();
    assert!(ahead > network.machines[0].ledger().unwrap().first_pending() + 5);
    (1..7).for_each(|other| network.set_link(0, other, true));
    assert!(run_to(&mut network, ahead + 8, 60 * SECOND), "it does not come back");
    check(&network);
    let differs = |event: &&LedgerEvent| matches!(event, LedgerEvent::OuterStateDiffers { .. });
    assert!(network.machines[1].events.iter().filter(differs).count() > 5);
    // The member that came back counts again.
    let ledger = network.machines[1].ledger().unwrap();
    let back = *ledger.exchanges().iter().rev().find(|(_, e)| !e.is_open()).unwrap().0;
    assert!(matches!(
        ledger.exchanges()[&back].phase,
        ExchangePhase::Settled { .. } | ExchangePhase::Closed { .. }
    ));
    assert_eq!(
        ledger.exchanges()[&back].counted.len(),
        7,
        "{:?}",
        ledger
            .exchanges()
            .iter()
            .map(|(n, e)| (n, e.phase, e.counted.len(), e.updates.len()))
            .collect::<Vec<_>>()
    );
}

/// Mid-block, one of four members is partitioned and one loses its disk, then votes from
/// `votes_from`. Returns the number of double votes seen after recovery.
fn lose_a_disk(seed: u64, votes_from: Option<u64>) -> usize {
    let mut network = federation(seed, &[HONEST; 4]);
    assert!(run_to(&mut network, 2, 60 * SECOND));
    (0..3).for_each(|other| network.set_link(3, other, false));
    network.machines[0].loses_disk = Some(votes_from);
    network.set_crash(0, Some(20 + seed % 40));
    network.run_for(30 * SECOND);
    (0..3).for_each(|other| network.set_link(3, other, true));
    let ahead = network.machines[1].ledger().unwrap().first_pending();
    assert!(run_to(&mut network, ahead + 3, 120 * SECOND), "seed {seed}: no progress");
    network.machines.iter().map(|member| member.evidence).sum()
}

#[test]
fn a_member_without_its_files_does_not_vote_twice() {
    let (mut seeds, all) = (0..200, 0..20);
    assert_eq!(all.map(|seed| lose_a_disk(seed, None)).sum::<usize>(), 0);
    assert!(seeds.any(|seed| lose_a_disk(seed, Some(0)) > 0), "the test cannot fail");
}

/// The recovery times after fault injection.
#[derive(Debug, PartialEq)]
struct FaultRun {
    crashes: u64,
    /// Time from the end of the faults to the next block.
    next_block: Duration,
    /// Time until an exchange had the updates of all members again.
    all_count: Duration,
}

/// Crashes at any effect, partitions, loss, slow disks, an attacker, a newcomer and a lost disk;
/// then everything heals.
fn inject_faults(seed: u64) -> FaultRun {
    println!("seed {seed}");
    let mut random = Random::new(!seed);
    let mut habits = [HONEST; 5];
    if random.chance(0.5) {
        habits[random.below(4) as usize].is_byzantine = true;
    }
    // The last one is not a member yet.
    let mut network = federation_of(4, seed, &habits);
    let newcomer = network.machines[4].id();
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
            invite(&mut network, newcomer);
        }
        network.run_for(Duration::from_millis(200 + random.below(6000)));
    }
    network.set_links(|_, _| true);
    network.conditions = Conditions::good();
    (0..5).for_each(|member| network.set_crash(member, None));

    let (healed, height) = (network.now, height(&network));
    let progress = |network: &Network<Member>| self::height(network) > height;
    assert!(network.run(600 * SECOND, progress), "no block after the storm");
    let next_block = network.now - healed;
    let joined = |network: &Network<Member>| {
        network
            .machines
            .iter()
            .all(|m| m.ledger().is_some_and(|l| l.members().contains_key(&newcomer)))
    };
    if !joined(&network) {
        network.run_for(10 * SECOND);
        invite(&mut network, newcomer);
    }
    let first = network.machines.iter().filter_map(Member::ledger).map(Ledger::first_open).max();
    let all_count = |member: &Member| {
        let exchanges = member.ledger().map(Ledger::exchanges);
        exchanges.is_some_and(|all| all.range(first.unwrap()..).any(|(_, e)| e.counted.len() == 5))
    };
    let done = |network: &Network<Member>| network.machines.iter().all(all_count);
    assert!(network.run(600 * SECOND, done), "not all count again:\n{}", describe(&network));
    check(&network);
    assert!(network.machines.iter().all(|member| member.evidence == 0), "a double vote");
    FaultRun { crashes: network.crashes, next_block, all_count: network.now - healed }
}

/// What each member knows, for failed runs.
fn describe(network: &Network<Member>) -> String {
    let line = |member: &Member| {
        let Some(ledger) = member.ledger() else { return format!("{}: away\n", member.id()) };
        let standings: Vec<_> = ledger.members().values().map(|m| m.standing).collect();
        let exchanges = ledger.exchanges().iter().map(|(number, exchange)| {
            let (updates, counted) = (exchange.updates.len(), exchange.counted.len());
            format!("{number} {updates}/{counted}")
        });
        let exchanges = exchanges.collect::<Vec<_>>().join(", ");
        let said = member.disk.receipts().map(|r| ledger.check(r).err().map(|why| why.to_string()));
        format!(
            "{} at {}: {standings:?}; {exchanges}; receipts: {:?}\n",
            member.id(),
            ledger.height(),
            said.rev().take(12).collect::<Vec<_>>()
        )
    };
    network.machines.iter().map(line).collect()
}

/// The first four members invite somebody.
fn invite(network: &mut Network<Member>, newcomer: PeerId) {
    (0..4).for_each(|node| network.act(node, |member, now| member.invite(now, newcomer)));
}

fn height(network: &Network<Member>) -> u64 {
    network.machines.iter().filter_map(Member::ledger).map(Ledger::height).max().unwrap_or(0)
}

#[test]
fn random_faults_never_stop_or_split_a_federation() {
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
    assert_eq!(inject_faults(first), inject_faults(first), "a seed does not repeat its run");
}
