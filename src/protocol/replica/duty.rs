//! The work that the ledger requires from this member.

use super::Replica;
use crate::crypto::{Hash, PeerId};
use crate::protocol::consensus::Consensus;
use crate::protocol::{ExchangePhase, Transaction, UpdateBlob};

/// Work that only the node can do, because it needs bytes or tensors. Duties are derived from the
/// ledger alone, so they survive a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Duty {
    /// Fetch an update and check that it decodes. Then call [`Replica::hold`].
    Fetch {
        /// The exchange.
        exchange: u64,
        /// ID of the receipt's transaction.
        receipt: Hash,
        /// The update's author.
        member: PeerId,
        /// Its bytes.
        update: UpdateBlob,
    },
    /// Compute the outer state after an exchange from the updates that count. Then call
    /// [`Replica::state_outer`].
    Settle {
        /// The exchange.
        exchange: u64,
    },
}

/// An update that this member must replay before it calls [`Replica::state_finding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AuditDuty {
    /// The exchange.
    pub exchange: u64,
    /// ID of the receipt's transaction.
    pub receipt: Hash,
    /// The update's author.
    pub member: PeerId,
    /// Whether another member disputes the update, so that all audit it.
    pub is_disputed: bool,
}

impl<O: Consensus> Replica<O> {
    /// The sampled or disputed updates that this member must replay. They are derived from the
    /// ledger and the key, so they survive a restart.
    pub fn audits(&self) -> Vec<AuditDuty> {
        let (ledger, id) = (self.ledger(), self.id());
        let percent = ledger.rules().audit_percent;
        if percent == 0 || !ledger.members().get(&id).is_some_and(|own| own.is_validator()) {
            return Vec::new();
        }
        // Members keep the states of the last updates only.
        let newest = ledger.first_open().saturating_sub(AUDITED_EXCHANGES);
        let mut audits = Vec::new();
        for (&exchange, record) in ledger.exchanges() {
            for (&receipt, update) in &record.updates {
                let is_disputed = update.is_disputed();
                // Even for a straggler's update: its state is where the next steps start.
                let is_new = update.came_in >= newest;
                let is_drawn = is_new && self.drawn_secret(exchange, &receipt).is_some();
                if update.member != id
                    && ledger.may_audit(&id, &update.member)
                    && !update.findings.contains_key(&id)
                    && (is_disputed || is_drawn)
                {
                    let member = update.member;
                    audits.push(AuditDuty { exchange, receipt, member, is_disputed });
                }
            }
        }
        audits
    }

    /// The secret that proves this member sampled the update with this receipt, if it did.
    pub(super) fn drawn_secret(&self, exchange: u64, receipt: &Hash) -> Option<Hash> {
        let secret = |number| self.statements.sampler.secret(number);
        self.ledger().drawn_secret(&self.id(), exchange, receipt, secret)
    }

    /// Whether the mempool has room for a transaction.
    pub fn has_room(&self, transaction: &Transaction) -> bool {
        self.chain.mempool.has_room(transaction)
    }

    /// This member's current duties. Empty unless it is a validator.
    pub fn duties(&self) -> Vec<Duty> {
        let (ledger, id) = (self.ledger(), self.id());
        let Some(own) = ledger.members().get(&id) else { return Vec::new() };
        let mut duties = Vec::new();
        for (&exchange, record) in ledger.exchanges() {
            if record.is_open() {
                // Those of newcomers never count. An audit needs only their hashes.
                let wanted = record.updates.iter().filter(|(_, update)| !update.is_from_newcomer);
                let missing = wanted.filter(|(receipt, update)| {
                    !update.is_held_by(own) && !self.statements.holds(exchange, receipt)
                });
                duties.extend(missing.map(|(&receipt, update)| Duty::Fetch {
                    exchange,
                    receipt,
                    member: update.member,
                    update: update.receipt.update,
                }));
            }
            let is_closed = matches!(record.phase, ExchangePhase::Closed { .. });
            let is_next = exchange == ledger.first_pending();
            if is_closed && is_next && !self.statements.has_stated(exchange) {
                duties.push(Duty::Settle { exchange });
            }
        }
        duties
    }
}

/// A sampled audit starts at most this many exchanges after the update.
const AUDITED_EXCHANGES: u64 = 1;
