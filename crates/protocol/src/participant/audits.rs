//! A member's part in audits: replays, moves in disputes, and verdicts on fraud proofs.

use super::storage::Storage;
use super::{Orders, ProofOrder};
use crate::{Payload, Seat};

/// Orders a move in each dispute that waits for this member, the oldest first, because only
/// its clock runs. Returns the moves that its trainer has computed.
pub(super) fn order_moves(seat: Seat, storage: &Storage, orders: &mut Orders) -> Vec<Payload> {
    let Storage { ledger, inventory, .. } = storage;
    let mut moves = Vec::new();
    for dispute in ledger.spans().owed_moves(seat) {
        let computed = inventory.moves.get(&dispute.id);
        match computed.filter(|it| dispute.examine_move(dispute.mover(), it).is_ok()) {
            Some(next) => moves.push(Payload::Move(next.clone())),
            None => storage.order_audit(dispute.id.span, ledger.transcript(&dispute.id), orders),
        }
    }
    moves
}

/// Orders the checks of the fraud proofs on which this validator has not stated a verdict. Returns
/// the verdicts that its node has reached.
pub(super) fn order_verdicts(seat: Seat, storage: &Storage, orders: &mut Orders) -> Vec<Payload> {
    let Storage { ledger, inventory, .. } = storage;
    let mut verdicts = Vec::new();
    for record in ledger.spans().disputes().filter(|it| !it.verdicts.contains_key(&seat)) {
        let (dispute, Some(proof)) = (record.id, record.proof) else { continue };
        if let Some(&is_fraud) = inventory.verdicts.get(&(dispute, proof)) {
            verdicts.push(Payload::Verdict { dispute, proof, is_fraud });
        } else if let Some(transcript) = ledger.transcript(&dispute) {
            orders.proofs.push(ProofOrder { transcript, proof });
        }
    }
    verdicts
}

/// Orders the replay of the spans that this member has drawn.
pub(super) fn order_replays(seat: Seat, storage: &Storage, orders: &mut Orders) {
    for (span, _) in storage.ledger.spans().replayed_by(seat) {
        if !storage.inventory.testimonies.contains_key(span) {
            storage.order_audit(*span, None, orders);
        }
    }
}
