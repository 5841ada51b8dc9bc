//! The lottery, draws, attestations, the jury, bonds and double votes.

use neuroshard::crypto::VrfProof;
use neuroshard::protocol::{
    ArithmeticId, ArithmeticSet, AuditFinding, AuditLot, LedgerEvent, Offence, Payload,
    RefusalReason, Rules, SpanId, Testimony, Window,
};

use crate::federation::{
    ALL, Federation, GENESIS, STAKE, Statement, compute, hash, key, rules, rules_with,
};
use crate::frozen;

const SIX: [usize; 6] = [0, 1, 2, 3, 4, 5];

pub fn buy(member: usize, span: SpanId) -> Statement {
    (member, Payload::Draw { span, proof: None })
}

pub fn replays(f: &Federation, member: usize, set: u32) -> Statement {
    let sequence = f.member(member).trainer.sequence;
    (member, Payload::Trainer { sequence, is_running: true, replays: ArithmeticSet(set) })
}

/// A member's chance of drawing a span.
pub fn chance(f: &Federation, member: usize, span: SpanId) -> f64 {
    let lot = f.ledger.audit_lot(&f.id(member), &span);
    lot.map_or(0.0, |lot| lot.chance as f64 / AuditLot::CERTAIN as f64)
}

/// Six members after their first spans, and that of member 5, which has computed `variant`.
fn with_span(variant: u8) -> (Federation, SpanId) {
    let mut f = Federation::new(&rules(6));
    f.variants[5] = variant;
    f.train_to(2, &SIX);
    let span = f.span(5, 0);
    (f, span)
}

/// Four members after their first spans, and one of those with an auditor that has won the lottery.
fn with_lottery_draw() -> (Federation, SpanId, usize) {
    let drawn = |seed| {
        let mut f = Federation { seed, ..Federation::new(&rules(4)) };
        f.train_to(2, &ALL);
        let span = f.span(3, 0);
        let draw = (0..3).find_map(|m| f.lottery_draw(m, span))?;
        f.block([draw.clone()]);
        Some((f, span, draw.0))
    };
    (0..).find_map(drawn).unwrap()
}

#[test]
fn spans_are_drawn_at_the_audit_rate() {
    let (mut f, mut draws) = (Federation::new(&rules(4)), 0);
    for first in (0..100).map(|span| 2 * span) {
        f.train_to(first + 2, &ALL);
        for (author, auditor) in ALL.into_iter().flat_map(|author| ALL.map(|m| (author, m))) {
            let span = f.span(author, first);
            let expected = if author == auditor { 0.0 } else { 0.2 / 3.0 };
            assert!((chance(&f, auditor, span) - expected).abs() < 1e-6);
            let draw = f.lottery_draw(auditor, span);
            draws += draw.map_or(0, |draw| f.examine(&draw).map(|()| 1).unwrap());
        }
        f.pass(Window::Draw);
    }
    // 80 of 400 spans, within three standard deviations.
    assert!((54..=106).contains(&draws), "{draws}");
}

#[test]
fn slow_auditors_draw_a_fast_member_less_often_which_caps_its_pay() {
    let mut rules = rules(4);
    rules.economy.round_pay.0 = 40_000;
    let mut f = Federation::new(&rules);
    f.requested_batches[3] = 4;
    f.train_to(10, &ALL);
    assert!((chance(&f, 0, f.span(3, 8)) - 0.2 / 3.0 / 4.0).abs() < 1e-6);
    // Half of the collateral times the chance of a draw.
    assert_eq!([0, 3].map(|m| f.ledger.spans()[&f.span(m, 8)].pay), [80_000, STAKE / 2 / 20]);
}

#[test]
fn a_draw_needs_its_own_winning_ticket_within_the_window() {
    let (mut f, span, auditor) = with_lottery_draw();
    let loser = (0..3).find(|&m| f.lottery_draw(m, span).is_none()).unwrap();
    let input = f.ledger.audit_lot(&f.id(loser), &span).unwrap().input;
    for signer in [loser, auditor] {
        let proof = Some(VrfProof::new(&key(signer), &input).0);
        assert_eq!(
            f.examine(&(loser, Payload::Draw { span, proof })),
            Err(RefusalReason::NotDrawn)
        );
    }
    assert_eq!(f.examine(&buy(auditor, span)), Err(RefusalReason::Repeated));
    assert_eq!(f.examine(&buy(3, span)), Err(RefusalReason::NotAuditor));
    f.exchange(&ALL);
    assert_eq!(f.examine(&buy(loser, f.span(3, 2))), Err(RefusalReason::DrawWindow));
    f.tick(Window::Draw, 1);
    assert_eq!(f.examine(&buy(loser, span)), Ok(()));
    f.tick(Window::Draw, 1);
    assert_eq!(f.examine(&buy(loser, span)), Err(RefusalReason::DrawWindow));
}

