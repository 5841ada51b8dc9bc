//! Late updates: a span of one round that counts in the next.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_protocol::participant::{Inventory, Participant, StoredUpdate, UpdateKey};
use neuroshard_protocol::{
    AuditFinding, BATCH_WEIGHT, LedgerEvent, Offence, Payload, RefusalReason, Rules, SpanId,
    SpanPhase, Testimony, Window,
};

use super::{audited, steps};
use crate::federation::{ALL, Federation, Statement, compute, hash, key, rules, state};

const OTHERS: [usize; 3] = [0, 1, 2];

/// The open round closes without member 3. Returns its receipt for that round.
fn miss(f: &mut Federation) -> Statement {
    let receipt = f.receipt(3);
    f.round(&OTHERS);
    receipt
}

/// Member 3 misses a round, and its update counts in the next.
fn count_late(f: &mut Federation) -> Statement {
    let receipt = miss(f);
    f.block([receipt.clone()]);
    let events = f.round(&OTHERS);
    assert!(!events.iter().any(|it| matches!(it, LedgerEvent::OuterStateDiffers { .. })));
    receipt
}

/// A late span of member 3 that member 0 has drawn.
fn drawn_late(variant: u8) -> (Federation, SpanId) {
    let mut f = Federation::with_draws(&audited(4), &[(0, 3, 0)]);
    f.variants[3] = variant;
    count_late(&mut f);
    let span = f.span(3, 0);
    f.block([f.draw(0, span)]);
    (f, span)
}

#[track_caller]
pub fn assert_too_late(f: &Federation, statement: &Statement) {
    let examined = f.examine(statement);
    assert!(matches!(examined, Err(RefusalReason::TooLate { .. })), "{examined:?}");
}

#[test]
fn a_late_update_has_full_weight_and_pay_and_the_data_of_its_own_round() {
    let mut f = Federation::new(&rules(4));
    let data = f.ledger.rounds().data_share(0, f.ledger.members(), f.member(3)).unwrap();
    count_late(&mut f);
    let rounds = f.ledger.rounds();
    let (round, update) = rounds.counted(&f.id(3), 0).unwrap();
    assert_eq!((round, update.data, update.weight), (1, data, BATCH_WEIGHT));
    assert_eq!(rounds.closed(1).unwrap().outer_state(), Some(state(1)));
    assert_eq!((f.total(3), rounds.counted_batches()), (1000, 7 * 2));
}

#[test]
fn a_late_span_ends_at_once() {
    let mut f = Federation::new(&Rules { span_rounds: 4, ..rules(4) });
    count_late(&mut f);
    let span = f.ledger.spans().get(&f.span(3, 0)).unwrap();
    assert!(span.end == 2 && matches!(span.phase, SpanPhase::Drawing { .. }));
    let continued = f.receipt_with(3, |it| it.span_start = 0);
    assert_eq!(f.examine(&continued), Err(RefusalReason::SpanStart { start: 0 }));
}

#[test]
fn a_late_update_adds_nothing_to_the_quorum() {
    let mut f = Federation::new(&rules(4));
    let late = miss(&mut f);
    f.block([late, f.receipt(0), f.receipt(1)]);
    f.close();
    assert_eq!(f.open(), 1);
    f.round(&[2]);
    assert_eq!(f.accepted(1), [0, 1, 2, 3]);
}

#[test]
fn a_late_update_that_nobody_holds_does_not_count() {
    let mut f = Federation::new(&rules(4));
    let late = miss(&mut f);
    f.each(&ALL, Federation::late);
    f.each(&OTHERS, Federation::receipt);
    f.block(ALL.map(|m| f.held(m)).into_iter().chain([late.clone()]));
    assert_eq!(f.accepted(1), [0, 1, 2]);
    assert_too_late(&f, &late);
}

#[test]
fn a_timely_receipt_replaces_a_late_one_for_good() {
    let mut f = Federation::new(&rules(4));
    let late = miss(&mut f);
    f.block([late.clone()]);
    f.each(&ALL, Federation::held);
    assert_too_late(&f, &late);
    f.block([f.receipt(3)]);
    assert_too_late(&f, &late);
    let timely = f.ledger.pending().timely(f.seat(3)).unwrap();
    assert!(!timely.is_replacement && !timely.is_held_by(f.seat(0)));
    f.round(&OTHERS);
    assert_eq!((f.ledger.rounds().counted(&f.id(3), 0), f.total(3)), (None, 1000));
}

