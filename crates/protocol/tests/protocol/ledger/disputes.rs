//! Disputes on the ledger: challenges, moves, their clocks, and verdicts.

use neuroshard_protocol::{
    Action, Amendment, AuditFinding, DisputeId, Ledger, LedgerEvent, MAX_ANSWER_HASHES,
    MAX_CHALLENGES, MOVE_TICKS, Move, MoveError, Offence, Party, Payload, RefusalReason,
    SHARED_DISPUTES, Seat, Testimony, Window, WorkResult,
};

use super::{SIX, TIMEOUT, audited, drawn, rollback};
use crate::federation::{
    ALL, Federation, compute, grant, hash, rules_with, snapshot, with_charter,
};

#[test]
fn one_honest_auditor_and_more_than_a_third_of_the_votes_convict() {
    let (mut f, span) = drawn(1, &[0]);
    let id = f.challenge(0, span, 0);
    f.train_to(22, &SIX[..5]);
    f.pass(Window::Draw);
    assert!(f.ledger.rounds().closed(8).is_some() && f.ledger.rounds().closed(12).is_none());
    f.bisect(&id);
    let proof = f.ledger.spans().dispute(&id).unwrap().proof;
    f.each(&[0, 1], |f, m| f.verdict(m, &id).unwrap());
    assert_eq!(f.convictions(), [], "exactly a third is not enough");
    let events = f.block(f.verdict(2, &id));
    assert!(events.contains(&LedgerEvent::FraudProved { dispute: id, proof: proof.unwrap() }));
    assert_eq!(f.convictions(), [(5, Offence::FalseTraining)]);
    assert_eq!(f.ledger.convictions().recent()[0].proof, proof);
    assert!(f.ledger.rounds().closed(8).is_none());
}

#[test]
fn a_third_cannot_force_a_verdict_either_way() {
    for (variant, loser) in [(0, (4, Offence::FalseChallenge)), (1, (5, Offence::FalseTraining))] {
        let (mut f, span) = drawn(variant, &[4]);
        let dispute = f.challenge(4, span, 1 - variant);
        let early = Payload::Verdict { dispute, proof: snapshot(1), is_fraud: true };
        assert_eq!(f.examine(&(0, early.clone())), Err(MoveError::UnknownProof.into()));
        f.bisect(&dispute);
        assert_eq!(f.examine(&(0, early)), Err(MoveError::UnknownProof.into()));
        let proof = f.ledger.spans().dispute(&dispute).unwrap().proof.unwrap();
        f.each(&[3, 4], |_, m| (m, Payload::Verdict { dispute, proof, is_fraud: variant == 0 }));
        let second = f.verdict(3, &dispute).unwrap();
        assert_eq!(f.examine(&second), Err(MoveError::RepeatedVerdict.into()));
        assert_eq!(f.convictions(), []);
        f.each(&[0, 1, 2], |f, m| f.verdict(m, &dispute).unwrap());
        assert_eq!(f.convictions(), [loser]);
    }
}

/// Three validators with these votes, of which the first has published its proof against the last.
fn with_proof(votes: [u32; 3]) -> (Federation, DisputeId) {
    let rules = rules_with(&[grant(votes[0], 1), grant(votes[1], 0), grant(votes[2], 1)]);
    let mut f = Federation::new(&with_charter(rules, |charter| charter.audit_percent = 100));
    f.variants[2] = 1;
    f.train_to(2, &[0, 2]);
    let span = f.draw_any(0);
    let id = f.challenge(0, span, 0);
    f.bisect(&id);
    (f, id)
}

#[test]
fn one_validator_decides_alone_only_if_it_is_a_quorum() {
    for (votes, decides) in [(4, false), (5, true)] {
        let (mut f, id) = with_proof([votes, 1, 1]);
        f.block(f.verdict(0, &id));
        assert_eq!(f.is_suspended(2), decides);
    }
}

