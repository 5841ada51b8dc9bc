//! The transitions: what the honest members and the faulty one can do in a state.

use std::fmt;

use neuroshard_base::crypto::{PeerSignature, Signature};
use neuroshard_protocol::participant::Policy;
use neuroshard_protocol::{
    Action, Amendment, AuditFinding, CodeKind, DisputeRecord, Ledger, Member, Move, Offence, Party,
    Payload, Seat, Transaction, Window,
};

use crate::scope::{FAULTY, HOST, Letter, Stride};
use crate::state::{MOVE_TIME, State};
use crate::world::{FALSE_SNAPSHOT, TRUE_SNAPSHOT, TRUE_STATE, World, blob};

pub type Statement = (Seat, Payload);

/// Who decides that a step happens. Progress must depend on the honest nodes alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    HonestNode,
    Operator,
    Adversary,
}

/// One block, or several for a jump of a clock.
#[derive(Clone)]
pub struct Step {
    pub cause: Cause,
    pub blocks: Vec<Vec<Statement>>,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, {} block(s), the last with", self.cause, self.blocks.len())?;
        for (seat, payload) in self.blocks.last().unwrap() {
            write!(f, "\n      {seat}: {:.400}", format!("{payload:?}"))?;
        }
        Ok(())
    }
}

/// All steps from a state, in a fixed order.
pub fn steps(world: &World, state: &State) -> Vec<Step> {
    let mut steps = Steps { world, ledger: &state.ledger, all: Vec::new() };
    steps.honest_rounds();
    steps.honest_backings();
    steps.honest_audits();
    steps.honest_ticks(state.longest_wait());
    steps.draws();
    steps.faulty_rounds();
    steps.faulty_audits();
    steps.faulty_votes();
    if world.scope.has_place {
        steps.admissions();
        steps.volunteers();
    }
    if world.scope.shares_blocks {
        steps.share_blocks();
    }
    steps.all
}

struct Steps<'a> {
    world: &'a World,
    ledger: &'a Ledger,
    all: Vec<Step>,
}

