//! Rewards, transfers and deposits.

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::{
    ATOMS_PER_NEURO, Amount, Economy, MAX_SUPPLY, Payload, RefusalReason, Rules, Window,
};

use crate::federation::{ALL, Federation, STAKE, Statement, hash, rules, snapshot};

/// A federation in which everybody has a full deposit and 6000 atoms in its account.
fn rich() -> Federation {
    let mut f = Federation::new(&rules(4));
    f.train_to(26, &ALL);
    f.pass(Window::Draw);
    f
}

fn transfer(f: &Federation, from: usize, to: PeerId, amount: u64) -> Statement {
    (from, Payload::Transfer { to, amount: Amount(amount), height: f.height() })
}

#[test]
fn a_span_is_paid_after_its_draw_window_and_fills_the_deposit_first() {
    let mut f = Federation::new(&rules(4));
    f.train_to(3, &ALL);
    f.tick(Window::Draw, 1);
    assert_eq!((f.ledger.supply().escrowed, f.paid(0)), (4 * 3000, 0));
    f.tick(Window::Draw, 1);
    assert_eq!((f.ledger.supply().escrowed, f.member(0).deposit), (4 * 1000, 2000));
    let f = rich();
    assert_eq!((f.member(0).stake, f.member(0).deposit, f.balance(0)), (STAKE, 20_000, 6000));
}

#[test]
fn pay_follows_the_batches_of_the_receipt_and_not_the_absence_of_others() {
    let mut f = Federation::new(&rules(4));
    f.requested_batches = [2; 12];
    f.train_to(4, &[0, 1, 2]);
    f.pass(Window::Draw);
    let before = f.paid(0);
    f.block([f.receipt_with(0, |receipt| receipt.batches = 1)]);
    f.round(&[1, 2]);
    f.round(&[0, 1, 2]);
    f.pass(Window::Draw);
    assert_eq!(ALL.map(|m| f.paid(m)), [before + 3000, before + 4000, before + 4000, 0]);
}

#[test]
fn nothing_is_paid_without_audits_or_beyond_the_maximum_supply() {
    let mut f = Federation::new(&Rules { audit_percent: 0, ..rules(4) });
    f.train_to(4, &ALL);
    assert_eq!(f.ledger.supply().minted, 4 * STAKE);
    let mut rules = Rules { audit_percent: 100, is_open: true, ..rules(4) };
    rules.members.iter_mut().for_each(|member| member.stake = (1 << 60) - 1);
    let most = Amount(u64::MAX);
    rules.economy = Economy { round_pay: most, vote_pay: most, data_price: most, ..rules.economy };
    let mut f = Federation::new(&rules);
    f.train_to(12, &ALL);
    Window::ALL.into_iter().for_each(|window| f.pass(window));
    assert_eq!(f.ledger.supply().minted, MAX_SUPPLY);
}

#[test]
fn confirming_the_agreed_snapshot_is_paid_once() {
    let mut rules = rules(4);
    rules.economy.vote_pay = Amount(ATOMS_PER_NEURO / 10_000);
    let mut f = Federation::new(&rules);
    f.train_to(3, &ALL);
    f.each(&ALL, Federation::receipt);
    f.close();
    let blob = snapshot(9);
    f.block([f.snapshot(0, 4), (3, Payload::Snapshot { round: 4, blob, states: vec![hash(1)] })]);
    assert_eq!(f.paid(0), 0);
    f.block([f.snapshot(1, 4)]);
    f.block([f.snapshot(2, 4)]);
    assert_eq!(ALL.map(|m| f.paid(m)), [400, 400, 400, 0]);
}

#[test]
fn impossible_transfers_are_refused() {
    use RefusalReason::{NoKey, NotEnough, OwnAccount, TooLate, TooLittle};
    let mut f = rich();
    for (statement, reason) in [
        (transfer(&f, 0, f.id(8), 5999), NotEnough { balance: 6000, cost: 6001 }),
        (transfer(&f, 0, f.id(8), u64::MAX), NotEnough { balance: 6000, cost: u64::MAX }),
        (transfer(&f, 9, f.id(0), 5), NotEnough { balance: 0, cost: 7 }),
        (transfer(&f, 0, f.id(8), 1), TooLittle { least: 2 }),
        (transfer(&f, 0, f.id(1), 0), TooLittle { least: 1 }),
        (transfer(&f, 0, f.id(0), 5), OwnAccount),
        (transfer(&f, 0, PeerId([0; 32]), 5), NoKey(PeerId([0; 32]))),
        (transfer(&f, 0, PeerId([2; 32]), 5), NoKey(PeerId([2; 32]))),
    ] {
        assert_eq!(f.examine(&statement), Err(reason));
    }
    let good = transfer(&f, 0, f.id(8), 1000);
    f.block([good.clone()]);
    assert_eq!((f.balance(0), f.balance(8), f.ledger.supply().burnt), (4998, 1000, 2));
    assert!(matches!(f.examine(&good), Err(TooLate { .. })));
}

