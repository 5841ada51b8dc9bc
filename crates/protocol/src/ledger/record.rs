//! Stores the transactions that `examine` has accepted.
//!
//! Nothing is decided here. So the order of transactions matters only where one refers to another.

use neuroshard_base::crypto::{PeerId, PeerSignature};

use super::{AuditState, Ledger, LedgerEvent, SnapshotRef, Window};
use crate::transaction::transaction_id;
use crate::{
    Action, AuditFinding, DisputeId, DisputeRecord, Member, Move, Offence, Payload, Recipient,
    Seat, Testimony, Transaction, WorkResult,
};

impl Ledger {
    pub(super) fn record_signed(&mut self, signed: &Transaction, events: &mut Vec<LedgerEvent>) {
        self.record(signed.member(), Some(&signed.signature), &signed.payload, events);
    }

    /// Records an accepted payload. Only simulations have no `signature`.
    pub(super) fn record(
        &mut self,
        signer: PeerId,
        signature: Option<&PeerSignature>,
        payload: &Payload,
        events: &mut Vec<LedgerEvent>,
    ) {
        let height = self.next_height();
        match *payload {
            Payload::Transfer { to, amount, .. } => self.record_transfer(signer, to, amount.0),
            Payload::SetOwner { seat, owner, .. } => {
                if let Some(deposit) = self.deposits.get_mut(seat) {
                    deposit.owner = owner;
                    deposit.owner_height = height;
                }
            }
            _ => {
                if let Some(member) = self.members().by_key(&signer).copied() {
                    self.record_statement(member, signature, payload, events);
                }
            }
        }
    }

    fn record_statement(
        &mut self,
        signer: Member,
        signature: Option<&PeerSignature>,
        payload: &Payload,
        events: &mut Vec<LedgerEvent>,
    ) {
        let Member { seat, key: member, .. } = signer;
        let height = self.next_height();
        match payload {
            Payload::Trainer { sequence, is_running } => {
                let trainer = self.trainers.get_mut(seat);
                trainer.is_running = *is_running;
                trainer.sequence = sequence.saturating_add(1);
            }
            Payload::Receipt(receipt) => {
                self.trainers.get_mut(seat).is_running = true;
                let id = transaction_id(&member, payload);
                self.pending.publish(seat, member, id, receipt.clone(), self.rounds.open());
                events.push(LedgerEvent::ReceiptAdded { round: receipt.round, member });
            }
            Payload::Held { receipts, scales, .. } => self.pending.hold(seat, receipts, scales),
            Payload::Late { .. } => _ = self.pending.late.insert(seat),
            Payload::Snapshot { round, snapshot } => {
                self.record_snapshot(seat, *round, *snapshot, events);
            }
            Payload::Tick { window, .. } => self.clocks.state(*window, seat),
            Payload::Draw { span, .. } => {
                let until = self.clocks.deadline(Window::Audit);
                self.spans.set_audit(span, seat, AuditState::Replaying { until });
                events.push(LedgerEvent::SpanDrawn { span: *span, auditor: member });
            }
            Payload::Audited(testimony) => self.record_testimony(signer, testimony, events),
            Payload::Move(next) => self.record_move(next, signature, events),
            Payload::Verdict { dispute, is_fraud, .. } => {
                if let Some(game) = self.spans.dispute_mut(dispute) {
                    game.verdicts.insert(seat, *is_fraud);
                }
            }
            Payload::DoubleVote { offender, .. } => {
                let offender = self.charter.members.by_key(offender).map(|it| it.seat);
                self.convictions.double_votes.extend(offender);
            }
            Payload::Back { amendment, is_backed: true, .. } => {
                self.proposals.back(seat, amendment, height);
                events.push(LedgerEvent::Backed { member, id: amendment.id() });
            }
            Payload::Back { amendment, is_backed: false, .. } => {
                self.proposals.withdraw(seat, amendment, height);
            }
            Payload::Host { admit, dismiss, .. } => self.record_places(seat, admit, dismiss),
            Payload::Transfer { .. } | Payload::SetOwner { .. } => {}
        }
    }

    fn record_snapshot(
        &mut self,
        seat: Seat,
        round: u64,
        snapshot: SnapshotRef,
        events: &mut Vec<LedgerEvent>,
    ) {
        let Some(record) = self.rounds.get_mut(round) else { return };
        record.snapshot_votes.insert(seat, snapshot);
        if record.snapshot == Some(snapshot) {
            self.pay_uptime(seat, round, events);
        }
    }

    fn record_testimony(
        &mut self,
        auditor: Member,
        testimony: &Testimony,
        events: &mut Vec<LedgerEvent>,
    ) {
        let span = testimony.span;
        let AuditFinding::Differs { round, ref result } = testimony.finding else {
            self.credit_attestation(auditor.seat, &span);
            self.spans.set_audit(&span, auditor.seat, AuditState::Attested);
            return events.push(LedgerEvent::SpanAttested { span, auditor: auditor.key });
        };
        let Some(rounds) = self.rounds.claimed_rounds(&span, round) else { return };
        let Some(claim) = rounds.last().map(|last| &last.receipt.result) else { return };
        let is_trained = *claim == WorkResult { update: claim.update, ..result.clone() };
        let charge = if is_trained { Offence::FalseUpdate } else { Offence::FalseTraining };
        let id = DisputeId { span, challenger: auditor.key };
        let game = Box::new(DisputeRecord::new(id, self.spans.next_sequence(), rounds));
        self.spans.set_audit(&span, auditor.seat, AuditState::Disputing { game, charge });
        events.push(LedgerEvent::SpanChallenged { span, auditor: auditor.key, round });
    }

    fn record_move(
        &mut self,
        next: &Move,
        signature: Option<&PeerSignature>,
        events: &mut Vec<LedgerEvent>,
    ) {
        let dispute = next.dispute;
        let sequence = self.spans.next_sequence();
        let Some(game) = self.spans.dispute_mut(&dispute) else { return };
        let party = game.mover();
        game.play(&next.action, signature);
        game.sequence = sequence;
        match next.action {
            Action::Prove(proof) => events.push(LedgerEvent::ProofPublished { dispute, proof }),
            Action::Concede => {}
            _ => events.push(LedgerEvent::DisputeMoved { dispute, party, moves: game.moves() }),
        }
    }

    /// Funds move immediately, in block order.
    fn record_transfer(&mut self, payer: PeerId, to: Recipient, amount: u64) {
        let account = match to {
            Recipient::Account(key) => key,
            Recipient::Member(seat) => {
                let Some(deposit) = self.deposits.get(seat) else { return };
                self.accounts.add_payment(payer, seat, amount);
                deposit.owner
            }
        };
        let height = self.next_height();
        let fee = self.charter.economy.transfer_fee.0;
        self.accounts.debit(payer, amount.saturating_add(fee), height);
        self.accounts.burn(fee);
        self.accounts.credit(account, amount, height);
    }
}