#[test]
fn a_challenger_does_not_time_out_once_more_than_a_third_has_confirmed_its_proof() {
    let (mut f, id) = with_proof([4, 1, 1]);
    f.block(f.verdict(0, &id));
    f.tick(Window::Audit, 2 * TIMEOUT);
    f.block(f.verdict(1, &id));
    assert_eq!(f.convictions(), [(2, Offence::FalseTraining)]);
}

#[test]
fn the_statements_of_a_replaced_key_no_longer_count() {
    let (mut f, dispute) = with_proof([2, 1, 1]);
    let proof = f.ledger.spans().dispute(&dispute).unwrap().proof.unwrap();
    let false_verdict = Payload::Verdict { dispute, proof, is_fraud: false };
    let window = Window::Audit;
    let tick = Payload::Tick { window, ticks: f.ledger.clocks().ticks(window) };
    f.block([(1, false_verdict.clone()), (1, tick.clone())]);
    f.replace_key(1, 5);
    f.block([(2, false_verdict), (5, tick)]);
    assert_eq!(f.convictions(), []);
    f.each(&[0, 5], |f, m| f.verdict(m, &dispute).unwrap());
    assert_eq!(f.convictions(), [(2, Offence::FalseTraining)]);
}

#[test]
fn a_verdict_that_loses_its_key_or_its_votes_leaves_the_challenger_its_full_time() {
    let (mut f, id) = with_proof([1, 4, 1]);
    f.block(f.verdict(1, &id));
    f.tick(Window::Audit, 2 * TIMEOUT);
    for change in [f.change(1, |it| it.key = Some(f.id(5))), f.change(1, |it| it.votes = Some(1))] {
        let mut f = f.clone();
        f.amend(&change);
        f.tick(Window::Audit, MOVE_TICKS as usize);
        assert_eq!(f.convictions(), []);
    }
}

#[test]
fn the_verdict_of_a_member_that_has_lost_its_votes_is_no_second_verdict() {
    let (mut f, id) = with_proof([4, 1, 2]);
    f.block(f.verdict(1, &id));
    f.amend(&f.change(1, |it| (it.votes, it.shares) = (Some(0), Some(1))));
    f.block(f.verdict(0, &id));
    assert_eq!(f.convictions(), []);
}

#[test]
fn a_proof_that_as_many_votes_reject_as_confirm_does_not_stop_the_clock() {
    let (mut f, dispute) = with_proof([4, 4, 1]);
    let proof = f.ledger.spans().dispute(&dispute).unwrap().proof.unwrap();
    f.each(&[0, 1], |_, m| (m, Payload::Verdict { dispute, proof, is_fraud: m == 0 }));
    f.time_out(&dispute);
}

#[test]
fn honest_training_with_a_substituted_update_is_reported_as_such() {
    let mut f = Federation::with_draws(&audited(4), &[(0, 3, 0)]);
    f.round(&ALL);
    f.block([f.receipt_with(3, |receipt| receipt.result.update.hash = hash(1))]);
    f.round(&[0, 1, 2]);
    f.block([f.draw(0, f.span(3, 0))]);
    f.prove_fraud(0, f.span(3, 0));
    assert_eq!(f.convictions(), [(3, Offence::FalseUpdate)]);
    assert_eq!(f.ledger.convictions().recent()[0].round, 1);
}

#[test]
fn a_challenge_is_well_formed_but_may_name_an_empty_update() {
    let (f, span) = drawn(1, &[0]);
    let challenge = |change: fn(&mut WorkResult)| {
        let (mut result, key) = compute(span.author, &f.plan(8), 0);
        change(&mut result);
        let finding = AuditFinding::Differs { round: 8, result };
        let testimony = Testimony::new(f.ledger.rules().federation, f.id(0), span, finding, &key);
        f.examine(&(0, Payload::Audited(testimony)))
    };
    assert_eq!(challenge(|it| it.update.size_bytes = 0), Ok(()));
    assert_eq!(challenge(|it| it.losses.clear()), Err(RefusalReason::ResultForm));
    let too_large = RefusalReason::UpdateSize { bytes: 1001, max: 1000 };
    assert_eq!(challenge(|it| it.update.size_bytes = 1001), Err(too_large));
}

