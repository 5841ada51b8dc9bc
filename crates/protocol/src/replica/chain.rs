//! The ledger together with its mempool.

use std::time::Duration;

use neuroshard_base::crypto::PeerId;

use super::mempool::Mempool;
use super::rotations::Rotations;
use crate::consensus::Application;
use crate::{Block, Ledger, LedgerEvent, Refusal, Transaction};

/// The state after the last block, and the transactions for the next.
pub(super) struct Chain {
    pub ledger: Ledger,
    /// The ledger before the last block, if this replica has applied that block.
    pub previous: Option<Ledger>,
    pub mempool: Mempool,
    pub rotations: Rotations,
    /// The last valid proposal and its outcome. Nearly always it is the block that is decided.
    checked: Option<(Block, Ledger, Vec<LedgerEvent>)>,
}

impl Chain {
    pub fn new(ledger: Ledger) -> Self {
        Self {
            ledger,
            previous: None,
            mempool: Mempool::default(),
            rotations: Rotations::new(),
            checked: None,
        }
    }

    /// Adds a transaction to the mempool, if the next block or a later one may include it.
    pub fn add(&mut self, transaction: Transaction, now: Duration) {
        if self.mempool.contains(&transaction.id()) {
            return;
        }
        match self.ledger.check(&transaction) {
            Ok(()) => self.mempool.insert(&self.ledger, transaction, false, now),
            // The ledger has not verified an early transaction's signature. Those of non-members
            // are not kept: they could fill the mempool.
            Err(refusal)
                if refusal.is_early()
                    && self.ledger.members().contains_key(&transaction.member())
                    && !transaction.payload.is_payment()
                    && transaction.verify(self.ledger.rules().federation) =>
            {
                self.mempool.insert(&self.ledger, transaction, true, now);
            }
            Err(_) => {}
        }
    }

    /// Applies a decided block.
    pub fn apply(&mut self, block: &Block) -> Result<Vec<LedgerEvent>, Refusal> {
        let (ledger, events) = match self.checked.take() {
            Some((checked, ledger, events)) if checked == *block => (ledger, events),
            _ => self.ledger_after(block)?,
        };
        self.previous = Some(std::mem::replace(&mut self.ledger, ledger));
        self.mempool.keep_acceptable(&self.ledger);
        Ok(events)
    }

    fn ledger_after(&self, block: &Block) -> Result<(Ledger, Vec<LedgerEvent>), Refusal> {
        self.ledger.apply_trusting(block, |transaction| self.mempool.has_verified(transaction))
    }

    /// Continues from a later ledger.
    pub fn adopt(&mut self, ledger: Ledger) {
        self.ledger = ledger;
        self.previous = None;
        self.checked = None;
        self.mempool.keep_acceptable(&self.ledger);
    }

    /// Whether the members have something to decide.
    pub fn wants_block(&self) -> bool {
        self.mempool.has_acceptable()
    }

    /// Whether a member votes about the next block.
    pub fn is_validator(&self, id: &PeerId) -> bool {
        self.ledger.members().by_key(id).is_some_and(|member| member.is_validator())
    }
}

impl Application for Chain {
    fn build(&mut self) -> Block {
        self.ledger.next_block(self.mempool.transactions())
    }

    fn check(&mut self, block: &Block) -> bool {
        let Ok((ledger, events)) = self.ledger_after(block) else { return false };
        self.checked = Some((block.clone(), ledger, events));
        true
    }
}
