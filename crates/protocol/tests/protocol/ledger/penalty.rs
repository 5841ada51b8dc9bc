//! The one penalty: what leads to it, what it takes, and who shares the deposit.

use neuroshard_protocol::{
    Action, Amendment, DisputeId, LedgerEvent, Offence, PayReason, Payload, RefusalReason, Rules,
    Seat, Window,
};

use super::{SIX, audited, drawn, rollback, source};
use crate::federation::{ALL, Federation, grant, rules, state};

type Ending = fn(&mut Federation, &DisputeId);

#[test]
fn an_author_that_concedes_stalls_loses_or_votes_twice_pays_the_same_penalty() {
    let (mut before, span) = drawn(1, &[0]);
    let id = before.challenge(0, span, 0);
    let endings: [(Ending, _); 4] = [
        (|f, id| _ = f.concede(5, id), Offence::Conceded),
        (|f, id| f.time_out(id), Offence::TimedOut),
        (|f, id| _ = f.play_out(id), Offence::FalseTraining),
        (|f, _| _ = f.equivocate(5), Offence::DoubleVote),
    ];
    for (end, offence) in endings {
        let mut f = before.clone();
        end(&mut f, &id);
        assert_eq!(f.convictions(), [(5, offence)]);
        assert_eq!(f.ledger.convictions().recent()[0].forfeited, 6000);
        assert_eq!((f.funds(5).deposit, f.balance(5)), (0, 4000));
        // The challenger earns audit pay and a tenth of the deposit.
        assert_eq!((f.total(0), f.ledger.supply().burnt), (10_000 + 2000 + 600, 5400));
        assert!(f.is_suspended(5) && f.ledger.spans().iter().next().is_none());
        assert_eq!(f.member(5).grant, grant(1, 1));
    }
}

#[test]
fn a_challenger_that_concedes_stalls_loses_or_votes_twice_pays_the_author() {
    let (mut before, span) = drawn(0, &[4]);
    let id = before.challenge(4, span, 1);
    before.block(before.next_move(&id));
    let withhold_the_proof: Ending = |f, id| {
        f.bisect(id);
        f.time_out(id);
    };
    let endings: [(Ending, _); 5] = [
        (|f, id| _ = f.concede(4, id), Offence::FalseChallenge),
        (|f, id| f.time_out(id), Offence::TimedOut),
        (withhold_the_proof, Offence::TimedOut),
        (|f, id| _ = f.play_out(id), Offence::FalseChallenge),
        (|f, _| _ = f.equivocate(4), Offence::DoubleVote),
    ];
    for (end, offence) in endings {
        let mut f = before.clone();
        end(&mut f, &id);
        assert_eq!(f.convictions(), [(4, offence)]);
        assert_eq!(f.ledger.convictions().recent()[0].proof, None);
        assert_eq!((f.total(4), f.total(5), f.ledger.supply().burnt), (6000, 10_400, 3600));
        assert_eq!(f.funds(5).unsettled, 0);
    }
}

#[test]
fn all_open_draws_share_the_tenth_and_all_challengers_earn_audit_pay() {
    let (mut f, span) = drawn(1, &[0, 1, 4]);
    f.challenge(0, span, 0);
    // An accomplice finishes first.
    f.prove_fraud(4, span);
    assert_eq!([0, 1, 4, 2].map(|m| f.total(m) - 10_000), [2200, 200, 2200, 0]);
}

#[test]
fn a_slashing_ends_every_span_and_dispute_of_the_member() {
    let draws = [(0, 2, 0), (2, 1, 0), (2, 0, 2)];
    let mut f = Federation::with_draws(&Rules { data: Some(source(1, 1)), ..audited(3) }, &draws);
    f.train_to(5, &[0, 1, 2]);
    f.block([f.draw(0, f.span(2, 0)), f.draw(2, f.span(1, 0)), f.draw(2, f.span(0, 2))]);
    f.challenge(2, f.span(1, 0), 1);
    f.block([f.receipt(2)]);
    let events = f.equivocate(2);
    assert!(!f.ledger.spans().involves(Seat(2)) && f.ledger.pending().get(Seat(2)).is_none());
    // Its auditor and the author that it has accused share a tenth of 5000.
    let reason = PayReason::Reward { offender: f.id(2) };
    let paid = events.into_iter().filter(|event| matches!(event, LedgerEvent::Paid { .. }));
    let expected = [0, 1].map(|m| LedgerEvent::Paid { member: f.id(m), reason, amount: 250 });
    assert_eq!(Vec::from_iter(paid), expected);
}

