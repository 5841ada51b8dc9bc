//! The state machine of one dispute: its turns, bounds and clocks.

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::Party::{Author, Challenger};
use neuroshard_protocol::{
    Action, DisputeId, DisputeRecord, MAX_ANSWER_HASHES, MAX_ANSWERS, MOVE_TICKS, Move, MoveError,
    Party, Seat, SpanId,
};

use crate::federation::{hash, snapshot};

fn game() -> DisputeRecord {
    let span = SpanId { first: 0, author: PeerId::from_index(1) };
    DisputeRecord::new(DisputeId { span, challenger: PeerId::from_index(2) }, 0, Vec::new())
}

fn answer(count: usize) -> Action {
    Action::Answer((0..count as u64).map(hash).collect())
}

fn step(game: &mut DisputeRecord, party: Party, action: Action) -> Result<(), MoveError> {
    let next = Move { dispute: game.id, after: game.hash, action };
    game.examine_move(party, &next)?;
    game.play(&next.action, None);
    assert_eq!(game.hash, game.transcript(Vec::new()).hash());
    Ok(())
}

/// Ends a tick. Returns the party that has run out of time, if one has.
fn tick(game: &mut DisputeRecord) -> Option<Party> {
    game.tick();
    game.has_timed_out().then(|| game.mover())
}

/// Ticks until a party has run out of time. Returns it, and the number of ticks.
fn run_out(game: &mut DisputeRecord) -> (Party, u32) {
    (1..1000).find_map(|ticks| Some((tick(game)?, ticks))).unwrap()
}

#[test]
fn the_parties_alternate_within_bounds_until_the_proof() {
    use MoveError::{AnswerSize, Index, OutOfTurn};
    let mut game = game();
    let prove = Action::Prove(snapshot(1));
    for (party, action, expected) in [
        (Challenger, Action::Select(0), Err(OutOfTurn)),
        (Challenger, prove.clone(), Err(OutOfTurn)),
        (Challenger, answer(1), Err(OutOfTurn)),
        (Author, prove.clone(), Err(OutOfTurn)),
        (Author, answer(0), Err(AnswerSize(0))),
        (Author, answer(MAX_ANSWER_HASHES + 1), Err(AnswerSize(MAX_ANSWER_HASHES + 1))),
        (Author, answer(MAX_ANSWER_HASHES), Ok(())),
        (Author, answer(1), Err(OutOfTurn)),
        (Author, Action::Select(0), Err(OutOfTurn)),
        (Challenger, answer(1), Err(OutOfTurn)),
        (Challenger, Action::Select(2048), Err(Index(2048))),
        (Challenger, Action::Select(2047), Ok(())),
        (Author, answer(1), Ok(())),
        (Challenger, Action::Select(1), Err(Index(1))),
        (Challenger, prove.clone(), Ok(())),
        (Challenger, Action::Prove(snapshot(2)), Err(OutOfTurn)),
        (Challenger, Action::Select(0), Err(OutOfTurn)),
        (Author, answer(1), Err(OutOfTurn)),
    ] {
        let moves = game.moves();
        assert_eq!(step(&mut game, party, action), expected, "{party:?} after {moves} moves");
    }
    assert_eq!(game.examine_verdict(Seat(0), snapshot(2)), Err(MoveError::UnknownProof));
    assert_eq!(game.examine_verdict(Seat(0), snapshot(1)), Ok(()));
}

#[test]
fn a_concession_ends_the_game() {
    let mut game = game();
    assert_eq!(step(&mut game, Challenger, Action::Concede), Err(MoveError::OutOfTurn));
    assert_eq!(step(&mut game, Author, Action::Concede), Ok(()));
    assert_eq!(step(&mut game, Author, answer(1)), Err(MoveError::OutOfTurn));
    assert!(game.has_conceded && game.mover() == Author);
}

#[test]
fn each_move_and_the_verdict_have_two_full_windows() {
    let mut game = game();
    for action in [answer(2), Action::Select(0), answer(2), Action::Prove(snapshot(1))] {
        let party = game.mover();
        assert_eq!(run_out(&mut game.clone()), (party, MOVE_TICKS + 1));
        for _ in 0..MOVE_TICKS {
            assert_eq!(tick(&mut game), None);
        }
        game.pause();
        assert_eq!((tick(&mut game), game.ticks_left(party)), (None, 1));
        step(&mut game, party, action).unwrap();
    }
    assert_eq!(run_out(&mut game), (Challenger, MOVE_TICKS + 1));
}

#[test]
fn the_longest_game_has_a_bounded_length() {
    let mut game = game();
    let mut ticks = 0;
    for turn in 0..2 * MAX_ANSWERS {
        let party = game.mover();
        // Each party moves only when another tick would be its last.
        loop {
            assert_eq!(tick(&mut game), None);
            ticks += 1;
            if game.ticks_left(party) == 1 {
                break;
            }
        }
        let action = if party == Author { answer(1) } else { Action::Select(0) };
        let expected = if turn < 2 * MAX_ANSWERS - 1 { Ok(()) } else { Err(MoveError::ProofDue) };
        assert_eq!(step(&mut game, party, action), expected);
    }
    step(&mut game, Challenger, Action::Prove(snapshot(1))).unwrap();
    assert_eq!(ticks + run_out(&mut game).1, (2 * MAX_ANSWERS as u32 + 1) * MOVE_TICKS + 1);
}
