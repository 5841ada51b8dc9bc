//! Disputes on the ledger: verdicts, defaults, and attacks on both.

use neuroshard_protocol::Party::{Author, Challenger};
use neuroshard_protocol::{
    Action, Amendment, Amount, AuditFinding, ByzantineFraction, DisputeId, Ledger, LedgerEvent,
    MAX_ANSWER_HASHES, MAX_CHALLENGES, MOVE_TICKS, Move, MoveError, Offence, Party, Payload,
    RefusalReason, Rules, SHARED_DISPUTES, SpanId, Testimony, Window,
};

use crate::audits::buy;
use crate::bisection;
use crate::federation::{
    ALL, Federation, GENESIS, STAKE, Statement, compute, hash, key, receipt, rules, rules_with,
    snapshot,
};
use crate::probation::{NEWCOMER, join, with_newcomer};

const SIX: [usize; 6] = [0, 1, 2, 3, 4, 5];
/// The ticks after a move until its opponent defaults.
const TIMEOUT: usize = MOVE_TICKS as usize + 1;

/// Whether a true replay differs from the claim of a dispute.
pub fn is_false(ledger: &Ledger, id: &DisputeId) -> bool {
    let claimed = ledger.transcript(id).unwrap().rounds;
    claimed
        .iter()
        .any(|it| it.receipt.result != compute(ledger.rules(), id.span.author, &it.plan, 0).0)
}

impl Federation {
    /// Challenges a drawn span with a replay that computes `variant`.
    pub fn challenge(&mut self, member: usize, span: SpanId, variant: u8) -> DisputeId {
        self.block([self.testimony(member, span, variant)]);
        DisputeId { span, challenger: self.id(member) }
    }

    /// The best move of the party whose turn it is, unless the proof is out.
    pub fn next_move(&self, id: &DisputeId) -> Option<Statement> {
        let turn = self.ledger.dispute(id).filter(|it| it.proof.is_none())?.mover();
        let (key, _) = self.ledger.seated(self.ledger.party_seat(id, turn)?)?;
        let next = bisection::play(&self.ledger.transcript(id)?, is_false(&self.ledger, id));
        Some((self.keys.iter().position(|it| it.public_key() == key)?, Payload::Move(next)))
    }

    /// The member's true verdict, once there is a proof.
    pub fn verdict(&self, member: usize, id: &DisputeId) -> Option<Statement> {
        let (transcript, proof) = (self.ledger.transcript(id)?, self.ledger.dispute(id)?.proof?);
        let is_fraud = bisection::is_fraud(&transcript, proof, is_false(&self.ledger, id));
        Some((member, Payload::Verdict { dispute: *id, proof, is_fraud }))
    }

    /// Both parties play up to the proof.
    pub fn bisect(&mut self, id: &DisputeId) {
        while let Some(next) = self.next_move(id) {
            self.block([next]);
        }
    }

    /// Plays a game to its end, and returns the events of the block with the verdicts.
    pub fn settle(&mut self, id: &DisputeId) -> Vec<LedgerEvent> {
        self.bisect(id);
        self.each(&self.validators(), |f, m| f.verdict(m, id).unwrap())
    }

    /// An honest auditor challenges a span that it has drawn, and wins.
    pub fn prove_fraud(&mut self, auditor: usize, span: SpanId) -> Vec<LedgerEvent> {
        let id = self.challenge(auditor, span, 0);
        self.settle(&id)
    }

    fn any_move(&self, member: usize, id: &DisputeId, action: Action) -> Statement {
        let after = self.ledger.dispute(id).unwrap().hash;
        (member, Payload::Move(Move { dispute: *id, after, action }))
    }

    /// Lets the party to move use up all its time.
    #[track_caller]
    fn time_out(&mut self, id: &DisputeId, party: Party) {
        assert_eq!(self.ledger.dispute(id).unwrap().mover(), party);
        self.tick(Window::Audit, TIMEOUT - 1);
        assert!(self.ledger.dispute(id).is_some() && self.ledger.needs_tick(Window::Audit));
        self.tick(Window::Audit, 1);
        assert!(self.ledger.dispute(id).is_none());
    }

    fn unstake(&self, member: usize, amount: u64) -> Statement {
        let (amount, height) = (Amount(amount), self.height());
        (member, Payload::Unstake { member: self.id(member), amount, height })
    }

