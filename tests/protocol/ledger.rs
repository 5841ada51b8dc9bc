//! Ledger invariants under arbitrary statements.

use std::collections::BTreeSet;
use std::ops::Range;

use neuroshard::protocol::{
    Amount, AuditFinding, Block, CountedUpdate, ExchangePhase, Ledger, Payload, Quorum, Rules,
    RulesUpgrade, Transaction, UPGRADE_NOTICE, WEIGHT_ONE,
};
use proptest::prelude::*;

use crate::federation::{Federation, hash, paying_rules, rules};
use crate::sweep::cases;

/// A statement: member, kind, exchange relative to the first open one, and a number.
type Action = (usize, u8, u64, u64);

fn actions(count: usize) -> impl Strategy<Value = Vec<Action>> {
    proptest::collection::vec((0..7usize, 0..23u8, 0..5u64, 0..3u64), 0..count)
}

/// Mostly sensible transactions, because nonsense alone never gets far.
fn transaction(f: &Federation, (member, what, ahead, number): Action) -> Transaction {
    let near = (f.ledger.first_open() + ahead).saturating_sub(2);
    let open = f.ledger.first_open();
    let height = (f.ledger.height() + ahead).saturating_sub(1);
    match what {
        0 => f.receipt(member, near, number),
        1 | 2 => f.receipt(member, open, number),
        3 | 4 => f.held(member, open),
        5 => f.held(member, near),
        6 => f.late(member, near),
        7 => f.late(member, open),
        8 => f.state(member, near, number),
        9 => f.state(member, f.ledger.first_pending(), 1),
        10 => f.sign(member, Payload::Invite { member: f.id(number as usize + 4), height }),
        11 if number == 0 => f.sign(member, Payload::Leave { height }),
        11 => f.sign(
            member,
            Payload::Held { exchange: u64::MAX, receipts: vec![hash(1)], received: vec![] },
        ),
        12 => f.sign(member, Payload::Present { height }),
        16..=20 => f.sign(member, payment(f, (member, what, number), height)),
        21 => f.sign(member, Payload::Join { height }),
        22 => {
            let block = f.ledger.height() + UPGRADE_NOTICE + 5 + number % 2;
            f.sign(member, Payload::Upgrade { upgrade: RulesUpgrade { version: 2, block }, height })
        }
        _ => {
            let finding = [AuditFinding::Equal, AuditFinding::Update, AuditFinding::ForcedError];
            f.audited(member, near, what as usize % 2, finding[number as usize])
        }
    }
}

/// A random payment, possibly with someone else's funds.
fn payment(f: &Federation, (member, what, number): (usize, u8, u64), height: u64) -> Payload {
    let amount = Amount([1, 700, u64::MAX][number as usize]);
    let (own, other) = (f.id(member), f.id((member + number as usize) % 9));
    match what {
        16 => Payload::Stake { member: own, amount, height },
        17 => Payload::Unstake { member: own, amount, height },
        18 if number == 2 => Payload::SetOwner { member: own, owner: other, height },
        18 if number == 1 => Payload::ReplaceKey { member: own, key: other, height },
        _ => Payload::Transfer { to: other, amount, height },
    }
}

/// L25: the supply is conserved, and no balance is negative.
pub fn check_supply(ledger: &Ledger) {
    let supply = ledger.supply();
    let sum = supply.liquid + supply.staked + supply.escrowed + supply.burnt;
    assert_eq!(supply.minted, sum, "{supply:?}");
    let balances: Vec<_> = ledger.accounts().map(|(_, account)| account.balance).collect();
    assert_eq!(supply.liquid, balances.iter().sum::<u64>());
    assert!(!balances.contains(&0), "an account without money");
    assert!(ledger.members().values().all(|member| member.granted <= member.stake));
}

