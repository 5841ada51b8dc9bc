//! The moves and verdicts of a [`Federation`]'s members in their disputes.

use neuroshard_protocol::{Action, DisputeId, Ledger, LedgerEvent, Move, Payload, SpanId};

use crate::bisection;
use crate::federation::{Federation, Statement, compute};

/// Whether a true replay differs from the claim of a dispute.
pub fn is_false(ledger: &Ledger, id: &DisputeId) -> bool {
    let claimed = ledger.transcript(id).unwrap().rounds;
    claimed.iter().any(|it| it.receipt.result != compute(id.span.author, &it.plan, 0).0)
}

impl Federation {
    /// Challenges a drawn span with a replay that computes `variant`.
    #[track_caller]
    pub fn challenge(&mut self, member: usize, span: SpanId, variant: u8) -> DisputeId {
        self.block([self.testimony(member, span, variant)]);
        DisputeId { span, challenger: self.id(member) }
    }

    /// The best move of the party whose turn it is, unless the proof is out.
    pub fn next_move(&self, id: &DisputeId) -> Option<Statement> {
        let spans = self.ledger.spans();
        let turn = spans.dispute(id).filter(|it| it.awaits_move())?.mover();
        let mover = self.ledger.members().get(spans.party_seat(id, turn)?)?;
        let next = bisection::play(&self.ledger.transcript(id)?, is_false(&self.ledger, id));
        Some((self.number(mover.key), Payload::Move(next)))
    }

    /// Any move that follows the last one.
    pub fn any_move(&self, member: usize, id: &DisputeId, action: Action) -> Statement {
        let after = self.ledger.spans().dispute(id).unwrap().hash;
        (member, Payload::Move(Move { dispute: *id, after, action }))
    }

    /// The member's true verdict, once there is a proof.
    pub fn verdict(&self, member: usize, id: &DisputeId) -> Option<Statement> {
        let transcript = self.ledger.transcript(id)?;
        let proof = self.ledger.spans().dispute(id)?.proof?;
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
    pub fn play_out(&mut self, id: &DisputeId) -> Vec<LedgerEvent> {
        self.bisect(id);
        self.each(&self.validators(), |f, m| f.verdict(m, id).unwrap())
    }

    /// An honest auditor challenges a span that it has drawn, and wins.
    #[track_caller]
    pub fn prove_fraud(&mut self, auditor: usize, span: SpanId) -> Vec<LedgerEvent> {
        let id = self.challenge(auditor, span, 0);
        self.play_out(&id)
    }
}