    fn reinstate(&mut self, member: usize) {
        self.amend(&Amendment { reinstate: Some(self.id(member)), ..Amendment::default() });
    }
}

/// Six members that have been paid 8000 each, and a further span of member 5, which has computed
/// `variant` and which these `auditors` have drawn. All other spans are paid too.
fn drawn(variant: u8, auditors: &[usize]) -> (Federation, SpanId) {
    let mut f = Federation::new(&rules(6));
    f.train_to(8, &SIX);
    f.variants[5] = variant;
    f.train_to(10, &SIX);
    let span = f.span(5, 8);
    f.each(auditors, |_, m| buy(m, span));
    f.pass(Window::Draw);
    (f, span)
}

#[test]
fn one_honest_auditor_convicts_and_is_paid_its_replay() {
    let (mut f, span) = drawn(1, &[0]);
    let id = f.challenge(0, span, 0);
    f.train_to(30, &SIX);
    assert_eq!(f.ledger.closed(29).unwrap().counted().count(), 6, "the accused still counts");
    f.pass(Window::Draw);
    assert!(f.ledger.closed(8).is_some() && f.ledger.closed(12).is_none());
    f.bisect(&id);
    let (proof, before) = (f.ledger.dispute(&id).unwrap().proof, f.paid(0));
    let own = f.member(5).own_stake() + 2000;
    f.each(&[0, 1], |f, m| f.verdict(m, &id).unwrap());
    assert_eq!(f.convictions(), [], "exactly a third is not enough");
    let events = f.block(f.verdict(2, &id));
    assert!(events.contains(&LedgerEvent::FraudProved { dispute: id, proof: proof.unwrap() }));
    assert_eq!(f.convictions(), [(5, Offence::FalseTraining)]);
    assert_eq!(f.ledger.convictions()[0].proof, proof);
    let reward = 2000 + (own - 2000) / 10;
    assert_eq!((f.paid(0) - before, f.ledger.supply().burnt), (reward, STAKE + own - reward));
    assert!(f.ledger.closed(8).is_none());
    let invitation = (0, Payload::Invite { member: f.id(5), height: f.height() });
    assert_eq!(f.examine(&invitation), Err(RefusalReason::Ejected(f.id(5))));
}

#[test]
fn an_author_that_throws_a_game_takes_no_honest_attestor_with_it() {
    let (mut f, span) = drawn(0, &[0, 4]);
    f.block([f.testimony(0, span, 0)]);
    let id = f.challenge(4, span, 1);
    f.block([f.any_move(5, &id, Action::Answer(vec![hash(1)]))]);
    f.settle(&id);
    assert_eq!(f.convictions(), [(5, Offence::FalseTraining)]);
}

#[test]
fn a_sacrificial_challenge_neither_pays_the_span_nor_ends_another_audit() {
    let (mut f, span) = drawn(1, &[0, 1, 4]);
    let (honest, sacrifice) = (f.challenge(0, span, 0), f.challenge(4, span, 2));
    f.block(f.next_move(&sacrifice));
    f.block([f.any_move(4, &sacrifice, Action::Prove(snapshot(1)))]);
    f.settle(&sacrifice);
    assert_eq!(f.convictions(), [(4, Offence::FalseChallenge)]);
    let record = &f.ledger.spans()[&span];
    assert_eq!((record.pay, Vec::from_iter(record.draws.keys())), (2000, vec![&0, &1]));
    assert_eq!(f.examine(&f.testimony(4, span, 2)), Err(RefusalReason::Repeated));
    assert_eq!(f.examine(&f.testimony(2, span, 0)), Err(RefusalReason::NotDrawn));
    f.settle(&honest);
    assert!(!f.is_member(5));
}

#[test]
fn an_accomplice_that_proves_first_does_not_take_the_honest_reward() {
    let (mut f, span) = drawn(1, &[0, 4]);
    f.challenge(0, span, 0);
    f.prove_fraud(4, span);
    // Both replays, and a tenth of the other 6000.
    assert_eq!([0, 4].map(|m| f.paid(m)), [10_000 + 2300; 2]);
}