#[test]
fn an_author_that_throws_a_game_takes_no_honest_attestor_with_it() {
    let (mut f, span) = drawn(0, &[0, 4]);
    f.block([f.testimony(0, span, 0)]);
    let id = f.challenge(4, span, 1);
    f.block([f.any_move(5, &id, Action::Answer(vec![hash(1)]))]);
    f.play_out(&id);
    assert_eq!((f.convictions(), f.total(0)), (vec![(5, Offence::FalseTraining)], 10_000));
}

#[test]
fn a_sacrificial_challenge_neither_settles_the_span_nor_ends_another_audit() {
    let (mut f, span) = drawn(1, &[0, 1, 4]);
    let honest = f.challenge(0, span, 0);
    let sacrifice = f.challenge(4, span, 2);
    f.block(f.next_move(&sacrifice));
    f.block([f.any_move(4, &sacrifice, Action::Prove(snapshot(1)))]);
    f.play_out(&sacrifice);
    assert_eq!(f.convictions(), [(4, Offence::FalseChallenge)]);
    let open_draws = Vec::from_iter(f.ledger.spans().get(&span).unwrap().open_draws());
    assert_eq!(open_draws, [Seat(0), Seat(1)]);
    f.play_out(&honest);
    assert!(f.is_suspended(5));
}

#[test]
fn an_author_that_owes_a_move_finishes_its_span_but_starts_no_other() {
    let (mut f, span) = drawn(1, &[0]);
    f.round(&SIX);
    let id = f.challenge(0, span, 0);
    assert_eq!(f.ledger.missing().len(), 6);
    f.round(&SIX);
    assert_eq!(f.examine(&f.receipt(5)), Err(RefusalReason::OwesMove));
    assert_eq!(f.ledger.missing().len(), 5, "no round waits for it");
    // A challenger that owes a move keeps its weight, and cannot take away the author's.
    f.block(f.next_move(&id));
    f.round(&SIX);
}

#[test]
fn a_challenge_does_not_exclude_a_receipt_that_is_already_published() {
    let (mut f, span) = drawn(1, &[0]);
    f.block([f.receipt(5)]);
    f.challenge(0, span, 0);
    assert_eq!(f.ledger.missing().len(), 6);
    f.round(&SIX[..5]);
    assert_eq!(f.accepted(10).len(), 6);
}

#[test]
fn only_the_party_to_move_can_concede() {
    let (mut f, span) = drawn(1, &[0]);
    let id = f.challenge(0, span, 0);
    let may_concede =
        |f: &Federation| [5, 0, 1].map(|m| f.examine(&f.any_move(m, &id, Action::Concede)).is_ok());
    assert_eq!(may_concede(&f), [true, false, false]);
    f.block(f.next_move(&id));
    assert_eq!(may_concede(&f), [false, true, false]);
    f.bisect(&id);
    assert_eq!(may_concede(&f), [false; 3]);
}

#[test]
fn moves_cannot_be_replayed_or_made_by_others_or_in_another_game() {
    let (mut f, span) = drawn(1, &[0, 1]);
    let id = f.challenge(0, span, 0);
    let other = f.challenge(1, span, 0);
    assert_eq!(f.examine(&f.testimony(0, span, 2)), Err(RefusalReason::Repeated));
    let (_, Payload::Move(first)) = f.next_move(&id).unwrap() else { panic!("no move") };
    let examine =
        |f: &Federation, member, next: &Move| f.examine(&(member, Payload::Move(next.clone())));
    for member in [0, 1, 2] {
        assert_eq!(examine(&f, member, &first), Err(MoveError::OutOfTurn.into()));
    }
    let moved = Move { dispute: other, ..first.clone() };
    assert_eq!(examine(&f, 5, &moved), Err(MoveError::Stale.into()));
    for _ in 0..2 {
        f.block(f.next_move(&id));
    }
    assert_eq!(examine(&f, 5, &first), Err(MoveError::Stale.into()));
    f.play_out(&id);
    assert_eq!(examine(&f, 0, &moved), Err(RefusalReason::UnknownDispute));
}