#[test]
fn an_old_transfer_cannot_be_replayed_on_a_refilled_account() {
    let mut f = rich();
    f.block([transfer(&f, 0, f.id(8), 1000)]);
    let old = transfer(&f, 8, f.id(1), 998);
    f.block([old.clone()]);
    assert_eq!(f.ledger.account(&f.id(8)), None);
    f.block([transfer(&f, 0, f.id(8), 1000)]);
    assert!(matches!(f.examine(&old), Err(RefusalReason::TooLate { .. })));
    f.block([transfer(&f, 8, f.id(1), 2)]);
    assert_eq!(f.ledger.payments_to(&f.id(1)), [(f.id(8), 1000)].into());
}

#[test]
fn only_the_owner_withdraws_and_only_once_its_spans_are_final() {
    let mut f = rich();
    let member = f.id(0);
    let unstake = |f: &Federation, signer, atoms| {
        (signer, Payload::Unstake { member, amount: Amount(atoms), height: f.height() })
    };
    f.block([(0, Payload::SetOwner { member, owner: f.id(9), height: f.height() })]);
    assert_eq!(f.examine(&unstake(&f, 0, 1)), Err(RefusalReason::NotOwner(member)));
    let too_much = RefusalReason::StakeTooSmall { free: 20_000, wanted: 20_001 };
    assert_eq!(f.examine(&unstake(&f, 9, 20_001)), Err(too_much));
    f.round(&ALL);
    f.block([unstake(&f, 9, 1500)]);
    f.train_to(30, &ALL);
    f.tick(Window::Draw, 1);
    assert_eq!((f.member(0).deposit, f.balance(9)), (18_500, 0));
    // New pay refills the deposit first.
    f.tick(Window::Draw, 1);
    assert_eq!((f.member(0).deposit, f.balance(9)), (20_000, 4000));
    f.block([(9, Payload::Stake { member, amount: Amount(4000), height: f.height() })]);
    assert_eq!((f.member(0).stake, f.member(0).deposit), (STAKE, 24_000));
}

#[test]
fn serving_updates_earns_a_part_of_the_receivers_pay() {
    let mut rules = Rules { span_rounds: 1, ..rules(4) };
    // An update of 100 bytes costs an atom.
    rules.economy.data_price = Amount((1 << 30) / 100 + 1);
    let mut f = Federation::new(&rules);
    f.each(&ALL, Federation::receipt);
    let held = |member, received| {
        let Payload::Held { round, receipts, .. } = f.held(member).1 else { unreachable!() };
        (member, Payload::Held { round, receipts, received, scales: Vec::new() })
    };
    let many = |senders| (0..senders).map(|i| (PeerId::from_index(i), 0)).collect();
    for wrong in [vec![(f.id(0), 301)], vec![(f.id(1), 1)], vec![(f.id(0), 1); 2], many(25)] {
        assert_eq!(f.examine(&held(1, wrong)), Err(RefusalReason::Received));
    }
    assert_eq!(f.examine(&held(1, many(24))), Ok(()));
    // Member 0 serves two others, and member 3 does not say who has served it.
    let from = |sender: usize| vec![(f.id(sender), 300)];
    f.block([held(0, from(1)), held(1, from(0)), held(2, from(0)), held(3, vec![])]);
    f.pass(Window::Draw);
    assert_eq!((ALL.map(|m| f.paid(m)), f.ledger.supply().burnt), ([1003, 1000, 997, 997], 3));
}

#[test]
fn the_owner_replaces_a_stolen_key_and_loses_nothing() {
    let mut f = rich();
    let member = f.id(0);
    f.round(&ALL);
    f.block([(0, Payload::SetOwner { member, owner: f.id(9), height: f.height() })]);
    let replace = |f: &Federation, signer, key| f.replace_key(signer, 0, key);
    assert_eq!(f.examine(&replace(&f, 0, 7)), Err(RefusalReason::NotOwner(member)));
    assert_eq!(f.examine(&replace(&f, 9, 1)), Err(RefusalReason::AlreadyMember(f.id(1))));
    f.block([replace(&f, 9, 7)]);
    assert_eq!(f.examine(&f.late(0)), Err(RefusalReason::NotMember));
    f.train_to(29, &[1, 2, 3, 7]);
    f.pass(Window::Draw);
    assert_eq!((f.member(7).collateral(), f.balance(9)), (STAKE + 20_000, 3000));
}

#[test]
fn a_lapsed_invitation_loses_no_funds() {
    let mut f = rich();
    let member = f.id(8);
    f.block([transfer(&f, 0, member, 4000)]);
    f.each(&[0, 1], |f, m| (m, Payload::Invite { member, height: f.height() }));
    f.block([(8, Payload::Stake { member, amount: Amount(3000), height: f.height() })]);
    f.pass(Window::Audit);
    assert_eq!((f.is_member(8), f.balance(8)), (false, 4000));
}
