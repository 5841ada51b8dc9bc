//! The rules of docs/protocol/LEDGER.md, step by step.

use neuroshard::protocol::{
    AuditFinding, Block, Conviction, ExchangePhase, Ledger, LedgerEvent, MemberStanding,
    MissingPart, Offence, PassReason, Payload, Refusal, Transaction, WEIGHT_ONE,
};

use crate::federation::{Federation, hash, rules};

fn phase(f: &Federation, exchange: u64) -> ExchangePhase {
    f.ledger.exchanges()[&exchange].phase
}

fn refusal(f: &Federation, transaction: &Transaction) -> String {
    f.ledger.check(transaction).unwrap_err().to_string()
}

fn all<T>(count: usize, make: impl Fn(usize) -> T) -> Vec<T> {
    (0..count).map(make).collect()
}

/// L5, L6, L8, L11
#[test]
fn an_exchange_closes_when_all_updates_are_held_and_settles_on_one_hash() {
    let mut f = Federation::new(&rules(4));
    f.block(all(4, |m| f.receipt(m, 0, m as u64)));
    assert_eq!(f.ledger.missing().len(), 4);
    f.block(all(2, |m| f.held(m, 0)));
    assert_eq!(f.ledger.missing()[0], (f.ledger.validators()[0].id, MissingPart::Bytes));
    assert_eq!(f.ledger.first_open(), 0);
    let events = f.block(vec![f.held(2, 0)]);
    assert!(events.contains(&LedgerEvent::ExchangeClosed { exchange: 0 }));
    let counted = &f.ledger.exchanges()[&0].counted;
    assert_eq!(counted.iter().map(|c| c.weight).collect::<Vec<_>>(), [WEIGHT_ONE / 4; 4]);
    assert!(f.ledger.needs_blocks());
    let events = f.block(vec![f.state(0, 0, 5), f.state(1, 0, 6), f.state(2, 0, 5)]);
    assert!(events.is_empty());
    let events = f.block(vec![f.state(3, 0, 5)]);
    let differs = LedgerEvent::OuterStateDiffers { exchange: 0, member: f.id(1) };
    assert_eq!(
        events,
        [LedgerEvent::ExchangeSettled { exchange: 0, outer_state: hash(5) }, differs]
    );
    assert_eq!((f.ledger.outer_state(), f.ledger.first_pending()), (hash(5), 1));
    assert!(!f.ledger.needs_blocks());
}

/// L7, L9
#[test]
fn a_member_that_stops_costs_one_wait() {
    let mut f = Federation::new(&rules(4));
    f.exchange(&[0, 1, 2, 3]);
    f.block(all(3, |m| f.receipt(m, 1, m as u64)));
    f.block(all(3, |m| f.held(m, 1)));
    assert_eq!(f.ledger.missing(), [(f.id(3), MissingPart::Receipt)]);
    f.block(all(2, |m| f.late(m, 1)));
    assert_eq!(phase(&f, 1), ExchangePhase::Open);
    f.block(vec![f.late(2, 1)]);
    assert!(matches!(phase(&f, 1), ExchangePhase::Late { .. }) && f.ledger.needs_blocks());
    f.block(vec![]);
    f.block(vec![]);
    assert_eq!(f.ledger.exchanges()[&1].counted.len(), 3);
    f.block(all(3, |m| f.state(m, 1, 2)));
    // The next exchange does not wait for it, and its late receipt brings it back.
    f.block(all(3, |m| f.receipt(m, 2, m as u64)));
    assert_eq!(f.ledger.missing().len(), 3);
    f.block(all(3, |m| f.held(m, 2)));
    assert_eq!(f.ledger.first_open(), 3);
    f.block(vec![f.receipt(3, 2, 3)]);
    assert_eq!(f.ledger.missing().len(), 4);
    assert_eq!(f.ledger.exchanges()[&2].counted.len(), 3);
}

/// L9: a member that has moved on to a later exchange is not waited for.
#[test]
fn skipped_exchanges_do_not_wait() {
    let mut f = Federation::new(&rules(4));
    f.block(vec![f.receipt(3, 1, 0)]);
    f.block(all(3, |m| f.receipt(m, 0, 0)));
    assert!(refusal(&f, &f.receipt(3, 0, 0)).contains("last one is for 1"));
    f.block(all(3, |m| f.held(m, 0)));
    assert_eq!(f.ledger.first_open(), 1);
}