#[test]
fn an_auditor_has_at_most_two_draws_open() {
    let (mut f, span) = with_span(0);
    f.block([buy(0, span), buy(0, f.span(4, 0))]);
    assert_eq!(f.examine(&buy(0, f.span(3, 0))), Err(RefusalReason::OpenDraws));
    f.block([f.testimony(0, span, 0)]);
    f.block([buy(0, f.span(3, 0))]);
}

#[test]
fn an_attestation_releases_the_pay_and_earns_as_much() {
    let (mut f, span, auditor) = with_lottery_draw();
    let buyer = (auditor + 1) % 3;
    f.block([buy(buyer, span)]);
    f.pass(Window::Draw);
    f.block([f.testimony(auditor, span, 0)]);
    assert_eq!(f.paid(3), 0, "an attestation closes only its own draw");
    f.block([f.testimony(buyer, span, 0)]);
    assert_eq!([3, auditor, buyer].map(|m| f.paid(m)), [2000, 4000, 2000]);
}

#[test]
fn a_member_that_leaves_can_finish_its_audits_but_start_none() {
    let (mut f, span, auditor) = with_lottery_draw();
    f.block([(auditor, Payload::Leave { height: f.height() })]);
    let other = f.span((auditor + 1) % 3, 0);
    assert_eq!(f.examine(&buy(auditor, other)), Err(RefusalReason::Leaving));
    f.block([f.testimony(auditor, span, 0)]);
    f.pass(Window::Draw);
    assert_eq!((f.paid(3), f.is_member(auditor)), (2000, false));
}

#[test]
fn an_unfinished_audit_expires_and_a_bought_one_costs_its_bond() {
    let (mut f, span, auditor) = with_lottery_draw();
    let buyer = (auditor + 1) % 3;
    f.block([buy(buyer, span)]);
    f.pass(Window::Draw);
    f.tick(Window::Audit, 4);
    assert_eq!(f.paid(3), 0);
    f.tick(Window::Audit, 1);
    assert_eq!([3, auditor].map(|m| f.paid(m)), [2000; 2]);
    assert_eq!(f.convictions(), [(buyer, Offence::AbandonedDraw)]);
    assert_eq!(f.member(buyer).collateral(), (STAKE + 2000) / 10 * 9);
}

#[test]
fn testimony_needs_a_draw_and_the_execution_key() {
    let (mut f, span) = with_span(0);
    assert_eq!(f.examine(&f.testimony(0, span, 0)), Err(RefusalReason::NotDrawn));
    f.block([buy(0, span), buy(1, span)]);
    let truth =
        |exchange| compute(f.ledger.rules(), span.author, &f.ledger.exchanges()[&exchange].plan, 0);
    let testify = |finding, key: Option<_>| {
        let testimony = Testimony::new(GENESIS, f.id(0), span, finding, key.as_ref());
        f.examine(&(0, Payload::Audited(testimony)))
    };
    for key in [None, Some(key(0)), truth(0).1] {
        assert_eq!(testify(AuditFinding::Correct, key), Err(RefusalReason::ExecutionKey));
    }
    // The claim itself, and an exchange outside the span.
    for exchange in [1, 2] {
        let (result, key) = truth(exchange);
        let finding = AuditFinding::Differs { exchange, result };
        assert_eq!(testify(finding, key), Err(RefusalReason::NoDifference));
    }
    let (_, attestation) = f.testimony(0, span, 0);
    assert!(f.ledger.check(&f.sign((0, attestation.clone()))).is_ok());
    assert!(f.ledger.check(&f.sign((1, attestation))).is_err(), "it was copied");
}

#[test]
fn more_than_a_third_convict_the_author_and_its_attestor() {
    let (mut f, span) = with_span(1);
    f.block([buy(0, span), buy(4, span)]);
    f.block([f.testimony(4, span, 1), f.testimony(0, span, 0)]);
    // Neither time nor another wrong result decides anything.
    f.block([f.testimony(1, span, 0), f.testimony(3, span, 2)]);
    f.pass(Window::Draw);
    f.tick(Window::Audit, 20);
    f.exchange(&SIX);
    assert_eq!((f.ledger.closed(2).unwrap().counted().count(), f.convictions()), (6, vec![]));
    f.block([f.testimony(2, span, 0)]);
    assert_eq!(f.convictions(), [(5, Offence::FalseTraining), (4, Offence::FalseAttestation)]);
    // Each had earned 3000. The finders share a tenth of that, and nothing of granted stake.
    assert_eq!(ALL.map(|m| f.paid(m)), [2200, 2200, 2200, 2000]);
    assert_eq!(f.ledger.supply().burnt, 2 * (STAKE + 2700));
    let invitation = (0, Payload::Invite { member: f.id(5), height: f.height() });
    assert_eq!(f.examine(&invitation), Err(RefusalReason::Ejected(f.id(5))));
}

