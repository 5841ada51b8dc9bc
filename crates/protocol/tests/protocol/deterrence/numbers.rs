//! I2 as numbers: the chance of an honest draw, and the updates that count after a challenge.

use std::collections::BTreeMap;

use neuroshard_protocol::{
    Action, DisputeId, Grant, MAX_ANSWERS, Offence, Party, Payload, Rules, SpanId, UpdateReceipt,
    Window,
};

use super::script::{Script, audited_rules, founder, rules_with, seat};

/// How a cheater, on the last seat, changes its receipts.
type Claim = fn(&mut UpdateReceipt);

const CLAIMS: [Claim; 4] = [
    |_| {},
    |receipt| receipt.batches = 1,
    |receipt| receipt.requested_batches = u16::MAX,
    |receipt| receipt.span_start = receipt.round,
];

/// The least chance of an honest draw, as a multiple of 1 − exp(−r·h), over the cheater's claims
/// and its first `rounds` rounds. The first `honest` members are honest. Also returns h.
fn least_detection(grants: &[Grant], honest: usize, rounds: u64) -> (f64, f64) {
    let cheater = grants.len() - 1;
    let weight =
        |auditors: &[Grant]| -> f64 { auditors.iter().map(|grant| f64::from(grant.shares)).sum() };
    let share = weight(&grants[..honest]) / weight(&grants[..cheater]);
    let mut least = f64::INFINITY;
    for claim in CLAIMS {
        let mut script = Script::new(&rules_with(grants));
        let mut rates = BTreeMap::new();
        for _ in 0..rounds {
            let mut receipt = script.receipt(cheater);
            claim(&mut receipt);
            let backing = script.deposit(cheater) as f64 / script.span_pay(cheater) as f64;
            let span = SpanId { first: receipt.span_start, author: script.id(cheater) };
            rates.entry(span).or_insert((2.0 / backing).clamp(0.02, 0.125));
            script.state((cheater, Payload::Receipt(receipt)));
            script.round_without(&[cheater]);
            let running = script.ledger.spans().running(seat(cheater)).map(|(id, _)| *id);
            for (span, rate) in rates.extract_if(.., |span, _| Some(*span) != running) {
                let bound = 1.0 - libm::exp(-rate * share);
                least = least.min(script.detection(0..honest, &span) / bound);
            }
            script.pass(Window::Draw);
        }
    }
    (least, share)
}

#[test]
fn no_claim_lowers_the_chance_of_an_honest_draw() {
    let heavy = Grant { shares: 8, ..founder() };
    let mut dwarfs = vec![Grant { shares: 16, ..founder() }; 3];
    dwarfs.extend([Grant { shares: 2, ..founder() }; 10]);
    let federations = [
        ("one cheater of 4", vec![heavy; 4], 3, 240),
        ("2 of 7", vec![heavy; 7], 5, 240),
        ("10 small seats beside 3 large ones", dwarfs, 3, 24),
        ("10 of 32", vec![heavy; 32], 22, 12),
    ];
    println!("| coalition | h | least chance / bound |");
    for (name, grants, honest, rounds) in federations {
        let (least, share) = least_detection(&grants, honest, rounds);
        println!("| {name} | {share:.2} | {least:.4} |");
        assert!((1.0..1.2).contains(&least));
    }
}

const CHALLENGER: usize = 0;
const ACCOMPLICE: usize = 5;
const CHEATER: usize = 6;

/// A dispute between a cheater and an honest challenger, among seven members.
#[derive(Clone, Copy)]
struct Game {
    /// The rounds of a span (K).
    span_rounds: u64,
    /// The answers after which the challenger has its proof.
    answers: usize,
    /// The rounds that each of the challenger's moves takes.
    move_rounds: u64,
    /// The false challenges with which an accomplice keeps the challenger busy.
    diversions: usize,
}

/// What the cheater does in its turns. It starts a new span whenever it may.
#[derive(Clone, Copy)]
struct Defense {
    /// Whether it finishes its span before it moves.
    is_slow: bool,
    /// How many answers it gives before it concedes or falls silent.
    answers: usize,
    concedes: bool,
}

impl Game {
    /// The most of the cheater's updates that count between the challenge and its slashing.
    fn most_updates(self) -> u64 {
        let rules = Rules { span_rounds: self.span_rounds, ..audited_rules(7) };
        let mut script = Script::new(&rules);
        let draw = |_| script.drawn_span(CHALLENGER, &[ACCOMPLICE]);
        let diversions: Vec<_> = (0..self.diversions).map(draw).collect();
        let span = script.drawn_span(CHEATER, &[CHALLENGER]);
        publish(&mut script);
        for diversion in diversions {
            script.challenge(ACCOMPLICE, diversion);
        }
        let dispute = script.challenge(CHALLENGER, span);
        let mut most = 0;
        for answers in [0, 1, self.answers - 1, self.answers] {
            for [is_slow, concedes] in [[false, false], [true, false], [true, true]] {
                let defense = Defense { is_slow, answers, concedes };
                most = most.max(self.play(script.clone(), dispute, defense));
            }
        }
        most
    }