/// L12
#[test]
fn exchanges_pass_without_updates_agreement_or_time() {
    let mut f = Federation::new(&rules(4));
    f.block(all(4, |m| f.late(m, 0)));
    f.block(vec![]);
    f.block(vec![]);
    let passed = |reason| ExchangePhase::Passed { reason };
    assert_eq!(phase(&f, 0), passed(PassReason::TooFewUpdates));
    assert_eq!((f.ledger.first_pending(), f.ledger.missing().len()), (1, 4));
    f.block(all(4, |m| f.receipt(m, 1, 0)));
    f.block(all(4, |m| f.held(m, 1)));
    f.block(vec![f.state(0, 1, 1), f.state(1, 1, 2)]);
    assert!(matches!(phase(&f, 1), ExchangePhase::Closed { .. }));
    f.block(vec![f.state(2, 1, 1), f.state(3, 1, 2)]);
    assert_eq!(phase(&f, 1), passed(PassReason::Disagreement));
    f.block(all(4, |m| f.receipt(m, 2, 0)));
    f.block(all(4, |m| f.held(m, 2)));
    for _ in 0..4 {
        f.block(vec![]);
    }
    assert_eq!(f.ledger.first_pending(), 2);
    f.block(vec![]);
    assert_eq!(phase(&f, 2), passed(PassReason::Timeout));
    assert_eq!(f.ledger.outer_state(), hash(0));
}

/// L12: one small member cannot move the model alone.
#[test]
fn too_little_stake_makes_no_step() {
    let mut rules = rules(4);
    rules.min_stake_percent = 50;
    let mut f = Federation::new(&rules);
    f.block(vec![f.receipt(0, 0, 0)]);
    f.block(all(4, |m| f.held(m, 0)));
    f.block(all(4, |m| f.late(m, 0)));
    f.block(vec![]);
    f.block(vec![]);
    assert_eq!(phase(&f, 0), ExchangePhase::Passed { reason: PassReason::TooFewUpdates });
}

/// L10
#[test]
fn contradictions_are_evidence_once_and_the_first_statement_holds() {
    let mut f = Federation::new(&rules(4));
    let receipts = all(4, |m| f.receipt(m, 0, 0));
    let (second, third) = (f.receipt(0, 0, 1), f.receipt(0, 0, 2));
    f.block(receipts.clone());
    assert!(refusal(&f, &receipts[0]).contains("already stated this"));
    let events = f.block(vec![second.clone()]);
    let (exchange, member) = (0, f.id(0));
    let (first, second) = (receipts[0].id(), second.id());
    assert_eq!(events, [LedgerEvent::Contradiction { exchange, member, first, second }]);
    assert!(refusal(&f, &third).contains("already recorded"));
    assert_eq!(f.ledger.exchanges()[&0].updates.len(), 4);
    f.block(all(4, |m| f.held(m, 0)));
    f.block(vec![f.state(1, 0, 1)]);
    let events = f.block(vec![f.state(1, 0, 2)]);
    assert!(matches!(events[..], [LedgerEvent::Contradiction { .. }]));
    assert_eq!(f.ledger.exchanges()[&0].outer_states[&f.id(1)], hash(1));
}

/// L4, L13, L14, L15
#[test]
fn members_join_by_a_third_and_leave() {
    let mut f = Federation::new(&rules(4));
    let invite =
        |f: &Federation, m: usize, height| f.sign(m, Payload::Invite { member: f.id(5), height });
    assert!(refusal(&f, &f.late(5, 0)).contains("not a member"));
    f.block(vec![invite(&f, 0, 1)]);
    assert_eq!(f.ledger.members().len(), 4);
    assert!(refusal(&f, &invite(&f, 1, 3)).contains("too early: it refers to block 3"));
    let old = invite(&f, 1, 2);
    f.block(vec![old.clone()]);
    assert_eq!(f.ledger.members()[&f.id(5)].standing, MemberStanding::Invited);
    assert_eq!(f.ledger.validators().len(), 4);
    f.block(vec![f.sign(5, Payload::Present { height: 3 })]);
    assert_eq!(f.ledger.validators().len(), 5);
    let leave = f.sign(5, Payload::Leave { height: 4 });
    f.block(vec![leave.clone()]);
    assert_eq!(f.ledger.validators().len(), 4);
    assert!(refusal(&f, &f.late(5, 0)).contains("has left"));
    // It is removed once none of its work can be audited.
    (0..3).for_each(|_| f.exchange(&[0, 1, 2, 3]));
    assert!(f.ledger.members()[&f.id(5)].is_leaving());
    f.exchange(&[0, 1, 2, 3]);
    assert_eq!(f.ledger.members().len(), 4);
    // An old invitation is not valid again. After a new one, the old request to leave is not.
    assert!(refusal(&f, &old).contains("too late"));
    let height = f.ledger.height() + 1;
    f.block(vec![invite(&f, 0, height), invite(&f, 1, height)]);
    assert!(refusal(&f, &leave).contains("too late"));
    // The last member stays.
    let height = f.ledger.height() + 1;
    f.block(all(4, |m| f.sign(m, Payload::Leave { height })));
    assert_eq!(f.ledger.validators().len(), 1);
}

