//! A member's part in audits: replays, moves in disputes, and verdicts on fraud proofs.

use super::storage::Storage;
use super::{AuditOrder, Inventory, Orders, ProofOrder};
use crate::crypto::PeerId;
use crate::protocol::{Ledger, MemberRecord, Payload, SpanId, Transcript};

/// Orders a move in each dispute that waits for this member, the oldest first, because only
/// its clock runs. Returns the moves that its trainer has computed.
pub(super) fn order_moves(
    ledger: &Ledger,
    own: &MemberRecord,
    inventory: &Inventory,
    storage: &Storage,
    orders: &mut Orders,
) -> Vec<Payload> {
    let mut moves = Vec::new();
    for dispute in ledger.awaited_moves(own.seat) {
        let computed = inventory.moves.get(&dispute.id);
        match computed.filter(|it| dispute.examine_move(dispute.mover(), it).is_ok()) {
            Some(next) => moves.push(Payload::Move(next.clone())),
            None => {
                order(ledger, &dispute.id.span, ledger.transcript(&dispute.id), storage, orders)
            }
        }
    }
    moves
}

/// Orders the checks of the fraud proofs on which this validator has not stated a verdict. Returns
/// the verdicts that its node has reached.
pub(super) fn order_verdicts(
    ledger: &Ledger,
    own: &MemberRecord,
    inventory: &Inventory,
    orders: &mut Orders,
) -> Vec<Payload> {
    let mut verdicts = Vec::new();
    for record in ledger.disputes().filter(|it| !it.verdicts.contains_key(&own.seat)) {
        let (dispute, Some(proof)) = (record.id, record.proof) else { continue };
        if let Some(&is_fraud) = inventory.verdicts.get(&(dispute, proof)) {
            verdicts.push(Payload::Verdict { dispute, proof, is_fraud });
        } else if let Some(transcript) = ledger.transcript(&dispute) {
            orders.proofs.push(ProofOrder { transcript, proof });
        }
    }
    verdicts
}

/// Orders the replay of the spans that this member has drawn, after those of private members on
/// which it is to vote.
pub(super) fn order_replays(
    id: &PeerId,
    ledger: &Ledger,
    inventory: &Inventory,
    storage: &Storage,
    orders: &mut Orders,
) {
    let Some(own) = ledger.members().get(id) else { return };
    let mut due = Vec::from_iter(ledger.spans().iter().filter(|(span, record)| {
        (record.draws.contains_key(&own.seat) || record.awaits_vote())
            && !record.findings.contains_key(&own.seat)
            && !inventory.testimonies.contains_key(span)
            && ledger.may_audit(id, span)
    }));
    due.sort_by_key(|(_, record)| !record.awaits_vote());
    due.into_iter().for_each(|(span, _)| order(ledger, span, None, storage, orders));
}

/// Orders work on a span if its history is here, and else the download of that.
fn order(
    ledger: &Ledger,
    span: &SpanId,
    dispute: Option<Transcript>,
    storage: &Storage,
    orders: &mut Orders,
) {
    let Some(record) = ledger.spans().get(span) else { return };
    match storage.audit_order(span, record) {
        Some(order) => orders.audits.push(AuditOrder { dispute, ..order }),
        None => storage.fetch(ledger.replay_range(span.first, record.end), orders),
    }
}