#[test]
fn true_training_with_another_update_is_named_as_such() {
    let mut f = Federation::new(&rules(4));
    f.exchange(&ALL);
    f.block([f.receipt_with(3, |receipt| receipt.result.update.hash = hash(1))]);
    f.exchange(&[0, 1, 2]);
    let span = f.span(3, 0);
    f.block([buy(0, span)]);
    f.offer([0, 1].map(|m| f.testimony(m, span, 0)));
    assert_eq!(f.convictions(), [(3, Offence::FalseUpdate)]);
    assert_eq!(f.ledger.convictions()[0].exchange, 1);
}

#[test]
fn a_false_challenge_costs_a_bond_and_three_cost_the_right_to_challenge() {
    let mut f = Federation::new(&rules(6));
    let mut collateral = STAKE;
    f.train_to(8, &SIX);
    for span in [0, 2, 4].map(|first| f.span(5, first)) {
        f.block([buy(4, span)]);
        f.block([f.testimony(4, span, 1)]);
        // With the author, that is exactly a third until the challenger has lost stake.
        let events = f.block([f.testimony(0, span, 0)]);
        assert_eq!(events.contains(&LedgerEvent::SpanAcquitted { span }), span.first > 0);
        if span.first == 0 {
            f.block([f.testimony(1, span, 0)]);
        }
        collateral -= collateral / 10;
        assert_eq!(f.member(4).collateral(), collateral);
    }
    assert_eq!((f.convictions(), f.paid(5)), (vec![(4, Offence::FalseChallenge); 3], 6000));
    assert_eq!(f.examine(&buy(4, f.span(5, 6))), Err(RefusalReason::NotAuditor));
}

#[test]
fn no_member_decides_a_dispute_alone() {
    let mut f = Federation::new(&rules_with(&[5 * STAKE, STAKE, STAKE]));
    f.variants[2] = 1;
    f.train_to(2, &[0, 1, 2]);
    let span = f.span(2, 0);
    f.block([buy(0, span)]);
    f.block([f.testimony(0, span, 0)]);
    assert!(f.is_member(2));
    f.block([f.testimony(1, span, 0)]);
    assert!(!f.is_member(2));
}

#[test]
fn an_arithmetic_is_audited_if_more_than_two_thirds_can_replay_it() {
    for allows_unaudited in [false, true] {
        let mut f = Federation::new(&Rules { allows_unaudited, span_exchanges: 1, ..rules(6) });
        let special = |f: &Federation| f.receipt_with(0, |r| r.arithmetic = ArithmeticId(1));
        f.each(&ALL, |f, m| replays(f, m, 3));
        let expected = if allows_unaudited { Ok(()) } else { Err(RefusalReason::Arithmetic) };
        assert_eq!(f.examine(&special(&f)), expected);
        f.offer([special(&f)]);
        f.exchange(&[1, 2, 3, 4, 5]);
        f.block([replays(&f, 4, 3)]);
        f.block([special(&f)]);
        f.exchange(&[1, 2, 3, 4, 5]);
        let span = f.span(0, 1);
        assert_eq!(
            [4, 5].map(|m| f.examine(&buy(m, span))),
            [Ok(()), Err(RefusalReason::NotAuditor)]
        );
        f.pass(Window::Draw);
        assert_eq!([0, 1].map(|m| f.paid(m)), [1000, 2000]);
    }
}

#[test]
fn a_double_vote_is_slashed_on_its_evidence_alone() {
    let mut f = Federation::new(&rules(4));
    let mut payloads = frozen::payloads(&f).into_iter();
    let Some((_, Payload::DoubleVote { offender, evidence })) =
        payloads.find(|it| it.0 == "double_vote")
    else {
        panic!("no evidence");
    };
    let against = |offender| (0, Payload::DoubleVote { offender, evidence: evidence.clone() });
    assert!(f.ledger.check(&f.sign(against(f.id(1)))).is_err());
    f.block([against(offender)]);
    assert_eq!((f.convictions(), f.validators()), (vec![(2, Offence::DoubleVote)], vec![0, 1, 3]));
    assert_eq!(f.examine(&against(offender)), Err(RefusalReason::UnknownMember(offender)));
}