/// L16
#[test]
fn silent_members_go_away_while_two_thirds_remain() {
    let mut f = Federation::new(&rules(7));
    while f.ledger.first_pending() < 6 {
        f.exchange(&[0, 1, 2, 3, 4]);
    }
    assert_eq!(f.ledger.validators().len(), 5);
    // Now four decide. A third silent member stays a validator, because it would be too many.
    while f.ledger.first_pending() < 14 {
        f.exchange(&[0, 1, 2, 3]);
    }
    assert_eq!(f.ledger.validators().len(), 5);
    let height = f.ledger.height() + 1;
    f.block(vec![f.sign(6, Payload::Present { height }), f.late(5, 14)]);
    // Two are back, so the third silent one can go.
    assert_eq!(f.ledger.validators().len(), 6);
    assert_eq!(f.ledger.members()[&f.id(4)].standing, MemberStanding::Away);
}

/// L21, L22
#[test]
fn a_fraudulent_member_and_its_accomplice_are_ejected() {
    let mut f = Federation::new(&rules(7));
    f.block(all(7, |m| f.receipt(m, 0, m as u64)));
    let receipt = *f.ledger.exchanges()[&0].update_from(&f.id(6)).unwrap().0;
    assert!(refusal(&f, &f.audited(6, 0, 6, AuditFinding::Work)).contains("its own update"));
    f.block(vec![f.audited(5, 0, 6, AuditFinding::Equal)]);
    let is_disputed = |f: &Federation| f.ledger.exchanges()[&0].updates[&receipt].is_disputed();
    assert!(!is_disputed(&f));
    f.block(all(4, |m| f.audited(m, 0, 6, AuditFinding::Update)));
    assert!(is_disputed(&f));
    let events = f.block(vec![f.audited(4, 0, 6, AuditFinding::Training { right_steps: 20 })]);
    let convicted =
        |member, offence| Conviction { member: f.id(member), exchange: 0, receipt, offence };
    let all = [convicted(6, Offence::Update), convicted(5, Offence::FalseAudit)];
    assert_eq!(events, all.map(LedgerEvent::Convicted));
    assert_eq!((f.ledger.convictions(), f.ledger.members().len()), (&all[..], 5));
    let height = f.ledger.height() + 1;
    let invitation = f.sign(0, Payload::Invite { member: f.id(6), height });
    assert!(refusal(&f, &invitation).contains("convicted of fraud and ejected"));
}

/// L22: each ejection changes the quorum.
#[test]
fn four_members_exclude_only_one() {
    let mut f = Federation::new(&rules(4));
    f.block(all(4, |m| f.receipt(m, 0, m as u64)));
    let accuse = |f: &Federation, m, about| f.audited(m, 0, about, AuditFinding::Update);
    f.block(vec![accuse(&f, 0, 2), accuse(&f, 1, 3)]);
    f.block(vec![accuse(&f, 1, 2), accuse(&f, 0, 3)]);
    // Both have three of four votes in the same block.
    let events = f.block(vec![accuse(&f, 3, 2), accuse(&f, 2, 3)]);
    assert!(matches!(events[..], [LedgerEvent::Convicted(_)]), "{events:?}");
    assert_eq!(f.ledger.members().len(), 3);
}