#[test]
fn a_receipt_returns_only_if_it_has_not_counted() {
    let mut f = Federation::new(&rules(4));
    let [counted, unheld] = [2, 3].map(|member| f.receipt(member));
    f.each(&OTHERS, Federation::receipt);
    f.each(&ALL, Federation::held);
    f.block([unheld.clone()]);
    f.each(&ALL, Federation::late);
    assert_too_late(&f, &counted);
    f.block([unheld.clone()]);
    f.round(&OTHERS);
    assert_eq!(f.accepted(1), [0, 1, 2, 3]);
    assert_too_late(&f, &unheld);
}

#[test]
fn a_late_receipt_must_start_a_span_from_the_state_of_its_round() {
    let mut f = Federation::new(&rules(4));
    f.round(&ALL);
    let start = |state| f.receipt_with(3, |it| (it.span_start, it.outer_state) = (1, state));
    let [right, newer, wrong] = [state(1), state(2), hash(5)].map(start);
    let large = f.receipt_with(3, |it| (it.span_start, it.batches) = (1, 2));
    for refused in [miss(&mut f), newer, wrong] {
        assert_too_late(&f, &refused);
    }
    assert_eq!(f.examine(&large), Err(RefusalReason::Batches { batches: 2, max: 1 }));
    f.block([right]);
}

#[test]
fn no_update_is_late_across_an_amendment_or_after_the_run() {
    let mut f = Federation::new(&Rules { max_rounds: Some(3), ..rules(4) });
    let late = miss(&mut f);
    let interrupted = f.receipt(3);
    f.block([late]);
    f.amend(&steps(3));
    assert!(f.ledger.late_round().is_none());
    assert_too_late(&f, &interrupted);
    let last = miss(&mut f);
    assert_eq!((f.examine(&last), f.total(3)), (Err(RefusalReason::Finished), 0));
}

#[test]
fn a_slashing_discards_a_late_update() {
    let mut f = Federation::new(&rules(4));
    let late = miss(&mut f);
    f.block([late.clone()]);
    f.equivocate(3);
    assert_eq!(f.examine(&late), Err(RefusalReason::Suspended));
    f.round(&OTHERS);
    assert_eq!(f.accepted(1), [0, 1, 2]);
}

#[test]
fn an_audit_of_a_late_span_covers_only_its_own_round() {
    let (mut f, span) = drawn_late(0);
    f.block([f.receipt_with(3, |it| {
        (it.round, it.span_start, it.outer_state) = (1, 1, state(1));
        it.result = compute(span.author, &f.plan(1), 1).0;
    })]);
    f.round(&OTHERS);
    let (result, key) = compute(span.author, &f.plan(1), 0);
    let finding = AuditFinding::Differs { round: 1, result };
    let testimony = Testimony::new(f.ledger.rules().federation, f.id(0), span, finding, &key);
    assert_eq!(f.examine(&(0, Payload::Audited(testimony))), Err(RefusalReason::NoDifference));
    f.block([f.testimony(0, span, 0)]);
    assert!(f.pass(Window::Draw).contains(&LedgerEvent::SpanSettled { span }));
    assert_eq!(f.total(0), 3000 + 1000);
}

#[test]
fn a_dispute_about_a_late_span_keeps_its_history_and_slashes_the_cheater() {
    for (variant, loser) in [(0, (0, Offence::FalseChallenge)), (1, (3, Offence::FalseTraining))] {
        let (mut f, span) = drawn_late(variant);
        let id = f.challenge(0, span, 1 - variant);
        let late = miss(&mut f);
        assert_eq!(f.examine(&late), Err(RefusalReason::OwesMove));
        f.train_to(16, &OTHERS);
        f.pass(Window::Draw);
        assert!(f.ledger.rounds().closed(3).is_none());
        let claimed = f.ledger.transcript(&id).unwrap().rounds;
        assert_eq!(Vec::from_iter(claimed.iter().map(|it| it.plan.round)), [0]);
        f.play_out(&id);
        assert_eq!(f.convictions(), [loser]);
    }
}

#[test]
fn a_node_offers_and_keeps_its_update_for_one_more_round() {
    let mut f = Federation::new(&rules(4));
    let (_, late) = miss(&mut f);
    let Payload::Receipt(receipt) = late.clone() else { unreachable!() };
    let update = UpdateKey::new(f.id(3), &receipt);
    let updates = [(update, StoredUpdate::Valid)].into();
    let inventory = Inventory { receipt: Some(receipt), updates, ..Inventory::default() };
    let mut node = Participant::new(Arc::new(key(3)));
    let orders = node.step(Duration::ZERO, &f.ledger, &inventory);
    assert!(orders.statements.contains(&late) && orders.drop_updates.is_empty());
    assert!(orders.training.unwrap().accepts_late);
    f.round(&OTHERS);
    assert_eq!(node.step(Duration::ZERO, &f.ledger, &inventory).drop_updates, [update]);
}