#[test]
fn a_game_survives_new_keys_removals_a_rollback_and_state_sync() {
    let (mut f, span) = drawn(1, &[0]);
    let id = f.challenge(0, span, 0);
    for (old, new) in [(5, 7), (0, 8)] {
        let (_, next) = f.next_move(&id).unwrap();
        f.replace_key(old, new);
        assert_eq!(f.examine(&(old, next.clone())), Err(RefusalReason::NotMember));
        f.amend(&Amendment::removal(f.seat(new)));
        f.block([(new, next)]);
    }
    f.amend(&rollback(4));
    // A full-size answer passes through a real block, and the ledger keeps its signature.
    let answer = f.sign(f.any_move(7, &id, Action::Answer(vec![hash(1); MAX_ANSWER_HASHES])));
    let (ledger, _) = f.ledger.apply(&f.ledger.next_block([&answer])).unwrap();
    f.ledger = Ledger::from_snapshot(&ledger.to_snapshot(), ledger.root()).unwrap();
    f.bisect(&id);
    let transcript = f.ledger.transcript(&id).unwrap();
    assert_eq!(transcript.signer(f.ledger.rules().federation), Some(f.id(7)));
    f.play_out(&id);
    assert_eq!(f.convictions(), [(7, Offence::FalseTraining)]);
    assert!(!f.is_member(7) && !f.is_member(8));
    assert_eq!([7, 8].map(|m| f.balance(m)), [0, 4000 + 2600]);
}

#[test]
fn a_key_that_moves_to_another_auditor_cannot_open_a_second_game_with_its_name() {
    let (mut f, span) = drawn(1, &[0, 1]);
    f.challenge(0, span, 0);
    f.replace_key(0, 7);
    f.replace_key(1, 0);
    assert_eq!(f.examine(&f.testimony(0, span, 0)), Err(RefusalReason::Repeated));
}

#[test]
fn each_move_and_the_verdict_have_two_audit_windows() {
    let (mut f, span) = drawn(1, &[0]);
    let id = f.challenge(0, span, 0);
    assert_eq!(MOVE_TICKS, 2 * 4);
    while let Some(next) = f.next_move(&id) {
        f.tick(Window::Audit, TIMEOUT - 1);
        f.block([next]);
    }
    f.tick(Window::Audit, TIMEOUT - 1);
    // Verdicts in the block of the last tick are in time.
    let ticks = f.ledger.clocks().ticks(Window::Audit);
    let tick = |m| (m, Payload::Tick { window: Window::Audit, ticks });
    f.block(SIX.map(|m| [tick(m), f.verdict(m, &id).unwrap()]).concat());
    assert_eq!(f.convictions(), [(5, Offence::FalseTraining)]);
}

#[test]
fn owed_moves_are_served_first_in_first_out_and_only_the_oldest_clock_runs() {
    let (mut f, span) = drawn(0, &[1, 2, 3]);
    let [a, b, c] = [3, 1, 2].map(|challenger| f.challenge(challenger, span, 1));
    let queue = |f: &Federation| {
        Vec::from_iter(f.ledger.spans().owed_moves(Seat(5)).iter().map(|game| game.id))
    };
    assert_eq!(queue(&f), [a, b, c]);
    for (id, rest) in [(a, [b, c, a]), (b, [c, a, b]), (c, [a, b, c])] {
        f.tick(Window::Audit, TIMEOUT - 1);
        let queued = f.ledger.spans().dispute(&rest[0]).unwrap();
        assert_eq!(queued.ticks_left(Party::Author), MOVE_TICKS);
        // The author answers, and its challenger selects at once.
        f.block(f.next_move(&id));
        f.block(f.next_move(&id));
        assert_eq!(queue(&f), rest);
    }
    assert_eq!(f.convictions(), []);
}