#[test]
fn a_false_challenge_costs_a_bond_and_three_cost_the_right_to_challenge() {
    let (mut f, mut collateral) = (Federation::new(&rules(6)), STAKE);
    f.train_to(8, &SIX);
    for span in [0, 2, 4].map(|first| f.span(5, first)) {
        f.block([buy(4, span)]);
        let id = f.challenge(4, span, 1);
        f.settle(&id);
        collateral -= collateral / 10;
        assert_eq!(f.member(4).collateral(), collateral);
    }
    assert_eq!((f.convictions(), f.paid(5)), (vec![(4, Offence::FalseChallenge); 3], 0));
    assert_eq!(f.examine(&buy(4, f.span(5, 6))), Err(RefusalReason::NotAuditor));
    f.pass(Window::Draw);
    assert_eq!(f.paid(5), 8000);
}

#[test]
fn an_acquitted_author_is_paid_its_span_and_its_replay() {
    let (mut f, span) = drawn(0, &[4]);
    let id = f.challenge(4, span, 1);
    f.settle(&id);
    // The bond includes all 10,000 of the challenger's own funds.
    assert_eq!((f.paid(4), f.paid(5)), (0, 10_000 + 2000 + 800));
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
        let proof = f.ledger.dispute(&dispute).unwrap().proof.unwrap();
        f.each(&[3, 4], |_, m| (m, Payload::Verdict { dispute, proof, is_fraud: variant == 0 }));
        let second = f.verdict(3, &dispute).unwrap();
        assert_eq!(f.examine(&second), Err(MoveError::RepeatedVerdict.into()));
        assert_eq!(f.convictions(), []);
        f.each(&[0, 1, 2], |f, m| f.verdict(m, &dispute).unwrap());
        assert_eq!(f.convictions(), [loser]);
    }
}

#[test]
fn one_member_decides_alone_only_if_it_is_a_quorum() {
    for (stake, decides) in [(4 * STAKE, false), (5 * STAKE, true)] {
        let mut f = Federation::new(&rules_with(&[stake, STAKE, STAKE]));
        f.variants[2] = 1;
        f.train_to(2, &[0, 1, 2]);
        f.block([buy(0, f.span(2, 0))]);
        let id = f.challenge(0, f.span(2, 0), 0);
        f.bisect(&id);
        f.block(f.verdict(0, &id));
        assert_eq!(f.is_member(2), !decides);
    }
}

#[test]
fn a_stalling_author_is_suspended_and_its_funds_are_locked_until_an_amendment() {
    let (mut f, span) = drawn(1, &[0]);
    f.block([f.unstake(5, 3000)]);
    let id = f.challenge(0, span, 0);
    f.time_out(&id, Author);
    assert!(f.ledger.spans().is_empty() && !f.ledger.needs_tick(Window::Audit));
    assert_eq!((f.convictions(), f.member(5).deposit, f.balance(5)), (vec![], 10_000, 0));
    assert_eq!(f.examine(&f.receipt(5)), Err(RefusalReason::Defaulted));
    let locked = RefusalReason::StakeTooSmall { free: 0, wanted: 1 };
    assert_eq!(f.examine(&f.unstake(5, 1)), Err(locked));
    let mut left = Federation { ledger: f.ledger.clone(), ..Federation::new(&rules(6)) };
    left.block([(5, Payload::Leave { height: f.height() })]);
    assert_eq!((left.is_member(5), left.balance(5)), (true, 0));
    left.reinstate(5);
    assert_eq!((left.is_member(5), left.balance(5)), (false, 10_000));
    f.reinstate(5);
    f.block([f.receipt(5), f.unstake(5, 10_000)]);
    let again = Amendment { reinstate: Some(f.id(5)), ..Amendment::default() };
    assert!(f.ledger.examine_amendment(&again).is_err());
}

#[test]
fn a_default_against_an_accomplice_does_not_end_an_honest_dispute() {
    let (mut f, span) = drawn(1, &[0, 4]);
    let accomplice = f.challenge(4, span, 2);
    f.tick(Window::Audit, 4);
    let honest = f.challenge(0, span, 0);
    f.tick(Window::Audit, TIMEOUT - 4);
    assert!(f.ledger.dispute(&accomplice).is_none() && f.member(5).is_suspended());
    f.settle(&honest);
    assert_eq!(f.convictions(), [(5, Offence::FalseTraining)]);
}

