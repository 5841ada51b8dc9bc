//! I8 in the ledger: attacks by keys without an invitation, most of which once succeeded.

use neuroshard_protocol::{
    Amendment, Grant, LedgerEvent, Payload, PlaceId, RefusalReason, Rules, Seat, SpanId,
    UpdateReceipt, Window,
};

use super::volunteers::{FIVE, hosting, seated, seated_under};
use crate::federation::{ALL, Federation, Statement, grant, hash, state};

const VOLUNTEERS: [usize; 4] = [4, 5, 6, 7];

impl Federation {
    /// A receipt that starts a span, for the open round or the one before.
    fn short_span(&self, member: usize, round: u64) -> Statement {
        self.receipt_with(member, |receipt| {
            let outer_state = state(round);
            *receipt = UpdateReceipt { round, span_start: round, outer_state, ..receipt.clone() };
        })
    }

    /// Posts every draw that an invited member has won, and attests it.
    fn audit_all(&mut self) -> Vec<(usize, SpanId)> {
        let mut audits = Vec::new();
        for span in Vec::from_iter(self.ledger.spans().iter().map(|(id, _)| *id)) {
            for auditor in ALL {
                let Some(draw) = self.lottery_draw(auditor, span) else { continue };
                self.block([draw]);
                self.block([self.testimony(auditor, span, 0)]);
                audits.push((auditor, span));
            }
        }
        self.pass(Window::Draw);
        audits
    }
}

/// Junk in short or late spans once filled the auditors' room for draws and disputes. That paused
/// all volunteers for two months, and hid further junk from the lottery, as did a key that sorted
/// last. A long span once kept a restore point.
#[test]
fn junk_earns_nothing_and_changes_no_draw_and_no_restore_point() {
    let mut quiet = Federation::new(&Rules { span_rounds: 7, snapshot_rounds: 2, ..hosting() });
    quiet.block([quiet.host(0, &[(0, 4), (1, 5)], &[]), quiet.host(1, &[(0, 6), (1, 7)], &[])]);
    quiet.round(&ALL);
    let mut attacked = quiet.clone();
    attacked.variants[4..].fill(1);
    let mut audits = 0;
    for round in 1..24 {
        let f = &mut attacked;
        f.block([f.receipt(4), f.short_span(5, round)]);
        f.offer([f.short_span(6, round - 1), f.receipt_with(7, |it| it.outer_state = hash(1))]);
        let [expected, found] = [&mut quiet, &mut attacked].map(|f| {
            f.round(&ALL);
            let deposits = ALL.map(|member| f.funds(member).deposit);
            (f.audit_all(), f.restore_points(), f.ledger.history_start(), deposits)
        });
        assert_eq!(found, expected, "round {round}");
        audits += found.0.len();
        let spans = attacked.ledger.spans();
        assert!(spans.iter().filter(|(_, span)| span.seat >= Seat(4)).count() <= 2);
    }
    assert!(audits > 4 && attacked.ledger.volunteer_totals().public_updates > 60);
    assert_eq!(VOLUNTEERS.map(|member| attacked.total(member)), [0; 4]);
    attacked.block([attacked.host(0, &[(0, 8)], &[])]);
    attacked.round(&ALL);
    attacked.round(&[0, 1, 2, 8]);
}

/// A host must be able to replay a span whose update has just counted.
#[test]
fn the_history_has_the_whole_span_of_every_update_that_has_just_counted() {
    let mut f = seated_under(&Rules { span_rounds: 7, snapshot_rounds: 2, ..hosting() });
    f.train_to(4, &ALL);
    for round in 4..24 {
        f.round(&FIVE);
        f.pass(Window::Draw);
        let rounds = f.ledger.rounds();
        let first = rounds.closed(round).unwrap().update_from(&f.id(4)).unwrap().receipt.span_start;
        assert!((first / 2 * 2..=round).all(|needed| rounds.closed(needed).is_some()), "{round}");
    }
    assert!(f.ledger.history_start() >= 14);
}

/// A volunteer once reported two votes of its own, which closed its place for 30 spans.
#[test]
fn a_volunteer_neither_reports_a_double_vote_nor_is_slashed_for_one() {
    let f = seated();
    for (reporter, offender) in [(4, 4), (0, 4), (4, 0)] {
        let report = f.double_vote(reporter, offender, f.height());
        assert_eq!(f.examine(&report), Err(RefusalReason::Volunteer));
    }
}

/// A volunteer once drove an idle chain at full speed, by starting and stopping its trainer.
#[test]
fn a_volunteer_causes_at_most_four_blocks_in_a_round() {
    let mut f = seated();
    f.round(&ALL);
    // The others support the true state, so an invited member could replace its receipt.
    f.each(&[0, 1], Federation::receipt);
    let mut blocks = Vec::new();
    while f.is_member(4) {
        let all = [
            f.announce(4, false),
            f.announce(4, true),
            f.short_span(4, 1),
            f.receipt_with(4, |it| it.outer_state = hash(1)),
            f.receipt(4),
            f.withdraw(4, &Amendment::removal(Seat(4))),
            f.leave(4),
        ];
        let index = all.iter().position(|it| f.examine(it).is_ok()).unwrap();
        f.block([all[index].clone()]);
        blocks.push(index);
        assert!(blocks.len() <= 4, "{blocks:?}");
    }
    assert_eq!(blocks, [1, 2, 3, 6]);
}

#[test]
fn a_volunteer_that_leaves_voids_no_statement_of_an_invited_member() {
    let mut f = seated();
    f.each(&FIVE, Federation::receipt);
    let in_flight = [f.host(0, &[(1, 5)], &[4]), f.held(0), f.held(1), f.held(2)];
    f.block([f.leave(4)]);
    let events = f.block(in_flight);
    assert!(events.contains(&LedgerEvent::RoundClosed { round: 1 }) && f.is_member(5));
}

#[test]
fn volunteers_on_every_seat_do_not_block_an_amendment() {
    let mut f = Federation::new(&Rules { max_members: 8, ..hosting() });
    f.block([f.host(0, &[(0, 4), (1, 5)], &[]), f.host(1, &[(0, 6), (1, 7)], &[])]);
    f.round(&ALL);
    let join = [(f.id(8), Grant { places: 0, ..grant(0, 1) })].into();
    f.amend(&Amendment { join, ..f.change(0, |it| it.places = Some(1)) });
    assert!(f.is_member(8) && !f.ledger.may_admit(PlaceId { host: Seat(0), index: 1 }));
}

#[test]
fn a_proposer_takes_the_statements_of_invited_members_first() {
    let mut f = seated();
    for _ in 0..3 {
        let mempool = [f.receipt(4), f.late(0), f.receipt(0), f.receipt(1)].map(|it| f.sign(it));
        let block = f.ledger.next_block(&mempool);
        assert_eq!((block.transactions.len(), &block.transactions[3]), (4, &mempool[0]));
        assert!(matches!(block.transactions[2].payload, Payload::Late { .. }));
        f.offer([]);
    }
}
