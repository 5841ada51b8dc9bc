//! Model checking: explores the real ledger exhaustively, for three and for four seats.
//!
//! One member is faulty, and makes any statement of a finite alphabet at any time. The honest ones
//! act in any order, or not at all, except that they make each move in time. States are identified
//! by `Ledger::projection`. The search checks the `properties` after every block, and finally that
//! the honest nodes alone can complete the run from every state.
//!
//! All statements at once would be far too many states, so each test explores one `Scope`.
//! `NEUROSHARD_TEST_FULL=1` widens them, and `--nocapture` prints their sizes.
//!
//! The search is written out here because progress is a property of the whole graph (AG EF in CTL),
//! which stateright cannot express.

mod properties;
mod scope;
mod search;
mod state;
mod steps;
mod volunteers;
mod world;

use neuroshard_protocol::{Amendment, LearningRate, MemberChange, Seat};
use scope::{FAULTY, Letter, Milestone, Scope, Seating, Stride, Ticket};
use search::check;
use world::{SPARE_KEY, key};

fn is_full() -> bool {
    std::env::var_os("NEUROSHARD_TEST_FULL").is_some()
}

fn ticket(auditor: u32, author: u32, first: u64) -> Ticket {
    Ticket { auditor: Seat(auditor), author: Seat(author), first }
}

fn new_rate() -> Amendment {
    Amendment { lr: Some(LearningRate::new(0.001)), ..Amendment::default() }
}

fn change(seat: Seat, change: MemberChange) -> Amendment {
    Amendment { members: [(seat, change)].into(), ..Amendment::default() }
}

fn new_key(seat: Seat) -> Amendment {
    change(seat, MemberChange { key: Some(key(SPARE_KEY).public_key()), ..MemberChange::default() })
}

/// Gives the faulty member nearly all votes, and removes an honest one.
fn takeover() -> Amendment {
    let votes = MemberChange { votes: Some(100), ..MemberChange::default() };
    Amendment { remove: [Seat(1)].into(), ..change(FAULTY, votes) }
}

/// Receipts, availability, stragglers and snapshots, where the Byzantine vote can tip each tally.
#[test]
fn four_seats_agree_on_a_round() {
    use Letter::*;
    let mut scope = Scope {
        has_snapshots: true,
        trainers: &[&[1, 2], &[3]],
        validators: &[&[1, 2], &[3]],
        holds_at_once: false,
        alphabet: vec![TrueReceipt, OtherState, Held, Late, Snapshot],
        milestones: vec![
            Milestone::ReceiptReplaced,
            Milestone::OtherStateRejected,
            Milestone::ExcessReleased,
        ],
        ..Scope::new(Seating::Four)
    };
    if is_full() {
        scope.validators = &[&[1], &[2], &[3]];
    }
    check("four seats, round", scope);
}

/// Each validator votes on its own, while spans run.
#[test]
fn four_seats_amend_only_by_two_thirds() {
    use Milestone::*;
    let mut scope = Scope {
        rounds: 2,
        span_rounds: 2,
        validators: &[&[1], &[2], &[3]],
        approved: vec![new_rate()],
        backed: vec![new_rate(), Amendment::removal(FAULTY), takeover()],
        milestones: vec![Amended, Removed, RecordDeleted],
        ..Scope::new(Seating::Four)
    };
    if is_full() {
        scope.alphabet.extend([Letter::TrueReceipt, Letter::DoubleVote]);
    }
    check("four seats, votes", scope);
}

/// A span, a draw and a dispute, with an amendment at any point. The full scope adds a dispute in
/// the other direction.
#[test]
fn four_seats_survive_disputes() {
    use Milestone::*;
    let mut scope = Scope {
        rounds: 2,
        answers: 2,
        alphabet: vec![Letter::TrueReceipt, Letter::FalseTraining, Letter::Verdict],
        tickets: vec![ticket(1, 0, 0)],
        approved: vec![new_rate()],
        milestones: vec![FalseTraining, Conceded, TimedOut, Reinstated, RecordDeleted],
        ..Scope::new(Seating::Four)
    };
    scope.milestones.extend([AmendedInDispute, SpanSettled, DrawExpired, AuditPaid, PayQueued]);
    if is_full() {
        scope.alphabet.extend([Letter::Attest, Letter::FalseChallenge, Letter::DoubleVote]);
        scope.tickets.push(ticket(0, 1, 0));
        scope.milestones.extend([FalseChallenge, DoubleVote]);
    }
    check("four seats, disputes", scope);
}