#[test]
fn a_challenger_that_stalls_or_withholds_its_proof_has_its_bond_locked() {
    for withholds in [false, true] {
        let (mut f, span) = drawn(0, &[4]);
        f.block([f.unstake(4, 10)]);
        let id = f.challenge(4, span, 1);
        f.block(f.next_move(&id));
        if withholds {
            f.bisect(&id);
        }
        f.time_out(&id, Challenger);
        assert_eq!((f.convictions(), f.paid(5), f.paid(4)), (vec![], 10_000, 10_000));
        assert_eq!((f.member(4).withdrawable(), f.balance(4)), (0, 9));
        f.round(&SIX);
        f.reinstate(4);
        assert_eq!(f.member(4).withdrawable(), 9991);
    }
}

#[test]
fn three_defaults_cost_the_right_to_challenge_until_an_amendment() {
    let mut f = Federation::new(&rules(6));
    f.train_to(8, &SIX);
    for span in [0, 2, 4].map(|first| f.span(5, first)) {
        f.block([buy(4, span)]);
        let id = f.challenge(4, span, 1);
        f.block(f.next_move(&id));
        f.time_out(&id, Challenger);
    }
    assert_eq!(f.examine(&buy(4, f.span(5, 6))), Err(RefusalReason::NotAuditor));
    f.reinstate(4);
    f.block([buy(4, f.span(5, 6))]);
}

#[test]
fn a_defaulting_newcomer_keeps_neither_its_pay_nor_its_place() {
    let mut f = with_newcomer();
    f.variants[NEWCOMER] = 1;
    f.train_to(2, &[0, 1, 2, 3, NEWCOMER]);
    f.block([buy(0, f.span(NEWCOMER, 0))]);
    f.pass(Window::Draw);
    let id = f.challenge(0, f.span(NEWCOMER, 0), 0);
    f.time_out(&id, Author);
    assert_eq!((f.is_member(NEWCOMER), f.paid(NEWCOMER)), (false, 0));
    assert!(matches!(f.examine(&join(&f, 5)), Err(RefusalReason::ClosedUntil { .. })));
}

#[test]
fn moves_cannot_be_replayed_or_made_by_others_or_in_another_game() {
    let (mut f, span) = drawn(1, &[0, 1]);
    let (id, other) = (f.challenge(0, span, 0), f.challenge(1, span, 0));
    let (_, Payload::Move(first)) = f.next_move(&id).unwrap() else { panic!("no move") };
    let examine =
        |f: &Federation, member, next: &Move| f.examine(&(member, Payload::Move(next.clone())));
    for member in [0, 1, 2] {
        assert_eq!(examine(&f, member, &first), Err(MoveError::OutOfTurn.into()));
    }
    let moved = Move { dispute: other, ..first.clone() };
    assert_eq!(examine(&f, 5, &moved), Err(MoveError::Stale.into()));
    (0..2).for_each(|_| _ = f.block(f.next_move(&id)));
    assert_eq!(examine(&f, 5, &first), Err(MoveError::Stale.into()));
    f.settle(&id);
    assert_eq!(examine(&f, 0, &moved), Err(RefusalReason::UnknownDispute));
}

#[test]
fn a_game_survives_new_keys_leaving_a_rollback_and_state_sync() {
    let (mut f, span) = drawn(1, &[0]);
    let id = f.challenge(0, span, 0);
    for (old, new) in [(5, 7), (0, 8)] {
        let (_, next) = f.next_move(&id).unwrap();
        f.block([f.replace_key(old, old, new)]);
        assert_eq!(f.examine(&(old, next.clone())), Err(RefusalReason::NotMember));
        f.block([(new, Payload::Leave { height: f.height() })]);
        f.block([(new, next)]);
    }
    f.amend(&Amendment { rollback: Some(4), ..Amendment::default() });
    // A full-size answer passes through a real block, and the ledger keeps its signature.
    let answer = f.sign(f.any_move(7, &id, Action::Answer(vec![hash(1); MAX_ANSWER_HASHES])));
    let (ledger, _) = f.ledger.apply(&f.ledger.next_block([&answer])).unwrap();
    f.ledger = Ledger::from_snapshot(&ledger.to_snapshot(), ledger.root()).unwrap();
    f.bisect(&id);
    assert_eq!(f.ledger.transcript(&id).unwrap().signer(GENESIS), Some(f.id(7)));
    f.settle(&id);
    assert_eq!((f.convictions(), f.balance(5)), (vec![(7, Offence::FalseTraining)], 0));
    assert!(!f.is_member(8) && f.balance(0) > 10_000);
}

