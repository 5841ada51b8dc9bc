//! A member's part in audits: replays, moves in disputes, and verdicts on fraud proofs.

use std::time::Duration;

use super::storage::Storage;
use super::{Inventory, Orders, ProofOrder};
use crate::{Ledger, Payload, Seat, SpanId, SpanRecord};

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

/// Orders the replay of the spans that this member has drawn, the oldest first.
pub(super) fn order_replays(seat: Seat, storage: &Storage, orders: &mut Orders) {
    let Storage { ledger, inventory, .. } = storage;
    for (id, _) in ledger.spans().replayed_by(seat) {
        if !inventory.testimonies.contains_key(id) {
            storage.order_audit(*id, None, orders);
        }
    }
}

/// The batches that an auditor can replay in an audit window, and those that it still owes.
pub(super) struct ReplayBudget<'a> {
    ledger: &'a Ledger,
    capacity: u128,
    owed: u128,
}

impl<'a> ReplayBudget<'a> {
    pub fn new(ledger: &'a Ledger, seat: Seat, inventory: &Inventory) -> Self {
        let window = Duration::from_secs(ledger.rules().audit_window_s).as_nanos();
        let batch = inventory.batch_time.unwrap_or_default().as_nanos();
        let capacity = window.checked_div(REPLAYS_PER_DRAW * batch).unwrap_or(u128::MAX);
        let mut budget = Self { ledger, capacity, owed: 0 };
        for (id, span) in ledger.spans().replayed_by(seat) {
            if !inventory.testimonies.contains_key(id) {
                budget.add(id, span);
            }
        }
        budget
    }

    /// In batches of the current model, which may have grown or been rolled back since the span.
    fn cost(&self, id: &SpanId, span: &SpanRecord) -> u128 {
        let current = self.ledger.charter().model_size;
        let size = self.ledger.rounds().get(id.first).map_or(current, |round| round.plan.size);
        self.ledger.rules().scale_work(span.batches, size, current).into()
    }

    pub fn fits(&self, id: &SpanId, span: &SpanRecord) -> bool {
        self.owed + self.cost(id, span) <= self.capacity
    }

    pub fn add(&mut self, id: &SpanId, span: &SpanRecord) {
        self.owed += self.cost(id, span);
    }
}

/// A trainer confirms a difference with a second replay before it challenges.
const REPLAYS_PER_DRAW: u128 = 2;
