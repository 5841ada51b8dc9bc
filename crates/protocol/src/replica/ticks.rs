//! Holds back a member's ticks while statements wait for a block.
//!
//! A clock ticks only with more than two thirds of the votes. So an invited member's statement that
//! the honest nodes hold misses at most one tick, however long hostile proposers leave it out.

use std::collections::BTreeMap;
use std::time::Duration;

use super::chain::Chain;
use super::rotations::Progress;
use crate::{Payload, Transaction, Window};

/// This member's ticks that are due but have not been sent.
#[derive(Default)]
pub(super) struct HeldTicks(BTreeMap<Window, HeldTick>);

struct HeldTick {
    transaction: Transaction,
    /// The rotations before it was due.
    since: Progress,
}

impl HeldTicks {
    /// The transactions to send now, from `new` and the held ticks.
    pub fn hold_or_release(
        &mut self,
        now: Duration,
        chain: &Chain,
        new: Vec<Transaction>,
    ) -> Vec<Transaction> {
        let Chain { ledger, mempool, rotations, .. } = chain;
        let mut sent = Vec::new();
        for transaction in new {
            match transaction.payload {
                Payload::Tick { window, .. } if ledger.check(&transaction).is_ok() => {
                    // A repeated tick does not wait anew.
                    if self.0.get(&window).is_none_or(|held| held.transaction != transaction) {
                        self.0.insert(window, HeldTick { transaction, since: rotations.progress });
                    }
                }
                _ => sent.push(transaction),
            }
        }
        self.0.retain(|_, held| ledger.check_content(&held.transaction).is_ok());
        let released = self.0.extract_if(.., |window, held| {
            let cutoff = now.checked_sub(window.tick(ledger.rules()) / 2);
            let is_overdue = cutoff.is_some_and(|time| mempool.has_statement_since(time, ledger));
            !is_overdue || rotations.progress.suffices_since(held.since)
        });
        sent.extend(released.map(|(_, held)| held.transaction));
        sent
    }
}
