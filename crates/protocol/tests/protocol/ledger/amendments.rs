//! Amendments: how they are backed, which are valid, and what accepting one does.

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::{
    Amendment, Amount, ByzantineFraction, Charter, Corpora, DataChange, Economy, LearningRate,
    LedgerEvent, MAX_BACKINGS, MemberChange, Payload, RefusalReason, Rules, RulesError, Seat,
    SpanPhase, Window,
};

use super::{amendment, drawn, growth, rollback, source, steps};
use crate::federation::{ALL, Federation, grant, rules, rules_with, with_charter};

#[test]
fn an_amendment_needs_more_than_two_thirds_of_all_votes() {
    let mut f = Federation::new(&rules_with(&[3, 2, 1, 1, 2].map(|votes| grant(votes, 1))));
    f.each(&[0, 1, 2], |f, m| f.back(m, &steps(3)));
    f.block([f.back(4, &steps(4))]);
    assert_eq!((f.ledger.charter().inner_steps, f.proposal_count()), (2, 2));
    assert_eq!(f.examine(&f.back(0, &steps(3))), Err(RefusalReason::Repeated));
    f.block([f.back(3, &steps(3))]);
    assert_eq!((f.ledger.charter().number, f.ledger.charter().inner_steps), (1, 3));
    // Acceptance withdraws its backings, and no others.
    let open = Vec::from_iter(f.ledger.proposals().iter().map(|it| it.amendment.clone()));
    assert_eq!((open, f.ledger.proposals().accepted()), (vec![steps(4)], &[steps(3).id()][..]));
}

#[test]
fn absence_and_suspension_never_lower_the_threshold() {
    let mut f = Federation::new(&rules(3));
    f.equivocate(2);
    f.each(&[0, 1], |f, m| f.back(m, &steps(3)));
    f.tick(Window::Audit, 20);
    assert_eq!((f.ledger.charter().number, f.proposal_count()), (0, 1));
}

#[test]
fn a_withdrawn_backing_does_not_count_and_cannot_be_replayed() {
    let mut f = Federation::new(&rules(4));
    assert_eq!(f.examine(&f.withdraw(0, &steps(3))), Err(RefusalReason::Repeated));
    let backing = f.back(0, &steps(3));
    f.block([backing.clone(), f.back(1, &steps(3))]);
    let withdrawal = f.withdraw(0, &steps(3));
    f.block([withdrawal.clone(), f.back(2, &steps(3))]);
    assert_eq!(f.ledger.charter().number, 0);
    assert!(matches!(f.examine(&backing), Err(RefusalReason::TooLate { .. })));
    f.block([f.back(0, &steps(4))]);
    assert!(matches!(f.examine(&withdrawal), Err(RefusalReason::TooLate { .. })));
    let amendment = Box::new(steps(3));
    let future = Payload::Back { amendment, is_backed: true, height: f.height() + 1 };
    assert!(matches!(f.examine(&(3, future)), Err(RefusalReason::TooEarly { .. })));
}

#[test]
fn a_validator_backs_at_most_eight_amendments() {
    let mut f = Federation::new(&rules(4));
    assert_eq!(MAX_BACKINGS, 8);
    for number in 3..11 {
        f.block([f.back(0, &steps(number))]);
    }
    assert_eq!(f.examine(&f.back(0, &steps(11))), Err(RefusalReason::TooManyBackings));
    f.block([f.withdraw(0, &steps(3))]);
    f.block([f.back(0, &steps(11))]);
}

#[test]
fn a_proposal_stays_backed_exactly_as_long_as_it_is_valid() {
    let mut f = Federation::new(&rules(5));
    let resize = f.change(4, |it| it.shares = Some(2));
    for amendment in [steps(3), resize] {
        f.each(&[0, 1, 2], |f, m| f.back(m, &amendment));
    }
    f.run_to(9);
    f.amend(&steps(4));
    assert_eq!(f.proposal_count(), 2);
    // One becomes invalid. The other has three of the four remaining votes.
    f.amend(&Amendment::removal(Seat(4)));
    let charter = f.ledger.charter();
    assert_eq!((f.proposal_count(), charter.number, charter.inner_steps), (0, 3, 3));
    assert_eq!(f.ledger.proposals().accepted().len(), 3);
}