/// L22: members without a running trainer are not needed.
#[test]
fn trainers_that_run_decide_about_an_update() {
    let mut f = Federation::new(&rules(8));
    // Only four members train, but all have nodes.
    for exchange in 0..3 {
        f.block(all(4, |m| f.receipt(m, exchange, m as u64)));
        f.block(all(8, |m| f.held(m, exchange)));
        if f.ledger.first_open() == exchange {
            f.block(all(8, |m| f.late(m, exchange)));
        }
        while f.ledger.first_open() == exchange {
            f.block(Vec::new());
        }
        f.block(all(8, |m| f.state(m, exchange, exchange + 1)));
    }
    let accuse = |f: &Federation, m, about| f.audited(m, 2, about, AuditFinding::Update);
    // Two of eight may both be Byzantine.
    assert!(f.block(vec![accuse(&f, 0, 3), accuse(&f, 1, 3)]).is_empty());
    let events = f.block(vec![accuse(&f, 2, 3)]);
    assert!(
        matches!(&events[..], [LedgerEvent::Convicted(c)] if c.member == f.id(3)),
        "{events:?}"
    );
    // The others have stopped training. Two alone cannot eject anyone.
    f.block(vec![accuse(&f, 0, 2), accuse(&f, 1, 2)]);
    assert_eq!(f.ledger.members().len(), 7);
}

/// L21, L23
#[test]
fn a_false_accusation_and_a_hidden_state_cost_many_rounds() {
    let mut f = Federation::new(&rules(4));
    f.block(all(4, |m| f.receipt(m, 0, m as u64)));
    f.block(vec![f.audited(3, 0, 0, AuditFinding::Update)]);
    assert!(refusal(&f, &f.audited(3, 0, 1, AuditFinding::Update)).contains("anyone else"));
    f.block(vec![f.audited(1, 0, 0, AuditFinding::Equal)]);
    assert_eq!(f.ledger.members()[&f.id(3)].counts_from, 0);
    // The accused member's receipt counts as an approval.
    f.block(vec![f.audited(2, 0, 0, AuditFinding::Equal)]);
    assert_eq!(f.ledger.members()[&f.id(3)].counts_from, 10);
    // The second time lasts twice as long.
    while f.ledger.first_open() < 10 {
        f.exchange(&[0, 1, 2, 3]);
    }
    f.block(all(4, |m| f.receipt(m, 10, m as u64)));
    f.block(vec![f.audited(3, 10, 0, AuditFinding::Update)]);
    f.block([1, 2].map(|m| f.audited(m, 10, 0, AuditFinding::Equal)).to_vec());
    assert_eq!(f.ledger.members()[&f.id(3)].counts_from, 30);

    let mut f = Federation::new(&rules(7));
    f.block(all(7, |m| f.receipt(m, 0, m as u64)));
    f.block(vec![f.audited(6, 0, 0, AuditFinding::Update)]);
    let events = f.block((1..6).map(|m| f.audited(m, 0, 0, AuditFinding::Equal)).collect());
    let receipt = |f: &Federation, m| *f.ledger.exchanges()[&0].update_from(&f.id(m)).unwrap().0;
    let convicted = |f: &Federation, m, about, offence| {
        // 20 of 100 updates are audited.
        assert_eq!(f.ledger.members()[&f.id(m)].counts_from, 10);
        let (member, receipt) = (f.id(m), receipt(f, about));
        [LedgerEvent::Convicted(Conviction { member, exchange: 0, receipt, offence })]
    };
    assert_eq!(events, convicted(&f, 6, 0, Offence::FalseAccusation));
    assert!(refusal(&f, &f.audited(6, 0, 1, AuditFinding::Update)).contains("suspended"));
    let events = f.block((0..5).map(|m| f.audited(m, 0, 5, AuditFinding::NoState)).collect());
    assert_eq!(events, convicted(&f, 5, 5, Offence::NoState));
    // A member that falsely reports a missing state may not dispute again immediately.
    f.block(vec![f.audited(4, 0, 1, AuditFinding::NoState)]);
    let right = |m: usize| f.audited(m, 0, 1, AuditFinding::Equal);
    let events = f.block([0, 2, 3, 5, 6].map(right).to_vec());
    assert!(events.is_empty(), "{events:?}");
    assert_eq!(f.ledger.members()[&f.id(4)].counts_from, 0);
    assert!(refusal(&f, &f.audited(4, 0, 2, AuditFinding::NoState)).contains("suspended"));
    // Nobody waits for the two, and their updates do not count.
    f.block((0..5).map(|m| f.held(m, 0)).collect());
    assert_eq!((f.ledger.first_open(), f.ledger.exchanges()[&0].counted.len()), (1, 5));
}