/// What must hold after every block.
fn check_invariants(before: &Ledger, after: &Ledger) {
    check_supply(after);
    let rules = after.rules();
    let (open, pending) = (after.first_open(), after.first_pending());
    assert!(pending <= open && open <= pending + rules.open_exchanges);
    assert!(after.exchanges().len() as u64 <= rules.kept_exchanges + rules.open_exchanges);
    assert!(after.members().len() <= rules.max_members as usize);
    assert!(!after.validators().is_empty());
    for (number, exchange) in after.exchanges() {
        let members: BTreeSet<_> = exchange.counted.iter().map(|c| c.member).collect();
        assert_eq!(members.len(), exchange.counted.len(), "an update counts twice");
        let published: BTreeSet<_> = exchange.updates.values().map(|u| u.member).collect();
        assert_eq!(published.len(), exchange.updates.len(), "a member has two updates");
        let weight: u64 = exchange.counted.iter().map(|c| c.weight).sum();
        assert!(weight <= WEIGHT_ONE + 8 && exchange.counted.iter().all(|c| c.weight > 0));
        assert_eq!(exchange.is_open(), *number >= open);
        if let Some(old) = before.exchanges().get(number).filter(|old| !old.is_open()) {
            // A member may get another key. Its updates stay.
            let counted = |updates: &[CountedUpdate]| {
                updates.iter().map(|c| (c.receipt, c.update, c.weight)).collect::<Vec<_>>()
            };
            assert_eq!(counted(&old.counted), counted(&exchange.counted), "what counts is fixed");
        }
    }
}