#[test]
fn a_new_key_or_the_loss_of_its_votes_withdraws_a_members_backings() {
    let mut f = Federation::new(&rules(6));
    f.each(&[4, 5], |f, m| f.back(m, &steps(3)));
    f.block([f.back(4, &Amendment::removal(Seat(4)))]);
    f.replace_key(5, 7);
    assert!(!f.ledger.proposals().is_backed_by(&steps(3), Seat(5)));
    f.amend(&f.change(4, |it| it.votes = Some(0)));
    let open = Vec::from_iter(f.ledger.proposals().iter().map(|it| it.amendment.clone()));
    assert_eq!(open, [Amendment::removal(Seat(4))]);
}

#[test]
fn an_amendment_names_a_seat_whatever_key_that_has_by_then() {
    let mut f = Federation::new(&rules(4));
    let removal = Amendment::removal(Seat(3));
    f.each(&[0, 1], |f, m| f.back(m, &removal));
    f.replace_key(3, 7);
    f.block([f.back(2, &removal)]);
    assert_eq!(f.validators(), [0, 1, 2]);
}

#[test]
fn an_amendment_sets_the_named_fields_and_no_others() {
    let mut f = Federation::new(&rules(4));
    let before = f.ledger.charter().clone();
    let economy = Economy { round_pay: Amount(5), ..before.economy };
    let lr = Some(LearningRate::new(1e-4));
    f.amend(&amendment(|it| {
        it.byzantine_fraction = Some(ByzantineFraction(500));
        it.lr = lr;
        it.total_batches = Some(900);
        it.audit_percent = Some(5);
        it.data = DataChange::Mixture(vec![source(1, 2)]);
        it.economy = Some(economy);
    }));
    f.amend(&steps(3));
    let expected = Charter {
        number: 2,
        first_round: 2,
        byzantine_fraction: ByzantineFraction(500),
        lr,
        total_batches: 900,
        inner_steps: 3,
        audit_percent: 5,
        corpora: Corpora::Unnamed(vec![source(1, 2)]),
        economy,
        ..before
    };
    assert_eq!(*f.ledger.charter(), expected);
    f.amend(&f.change(1, |it| it.shares = Some(3)));
    assert_eq!(ALL.map(|m| f.member(m).grant), [1, 3, 1, 1].map(|shares| grant(1, shares)));
}

#[test]
fn an_amendment_has_one_encoding() {
    let f = Federation::new(&rules(4));
    let both = [Seat(1), Seat(2)];
    let changes = both.map(|seat| (seat, MemberChange::default()));
    let joiners = [4, 5].map(|m| (f.id(m), grant(0, 1)));
    // Each with the offset and the size of its two entries.
    for (valid, offset, size) in [
        (amendment(|it| it.join = joiners.into()), 4, 46),
        (amendment(|it| it.members = changes.into()), 8, 11),
        (amendment(|it| it.remove = both.into()), 12, 4),
        (amendment(|it| it.reinstate = both.into()), 16, 4),
    ] {
        let mut bytes = borsh::to_vec(&valid).unwrap();
        assert_eq!(borsh::from_slice::<Amendment>(&bytes).unwrap(), valid);
        bytes[offset..offset + 2 * size].rotate_left(size);
        assert!(borsh::from_slice::<Amendment>(&bytes).is_err(), "out of order: {valid:?}");
        bytes.copy_within(offset..offset + size, offset + size);
        assert!(borsh::from_slice::<Amendment>(&bytes).is_err(), "repeated: {valid:?}");
    }
}

#[test]
fn invalid_settings_are_refused_with_their_reason() {
    let f = Federation::new(&rules(4));
    let economy = Economy { dataset_percent: 51, ..f.ledger.charter().economy };
    for (invalid, words) in [
        (amendment(|it| it.lr = Some(LearningRate::new(f64::NAN))), "optim.lr"),
        (amendment(|it| it.lr = Some(LearningRate::new(-1e-3))), "optim.lr"),
        (steps(0), "inner_steps is 0"),
        (steps(u64::MAX), "from 1 to 8192"),
        (amendment(|it| it.total_batches = Some(0)), "total_batches is 0"),
        (amendment(|it| it.audit_percent = Some(101)), "audit_percent is 101"),
        (amendment(|it| it.data = DataChange::Mixture(vec![])), "number of datasets is 0"),
        (
            amendment(|it| it.data = DataChange::Mixture((0..65).map(|n| source(n, 1)).collect())),
            "is 65",
        ),
        (amendment(|it| it.data = DataChange::Mixture(vec![source(0, 0)])), "a mixture"),
        (amendment(|it| it.data = DataChange::Mixture(vec![source(0, 1); 2])), "a mixture"),
        (amendment(|it| it.economy = Some(economy)), "dataset_percent is 51"),
        (amendment(|it| it.byzantine_fraction = Some(ByzantineFraction(1001))), "byzantine"),
        (growth(1), "the model size is 1"),
        (rollback(1), "no such restore point"),
        (Amendment::default(), "changes nothing"),
        (steps(2), "changes nothing"),
        (f.change(1, |it| it.key = Some(f.id(1))), "changes nothing"),
    ] {
        assert!(f.objection(&invalid).contains(words), "{}", f.objection(&invalid));
    }
}

