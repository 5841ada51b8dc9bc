//! Local policy: what a validator's node backs without its operator.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_protocol::participant::{Inventory, Participant, Policy};
use neuroshard_protocol::{Amendment, GrowthRules, MAX_BACKINGS, Payload, Rules, Seat};

use super::{SIX, drawn, growing, growth, steps, with_f};
use crate::federation::{ALL, Federation, grant, key, rules, rules_with, with_charter};

fn wanted(f: &Federation) -> Vec<Amendment> {
    Policy::default().wanted(&f.ledger)
}

/// The nodes of these members follow `policy` until it asks for nothing more.
#[track_caller]
fn follow(f: &mut Federation, members: &[usize], policy: &Policy) {
    let inventory = Inventory { policy: policy.clone(), ..Inventory::default() };
    for _ in 0..30 {
        let mut backings = Vec::new();
        for &member in members {
            let mut node = Participant::new(Arc::new(key(member)));
            let statements = node.step(Duration::ZERO, &f.ledger, &inventory).statements;
            let own = statements.into_iter().filter(|it| matches!(it, Payload::Back { .. }));
            backings.extend(own.map(|payload| (member, payload)));
        }
        if backings.is_empty() {
            return;
        }
        f.block(backings);
    }
    panic!("the nodes never stop changing their backings");
}

#[test]
fn nodes_back_a_request_to_leave_but_no_other_removal() {
    let mut f = Federation::new(&rules_with(&[1, 1, 1, 0, 0].map(|votes| grant(votes, 1))));
    f.block([f.back(0, &Amendment::removal(Seat(4))), f.back(1, &steps(3))]);
    assert_eq!(wanted(&f), []);
    f.block([f.back(3, &Amendment::removal(Seat(3)))]);
    follow(&mut f, &[0, 1, 2], &Policy::default());
    assert_eq!((f.is_member(3), f.is_member(4), f.ledger.charter().number), (false, true, 1));
}

#[test]
fn nodes_reinstate_an_author_after_its_first_concession_and_remove_it_after_the_second() {
    let (mut f, span) = drawn(1, &[0]);
    let id = f.challenge(0, span, 0);
    f.concede(5, &id);
    assert_eq!(wanted(&f), [Amendment::reinstatement(Seat(5))]);
    follow(&mut f, &SIX, &Policy::default());
    f.variants[5] = 1;
    let (auditor, span) = loop {
        let span = f.span(5, f.open());
        f.train_to(span.first + 2, &SIX);
        if let Some(draw) = (0..5).find_map(|m| f.lottery_draw(m, span)) {
            f.block([draw.clone()]);
            break (draw.0, span);
        }
    };
    let id = f.challenge(auditor, span, 0);
    f.concede(5, &id);
    assert_eq!(wanted(&f), [Amendment::removal(Seat(5))]);
}

#[test]
fn nodes_back_nothing_after_a_timeout() {
    let (mut f, span) = drawn(0, &[4]);
    let id = f.challenge(4, span, 1);
    f.time_out(&id);
    f.block([f.back(4, &Amendment::removal(Seat(5)))]);
    assert!(f.is_suspended(5));
    assert_eq!(wanted(&f), []);
}

#[test]
fn neither_a_timeout_nor_a_concession_hides_an_earlier_or_later_double_vote() {
    for (concedes, is_earlier) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut f, span) = drawn(1, &[0]);
        let id = f.challenge(0, span, 0);
        let before = f.height();
        if concedes {
            f.concede(5, &id);
        } else {
            f.time_out(&id);
        }
        f.block([f.double_vote(0, 5, if is_earlier { before } else { f.height() })]);
        assert_eq!(wanted(&f), [Amendment::removal(Seat(5))]);
    }
}

#[test]
fn nodes_remove_a_member_after_a_proven_offence_each_with_an_amendment_of_its_own() {
    let (mut f, span) = drawn(0, &[4]);
    let id = f.challenge(4, span, 1);
    f.block(f.next_move(&id));
    f.concede(4, &id);
    f.equivocate(3);
    assert_eq!(wanted(&f), [3, 4].map(|seat| Amendment::removal(Seat(seat))));
    follow(&mut f, &SIX, &Policy::default());
    assert_eq!((f.validators(), f.ledger.charter().number), (vec![0, 1, 2, 5], 2));
}

#[test]
fn nodes_back_default_invitations_only_if_allowed_and_never_of_a_slashed_key() {
    let mut f = Federation::new(&rules(5));
    f.equivocate(4);
    f.amend(&Amendment::removal(Seat(4)));
    let default = f.ledger.invitation(f.id(7), grant(0, 1));
    for proposed in [
        default.clone(),
        f.ledger.invitation(f.id(8), grant(1, 1)),
        f.ledger.invitation(f.id(8), grant(0, 2)),
        f.ledger.invitation(f.id(4), grant(0, 1)),
        Amendment { inner_steps: Some(3), ..default.clone() },
    ] {
        f.each(&[2, 3], |f, m| f.back(m, &proposed));
    }
    assert_eq!(wanted(&f), []);
    assert_eq!(
        Policy { backs_invitations: true, ..Policy::default() }.wanted(&f.ledger),
        [default]
    );
}

