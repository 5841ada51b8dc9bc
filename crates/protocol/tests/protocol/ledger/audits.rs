//! The audit rate, the lottery, draws and attestations.

use neuroshard_base::crypto::VrfProof;
use neuroshard_protocol::{
    Amendment, AuditFinding, AuditLot, LedgerEvent, Payload, RefusalReason, Rules, Seat, SpanId,
    Testimony, Window,
};

use super::{SIX, amendment, audited, drawn};
use crate::federation::{ALL, Federation, compute, grant, key, rules, rules_with, with_charter};

fn rate(f: &Federation, span: SpanId) -> f64 {
    f.ledger.spans().get(&span).unwrap().audit_rate as f64 / AuditLot::CERTAIN as f64
}

#[track_caller]
fn assert_close<const N: usize>(found: [f64; N], expected: [f64; N]) {
    let is_close = found.iter().zip(expected).all(|(a, b)| (a - b).abs() < 1e-6);
    assert!(is_close, "{found:?} is not {expected:?}");
}

#[test]
fn the_audit_rate_falls_from_an_eighth_to_p_as_the_deposit_grows() {
    let mut f = Federation::new(&with_charter(rules(4), |charter| charter.audit_percent = 8));
    f.train_to(56, &ALL);
    // The deposit before span n is worth n spans, whether or not these have settled.
    let rates = [0, 16, 17, 20, 25, 27].map(|n| rate(&f, f.span(0, 2 * n)));
    assert_close(rates, [0.125, 0.125, 2.0 / 17.0, 0.1, 0.08, 0.08]);
    let mut f = Federation::new(&with_charter(rules(4), |charter| charter.audit_percent = 70));
    f.round(&ALL);
    assert_close([rate(&f, f.span(0, 0))], [0.7]);
}

#[test]
fn a_larger_grant_or_a_slashing_raises_the_audit_rate() {
    let mut f = Federation::new(&with_charter(rules(4), |charter| charter.audit_percent = 5));
    f.run_to(80);
    f.equivocate(3);
    let larger = f.change(2, |it| it.shares = Some(2));
    f.amend(&Amendment { reinstate: [Seat(3)].into(), ..larger });
    f.round(&ALL);
    assert_close(ALL.map(|m| rate(&f, f.span(m, 81))), [0.05, 0.05, 0.1, 0.125]);
}

#[test]
fn a_span_keeps_its_audit_rate_when_p_changes() {
    let mut f = Federation::new(&audited(4));
    f.round(&ALL);
    f.amend(&amendment(|it| it.audit_percent = Some(0)));
    assert_close([f.chance(1, f.span(0, 0))], [1.0 / 3.0]);
}

#[test]
fn spans_are_drawn_at_their_audit_rate() {
    let mut f = Federation::new(&rules(4));
    f.run_to(20);
    let mut draws = 0;
    for first in (10..110).map(|span| 2 * span) {
        f.train_to(first + 2, &ALL);
        for (author, auditor) in ALL.into_iter().flat_map(|author| ALL.map(|m| (author, m))) {
            let draw = f.lottery_draw(auditor, f.span(author, first));
            draws += draw.map_or(0, |draw| f.examine(&draw).map(|()| 1).unwrap());
        }
        f.pass(Window::Draw);
    }
    // 80 of 400 spans, within three standard deviations.
    assert!((54..=106).contains(&draws), "{draws}");
}

#[test]
fn the_other_trainers_share_the_lottery_by_weight_unless_they_are_suspended() {
    let grants = [grant(5, 1), grant(1, 3), grant(0, 4), grant(1, 2)];
    let mut f = Federation::new(&rules_with(&grants));
    f.train_to(2, &ALL);
    let chances = |f: &Federation| ALL.map(|m| f.chance(m, f.span(3, 0)) * 5.0);
    assert_close(chances(&f), [0.125, 0.375, 0.5, 0.0]);
    f.equivocate(2);
    assert_close(chances(&f), [0.25, 0.75, 0.0, 0.0]);
}

/// Its owner could have ground the key to win a span that had already ended.
#[test]
fn a_key_draws_only_spans_that_ended_after_it_was_granted() {
    let mut f = Federation::new(&rules(4));
    f.round(&ALL);
    f.replace_key(0, 7);
    f.amend(&f.ledger.invitation(f.id(8), grant(0, 1)));
    f.train_to(5, &[7, 1, 2, 3]);
    let chances = |first| [7, 8, 1, 2].map(|m| f.chance(m, f.span(3, first)));
    assert_close(chances(0), [0.0, 0.0, 0.1, 0.1]);
    assert_close(chances(3), [0.05; 4]);
}

/// The proposer of the block that ends a span tries other orders of its transactions.
#[test]
fn a_proposer_cannot_grind_the_lottery() {
    let mut f = Federation::new(&rules(4));
    f.round(&ALL);
    f.each(&ALL, Federation::receipt);
    let mut block = f.ledger.next_block(&ALL.map(|member| f.sign(f.held(member))));
    let input = borsh::to_vec(&(f.ledger.rules().federation, Seat(3), 0_u64)).unwrap();
    for _ in ALL {
        block.transactions.rotate_left(1);
        let (ledger, _) = f.ledger.apply(&block).unwrap();
        assert_eq!(ledger.audit_lot(f.member(2), &f.span(3, 0)).unwrap().input, input);
    }
}