/// L24
#[test]
fn a_forced_error_convicts_a_sleeping_auditor() {
    use AuditFinding::{Equal, ForcedError};
    // The member knows whether there is a mistake, and the others compute it.
    for (truth, wrong) in [(ForcedError, Equal), (Equal, ForcedError)] {
        let mut f = Federation::new(&rules(4));
        f.block(all(4, |m| f.receipt(m, 0, m as u64)));
        f.block(vec![f.audited(2, 0, 0, wrong)]);
        assert!(f.block(vec![f.audited(0, 0, 0, truth)]).is_empty());
        assert!(f.ledger.exchanges()[&0].updates.values().any(|update| update.is_disputed()));
        f.block(vec![f.audited(1, 0, 0, truth)]);
        let events = f.block(vec![f.audited(3, 0, 0, truth)]);
        let is_false_audit =
            |c: &Conviction| (c.member, c.exchange, c.offence) == (f.id(2), 0, Offence::FalseAudit);
        assert!(
            matches!(&events[..], [LedgerEvent::Convicted(convicted)] if is_false_audit(convicted))
        );
        assert_eq!(f.ledger.members().len(), 3);
    }
}

/// L5: what the ledger does not know, nobody can audit.
#[test]
fn a_member_that_was_away_begins_with_the_agreed_weights_alone() {
    let mut f = Federation::new(&rules(4));
    f.exchange(&[0, 1, 2, 3]);
    let receipt = |f: &Federation, is_fresh| {
        let mut receipt = f.receipt(3, f.ledger.first_open(), 7);
        if let Payload::Receipt(receipt) = &mut receipt.payload {
            receipt.is_fresh = is_fresh;
        }
        f.sign(3, receipt.payload)
    };
    assert_eq!(f.ledger.check(&receipt(&f, false)), Ok(()));
    (0..4).for_each(|_| f.exchange(&[0, 1, 2]));
    assert!(refusal(&f, &receipt(&f, false)).contains("has pruned"));
    assert_eq!(f.ledger.check(&receipt(&f, true)), Ok(()));
}

/// L1, L2
#[test]
fn wrong_blocks_change_nothing_and_are_named() {
    let f = Federation::new(&rules(4));
    let good = f.ledger.next_block(&[f.late(0, 0), f.late(1, 0)]);
    assert!(f.ledger.apply(&good).is_ok());
    type Change = fn(&mut Block);
    let changes: [(&str, Change); 6] = [
        ("the next block is 1", |b| b.height = 2),
        ("the last one is", |b| b.parent = hash(1)),
        ("was built on ledger", |b| b.ledger = hash(1)),
        ("at most 1024", |b| b.transactions = vec![b.transactions[0].clone(); 1025]),
        ("already stated this", |b| b.transactions[1] = b.transactions[0].clone()),
        ("signature is invalid", |b| b.transactions[1].signature.signature.0[0] ^= 1),
    ];
    for (message, change) in changes {
        let mut block = good.clone();
        change(&mut block);
        let error: Refusal = f.ledger.apply(&block).unwrap_err();
        assert!(error.to_string().contains(message), "{error}");
    }
}

/// L18, L19
#[test]
fn proofs_and_snapshots_fit_their_root_alone() {
    let mut f = Federation::new(&rules(4));
    f.exchange(&[0, 1, 2, 3]);
    let root = f.ledger.root();
    for (id, record) in f.ledger.members() {
        let proof = f.ledger.prove_member(id).unwrap();
        assert_eq!(proof.member(root), Some((*id, record.clone())));
        assert!(proof.member(hash(1)).is_none() && proof.exchange(root).is_none());
    }
    for (&number, record) in f.ledger.exchanges() {
        let proof = f.ledger.prove_exchange(number).unwrap();
        assert_eq!(proof.exchange(root), Some((number, record.clone())));
    }
    let snapshot = f.ledger.to_snapshot();
    assert_eq!(Ledger::from_snapshot(&snapshot, root), Ok(f.ledger.clone()));
    assert!(Ledger::from_snapshot(&snapshot, hash(1)).is_err());
    for i in (0..snapshot.len()).step_by(7) {
        assert!(Ledger::from_snapshot(&snapshot[..i], root).is_err());
        let mut damaged = snapshot.clone();
        damaged[i] ^= 0x41;
        assert!(Ledger::from_snapshot(&damaged, root).is_err(), "byte {i}");
    }
}
