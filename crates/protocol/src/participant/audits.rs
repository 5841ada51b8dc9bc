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

/// Orders the replay of the spans that this member has drawn. Those of invited members come first,
/// and preempt those of volunteers if time is short.
pub(super) fn order_replays(seat: Seat, storage: &Storage, orders: &mut Orders) {
    let Storage { ledger, inventory, .. } = storage;
    let budget = ReplayBudget::new(ledger, seat, inventory);
    // The other half of the window is for a span of its own, which may come between two replays.
    let is_short = budget.invited > 0 && budget.all > budget.capacity / 2;
    let mut drawn = Vec::from_iter(ledger.spans().replayed_by(seat));
    drawn.sort_by_key(|(_, span)| span.is_by_volunteer);
    for (id, span) in drawn {
        let is_preempted = is_short && span.is_by_volunteer;
        if !is_preempted && !inventory.testimonies.contains_key(id) {
            storage.order_audit(*id, None, orders);
        }
    }
}

/// The batches that an auditor can replay in an audit window, and those that it still owes.
pub(super) struct ReplayBudget<'a> {
    ledger: &'a Ledger,
    capacity: u128,
    all: u128,
    /// The part of `all` in spans of invited members.
    invited: u128,
}

impl<'a> ReplayBudget<'a> {
    pub fn new(ledger: &'a Ledger, seat: Seat, inventory: &Inventory) -> Self {
        let window = Duration::from_secs(ledger.rules().audit_window_s).as_nanos();
        let batch = inventory.batch_time.unwrap_or_default().as_nanos();
        let capacity = window.checked_div(REPLAYS_PER_DRAW * batch).unwrap_or(u128::MAX);
        let mut budget = Self { ledger, capacity, all: 0, invited: 0 };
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

    /// Volunteers never keep an auditor from drawing an invited member.
    pub fn fits(&self, id: &SpanId, span: &SpanRecord) -> bool {
        let owed = if span.is_by_volunteer { self.all } else { self.invited };
        owed + self.cost(id, span) <= self.capacity
    }

    pub fn add(&mut self, id: &SpanId, span: &SpanRecord) {
        self.all += self.cost(id, span);
        if !span.is_by_volunteer {
            self.invited += self.cost(id, span);
        }
    }
}

/// A trainer confirms a difference with a second replay before it challenges.
const REPLAYS_PER_DRAW: u128 = 2;