    fn play(self, mut script: Script, dispute: DisputeId, defense: Defense) -> u64 {
        let mut counted = 0;
        let mut worked = 0;
        while script.ledger.spans().dispute(&dispute).is_some() {
            defense.act(&mut script, dispute);
            if script.ledger.spans().dispute(&dispute).is_none() {
                break;
            }
            publish(&mut script);
            let owed = script.ledger.spans().owed_moves(seat(CHALLENGER)).first().map(|it| it.id);
            if let Some(owed) = owed.filter(|_| worked >= self.move_rounds) {
                self.move_honestly(&mut script, owed);
                worked = 0;
            }
            worked += u64::from(!script.ledger.spans().owed_moves(seat(CHALLENGER)).is_empty());
            counted += u64::from(script.ledger.pending().get(seat(CHEATER)).is_some());
            script.round_without(&[CHALLENGER, CHEATER]);
        }
        assert!(script.ledger.convictions().is_suspended(seat(CHEATER)));
        assert!(!script.ledger.convictions().is_suspended(seat(CHALLENGER)));
        assert_eq!(script.deposit(CHEATER), 0);
        counted
    }

    /// The challenger's next move. The accomplice replies at once, for as long as it can.
    fn move_honestly(self, script: &mut Script, dispute: DisputeId) {
        let moves = script.ledger.spans().dispute(&dispute).unwrap().moves();
        if dispute.challenger == script.id(ACCOMPLICE) {
            script.answer(dispute);
            if moves / 2 + 1 < MAX_ANSWERS {
                script.play(dispute, Action::Select(0));
            }
        } else if moves / 2 + 1 < self.answers {
            script.play(dispute, Action::Select(0));
        } else {
            script.prove(dispute);
        }
    }
}

impl Defense {
    fn act(self, script: &mut Script, dispute: DisputeId) {
        let ledger = &script.ledger;
        let game = ledger.spans().dispute(&dispute).unwrap();
        let can_train = ledger.spans().running(seat(CHEATER)).is_some()
            || ledger.pending().get(seat(CHEATER)).is_some();
        if game.mover() != Party::Author || (self.is_slow && can_train) {
            return;
        }
        if game.moves() / 2 < self.answers {
            script.answer(dispute);
        } else if self.concedes {
            script.play(dispute, Action::Concede);
        } else if !can_train {
            // Its weight is gone before any clock has run.
            assert!(script.examine(&(CHEATER, Payload::Receipt(script.receipt(CHEATER)))).is_err());
            time_out(script, dispute);
        }
    }
}

/// Ticks until the silent cheater is slashed. The challenger keeps answering the accomplice.
fn time_out(script: &mut Script, dispute: DisputeId) {
    while script.ledger.spans().dispute(&dispute).is_some() {
        let owed = script.ledger.spans().owed_moves(seat(CHALLENGER)).first().map(|it| it.id);
        if let Some(owed) = owed {
            script.answer(owed);
        }
        script.tick(Window::Audit);
    }
    assert_eq!(script.ledger.convictions().suspended_for(seat(CHEATER)), Some(Offence::TimedOut));
}

/// The cheater starts a span if it may, and else continues its running one.
fn publish(script: &mut Script) {
    let continued = script.receipt(CHEATER);
    let new = UpdateReceipt { span_start: continued.round, ..continued.clone() };
    script.offer(&[new, continued].map(|receipt| (CHEATER, Payload::Receipt(receipt))));
}

/// A game about the largest model preset has six answers, and a move takes one replay of the span.
#[test]
fn a_challenge_stops_a_cheater_within_twelve_spans() {
    let span_rounds = 4;
    let largest = Game { span_rounds, answers: 6, move_rounds: span_rounds, diversions: 0 };
    let games = [
        (Game { answers: 4, ..largest }, 8),
        (largest, 12),
        (Game { answers: MAX_ANSWERS, move_rounds: 0, ..largest }, 12),
        (Game { diversions: 1, ..largest }, 12),
        // The bound does not cover a deeper game, or a challenger that owes several other moves.
        (Game { answers: MAX_ANSWERS, ..largest }, 24),
        (Game { diversions: 2, ..largest }, 18),
    ];
    println!("| answers | rounds per move | other disputes | updates that count |");
    for (game, most_spans) in games {
        let updates = game.most_updates();
        let [pace, spans] = [game.move_rounds, updates].map(|it| it as f64 / span_rounds as f64);
        println!("| {} | {pace}·K | {} | {spans}·K |", game.answers, game.diversions);
        assert!(updates <= most_spans * span_rounds);
    }
}