#[test]
fn a_suspended_member_votes_but_neither_trains_nor_audits_until_it_is_reinstated() {
    let mut f = Federation::with_draws(&audited(4), &[(3, 0, 0), (3, 1, 0)]);
    f.train_to(2, &ALL);
    let [posted, unposted] = [0, 1].map(|author| f.draw(3, f.span(author, 0)));
    f.block([posted.clone()]);
    f.equivocate(3);
    for statement in [f.receipt(3), unposted.clone()] {
        assert_eq!(f.examine(&statement), Err(RefusalReason::Suspended));
    }
    let challenge = f.testimony(3, f.span(0, 0), 1);
    assert!(f.examine(&challenge).is_err() && f.examine(&f.late(3)).is_ok());
    assert_eq!(f.ledger.missing().len(), 3, "no round waits for it");
    f.tick(Window::Audit, 20);
    assert!(f.is_suspended(3));
    let events = f.amend(&Amendment::reinstatement(Seat(3)));
    assert!(events.contains(&LedgerEvent::Reinstated { member: f.id(3) }));
    assert!(f.examine(&challenge).is_err() && f.examine(&posted).is_err());
    f.block([f.receipt(3), unposted]);
}

/// Whatever the offence: otherwise a cheater would erase the audit by voting twice.
#[test]
fn a_slashing_pins_the_restore_point_before_the_oldest_span_with_an_open_draw() {
    let mut f = Federation::with_draws(&audited(4), &[(0, 3, 6), (1, 3, 10)]);
    for (auditor, first) in [(0, 6), (1, 10)] {
        f.run_to(first);
        f.train_to(first + 2, &ALL);
        f.block([f.draw(auditor, f.span(3, first))]);
    }
    f.run_to(21);
    f.equivocate(3);
    f.train_to(33, &[0, 1, 2]);
    f.pass(Window::Draw);
    assert_eq!(f.restore_points(), [4, 28, 32]);
    f.amend(&rollback(4));
    assert_eq!(f.ledger.agreed_state(34), Some(state(4)));
}

/// A double vote must not erase false spans before anybody has drawn them.
#[test]
fn a_slashing_pins_the_restore_point_before_spans_that_nobody_has_drawn() {
    // A running span, an ended one, and one after a span that only the initial state precedes.
    for (settled, end) in [(4, 5), (4, 6), (2, 6)] {
        let mut f = Federation::new(&audited(4));
        f.run_to(settled);
        f.train_to(end, &ALL);
        f.equivocate(3);
        f.train_to(25, &[0, 1, 2]);
        f.pass(Window::Draw);
        assert_eq!(f.restore_points(), [4, 20, 24]);
    }
}

#[test]
fn a_later_slashing_does_not_unpin_an_older_restore_point_within_an_audit_window() {
    // The initial state needs no pin, and so displaces none.
    for (older, ticks, kept) in [(4, 4, 4), (4, 5, 12), (0, 0, 12)] {
        let mut f = Federation::with_draws(&audited(7), &[(0, 6, older), (0, 5, 12)]);
        for (author, first) in [(6, older), (5, 12)] {
            if first > 0 {
                f.train_to(first, &SIX[..5]);
            }
            f.train_to(first + 2, &[0, 1, 2, 3, 4, author]);
            f.block([f.draw(0, f.span(author, first))]);
            f.equivocate(author);
            f.tick(Window::Audit, ticks);
        }
        f.train_to(25, &SIX[..5]);
        f.pass(Window::Draw);
        assert_eq!(f.restore_points(), [kept, 20, 24]);
    }
}

/// Only a concession is forgiven.
#[test]
fn a_concession_to_an_accomplice_does_not_preempt_a_verdict_in_the_same_block() {
    let (mut f, span) = drawn(1, &[0, 1]);
    let accomplice = f.challenge(0, span, 2);
    let honest = f.challenge(1, span, 0);
    f.bisect(&honest);
    let verdicts = [1, 2, 3].map(|m| f.verdict(m, &honest).unwrap());
    f.block([f.any_move(5, &accomplice, Action::Concede)].into_iter().chain(verdicts));
    assert_eq!(f.convictions(), [(5, Offence::FalseTraining)]);
}

/// Nodes remove nobody for a timeout.
#[test]
fn a_timeout_against_an_accomplice_does_not_preempt_a_verdict_in_the_same_block() {
    let (mut f, span) = drawn(1, &[0, 1]);
    let honest = f.challenge(1, span, 0);
    f.bisect(&honest);
    f.challenge(0, span, 2);
    let times_out = |f: &Federation| {
        let mut next = f.clone();
        next.tick(Window::Audit, 1);
        next.is_suspended(5)
    };
    while !times_out(&f) {
        f.tick(Window::Audit, 1);
    }
    let ticks = f.ledger.clocks().ticks(Window::Audit);
    let tick = SIX.map(|m| (m, Payload::Tick { window: Window::Audit, ticks }));
    let verdicts = [1, 2, 3].map(|m| f.verdict(m, &honest).unwrap());
    f.block(tick.into_iter().chain(verdicts));
    assert_eq!(f.convictions(), [(5, Offence::FalseTraining)]);
}