#[test]
fn nodes_back_an_invitation_only_after_more_than_a_third_of_the_votes() {
    let mut f = Federation::new(&rules(6));
    let policy = Policy { backs_invitations: true, ..Policy::default() };
    let invitation = f.ledger.invitation(f.id(7), grant(0, 1));
    f.each(&[4, 5], |f, m| f.back(m, &invitation));
    // Any one of these would tip the others, if it counted its own vote in advance.
    follow(&mut f, &[0, 1, 2, 3], &policy);
    assert_eq!(f.ledger.proposals().iter().next().unwrap().backers, [Seat(4), Seat(5)].into());
    f.block([f.back(0, &invitation)]);
    follow(&mut f, &[1, 2], &policy);
    assert!(f.is_member(7));

    // The approval does not carry over to a second admission of the same key.
    f.amend(&Amendment::removal(f.seat(7)));
    f.each(&[4, 5], |f, m| f.back(m, &invitation));
    assert_eq!(policy.wanted(&f.ledger), []);
}

/// The last backing often misses the block that accepts an amendment, and anybody can keep it.
#[test]
fn a_leftover_backing_does_not_readmit_a_removed_member() {
    let mut f = Federation::new(&rules(4));
    let policy = Policy { backs_invitations: true, ..Policy::default() };
    let invitation = f.ledger.invitation(f.id(7), grant(0, 1));
    let leftover = f.back(2, &invitation);
    f.each(&[0, 1, 3], |f, m| f.back(m, &invitation));
    let removal = Amendment::removal(f.seat(7));
    f.each(&[0, 1, 3], |f, m| f.back(m, &removal));
    assert!(!f.is_member(7));
    f.offer([leftover, f.back(3, &invitation)]);
    follow(&mut f, &[0, 1, 2], &policy);
    assert!(!f.is_member(7));
}

#[test]
fn a_node_never_backs_an_invalid_amendment() {
    let f = Federation::new(&rules(4));
    let policy = Policy { approved: vec![steps(0), steps(3)], ..Policy::default() };
    assert_eq!(policy.wanted(&f.ledger), [steps(3)]);
}

#[test]
fn a_node_makes_room_for_a_removal_but_keeps_what_only_its_operator_has_backed() {
    let mut f = Federation::new(&rules(4));
    f.block([f.back(0, &steps(20))]);
    let policy = Policy { approved: (3..12).map(steps).collect(), ..Policy::default() };
    follow(&mut f, &[0], &policy);
    f.equivocate(3);
    follow(&mut f, &[0], &policy);
    let proposals = f.ledger.proposals();
    assert_eq!(proposals.backed_by(Seat(0)).count(), MAX_BACKINGS);
    for kept in (3..9).map(steps).chain([steps(20), Amendment::removal(Seat(3))]) {
        assert!(proposals.is_backed_by(&kept, Seat(0)), "{kept:?}");
    }
}

#[test]
fn a_node_with_two_reasons_for_an_amendment_does_not_withdraw_it_to_make_room() {
    let mut f = Federation::new(&rules(4));
    f.block([f.back(3, &Amendment::removal(Seat(3)))]);
    let approved = (3..11).map(steps).chain([Amendment::removal(Seat(3))]).collect();
    follow(&mut f, &[0], &Policy { approved, ..Policy::default() });
    assert!(f.ledger.proposals().is_backed_by(&Amendment::removal(Seat(3)), Seat(0)));
}

/// Whether a node that may do so backs a growth after these rounds, in which everybody reports the
/// speed for it, unless `report` changes that.
fn backs_growth(rules: &Rules, rounds: u64, report: impl FnOnce(&mut Federation)) -> bool {
    let mut f = Federation::new(rules);
    f.requested_batches.fill(2);
    report(&mut f);
    f.train_to(rounds, &f.validators());
    assert_eq!(wanted(&f), []);
    Policy { backs_growth: true, ..Policy::default() }.wanted(&f.ledger) == [growth(1)]
}

#[test]
fn nodes_back_a_growth_once_the_trainers_report_the_memory_and_the_speed() {
    let rules = growing(rules(4));
    assert!(backs_growth(&rules, 2, |_| {}));
    assert!(!backs_growth(&rules, 1, |_| {}), "the charter is too young");
    assert!(!backs_growth(&rules, 2, |f| f.largest_size[0] = 0));
    assert!(!backs_growth(&rules, 2, |f| f.requested_batches[0] = 1));
    let decaying =
        Rules { growth: GrowthRules { last_batches: 16, ..rules.growth.clone() }, ..rules };
    assert!(!backs_growth(&decaying, 2, |_| {}));
}

#[test]
fn a_false_report_of_memory_cannot_leave_the_honest_members_below_quorum() {
    // If one of the other three lies, two remain: a quorum for f = 1/6, but not for 1/3. An f that
    // the founders have not chosen may still become a third.
    for (fraction, has_explicit_fraction, small, grows) in [
        (500, true, 1, true),
        (1000, true, 1, false),
        (0, true, 1, true),
        (0, true, 2, false),
        (0, false, 1, false),
    ] {
        let mut rules = growing(with_f(fraction, rules(4)));
        rules.flags.has_explicit_fraction = has_explicit_fraction;
        assert_eq!(backs_growth(&rules, 2, |f| f.largest_size[..small].fill(0)), grows);
    }
}

#[test]
fn a_growth_needs_new_reports_for_the_next_one() {
    let mut f =
        Federation::new(&growing(with_charter(rules(4), |charter| charter.audit_percent = 0)));
    let policy = Policy { backs_growth: true, ..Policy::default() };
    f.requested_batches.fill(2);
    for size in [1, 2, 2] {
        f.train_to(f.open() + 2, &ALL);
        follow(&mut f, &ALL, &policy);
        assert_eq!(f.ledger.charter().model_size, size);
    }
}