#[test]
fn invalid_changes_of_members_are_refused_with_their_reason() {
    let f = Federation::new(&Rules { max_members: 5, ..rules(4) });
    let join = |keys: &[PeerId], grant| {
        amendment(|it| it.join = keys.iter().map(|key| (*key, grant)).collect())
    };
    let no_key = PeerId([0; 32]);
    for (invalid, words) in [
        (join(&[f.id(1)], grant(0, 1)), "two members would have the key"),
        (join(&[no_key], grant(0, 1)), "not a public key"),
        (join(&[f.id(5)], grant(0, 0)), "needs votes or shares"),
        (join(&[f.id(5), f.id(6)], grant(0, 1)), "the number of members is 6"),
        (f.change(1, |it| it.key = Some(f.id(2))), "two members would have the key"),
        (f.change(1, |it| it.key = Some(no_key)), "not a public key"),
        (f.change(1, |it| (it.votes, it.shares) = (Some(0), Some(0))), "needs votes or shares"),
        (f.change(1, |it| it.shares = Some(4097)), "shares is 4097"),
        (Amendment::removal(Seat(4)), "seat 4 has no member"),
        (amendment(|it| it.remove = [0, 1, 2, 3].map(Seat).into()), "keep one validator"),
        (Amendment::reinstatement(Seat(1)), "not suspended"),
        (Amendment::reinstatement(Seat(4)), "seat 4 has no member"),
    ] {
        assert!(f.objection(&invalid).contains(words), "{}", f.objection(&invalid));
    }
}

#[test]
fn acceptance_closes_the_open_round_empty_ends_all_spans_and_plans_two_rounds_anew() {
    let mut f = Federation::new(&Rules { span_rounds: 8, ..rules(4) });
    f.train_to(2, &ALL);
    f.each(&[0, 1, 2], Federation::receipt);
    f.each(&ALL, Federation::held);
    let stale = f.receipt(3);
    let events = f.amend(&steps(5));
    assert!(events.contains(&LedgerEvent::Amended { id: steps(5).id(), from: 3 }));
    assert!(events.contains(&LedgerEvent::RoundClosed { round: 2 }));
    assert_eq!((f.accepted(2), f.ledger.pending().iter().count()), (vec![], 0));
    assert!(matches!(f.examine(&stale), Err(RefusalReason::TooLate { .. })));
    let spans = Vec::from_iter(f.ledger.spans().iter().map(|(_, span)| (span.end, span.phase)));
    assert_eq!(spans, [(2, SpanPhase::Drawing { until: 2 }); 4]);
    let plans = [3, 4].map(|round| f.plan(round));
    assert_eq!(plans.map(|it| (it.steps, it.schedule.batches_before)), [(5, 16), (5, 36)]);
    // It counts toward neither the schedule nor pay, and as missed by nobody.
    assert_eq!((f.ledger.rounds().counted_batches(), f.total(0)), (16, 2000));
    assert_eq!(f.ledger.missing().len(), 4);
}

#[test]
fn an_amendment_restores_a_lost_quorum() {
    let lower_f = amendment(|it| it.byzantine_fraction = Some(ByzantineFraction(500)));
    let removals = amendment(|it| it.remove = [Seat(2), Seat(3)].into());
    let mut stalled = Federation::new(&rules(4));
    let more_weight = stalled.change(0, |it| it.shares = Some(4));
    stalled.each(&[0, 1], Federation::receipt);
    stalled.close();
    assert_eq!(stalled.open(), 0);
    for remedy in [lower_f, removals, more_weight] {
        let mut f = stalled.clone();
        f.amend(&remedy);
        f.round(&[0, 1]);
    }
}

#[test]
fn a_joiner_trains_in_the_first_round_of_its_charter() {
    let mut f = Federation::new(&rules(4));
    f.amend(&amendment(|it| it.join = [4, 5].map(|m| (f.id(m), grant(0, 1))).into()));
    assert_eq!(f.ledger.missing().len(), 4, "no round waits for a trainer that has not started");
    f.block([f.receipt(4)]);
    assert_eq!(f.ledger.missing().len(), 5, "a receipt announces its trainer");
    f.round(&[0, 1, 2, 5]);
}