/// Every single tick, while an honest member is both an author and a challenger.
#[test]
fn four_seats_keep_honest_clocks() {
    let mut scope = Scope {
        stride: Stride::Tick,
        // The projection rewrites deadlines and the order of moves, which matter most here.
        merges_per_test: if is_full() { 11 } else { 1 },
        alphabet: vec![Letter::FalseUpdate, Letter::FalseChallenge],
        tickets: vec![ticket(1, 0, 0), ticket(0, 1, 0)],
        milestones: vec![Milestone::FalseUpdate, Milestone::TimedOut, Milestone::MovesQueued],
        ..Scope::new(Seating::Four)
    };
    if is_full() {
        scope.validators = &[&[1, 2], &[3]];
        scope.alphabet.push(Letter::Tick);
    }
    check("four seats, clocks", scope);
}

/// The adversary's statement lands in the block of a verdict, a timeout or an amendment. The full
/// scope has two challengers of one span.
#[test]
fn four_seats_survive_races_within_a_block() {
    use Letter::*;
    let mut scope = Scope {
        shares_blocks: true,
        alphabet: vec![FalseTraining, FalseChallenge, Verdict, DoubleVote],
        tickets: vec![ticket(1, 0, 0), ticket(0, 1, 0)],
        milestones: vec![Milestone::FalseChallenge, Milestone::Conceded, Milestone::DoubleVote],
        ..Scope::new(Seating::Four)
    };
    if is_full() {
        scope.tickets.push(ticket(2, 0, 0));
    }
    check("four seats, shared blocks", scope);
}

/// The history moves on while a false span is audited.
#[test]
fn four_seats_keep_the_restore_point_before_a_fraud() {
    let mut scope = Scope {
        rounds: 3,
        opening_rounds: 1,
        has_snapshots: true,
        alphabet: vec![Letter::FalseTraining],
        tickets: vec![ticket(1, 0, 1)],
        milestones: vec![Milestone::PinOutlivesHistory],
        ..Scope::new(Seating::Four)
    };
    if is_full() {
        scope.alphabet.push(Letter::DoubleVote);
        scope.approved.push(Amendment { rollback: Some(1), ..Amendment::default() });
        scope.milestones.push(Milestone::RolledBack);
    }
    check("four seats, restore points", scope);
}

/// Disputes in both directions, while an honest party asks to leave at any point.
#[test]
fn three_seats_survive_a_byzantine_invitee() {
    use Milestone::*;
    let mut scope = Scope {
        span_rounds: 2,
        alphabet: vec![Letter::FalseTraining, Letter::FalseChallenge, Letter::Attest],
        tickets: vec![ticket(1, 0, 0), ticket(0, 1, 0)],
        approved: vec![Amendment::removal(Seat(1))],
        milestones: vec![FalseTraining, FalseChallenge, RemovedInDispute, Reinstated],
        ..Scope::new(Seating::ThreeWithInvitee)
    };
    if is_full() {
        scope.rounds = 2;
        scope.trainers = &[&[1], &[2]];
        scope.alphabet.extend([Letter::TrueReceipt, Letter::OtherState]);
    }
    check("three seats, invitee", scope);
}

/// A challenger's key is replaced at any point, and the cheater's deposit overflows. In the full
/// scope, any trainer can miss a round.
#[test]
fn three_validators_survive_a_faulty_trainer() {
    use Milestone::*;
    let mut scope = Scope {
        rounds: 2,
        has_snapshots: true,
        alphabet: vec![Letter::FalseUpdate],
        tickets: vec![ticket(1, 0, 0)],
        approved: vec![new_key(Seat(1))],
        milestones: vec![FalseUpdate, KeyReplaced, AmendedInDispute, PayQueued, ExcessReleased],
        ..Scope::new(Seating::ThreeValidators)
    };
    if is_full() {
        scope.trainers = &[&[1], &[2]];
        scope.alphabet.push(Letter::Announce);
    }
    check("three seats, validators", scope);
}

/// Two hostile keys take turns on one place, and try every statement (I8). The full scope adds
/// snapshots, and so a history that moves on.
#[test]
fn four_seats_survive_hostile_volunteers() {
    use Milestone::*;
    let scope = Scope {
        rounds: 3,
        span_rounds: 2,
        has_place: true,
        has_snapshots: is_full(),
        milestones: vec![HostPaid, LateVolunteerUpdate, VolunteerDisplaced, VolunteerExhausted],
        ..Scope::new(Seating::Four)
    };
    check("four seats, volunteers", scope);
}
