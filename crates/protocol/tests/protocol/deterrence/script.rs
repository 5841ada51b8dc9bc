//! Drives a ledger through rounds, draws and disputes. Members are named by their seats' numbers.

use borsh::BorshSerialize;
use neuroshard_base::crypto::{Domain, Hash, PeerId, SigningKey, VrfProof};
use neuroshard_protocol::{
    Action, Amendment, Amount, AuditFinding, AuditLot, BlobRef, DisputeId, Grant, Ledger,
    LedgerEvent, Member, Members, Move, Payload, RefusalReason, Rules, Seat, SnapshotRef, SpanId,
    Testimony, UpdateReceipt, Window, WorkResult,
};

use crate::simulator::default_rules;

/// The rounds of a full span (K), unless a test sets another number.
pub const SPAN_ROUNDS: u64 = 2;

/// A payload with the member that signs it.
pub type Statement = (usize, Payload);

#[derive(Clone)]
pub struct Script {
    pub ledger: Ledger,
    pub events: Vec<LedgerEvent>,
    ids: Vec<PeerId>,
    /// The execution key that every receipt names.
    claimed_key: PeerId,
}

pub fn digest(value: &impl BorshSerialize) -> Hash {
    Hash::digest(Domain::Scenario, &borsh::to_vec(value).unwrap())
}

pub fn key(member: usize) -> SigningKey {
    SigningKey::from_secret(&digest(&(member as u64)).0)
}

fn execution_key(is_claimed: bool) -> SigningKey {
    SigningKey::from_secret(&digest(&is_claimed).0)
}

pub fn blob() -> BlobRef {
    BlobRef { hash: digest(&"blob"), size_bytes: 1 }
}

/// An endless run of founders with these grants, at the default audit rate of 2%. Only training and
/// audits are paid.
pub fn rules_with(grants: &[Grant]) -> Rules {
    let mut rules = default_rules(grants.len());
    let founders = grants.iter().enumerate().map(|(index, it)| (key(index).public_key(), *it));
    let charter = &mut rules.first_charter;
    charter.members = Members::founders(founders);
    charter.total_batches = u64::MAX;
    charter.audit_percent = 2;
    charter.economy.uptime_pay = Amount(0);
    Rules { span_rounds: SPAN_ROUNDS, snapshot_rounds: 6, ..rules }
}

/// One vote and one batch.
pub fn founder() -> Grant {
    Grant::FOUNDER
}

/// Equal founders whose spans are all audited, so that a test soon gets the draws that it needs.
pub fn audited_rules(members: usize) -> Rules {
    let mut rules = rules_with(&vec![founder(); members]);
    rules.first_charter.audit_percent = 100;
    rules
}

impl Script {
    pub fn new(rules: &Rules) -> Self {
        rules.check().unwrap();
        Self {
            ledger: Ledger::new(rules),
            events: Vec::new(),
            ids: rules.first_charter.members.keys().collect(),
            claimed_key: execution_key(true).public_key(),
        }
    }

    pub fn id(&self, member: usize) -> PeerId {
        self.ids[member]
    }

    pub fn member(&self, member: usize) -> &Member {
        self.ledger.members().get(seat(member)).unwrap()
    }

    pub fn examine(&self, statement: &Statement) -> Result<(), RefusalReason> {
        self.ledger.examine(&self.id(statement.0), &statement.1)
    }

    /// Applies a block with those of the statements that the ledger accepts.
    pub fn offer(&mut self, statements: &[Statement]) {
        let signed = statements.iter().map(|(member, payload)| (self.ids[*member], payload));
        let block = digest(&self.ledger.height());
        self.events.extend(self.ledger.apply_unsigned(block, signed));
    }

    /// Applies a block with one statement, which must be valid.
    pub fn state(&mut self, statement: Statement) {
        self.examine(&statement).unwrap();
        self.offer(&[statement]);
    }

    /// Applies a block in which every validator states the same.
    pub fn all_state(&mut self, payload: &Payload) {
        self.offer(&Vec::from_iter((0..self.ids.len()).map(|member| (member, payload.clone()))));
    }

    pub fn amend(&mut self, amendment: Amendment) {
        let id = amendment.id();
        let height = self.ledger.next_height();
        self.all_state(&Payload::Back { amendment: Box::new(amendment), is_backed: true, height });
        assert_eq!(self.ledger.proposals().accepted().last(), Some(&id));
    }

    /// A member's receipt for its whole grant, which continues its running span if it has one.
    pub fn receipt(&self, member: usize) -> UpdateReceipt {
        let round = self.ledger.open_round();
        let grant = self.member(member).grant;
        UpdateReceipt {
            round,
            span_start: self.ledger.spans().running(seat(member)).map_or(round, |it| it.0.first),
            outer_state: self.ledger.rules().outer_state,
            batches: grant.shares,
            requested_batches: grant.shares,
            largest_size: 0,
            result: self.result(self.claimed_key),
        }
    }

    fn result(&self, key: PeerId) -> WorkResult {
        let losses = vec![0; self.ledger.charter().inner_steps as usize];
        WorkResult { update: blob(), losses, execution_key: Some(key), epsilon_millionths: None }
    }