/// The ledger without the identity of its last block.
fn contents(ledger: &Ledger) -> impl PartialEq + std::fmt::Debug + use<> {
    let pointers = (ledger.first_open(), ledger.first_pending(), ledger.outer_state());
    (pointers, ledger.members().clone(), ledger.exchanges().clone())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(5000, 48) as u32))]

    /// L2, L3, L17, L18
    #[test]
    fn any_statements_leave_a_sound_ledger(
        blocks in proptest::collection::vec(actions(14), 1..25),
    ) {
        let mut f = Federation::new(&Rules { is_open: true, ..paying_rules(4) });
        let mut replica = f.ledger.clone();
        for actions in blocks {
            let pool: Vec<_> = actions.into_iter().map(|action| transaction(&f, action)).collect();
            let block = f.ledger.next_block(&pool);
            let (next, events) = f.ledger.apply(&block).unwrap();
            check_invariants(&f.ledger, &next);
            let root = replica.root();
            replica = Ledger::from_snapshot(&replica.to_snapshot(), root).unwrap();
            let (same, same_events) = replica.apply(&block).unwrap();
            prop_assert!(same == next && same_events == events && same.root() == next.root());
            (f.ledger, replica) = (next, same);
        }
    }

    /// L3: one transaction of every member, after a random history.
    #[test]
    fn the_order_within_a_block_does_not_matter(
        history in proptest::collection::vec(actions(14), 0..8),
        last in proptest::collection::vec((0..16u8, 0..5u64, 0..3u64), 7),
        order in Just((0..7usize).collect::<Vec<_>>()).prop_shuffle(),
    ) {
        let mut f = Federation::new(&rules(4));
        for actions in history {
            let pool: Vec<_> = actions.into_iter().map(|action| transaction(&f, action)).collect();
            f.ledger = f.ledger.apply(&f.ledger.next_block(&pool)).unwrap().0;
        }
        let say = |(member, (what, ahead, number))| transaction(&f, (member, what, ahead, number));
        let all: Vec<_> = last.into_iter().enumerate().map(say).collect();
        let accepted = |t: &&Transaction| f.ledger.check(t).is_ok();
        let apply = |transactions: Vec<Transaction>| {
            let block = Block { transactions, ..f.ledger.next_block(&[]) };
            contents(&f.ledger.apply(&block).unwrap().0)
        };
        let straight = apply(all.iter().filter(accepted).cloned().collect());
        let shuffled = apply(order.iter().map(|&i| &all[i]).filter(accepted).cloned().collect());
        prop_assert_eq!(straight, shuffled);
    }

    /// L6 to L9: with less than a third Byzantine, honest members always make progress.
    #[test]
    fn honest_members_always_settle(
        members in 1..8usize,
        seed in any::<u64>(),
        attacks in proptest::collection::vec(actions(6), 120),
    ) {
        let attackers = (members - 1) / 3;
        let mut rules = rules(members);
        rules.invited_stake = None;
        rules.settle_blocks = 50;
        let mut f = Federation::new(&rules);
        let mut random = seed | 1;
        for attacks in attacks {
            let mut pool = Vec::new();
            for member in attackers..members {
                // Statements reach the proposer of this block, or a later one.
                random ^= random << 13;
                random ^= random >> 7;
                random ^= random << 17;
                if random % 3 > 0 {
                    pool.extend(honest(&f, member, attackers..members));
                }
            }
            let attacks = attacks.into_iter().filter(|(member, ..)| *member < attackers);
            pool.extend(attacks.map(|attack| transaction(&f, attack)));
            let (next, _) = f.ledger.apply(&f.ledger.next_block(&pool)).unwrap();
            check_invariants(&f.ledger, &next);
            for exchange in next.exchanges().values() {
                let passed = matches!(exchange.phase, ExchangePhase::Passed { .. });
                prop_assert!(!passed);
                let known = exchange.is_open() || exchange.counted.len() >= members - attackers;
                prop_assert!(known, "an honest update is missing");
            }
            f.ledger = next;
        }
        prop_assert!(f.ledger.first_pending() >= 5, "only {}", f.ledger.first_pending());
        prop_assert_eq!(f.ledger.outer_state(), hash(f.ledger.first_pending()));
        let mut honest = (attackers..members).map(|member| &f.ledger.members()[&f.id(member)]);
        prop_assert!(honest.all(|member| member.is_validator()));
    }

    #[test]
    fn two_quorums_share_an_honest_member(
        stakes in proptest::collection::vec(0..1u64 << 58, 1..9),
        sides in proptest::collection::vec((any::<bool>(), any::<bool>()), 9),
    ) {
        let all: u64 = stakes.iter().sum();
        let sum = |take: fn(&(bool, bool)) -> bool| -> u64 {
            stakes.iter().zip(&sides).filter(|(_, side)| take(side)).map(|(stake, _)| stake).sum()
        };
        let (a, b, both) = (sum(|s| s.0), sum(|s| s.1), sum(|s| s.0 && s.1));
        if Quorum::TwoThirds.is_reached(a, all) && Quorum::TwoThirds.is_reached(b, all) {
            prop_assert!(Quorum::TwoThirds.includes_honest(both, all));
        }
        if Quorum::Majority.is_reached(a, all) && Quorum::Majority.is_reached(b, all) {
            prop_assert!(both > 0);
        }
    }
}

/// An honest member's next statements. The others' updates are unavailable.
fn honest(f: &Federation, member: usize, all: Range<usize>) -> Vec<Transaction> {
    let (id, open, pending) = (f.id(member), f.ledger.first_open(), f.ledger.first_pending());
    let mut says = Vec::new();
    if let Some(exchange) = f.ledger.exchanges().get(&open) {
        if exchange.update_from(&id).is_none() {
            says.push(f.receipt(member, open, member as u64));
        }
        let record = &f.ledger.members()[&id];
        let updates: Vec<_> =
            all.clone().filter_map(|other| exchange.update_from(&f.id(other))).collect();
        let new = updates.iter().filter(|(_, update)| !update.is_held_by(record));
        let mut receipts: Vec<_> = new.map(|(receipt, _)| **receipt).collect();
        receipts.sort();
        if !receipts.is_empty() {
            says.push(f.sign(member, Payload::Held { exchange: open, receipts, received: vec![] }));
        }
        if updates.iter().filter(|(_, update)| f.ledger.is_held(update)).count() == all.len() {
            says.push(f.late(member, open));
        }
    }
    if f.ledger.exchanges().get(&pending).is_some_and(|exchange| !exchange.is_open()) {
        says.push(f.state(member, pending, pending + 1));
    }
    says
}