#[test]
fn a_draw_needs_its_own_winning_ticket() {
    let mut f = Federation::with_draws(&rules(6), &[(0, 5, 0)]);
    f.train_to(2, &SIX);
    let span = f.span(5, 0);
    let loser = (1..5).find(|&m| f.lottery_draw(m, span).is_none()).unwrap();
    let input = f.ledger.audit_lot(f.member(0), &span).unwrap().input;
    let ticket = |member| Payload::Draw { span, proof: VrfProof::new(&key(member), &input).0 };
    for (signer, owner) in [(loser, loser), (loser, 0), (5, 5)] {
        assert_eq!(f.examine(&(signer, ticket(owner))), Err(RefusalReason::NotDrawn));
    }
    let events = f.block([(0, ticket(0))]);
    assert_eq!(events, [LedgerEvent::SpanDrawn { span, auditor: f.id(0) }]);
    assert_eq!(f.examine(&(0, ticket(0))), Err(RefusalReason::Repeated));
}

#[test]
fn a_span_can_be_drawn_from_its_end_for_a_full_draw_window() {
    let mut f = Federation::with_draws(&audited(4), &[(0, 3, 0), (1, 3, 0)]);
    let span = f.span(3, 0);
    let mut later = f.clone();
    later.train_to(2, &ALL);
    let draw = later.draw(0, span);
    assert_eq!(f.examine(&draw), Err(RefusalReason::UnknownSpan));
    f.round(&ALL);
    assert_eq!(f.examine(&draw), Err(RefusalReason::NotDrawn));
    f.round(&ALL);
    f.tick(Window::Draw, 1);
    assert_eq!(f.examine(&draw), Ok(()));
    // A draw in the block of the last tick is in time, also after that tick.
    let ticks = ALL.map(|m| (m, Payload::Tick { window: Window::Draw, ticks: 1 }));
    f.block(ticks.into_iter().chain([f.draw(1, span)]));
    assert_eq!(f.examine(&draw), Err(RefusalReason::NotDrawn));
    assert!(f.ledger.spans().get(&span).unwrap().is_replayed_by(Seat(1)));
}

#[test]
fn an_auditors_open_draws_cover_at_most_two_full_spans() {
    // With two members and p = 100%, every draw is certain.
    let mut f = Federation::new(&Rules { span_rounds: 3, ..audited(2) });
    f.train_to(3, &[0, 1]);
    for round in 3..8 {
        f.block([f.receipt_with(1, |receipt| receipt.span_start = round)]);
        f.round(&[0]);
    }
    for first in [0, 3, 4, 5] {
        f.block([f.draw(0, f.span(1, first))]);
    }
    let next = f.draw(0, f.span(1, 6));
    assert_eq!(f.examine(&next), Err(RefusalReason::NoRoomForDraw));
    f.block([f.testimony(0, f.span(1, 3), 0)]);
    f.block([next]);
}

#[test]
fn a_span_settles_once_every_draw_has_its_attestation_and_each_earns_its_pay() {
    let (mut f, span) = drawn(0, &[0, 1]);
    let attestation = f.testimony(0, span, 0);
    assert_eq!(
        f.block([attestation.clone()]),
        [LedgerEvent::SpanAttested { span, auditor: f.id(0) }]
    );
    assert_eq!(f.examine(&attestation), Err(RefusalReason::Repeated));
    assert_eq!((f.funds(5).unsettled, f.total(0)), (2000, 10_000));
    assert!(f.block([f.testimony(1, span, 0)]).contains(&LedgerEvent::SpanSettled { span }));
    assert_eq!([0, 1, 2, 5].map(|m| f.balance(m)), [8000, 8000, 6000, 6000]);
    assert_eq!(f.examine(&attestation), Err(RefusalReason::UnknownSpan));
}

#[test]
fn an_unfinished_audit_expires_without_a_penalty_and_cannot_be_posted_again() {
    let mut f = Federation::with_draws(&audited(4), &[(0, 3, 0)]);
    f.train_to(2, &ALL);
    let span = f.span(3, 0);
    f.block([f.draw(0, span)]);
    assert_eq!(f.tick(Window::Audit, 4), []);
    assert_eq!(f.tick(Window::Audit, 1), [LedgerEvent::DrawExpired { span, auditor: f.id(0) }]);
    for statement in [f.draw(0, span), f.testimony(0, span, 0)] {
        assert_eq!(f.examine(&statement), Err(RefusalReason::Repeated));
    }
    f.pass(Window::Draw);
    assert_eq!((ALL.map(|m| f.total(m)), f.convictions()), ([2000; 4], vec![]));
}

#[test]
fn testimony_needs_a_draw_and_the_execution_key() {
    let (f, span) = drawn(0, &[0, 1]);
    for variant in [0, 1] {
        assert_eq!(f.examine(&f.testimony(2, span, variant)), Err(RefusalReason::NotDrawn));
    }
    let testify = |finding, key: &_| {
        let testimony = Testimony::new(f.ledger.rules().federation, f.id(0), span, finding, key);
        f.examine(&(0, Payload::Audited(testimony)))
    };
    let computed = |round, variant| compute(span.author, &f.plan(round), variant);
    for key in [key(0), computed(8, 0).1] {
        assert_eq!(testify(AuditFinding::Correct, &key), Err(RefusalReason::ExecutionKey));
        let finding = AuditFinding::Differs { round: 8, result: computed(8, 1).0 };
        assert_eq!(testify(finding, &key), Err(RefusalReason::ExecutionKey));
    }
    // The claim itself, and rounds outside the span.
    for (round, variant) in [(9, 0), (7, 1), (10, 1)] {
        let (result, key) = computed(round, variant);
        let finding = AuditFinding::Differs { round, result };
        assert_eq!(testify(finding, &key), Err(RefusalReason::NoDifference));
    }
    let (_, attestation) = f.testimony(0, span, 0);
    assert!(f.ledger.check(&f.sign((0, attestation.clone()))).is_ok());
    assert!(f.ledger.check(&f.sign((1, attestation))).is_err(), "it was copied");
}