#[test]
fn a_wrong_state_later_in_the_span_is_no_way_out_of_a_dispute() {
    let byzantine_fraction = Some(ByzantineFraction::ZERO);
    let mut f = Federation::new(&Rules { byzantine_fraction, ..rules(4) });
    f.variants[3] = 1;
    f.round(&[3]);
    f.block([f.receipt_with(3, |receipt| receipt.outer_state = hash(1))]);
    f.close();
    let span = f.span(3, 0);
    f.block([buy(0, span)]);
    let id = f.challenge(0, span, 0);
    f.train_to(4, &[0]);
    assert_eq!(f.ledger.spans()[&span].pay, 0, "the span is void");
    f.settle(&id);
    assert_eq!(f.convictions(), [(3, Offence::FalseTraining)]);
}

#[test]
fn self_challenges_cannot_take_the_room_for_a_first_challenge() {
    let count = SHARED_DISPUTES / 2 + 2;
    let mut f = Federation::new(&Rules { max_members: 64, ..rules(count) });
    f.keys = (0..count).map(key).collect();
    let all = Vec::from_iter(0..count);
    for _ in 0..4 {
        let receipt = |m| receipt(&f.ledger, f.id(m), 1);
        f.block(Vec::from_iter(all.iter().map(|&m| (m, Payload::Receipt(receipt(m))))));
        f.each(&all, Federation::held);
    }
    let spans = [0, 2].map(|first| f.span(0, first));
    f.block(all[1..].iter().flat_map(|&m| spans.map(|span| buy(m, span))));
    f.block(Vec::from_iter((2..count).flat_map(|m| spans.map(|span| f.testimony(m, span, 0)))));
    f.challenge(1, spans[0], 0);
    assert_eq!(f.ledger.disputes().count(), SHARED_DISPUTES + 1);
    assert_eq!(f.examine(&f.testimony(1, spans[1], 0)), Err(RefusalReason::TooManyDisputes));
}

#[test]
fn a_draw_does_not_expire_while_there_is_no_room_for_its_challenge() {
    let mut f = Federation::new(&rules(6));
    f.variants = [1; 12];
    f.train_to(2, &SIX);
    for span in [1, 2, 3, 4].map(|author| f.span(author, 0)) {
        f.block([buy(0, span)]);
        f.challenge(0, span, 0);
    }
    assert_eq!(f.ledger.disputes().count(), MAX_CHALLENGES);
    let span = f.span(5, 0);
    f.block([buy(0, span), buy(1, span)]);
    let late = f.testimony(0, span, 0);
    assert_eq!(f.examine(&late), Err(RefusalReason::TooManyDisputes));
    f.tick(Window::Audit, TIMEOUT);
    assert_eq!(Vec::from_iter(f.ledger.spans()[&span].draws.keys()), [&0]);
    f.block([late]);
}

#[test]
fn an_auditor_that_needs_a_window_for_each_move_convicts() {
    let (mut f, span) = drawn(1, &[0]);
    let id = f.challenge(0, span, 0);
    while let Some(next) = f.next_move(&id) {
        f.tick(Window::Audit, if next.0 == 0 { TIMEOUT - 1 } else { 0 });
        f.block([next]);
    }
    f.tick(Window::Audit, TIMEOUT - 1);
    f.settle(&id);
    assert_eq!(f.convictions(), [(5, Offence::FalseTraining)]);
}

#[test]
fn concurrent_challenges_cannot_make_a_present_author_default() {
    let (mut f, span) = drawn(0, &[1, 2, 3, 4]);
    let ids = [3, 1, 4, 2].map(|challenger| f.challenge(challenger, span, 1));
    let queue = f.ledger.awaited_moves(f.member(5).seat);
    assert_eq!(Vec::from_iter(queue.iter().map(|it| it.id)), ids);
    for id in ids {
        f.tick(Window::Audit, TIMEOUT - 1);
        f.block(f.next_move(&id));
    }
    assert!(!f.member(5).is_suspended());
}

