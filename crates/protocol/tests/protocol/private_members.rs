//! Private members, which only their named auditors can replay.

use neuroshard_protocol::{Offence, Payload, RefusalReason, Rules, Window};

use crate::audits::{buy, chance};
use crate::federation::{ALL, Federation, STAKE, key, rules};

/// After the first spans. Member 3 is private with these auditors, and member 2 without any.
fn federation(auditors: &[usize], variant: u8) -> Federation {
    let id = |member: &usize| key(*member).public_key();
    let private_members = [(id(&2), [].into()), (id(&3), auditors.iter().map(id).collect())].into();
    let mut f = Federation::new(&Rules { private_members, is_open: true, ..rules(4) });
    f.variants[3] = variant;
    f.train_to(2, &ALL);
    f
}

#[test]
fn only_its_auditors_draw_a_private_member() {
    let f = federation(&[0], 0);
    let span = f.span(3, 0);
    assert_eq!(ALL.map(|m| (chance(&f, m, span) * 100.0).round()), [20.0, 0.0, 0.0, 0.0]);
    assert_eq!(ALL.map(|m| f.examine(&buy(m, span)).is_ok()), [true, false, false, false]);
    assert_eq!(f.examine(&buy(3, f.span(0, 0))), Ok(()));
    let with_losses = f.receipt_with(3, |receipt| receipt.result.losses = vec![0; 2]);
    assert_eq!(f.examine(&with_losses), Err(RefusalReason::ResultForm));
}

#[test]
fn more_than_two_thirds_of_its_auditors_convict_a_private_member() {
    for auditors in [&[0][..], &[0, 1]] {
        let mut f = federation(auditors, 1);
        let span = f.span(3, 0);
        f.block([buy(0, span)]);
        for &auditor in auditors {
            assert!(f.is_member(3));
            f.block([f.testimony(auditor, span, 0)]);
            assert!(
                !f.is_member(3)
                    || f.examine(&f.testimony(2, span, 0)) == Err(RefusalReason::NotAuditor)
            );
        }
        assert_eq!(f.convictions(), [(3, Offence::FalseUpdate)]);
    }
}

#[test]
fn private_work_is_paid_only_with_auditors_and_never_votes() {
    let mut f = federation(&[0], 0);
    Window::ALL.into_iter().for_each(|window| f.pass(window));
    assert_eq!(ALL.map(|m| f.paid(m)), [2000, 2000, 0, 2000]);
    assert_eq!(ALL.map(|m| f.member(m).stake - STAKE), [2000, 2000, 0, 0]);
}

#[test]
fn keys_that_the_genesis_file_names_stay() {
    let f = federation(&[0], 0);
    let replace = |m| f.replace_key(m, m, 9);
    let expected = |m| if m == 1 { Ok(()) } else { Err(RefusalReason::FixedKey(f.id(m))) };
    assert_eq!(ALL.map(|m| f.examine(&replace(m))), ALL.map(expected));
}

#[test]
fn the_key_of_a_former_private_member_exempts_no_other_seat_from_audits() {
    let mut f = federation(&[0], 0);
    f.block([(2, Payload::Leave { height: f.height() })]);
    Window::ALL.into_iter().for_each(|window| f.pass(window));
    assert_eq!(f.examine(&f.replace_key(1, 1, 2)), Err(RefusalReason::FixedKey(f.id(2))));
}

/// If the other seat then became private, the span could no longer be audited.
#[test]
fn the_author_key_of_an_unpaid_span_cannot_move_to_another_seat() {
    let mut f = Federation::new(&rules(4));
    f.block([f.replace_key(3, 3, 6)]);
    f.train_to(2, &[0, 1, 6]);
    f.block([f.replace_key(3, 6, 7)]);
    let taken = Err(RefusalReason::AlreadyMember(f.id(6)));
    assert_eq!(f.examine(&f.replace_key(2, 2, 6)), taken);
    assert_eq!(f.examine(&(2, Payload::Invite { member: f.id(6), height: f.height() })), taken);
}