#[test]
fn a_request_to_leave_takes_an_amendment_and_cannot_be_withdrawn() {
    let mut f = Federation::new(&rules(4));
    let leaving = Amendment::removal(Seat(3));
    f.block([f.back(3, &leaving), f.back(0, &leaving)]);
    assert_eq!(f.validators(), ALL);
    let refusal = f.examine(&f.withdraw(3, &leaving)).unwrap_err();
    assert!(refusal.to_string().contains("cannot be withdrawn"), "{refusal}");
    assert_eq!(f.examine(&f.withdraw(0, &leaving)), Ok(()));
}

#[test]
fn a_removal_is_final_and_the_record_stays_until_no_span_involves_it() {
    let mut f = Federation::new(&rules(4));
    f.train_to(2, &ALL);
    let restore = f.change(3, |it| it.votes = Some(2));
    f.block([f.back(0, &restore)]);
    let events = f.amend(&Amendment::removal(Seat(3)));
    assert!(events.contains(&LedgerEvent::MemberRemoved { member: f.id(3) }));
    assert_eq!((f.member(3).grant, f.funds(3).deposit, f.proposal_count()), (grant(0, 0), 2000, 0));
    assert_eq!(f.examine(&f.back(0, &restore)), Err(RulesError::UnknownSeat(Seat(3)).into()));
    assert!(f.examine(&f.receipt(3)).is_err());
    assert_eq!(f.chance(3, f.span(0, 0)), 0.0);
    assert!(f.pass(Window::Draw).contains(&LedgerEvent::MemberLeft { member: f.id(3) }));
    assert_eq!((f.is_member(3), f.balance(3)), (false, 2000));
}

#[test]
fn a_removed_auditor_stays_until_its_audit_is_paid() {
    let (mut f, span) = drawn(0, &[0, 1]);
    f.amend(&Amendment::removal(Seat(1)));
    assert_eq!(f.funds(1).deposit, 4000, "its reserve backs a challenge");
    f.block([f.testimony(1, span, 0)]);
    assert!(f.is_member(1));
    f.block([f.testimony(0, span, 0)]);
    assert_eq!((f.is_member(1), f.balance(1)), (false, 12_000));
}

#[test]
fn a_member_with_an_unaudited_span_leaves_without_a_further_block() {
    let mut f = Federation::new(&with_charter(rules(4), |charter| charter.audit_percent = 0));
    f.round(&ALL);
    f.amend(&Amendment::removal(Seat(3)));
    assert!(!f.is_member(3));
}

#[test]
fn members_that_come_and_go_do_not_make_the_ledger_grow() {
    // After the run, amendments add no rounds.
    let mut f = Federation::new(&Rules { max_rounds: Some(1), ..rules(4) });
    f.run_to(1);
    let sizes = [0; 10].map(|_| {
        f.amend(&f.ledger.invitation(f.id(5), grant(1, 1)));
        f.amend(&Amendment::removal(f.seat(5)));
        f.ledger.to_snapshot().len()
    });
    assert_eq!(sizes[8], sizes[9]);
}

#[test]
fn an_amendment_ends_a_run_and_another_extends_it() {
    let budget = |batches| amendment(|it| it.total_batches = Some(batches));
    let mut f = Federation::new(&rules(4));
    f.round(&ALL);
    assert!(f.amend(&budget(1)).contains(&LedgerEvent::Finished));
    assert!(f.ledger.is_finished() && f.ledger.rounds().is_snapshot_due(2));
    // Without an open round, there is none to close.
    let events = f.amend(&steps(3));
    assert_eq!((f.open(), events.contains(&LedgerEvent::Finished)), (2, false));
    f.amend(&budget(8 + 2 * 12));
    assert_eq!((f.open(), f.plan(3).steps), (3, 3));
    f.round(&ALL);
    assert!(f.round(&ALL).contains(&LedgerEvent::Finished));
}

#[test]
fn a_successor_starts_with_the_balances_and_the_deposits() {
    let mut f = Federation::new(&rules(4));
    f.block([f.set_owner(3, 3, f.id(9))]);
    f.run_to(22);
    let balances = f.ledger.final_balances();
    assert_eq!(balances, [0, 1, 2, 9].map(|m| (f.id(m), 22_000)).into());
    let successor = Federation::new(&Rules { balances, ..rules(2) });
    assert_eq!((successor.balance(9), successor.funds(0).deposit), (22_000, 0));
    assert_eq!(successor.ledger.supply().minted, 88_000);
}