#[test]
fn only_an_older_dispute_that_waits_for_the_same_member_pauses_a_clock() {
    // The accomplice's game is younger, waits for the accomplice, or for a withheld proof.
    for case in 0..3 {
        let (mut f, span) = drawn(1, &[0, 4]);
        let older = (case > 0).then(|| f.challenge(4, span, 2));
        let honest = f.challenge(0, span, 0);
        match older {
            None => _ = f.challenge(4, span, 2),
            Some(id) if case == 1 => _ = f.block(f.next_move(&id)),
            Some(id) => f.bisect(&id),
        }
        f.time_out(&honest, Author);
    }
    // An author that stalls in both gains one deadline.
    let (mut f, span) = drawn(1, &[0, 4]);
    let (older, honest) = (f.challenge(4, span, 2), f.challenge(0, span, 0));
    f.time_out(&older, Author);
    assert_eq!(f.ledger.dispute(&honest).unwrap().ticks_left(Author), MOVE_TICKS);
    f.tick(Window::Audit, TIMEOUT - 1);
    assert!(f.ledger.dispute(&honest).is_none());
}

#[test]
fn a_withheld_proof_does_not_pause_its_challengers_other_game() {
    let mut f = Federation::new(&rules(6));
    f.train_to(2, &SIX);
    let spans = [3, 5].map(|author| f.span(author, 0));
    f.block(spans.map(|span| buy(4, span)));
    let [older, younger] = spans.map(|span| f.challenge(4, span, 1));
    f.bisect(&older);
    f.block(f.next_move(&younger));
    f.time_out(&younger, Challenger);
}

#[test]
fn a_stalling_author_does_not_blind_its_auditor() {
    let mut f = with_newcomer();
    f.variants[NEWCOMER] = 1;
    f.train_to(4, &[0, 1, 2, 3, NEWCOMER]);
    f.block([buy(0, f.span(NEWCOMER, 0))]);
    f.challenge(0, f.span(NEWCOMER, 0), 0);
    assert_eq!(f.examine(&buy(0, f.span(NEWCOMER, 2))), Err(RefusalReason::AuthorInDispute));
    f.block([buy(0, f.span(1, 0)), buy(0, f.span(2, 0))]);
    assert!(f.ledger.spans()[&f.span(2, 0)].draws.contains_key(&f.member(0).seat));
    // Nor can an author escape an auditor by challenging it.
    f.block([buy(3, f.span(1, 0))]);
    f.challenge(3, f.span(1, 0), 1);
    f.block([buy(1, f.span(3, 0))]);
}

#[test]
fn an_accused_authors_pay_can_be_neither_spent_nor_withdrawn_nor_vested() {
    for is_open in [false, true] {
        let mut f = Federation::new(&Rules { is_open, ..rules(6) });
        f.train_to(2, &SIX);
        f.block([buy(4, f.span(5, 0))]);
        let id = f.challenge(4, f.span(5, 0), 1);
        f.train_to(30, &SIX);
        f.pass(Window::Draw);
        f.tick(Window::Audit, 4);
        assert!(f.balance(0) > 0 || f.member(0).stake > STAKE);
        assert_eq!((f.balance(5), f.member(5).deposit, f.member(5).stake), (0, 28_000, STAKE));
        assert_eq!(f.examine(&f.unstake(5, 1)), Err(RefusalReason::AuthorInDispute));
        f.settle(&id);
        f.block([f.unstake(5, 28_000)]);
    }
}

#[test]
fn a_challenge_may_name_an_empty_update() {
    let (mut f, span) = drawn(1, &[0]);
    let plan = &f.ledger.closed(8).unwrap().plan;
    let (mut result, key) = compute(f.ledger.rules(), span.author, plan, 0);
    result.update.size_bytes = 0;
    let finding = AuditFinding::Differs { round: 8, result };
    f.block([(0, Payload::Audited(Testimony::new(GENESIS, f.id(0), span, finding, key.as_ref())))]);
    assert_eq!(f.ledger.disputes().count(), 1);
}

#[test]
fn true_training_with_another_update_is_named_as_such() {
    let mut f = Federation::new(&rules(4));
    f.round(&ALL);
    f.block([f.receipt_with(3, |receipt| receipt.result.update.hash = hash(1))]);
    f.round(&[0, 1, 2]);
    f.block([buy(0, f.span(3, 0))]);
    f.prove_fraud(0, f.span(3, 0));
    assert_eq!(f.convictions(), [(3, Offence::FalseUpdate)]);
    assert_eq!(f.ledger.convictions()[0].round, 1);
    assert_eq!(f.ledger.supply().burnt, STAKE + 1000, "a winner gets at most half");
}