#[test]
fn only_an_older_move_of_the_same_member_pauses_a_clock() {
    // The accomplice's game is younger, waits for the accomplice, or for a withheld proof.
    let (before, span) = drawn(1, &[0, 4]);
    for case in 0..3 {
        let mut f = before.clone();
        let older = (case > 0).then(|| f.challenge(4, span, 2));
        let honest = f.challenge(0, span, 0);
        match older {
            None => _ = f.challenge(4, span, 2),
            Some(id) if case == 1 => _ = f.block(f.next_move(&id)),
            Some(id) => f.bisect(&id),
        }
        f.time_out(&honest);
        assert!(f.convictions().contains(&(5, Offence::TimedOut)));
    }
}

#[test]
fn a_withheld_proof_does_not_pause_its_challengers_other_game() {
    let mut f = Federation::with_draws(&audited(6), &[(4, 3, 0), (4, 5, 0)]);
    f.train_to(2, &SIX);
    let spans = [3, 5].map(|author| f.span(author, 0));
    f.block(spans.map(|span| f.draw(4, span)));
    let [older, younger] = spans.map(|span| f.challenge(4, span, 1));
    f.bisect(&older);
    f.block(f.next_move(&younger));
    f.tick(Window::Audit, 3);
    let game = f.ledger.spans().dispute(&younger).unwrap();
    assert_eq!(game.ticks_left(Party::Challenger), MOVE_TICKS - 2);
}

#[test]
fn a_stalling_author_does_not_blind_its_auditor() {
    let draws = [(0, 2, 0), (0, 2, 2), (0, 1, 0), (0, 1, 2), (1, 0, 0)];
    let mut f = Federation::with_draws(&audited(3), &draws);
    f.variants[2] = 1;
    f.train_to(4, &[0, 1, 2]);
    f.block([f.draw(0, f.span(2, 0))]);
    f.challenge(0, f.span(2, 0), 0);
    assert_eq!(f.examine(&f.draw(0, f.span(2, 2))), Err(RefusalReason::NoRoomForDraw));
    // Nor can an author escape an auditor by challenging it.
    f.block([f.draw(1, f.span(0, 0))]);
    f.challenge(1, f.span(0, 0), 1);
    for first in [0, 2] {
        f.block([f.draw(0, f.span(1, first))]);
    }
}

/// A federation whose spans are all false, and so many that everybody has won some of each author.
fn cheaters(count: usize) -> Federation {
    let mut f = Federation::new(&audited(count));
    f.variants.fill(1);
    f.train_to(60, &Vec::from_iter(0..count));
    f
}

#[test]
fn a_draw_does_not_expire_while_there_is_no_room_for_its_challenge() {
    let mut f = cheaters(6);
    for _ in 0..MAX_CHALLENGES {
        let span = f.draw_any(0);
        f.challenge(0, span, 0);
    }
    let span = f.draw_any(0);
    let late = f.testimony(0, span, 0);
    assert_eq!(f.examine(&late), Err(RefusalReason::TooManyDisputes));
    f.tick(Window::Audit, TIMEOUT);
    f.block([late]);
}

#[test]
fn a_coalition_cannot_take_the_room_for_a_first_challenge() {
    let coalition = SHARED_DISPUTES / MAX_CHALLENGES;
    let mut f = cheaters(coalition + 1);
    for auditor in (0..SHARED_DISPUTES).map(|n| n % coalition).chain([coalition]) {
        let span = f.draw_any(auditor);
        f.challenge(auditor, span, 0);
    }
    let span = f.draw_any(coalition);
    assert_eq!(f.examine(&f.testimony(coalition, span, 0)), Err(RefusalReason::TooManyDisputes));
}
