//! Attacks that once succeeded. `numbers` has the stalling cheater, and `income` the one that never
//! computes.

use std::collections::BTreeSet;

use neuroshard_base::crypto::VrfProof;
use neuroshard_protocol::consensus::{SignedVote, Vote, VoteStep};
use neuroshard_protocol::{
    Action, Amendment, Amount, AuditLot, Grant, LedgerEvent, Offence, PayReason, Payload,
    Recipient, RefusalReason, Rules, RulesError, SpanId, UpdateReceipt, Window,
};

use super::script::{Script, audited_rules, blob, digest, founder, key, rules_with, seat};

/// A claim of 64 batches once lowered the chance of an audit from 2% to 0.03%.
#[test]
fn claimed_batches_do_not_dilute_the_audit_rate() {
    let mut script = Script::new(&rules_with(&[founder(); 4]));
    let claim = UpdateReceipt { batches: 64, ..script.receipt(3) };
    let refusal = RefusalReason::Batches { batches: 64, max: 1 };
    assert_eq!(script.examine(&(3, Payload::Receipt(claim))), Err(refusal));
    for _ in 0..26 {
        script.pass(Window::Draw);
        let request = UpdateReceipt { requested_batches: 64, ..script.receipt(3) };
        script.state((3, Payload::Receipt(request)));
        script.round_without(&[3]);
    }
    let chance = script.detection(0..3, &SpanId { first: 24, author: script.id(3) });
    println!("its 13th span is drawn with {:.1}%", 100.0 * chance);
    assert!(chance > 0.11);
}

/// A proposer once chose the winners of the lottery by the order of the block that ends a span.
#[test]
fn the_height_of_the_closing_block_changes_no_lot() {
    let lots = [0, 1, 5].map(|empty_blocks| {
        let mut script = Script::new(&rules_with(&[founder(); 4]));
        for _ in 0..empty_blocks {
            script.offer(&[]);
        }
        let span = script.train_span(3);
        script.ledger.audit_lot(script.member(0), &span).unwrap()
    });
    assert!(lots.iter().all(|lot| *lot == lots[0]));
}

/// A double vote once rewarded the accomplice that reported it, and freed the restore point. So did
/// an open draw on a span before the first snapshot, which has no restore point.
#[test]
fn a_double_vote_does_not_erase_a_dispute() {
    for votes_twice in [false, true] {
        let mut script = Script::new(&audited_rules(7));
        let mut early = script.train_span(6);
        while (0..5).all(|auditor| script.draw(auditor, early).is_none()) {
            early = script.train_span(6);
        }
        assert_eq!(script.ledger.rounds().snapshot_before(early.first), 0);
        let draw = (0..5).rev().find_map(|auditor| script.draw(auditor, early)).unwrap();
        let winners = BTreeSet::from([0, draw.0].map(|auditor| script.id(auditor)));
        script.state(draw);
        for _ in 0..4 {
            script.train_span(6);
        }
        let span = script.drawn_span(6, &[0]);
        let point = script.ledger.rounds().snapshot_before(span.first);
        let dispute = script.challenge(0, span);
        if votes_twice {
            let height = script.ledger.height();
            let vote = |block| Vote { height, round: 0, step: VoteStep::Prevote, block };
            let sign = |it| SignedVote::new(&key(6), script.ledger.rules().federation, vote(it));
            let evidence = borsh::to_vec(&[None, Some(digest(&1))].map(sign)).unwrap();
            script.state((5, Payload::DoubleVote { offender: script.id(6), height, evidence }));
        } else {
            script.answer(dispute);
            script.prove(dispute);
        }
        let rewarded = script.events.iter().filter_map(|event| match event {
            LedgerEvent::Paid { member, reason: PayReason::Reward { .. }, .. } => Some(*member),
            _ => None,
        });
        assert_eq!(BTreeSet::from_iter(rewarded), winners);
        for _ in 0..12 {
            script.pass(Window::Draw);
            script.train_span(0);
        }
        assert!(script.ledger.history_start() > point);
        assert!(script.ledger.restore_points().contains_key(&point));
    }
}

/// Such a payment was once taken from the buyer, but not credited to it.
#[test]
fn a_payment_to_a_seller_that_has_left_is_refused() {
    let balances = [(key(0).public_key(), 1_000_000)].into();
    let mut script = Script::new(&Rules { balances, ..audited_rules(5) });
    let pay = |script: &Script| {
        let height = script.ledger.next_height();
        (0, Payload::Transfer { to: Recipient::Member(seat(4)), amount: Amount(50_000), height })
    };
    script.state(pay(&script));
    assert_eq!(script.ledger.accounts().payments_to(seat(4))[&script.id(0)], 50_000);
    script.amend(Amendment::removal(seat(4)));
    assert_eq!(script.examine(&pay(&script)), Err(RulesError::UnknownSeat(seat(4)).into()));
}

/// One validator cannot decide a dispute, but with the cheater it can run the clock. The challenger
/// once timed out while the other honest validator was offline.
#[test]
fn a_challenger_does_not_time_out_while_its_proof_waits_for_a_second_verdict() {
    let mut rules = rules_with(&[4, 3, 3, 0].map(|votes| Grant { votes, ..founder() }));
    rules.first_charter.audit_percent = 100;
    let mut script = Script::new(&rules);
    let span = script.drawn_span(2, &[3]);
    let dispute = script.challenge(3, span);
    script.answer(dispute);
    script.play(dispute, Action::Prove(blob()));
    let verdict =
        |member, is_fraud| (member, Payload::Verdict { dispute, proof: blob(), is_fraud });
    script.state(verdict(0, true));
    script.state(verdict(2, false));
    for ticks in 0..12 {
        script.offer(&[0, 2].map(|it| (it, Payload::Tick { window: Window::Audit, ticks })));
    }
    assert_eq!(script.ledger.clocks().ticks(Window::Audit), 12);
    assert_eq!(script.ledger.convictions().recent(), []);
    script.state(verdict(1, true));
    assert_eq!(script.ledger.convictions().suspended_for(seat(2)), Some(Offence::FalseTraining));
}

/// This one still succeeds. An auditor knows its own lots in advance, and an author chooses where
/// its spans start. It also knows the execution key, so the accomplice earns audit pay for nothing.
#[test]
fn known_vulnerability_an_author_starts_its_spans_where_an_accomplice_draws() {
    let mut rules = Rules { span_rounds: 32, ..rules_with(&[founder(); 7]) };
    rules.first_charter.audit_percent = 20;
    let mut script = Script::new(&rules);
    let accomplice = key(5);
    let mut drawn_rounds = 0;
    let rounds = 640;
    for round in 0..rounds {
        let mut receipt = script.receipt(6);
        let input = borsh::to_vec(&(rules.federation, seat(6), round)).unwrap();
        let lot = AuditLot { input, chance: script.ledger.audit_rate(script.member(6)) / 6 };
        if lot.is_drawn_by(&VrfProof::new(&accomplice, &lot.input).1) {
            receipt.span_start = round;
        }
        script.state((6, Payload::Receipt(receipt)));
        script.round_without(&[6]);
        let own = script.ledger.spans().by_author(seat(6));
        let drawn = own.filter(|(id, _)| script.draw(5, **id).is_some());
        drawn_rounds += drawn.map(|(id, span)| span.end - id.first).sum::<u64>();
        script.pass(Window::Draw);
    }
    println!("the accomplice draws {drawn_rounds} of {rounds} rounds; its share is a 30th");
    assert!(drawn_rounds > rounds / 2);
}