/// Otherwise nodes would never see the offence for which they remove a member.
#[test]
fn a_reinstatement_does_not_forgive_a_later_offence() {
    let (mut f, span) = drawn(1, &[0]);
    let id = f.challenge(0, span, 0);
    f.concede(5, &id);
    let reinstatement = Amendment::reinstatement(Seat(5));
    f.each(&SIX[..4], |f, m| f.back(m, &reinstatement));
    f.block([f.double_vote(0, 5, f.height()), f.back(5, &reinstatement)]);
    assert_eq!(f.ledger.convictions().suspended_for(Seat(5)), Some(Offence::DoubleVote));
    assert_eq!(f.proposal_count(), 0);
}

/// A hostile proposer can put the evidence before the backings that are on their way.
#[test]
fn a_reinstatement_cannot_be_backed_with_votes_from_before_the_offence() {
    let (mut f, span) = drawn(1, &[0]);
    let id = f.challenge(0, span, 0);
    f.concede(5, &id);
    let reinstatement = Amendment::reinstatement(Seat(5));
    let delayed = Vec::from_iter(SIX[..5].iter().map(|m| f.back(*m, &reinstatement)));
    f.block([f.double_vote(5, 5, f.height())]);
    f.offer(delayed);
    assert_eq!(f.ledger.convictions().suspended_for(Seat(5)), Some(Offence::DoubleVote));
    f.amend(&reinstatement);
    assert!(!f.is_suspended(5));
}

#[test]
fn an_accused_author_cannot_take_out_what_it_earns_during_the_game() {
    let (mut f, span) = drawn(1, &[0]);
    let id = f.challenge(0, span, 0);
    f.block(f.next_move(&id));
    f.run_to(30);
    f.amend(&Amendment::removal(Seat(5)));
    f.pass(Window::Draw);
    assert_eq!((f.funds(5).deposit, f.balance(5)), (26_000, 4000));
    f.play_out(&id);
    assert_eq!((f.is_member(5), f.balance(5)), (false, 4000));
}

#[test]
fn a_double_vote_is_slashed_on_its_evidence_alone_and_earns_its_reporter_nothing() {
    let mut f = Federation::new(&rules(4));
    f.run_to(2);
    let (_, report) = f.double_vote(0, 2, 1);
    let Payload::DoubleVote { evidence, .. } = report else { unreachable!() };
    for (offender, height) in [(f.id(1), 1), (f.id(2), 2)] {
        let evidence = evidence.clone();
        let forged = Payload::DoubleVote { offender, height, evidence };
        assert!(f.ledger.check(&f.sign((0, forged))).is_err());
    }
    assert_eq!(f.examine(&f.double_vote(0, 9, 1)), Err(RefusalReason::NotMember));
    let reports = [f.double_vote(0, 2, 1), f.double_vote(1, 2, 2)];
    let signed = reports.clone().map(|report| f.sign(report));
    assert_eq!(f.ledger.next_block(&signed).transactions.len(), 1);
    f.block(reports);
    assert_eq!(f.convictions(), [(2, Offence::DoubleVote)]);
    assert_eq!((ALL.map(|m| f.total(m)), f.ledger.supply().burnt), ([2000, 2000, 0, 2000], 2000));
}

#[test]
fn evidence_of_a_double_vote_must_be_from_after_the_last_slashing() {
    let mut f = Federation::new(&rules(4));
    f.run_to(2);
    let slashed_at = f.height();
    let report = |f: &Federation, height| f.examine(&f.double_vote(0, 3, height));
    assert!(matches!(report(&f, slashed_at + 1), Err(RefusalReason::TooEarly { .. })));
    f.block([f.double_vote(0, 3, 1)]);
    f.amend(&Amendment::reinstatement(Seat(3)));
    for height in [1, slashed_at] {
        assert!(matches!(report(&f, height), Err(RefusalReason::TooLate { .. })));
    }
    assert_eq!(report(&f, slashed_at + 1), Ok(()));
}

#[test]
fn the_ledger_keeps_a_bounded_number_of_convictions_and_counts_them_all() {
    let mut f = Federation::new(&rules(1));
    for _ in 0..1025 {
        f.equivocate(0);
    }
    let convictions = f.ledger.convictions();
    assert_eq!((convictions.recent().len(), convictions.slashings(Seat(0))), (1024, 1025));
}
