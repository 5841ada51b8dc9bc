//! Transfers between accounts, payments to members, and the owners of seats.

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::{Amendment, RefusalReason, Rules, RulesError, Seat};

use super::audited;
use crate::federation::{Federation, key};

/// Four members, of which the first two have 6000 atoms in their accounts.
fn rich() -> Federation {
    let balances = [0, 1].map(|member| (key(member).public_key(), 6000)).into();
    Federation::new(&Rules { balances, ..audited(4) })
}

#[test]
fn impossible_transfers_are_refused() {
    use RefusalReason::{NoKey, NotEnough, TooLittle};
    let f = rich();
    for (statement, reason) in [
        (f.transfer(0, f.id(8), 5999), NotEnough { balance: 6000, cost: 6001 }),
        (f.transfer(0, f.id(8), u64::MAX), NotEnough { balance: 6000, cost: u64::MAX }),
        (f.transfer(9, f.id(0), 5), NotEnough { balance: 0, cost: 7 }),
        (f.transfer(0, f.id(8), 1), TooLittle { least: 2 }),
        (f.transfer(0, f.id(1), 0), TooLittle { least: 1 }),
        (f.transfer(0, PeerId([0; 32]), 5), NoKey(PeerId([0; 32]))),
        (f.transfer(0, PeerId([2; 32]), 5), NoKey(PeerId([2; 32]))),
        (f.pay_member(0, 4, 5), RulesError::UnknownSeat(Seat(4)).into()),
    ] {
        assert_eq!(f.examine(&statement), Err(reason));
    }
}

#[test]
fn a_transfer_burns_its_fee_and_is_valid_once() {
    let mut f = rich();
    let transfer = f.transfer(0, f.id(8), 1000);
    f.block([transfer.clone(), transfer.clone(), f.transfer(1, f.id(1), 5998)]);
    assert_eq!([0, 8, 1].map(|m| f.balance(m)), [4998, 1000, 5998]);
    assert_eq!(f.ledger.supply().burnt, 4);
    assert!(matches!(f.examine(&transfer), Err(RefusalReason::TooLate { .. })));
}

#[test]
fn an_old_transfer_cannot_be_replayed_on_a_refilled_account() {
    let mut f = rich();
    f.block([f.transfer(0, f.id(8), 1000)]);
    let old = f.transfer(8, f.id(9), 998);
    f.block([old.clone(), f.transfer(0, f.id(8), 1000), old.clone()]);
    assert_eq!([8, 9].map(|m| f.balance(m)), [1000, 998]);
    assert!(matches!(f.examine(&old), Err(RefusalReason::TooLate { .. })));
}

#[test]
fn payments_to_a_member_reach_its_owner_and_are_summed_by_payer_until_it_leaves() {
    let mut f = rich();
    f.block([f.pay_member(0, 3, 100), f.transfer(1, f.id(3), 50)]);
    f.block([f.set_owner(3, 3, f.id(9))]);
    f.replace_key(3, 7);
    f.block([f.pay_member(0, 3, 200)]);
    assert_eq!([3, 7, 9].map(|m| f.balance(m)), [150, 0, 200]);
    assert_eq!(f.ledger.accounts().payments_to(Seat(3)), [(f.id(0), 300)].into());
    f.round(&[0, 1, 7]);
    f.amend(&Amendment::removal(Seat(3)));
    assert!(f.is_member(7));
    assert_eq!(f.examine(&f.pay_member(0, 3, 5)), Err(RulesError::UnknownSeat(Seat(3)).into()));
    f.run_to(4);
    assert_eq!(f.ledger.accounts().payments_to(Seat(3)), [].into());
}

#[test]
fn only_the_owner_assigns_a_seat_and_then_receives_its_pay() {
    use RefusalReason::{NoKey, NotOwner, Repeated, TooLate};
    let mut f = rich();
    for (statement, reason) in [
        (f.set_owner(0, 3, f.id(0)), NotOwner(Seat(3))),
        (f.set_owner(3, 3, f.id(3)), Repeated),
        (f.set_owner(3, 3, PeerId([0; 32])), NoKey(PeerId([0; 32]))),
        (f.set_owner(3, 4, f.id(9)), RulesError::UnknownSeat(Seat(4)).into()),
    ] {
        assert_eq!(f.examine(&statement), Err(reason));
    }
    let assignment = f.set_owner(3, 3, f.id(9));
    f.block([assignment.clone()]);
    assert_eq!(f.examine(&f.set_owner(3, 3, f.id(8))), Err(NotOwner(Seat(3))));
    f.run_to(6);
    assert_eq!([3, 9].map(|m| f.balance(m)), [0, 2000]);
    f.block([f.set_owner(9, 3, f.id(3))]);
    assert!(matches!(f.examine(&assignment), Err(TooLate { .. })));
}

#[test]
fn a_replaced_key_loses_the_ownership_of_its_seat() {
    let mut f = rich();
    f.run_to(4);
    let stolen = f.set_owner(3, 3, f.id(9));
    f.replace_key(3, 7);
    assert_eq!(f.examine(&f.set_owner(3, 3, f.id(9))), Err(RefusalReason::NotOwner(Seat(3))));
    f.run_to(7);
    assert_eq!((f.balance(3), f.total(7)), (0, 6000));
    // What it has signed stays void if it returns.
    f.replace_key(7, 3);
    assert!(matches!(f.examine(&stolen), Err(RefusalReason::TooLate { .. })));
}

#[test]
fn neither_a_transfer_nor_a_new_owner_creates_an_account_beyond_the_limit() {
    let others = (1..1 << 18).map(PeerId::from_index);
    let balances = others.chain([key(0).public_key()]).map(|key| (key, 100)).collect();
    let f = Federation::new(&Rules { balances, ..audited(4) });
    for statement in [f.transfer(0, f.id(9), 5), f.set_owner(0, 0, f.id(9))] {
        assert_eq!(f.examine(&statement), Err(RefusalReason::TooManyAccounts));
    }
    assert_eq!(f.examine(&f.set_owner(1, 1, f.id(0))), Ok(()));
}
