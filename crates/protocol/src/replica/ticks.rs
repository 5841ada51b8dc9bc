//! Holds back a member's ticks while statements wait for a block.
//!
//! A clock ticks only with more than two thirds of the votes. So a statement that the honest nodes
//! hold misses at most one tick, however long hostile proposers leave it out.

use std::collections::BTreeMap;
use std::time::Duration;

use super::chain::Chain;
use crate::{Payload, Transaction, Window};

/// A tick waits for at most this many rotations of the proposers. An honest statement needs one,
/// and a member that sends more than its share of the blocks must not be able to stop the clocks.
const MAX_ROTATIONS: u64 = 2;

/// This member's ticks that are due but have not been sent.
#[derive(Default)]
pub(super) struct HeldTicks(BTreeMap<Window, HeldTick>);

struct HeldTick {
    transaction: Transaction,
    /// The number of validators, and the height from which the tick has waited with that many.
    validators: u64,
    since: u64,
}

impl HeldTicks {
    /// The transactions to send now, from `new` and the held ticks.
    pub fn hold_or_release(
        &mut self,
        now: Duration,
        chain: &Chain,
        new: Vec<Transaction>,
    ) -> Vec<Transaction> {
        let Chain { ledger, mempool, .. } = chain;
        let height = ledger.height();
        let mut sent = Vec::new();
        for transaction in new {
            match transaction.payload {
                Payload::Tick { window, .. } if ledger.check(&transaction).is_ok() => {
                    // A repeated tick does not wait anew.
                    if self.0.get(&window).is_none_or(|held| held.transaction != transaction) {
                        self.0.insert(window, HeldTick { transaction, validators: 0, since: 0 });
                    }
                }
                _ => sent.push(transaction),
            }
        }
        self.0.retain(|_, held| ledger.check_content(&held.transaction).is_ok());
        let released = self.0.extract_if(.., |window, held| {
            // Another number of validators shifts the rotation.
            let validators = ledger.members().validators().len() as u64;
            if held.validators != validators {
                held.validators = validators;
                held.since = height;
            }
            let cutoff = now.checked_sub(window.tick(ledger.rules()) / 2);
            let is_overdue = cutoff.is_some_and(|time| mempool.has_statement_since(time, ledger));
            !is_overdue || height > held.since.saturating_add(MAX_ROTATIONS * validators)
        });
        sent.extend(released.map(|(_, held)| held.transaction));
        sent
    }
}