impl Steps<'_> {
    /// Adds a block with those of the statements that the ledger accepts, if there are any.
    fn offer(&mut self, cause: Cause, statements: impl IntoIterator<Item = Statement>) {
        let ledger = self.ledger;
        let mut block = Vec::new();
        for (seat, payload) in statements {
            let Some(member) = ledger.members().get(seat) else { continue };
            if ledger.examine(&member.key, &payload).is_err() {
                continue;
            }
            block.push((seat, payload.clone()));
            if self.world.scope.holds_at_once && matches!(payload, Payload::Receipt(_)) {
                let signature = PeerSignature::from_parts(member.key, Signature([0; 64]));
                let receipts = vec![Transaction { payload, signature }.id()];
                let held = Payload::Held { round: ledger.open_round(), receipts, scales: vec![] };
                block.extend(self.world.scope.honest_validators().map(|it| (it, held.clone())));
            }
        }
        if !block.is_empty() {
            self.all.push(Step { cause, blocks: vec![block] });
        }
    }

    /// Adds a block for each group of honest validators.
    fn offer_by_groups(&mut self, cause: Cause, payload: impl Fn(Seat) -> Option<Payload>) {
        for group in self.world.scope.validators {
            let seats = group.iter().copied().map(Seat);
            self.offer(cause, seats.filter_map(|seat| Some((seat, payload(seat)?))));
        }
    }

    fn offer_faulty(&mut self, letter: Letter, payload: Payload) {
        if self.world.scope.alphabet.contains(&letter) {
            self.offer(Cause::Adversary, [(FAULTY, payload)]);
        }
    }

    fn honest_rounds(&mut self) {
        let Self { world, ledger, .. } = *self;
        let round = ledger.open_round();
        let receipt = |seat| {
            let start = ledger.spans().running(seat).map_or(round, |(id, _)| id.first);
            (seat, world.receipt(Letter::TrueReceipt, round, start))
        };
        for group in world.scope.trainers {
            self.offer(Cause::HonestNode, group.iter().copied().map(Seat).map(receipt));
        }
        self.offer_by_groups(Cause::HonestNode, |seat| {
            let new = ledger.pending().iter().filter(|(_, update)| !update.is_held_by(seat));
            let mut receipts = Vec::from_iter(new.map(|(_, update)| update.id));
            receipts.sort_unstable();
            Some(Payload::Held { round, receipts, scales: vec![] })
        });
        if ledger.pending().has_quorum(ledger.charter()) {
            self.offer_by_groups(Cause::HonestNode, |_| Some(Payload::Late { round }));
        }
        if world.scope.has_snapshots {
            self.offer_by_groups(Cause::HonestNode, |seat| {
                let key = ledger.members().get(seat)?.key;
                let mut all =
                    (1..=round).map(|round| Payload::Snapshot { round, snapshot: TRUE_SNAPSHOT });
                all.find(|snapshot| ledger.examine(&key, snapshot).is_ok())
            });
        }
    }

    fn honest_backings(&mut self) {
        let Self { world, ledger, .. } = *self;
        let proposals = ledger.proposals();
        let wanted = Policy::default().wanted(ledger);
        self.offer_by_groups(Cause::HonestNode, |seat| {
            let first = wanted.iter().find(|it| !proposals.is_backed_by(it, seat))?;
            Some(back(ledger, first, true))
        });
        // The run must also complete if the operators never decide about a timeout.
        let has_timed_out = ledger.convictions().suspended_for(FAULTY) == Some(Offence::TimedOut);
        let removal = Amendment::removal(FAULTY);
        if has_timed_out && ledger.charter_after(&removal).is_ok() {
            self.offer_by_groups(Cause::Operator, |_| Some(back(ledger, &removal, true)));
        }
        for amendment in &world.scope.approved {
            let policy = Policy { approved: vec![amendment.clone()], ..Policy::default() };
            let was_accepted = proposals.accepted().contains(&amendment.id());
            if was_accepted || !policy.wanted(ledger).contains(amendment) {
                continue;
            }
            let backing = back(ledger, amendment, true);
            match amendment.remove.first() {
                Some(leaving) => self.offer(Cause::Operator, [(*leaving, backing)]),
                None => self.offer_by_groups(Cause::Operator, |_| Some(backing.clone())),
            }
        }
    }

    fn honest_audits(&mut self) {
        let Self { world, ledger, .. } = *self;
        for seat in world.scope.honest_seats() {
            let Some(member) = ledger.members().get(seat) else { continue };
            for (id, span) in ledger.spans().replayed_by(seat) {
                let finding = world.replay(ledger, id, span.end);
                self.offer(Cause::HonestNode, [(seat, world.testimony(member.key, *id, finding))]);
            }
            if let Some(game) = ledger.spans().owed_moves(seat).first() {
                let action = match game.mover() {
                    Party::Author => Action::Answer(vec![TRUE_STATE]),
                    Party::Challenger if self.may_select(game) => Action::Select(0),
                    Party::Challenger => Action::Prove(blob(4)),
                };
                self.offer(Cause::HonestNode, [(seat, play(game, action))]);
            }
        }
        for game in ledger.spans().disputes() {
            // The judge is taken as correct, and honest members challenge only false spans.
            let is_fraud = ledger.spans().party_seat(&game.id, Party::Author) == Some(FAULTY);
            let verdict =
                game.proof.map(|proof| Payload::Verdict { dispute: game.id, proof, is_fraud });
            self.offer_by_groups(Cause::HonestNode, |_| verdict.clone());
        }
    }

    fn may_select(&self, game: &DisputeRecord) -> bool {
        game.moves().div_ceil(2) < self.world.scope.answers
    }

    /// Time passes whenever something waits for it, unless an honest member would be too late.
    fn honest_ticks(&mut self, longest_wait: u32) {
        let Self { world, ledger, .. } = *self;
        for window in Window::ALL.into_iter().filter(|it| ledger.spans().needs_tick(*it)) {
            let now = ledger.clocks().ticks(window);
            let count = match (world.scope.stride, window) {
                (Stride::Tick, _) => 1,
                (Stride::Jump(_), Window::Draw) => 2,
                (Stride::Jump(count), Window::Audit) => count,
            };
            if window == Window::Audit && longest_wait + count > MOVE_TIME {
                continue;
            }
            if world.scope.stride == Stride::Tick {
                let tick = Payload::Tick { window, ticks: now };
                self.offer_by_groups(Cause::HonestNode, |_| Some(tick.clone()));
                continue;
            }
            let block = |ticks| {
                let validators = world.scope.honest_validators();
                validators.map(|seat| (seat, Payload::Tick { window, ticks })).collect()
            };
            let blocks = (now..now + u64::from(count)).map(block).collect();
            self.all.push(Step { cause: Cause::HonestNode, blocks });
        }
    }

    fn draws(&mut self) {
        for (ticket, proof) in &self.world.tickets {
            let mut spans = self.ledger.spans().by_author(ticket.author);
            let Some((id, _)) = spans.find(|(id, _)| id.first == ticket.first) else { continue };
            let cause = if ticket.auditor == FAULTY { Cause::Adversary } else { Cause::HonestNode };
            self.offer(cause, [(ticket.auditor, Payload::Draw { span: *id, proof: *proof })]);
        }
    }

    fn faulty_rounds(&mut self) {
        let Self { world, ledger, .. } = *self;
        let round = ledger.open_round();
        for kind in
            [Letter::TrueReceipt, Letter::FalseTraining, Letter::FalseUpdate, Letter::OtherState]
        {
            for start in round.saturating_sub(world.scope.span_rounds)..=round {
                self.offer_faulty(kind, world.receipt(kind, round, start));
            }
        }
        let known = ledger.trainer(FAULTY);
        let toggle = Payload::Trainer { sequence: known.sequence, is_running: !known.is_running };
        self.offer_faulty(Letter::Announce, toggle);
        for (_, update) in ledger.pending().iter() {
            let held = Payload::Held { round, receipts: vec![update.id], scales: vec![] };
            self.offer_faulty(Letter::Held, held);
        }
        self.offer_faulty(Letter::Late, Payload::Late { round });
        for round in 1..=round {
            for snapshot in [TRUE_SNAPSHOT, FALSE_SNAPSHOT] {
                self.offer_faulty(Letter::Snapshot, Payload::Snapshot { round, snapshot });
            }
        }
    }

    fn faulty_audits(&mut self) {
        let Self { world, ledger, .. } = *self;
        let Some(member) = ledger.members().get(FAULTY) else { return };
        for (id, span) in ledger.spans().iter().filter(|(_, it)| it.audits.contains_key(&FAULTY)) {
            let testify = |finding| world.testimony(member.key, *id, finding);
            self.offer_faulty(Letter::Attest, testify(AuditFinding::Correct));
            for round in id.first..span.end {
                let result = world.result(Letter::FalseTraining);
                let challenge = testify(AuditFinding::Differs { round, result });
                self.offer_faulty(Letter::FalseChallenge, challenge);
            }
        }
        for game in ledger.spans().disputes() {
            let mut actions =
                vec![Action::Answer(vec![TRUE_STATE]), Action::Prove(blob(5)), Action::Concede];
            actions.extend(self.may_select(game).then_some(Action::Select(0)));
            for action in actions {
                self.offer(Cause::Adversary, [(FAULTY, play(game, action))]);
            }
            let Some(proof) = game.proof else { continue };
            for is_fraud in [false, true] {
                let verdict = Payload::Verdict { dispute: game.id, proof, is_fraud };
                self.offer_faulty(Letter::Verdict, verdict);
            }
        }
    }

    fn faulty_votes(&mut self) {
        let Self { world, ledger, .. } = *self;
        let Some(member) = ledger.members().get(FAULTY) else { return };
        for window in Window::ALL {
            let ticks = ledger.clocks().ticks(window);
            self.offer_faulty(Letter::Tick, Payload::Tick { window, ticks });
        }
        for amendment in &world.scope.backed {
            let is_backed = !ledger.proposals().is_backed_by(amendment, FAULTY);
            self.offer(Cause::Adversary, [(FAULTY, back(ledger, amendment, is_backed))]);
        }
        let may_equivocate = world.scope.alphabet.contains(&Letter::DoubleVote);
        if may_equivocate && ledger.convictions().slashings(FAULTY) < 2 {
            let report = world.double_vote(member.key, ledger.next_height());
            self.offer(Cause::Adversary, [(Seat(1), report)]);
        }
    }

    /// The public key is seated only on an empty place. The personal one also displaces it.
    fn admissions(&mut self) {
        let Self { world, ledger, .. } = *self;
        let is_empty = ledger.members().hosted_by(HOST).next().is_none();
        for applicant in &world.applicants {
            if !ledger.members().contains_key(&applicant.0.applicant())
                && (is_empty || applicant.1 == CodeKind::Personal)
            {
                let admit = [(0, applicant.clone())].into();
                let host = Payload::Host { round: ledger.open_round(), admit, dismiss: [].into() };
                self.offer(Cause::Operator, [(HOST, host)]);
            }
        }
    }

    /// Most of these statements must be refused.
    fn volunteers(&mut self) {
        let Self { world, ledger, .. } = *self;
        let Some(&Member { seat, key, .. }) = ledger.members().hosted_by(HOST).next() else {
            return;
        };
        let round = ledger.open_round();
        let known = ledger.trainer(seat);
        let start = ledger.spans().running(seat).map_or(round, |(id, _)| id.first);
        let report = world.double_vote(key, ledger.next_height());
        let statements = [
            Payload::Trainer { sequence: known.sequence, is_running: !known.is_running },
            world.receipt(Letter::FalseTraining, round, start),
            world.receipt(Letter::FalseTraining, round - 1, round - 1),
            world.receipt(Letter::OtherState, round, round),
            back(ledger, &Amendment::removal(seat), true),
            back(ledger, &Amendment::removal(HOST), true),
            Payload::Late { round },
            Payload::Snapshot { round, snapshot: FALSE_SNAPSHOT },
            Payload::Tick { window: Window::Draw, ticks: ledger.clocks().ticks(Window::Draw) },
            world.double_vote(ledger.members().get(FAULTY).unwrap().key, ledger.next_height()),
            report.clone(),
        ];
        for statement in statements {
            self.offer(Cause::Adversary, [(seat, statement)]);
        }
        self.offer(Cause::Adversary, [(FAULTY, report)]);
    }

    /// Adds each of the adversary's steps to the last block of each other step, in both orders.
    fn share_blocks(&mut self) {
        let single = self.all.clone();
        for (index, extra) in single.iter().enumerate() {
            if extra.cause != Cause::Adversary {
                continue;
            }
            // Two steps of the adversary are paired only once.
            let is_partner = |at: usize, step: &Step| step.cause != Cause::Adversary || at < index;
            for (_, step) in single.iter().enumerate().filter(|(at, step)| is_partner(*at, step)) {
                let (last, earlier) = step.blocks.split_last().unwrap();
                for order in [[&extra.blocks[0][..], last], [last, &extra.blocks[0][..]]] {
                    let blocks = [earlier, &[order.concat()]].concat();
                    self.all.push(Step { cause: Cause::Adversary, blocks });
                }
            }
        }
    }
}

fn back(ledger: &Ledger, amendment: &Amendment, is_backed: bool) -> Payload {
    let height = ledger.next_height();
    Payload::Back { amendment: Box::new(amendment.clone()), is_backed, height }
}

fn play(game: &DisputeRecord, action: Action) -> Payload {
    Payload::Move(Move { dispute: game.id, after: game.hash, action })
}