    /// Closes the open round with the published receipts, and with those of all other members that
    /// are not `absent` and may train. Then agrees on the snapshot, if one is due.
    pub fn round_without(&mut self, absent: &[usize]) {
        let round = self.ledger.open_round();
        let members = self.ledger.members().iter().map(|member| member.seat.0 as usize);
        let present = members.filter(|member| !absent.contains(member));
        self.offer(&Vec::from_iter(present.map(|it| (it, Payload::Receipt(self.receipt(it))))));
        let mut receipts = Vec::from_iter(self.ledger.pending().iter().map(|(_, it)| it.id));
        receipts.sort_unstable();
        self.all_state(&Payload::Held { round, receipts, scales: Vec::new() });
        if self.ledger.open_round() == round {
            self.all_state(&Payload::Late { round });
        }
        assert_eq!(self.ledger.open_round(), round + 1);
        if self.ledger.rounds().is_snapshot_due(round + 1) {
            let snapshot = SnapshotRef { blob: blob(), state: self.ledger.rules().outer_state };
            self.all_state(&Payload::Snapshot { round: round + 1, snapshot });
        }
    }

    /// Trains until a span of `author` ends, and returns that.
    pub fn train_span(&mut self, author: usize) -> SpanId {
        let span = SpanId { first: self.receipt(author).span_start, author: self.id(author) };
        self.round_without(&[]);
        while self.ledger.spans().running(seat(author)).is_some() {
            self.round_without(&[]);
        }
        span
    }

    pub fn tick(&mut self, window: Window) {
        self.all_state(&Payload::Tick { window, ticks: self.ledger.clocks().ticks(window) });
    }

    /// Lets a window that opens now end.
    pub fn pass(&mut self, window: Window) {
        let deadline = self.ledger.clocks().deadline(window);
        while self.ledger.clocks().ticks(window) < deadline {
            self.tick(window);
        }
    }

    /// The chance that an auditor draws a span.
    pub fn chance(&self, auditor: usize, span: &SpanId) -> f64 {
        let lot = self.ledger.audit_lot(self.member(auditor), span);
        lot.map_or(0.0, |lot| lot.chance as f64 / AuditLot::CERTAIN as f64)
    }

    /// The chance that at least one of these auditors draws a span.
    pub fn detection(&self, auditors: impl IntoIterator<Item = usize>, span: &SpanId) -> f64 {
        1.0 - auditors.into_iter().map(|it| 1.0 - self.chance(it, span)).product::<f64>()
    }

    /// An auditor's draw, if it has won the lottery.
    pub fn draw(&self, auditor: usize, span: SpanId) -> Option<Statement> {
        let lot = self.ledger.audit_lot(self.member(auditor), &span)?;
        let (proof, output) = VrfProof::new(&key(auditor), &lot.input);
        lot.is_drawn_by(&output).then_some((auditor, Payload::Draw { span, proof }))
    }

    /// Trains until all these auditors win the lottery for a span of `author`, and posts the draws.
    pub fn drawn_span(&mut self, author: usize, auditors: &[usize]) -> SpanId {
        loop {
            let span = self.train_span(author);
            let draws: Option<Vec<_>> = auditors.iter().map(|it| self.draw(*it, span)).collect();
            if let Some(draws) = draws {
                draws.into_iter().for_each(|draw| self.state(draw));
                return span;
            }
            self.pass(Window::Draw);
        }
    }

    pub fn attest(&mut self, auditor: usize, span: SpanId) {
        let federation = self.ledger.rules().federation;
        let key = execution_key(true);
        let testimony =
            Testimony::new(federation, self.id(auditor), span, AuditFinding::Correct, &key);
        self.state((auditor, Payload::Audited(testimony)));
    }

    pub fn challenge(&mut self, auditor: usize, span: SpanId) -> DisputeId {
        let key = execution_key(false);
        let result = self.result(key.public_key());
        let finding = AuditFinding::Differs { round: span.first, result };
        let challenger = self.id(auditor);
        let federation = self.ledger.rules().federation;
        let testimony = Testimony::new(federation, challenger, span, finding, &key);
        self.state((auditor, Payload::Audited(testimony)));
        DisputeId { span, challenger }
    }

    /// Makes a move for the party whose turn it is.
    pub fn play(&mut self, dispute: DisputeId, action: Action) {
        let game = self.ledger.spans().dispute(&dispute).unwrap();
        let mover = self.ledger.spans().party_seat(&dispute, game.mover()).unwrap();
        self.state((mover.0 as usize, Payload::Move(Move { dispute, after: game.hash, action })));
    }

    pub fn answer(&mut self, dispute: DisputeId) {
        self.play(dispute, Action::Answer(vec![digest(&0)]));
    }

    /// The challenger publishes its proof, and all validators find it valid.
    pub fn prove(&mut self, dispute: DisputeId) {
        self.play(dispute, Action::Prove(blob()));
        self.all_state(&Payload::Verdict { dispute, proof: blob(), is_fraud: true });
    }

    pub fn deposit(&self, member: usize) -> u64 {
        self.ledger.deposit(seat(member)).unwrap().balance
    }

    /// The pay of a full span with a member's grant.
    pub fn span_pay(&self, member: usize) -> u64 {
        let batches = u64::from(self.member(member).grant.shares);
        self.ledger.charter().economy.round_pay.0 * self.ledger.rules().span_rounds * batches
    }
}

pub fn seat(member: usize) -> Seat {
    Seat(member as u32)
}
