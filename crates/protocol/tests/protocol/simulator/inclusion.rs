//! **I7 (inclusion).** Once the network is timely, an honest statement is in a block within one
//! rotation of the proposers, and at most one tick of each clock passes meanwhile.
//!
//! The block that is being decided when the statement is made does not count. The network is timely
//! while every honest validator runs and messages beat the first timeout. A change of validators
//! shifts the rotation, and so restarts the count of blocks, but not that of ticks.

use std::collections::BTreeMap;

use neuroshard_base::crypto::Hash;
use neuroshard_protocol::{Block, Ledger, Seat, Transaction, Window};

/// How long a statement has been acceptable without being in a block.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wait {
    /// The blocks that have left it out.
    pub blocks: u64,
    /// The ticks of the faster clock.
    pub ticks: u64,
}

/// Checks the waits of the statements that honest nodes broadcast.
#[derive(Default)]
pub struct Inclusion {
    /// The most blocks, and the most ticks, for which any statement has waited.
    pub longest: Wait,
    waiting: BTreeMap<Hash, Statement>,
}

struct Statement {
    transaction: Transaction,
    blocks: u64,
    ticks: [u64; Window::ALL.len()],
}

impl Inclusion {
    /// Begins to measure a transaction's wait, unless it is a payment or is already waiting.
    pub fn watch(&mut self, transaction: Transaction) {
        if !transaction.payload.is_payment() {
            let id = transaction.id();
            let statement = Statement { transaction, blocks: 0, ticks: Default::default() };
            self.waiting.entry(id).or_insert(statement);
        }
    }

    /// Counts a block against the statements that it could have included.
    pub fn check_block(&mut self, before: &Ledger, after: &Ledger, block: &Block, is_timely: bool) {
        let rotation = before.members().validators().len() as u64;
        let is_shifted = !seats(before).eq(seats(after));
        self.waiting.retain(|_, statement| {
            let transaction = &statement.transaction;
            if let Err(refusal) = before.check_content(transaction) {
                return refusal.is_early();
            }
            let is_member = before.members().contains_key(&transaction.member());
            if !is_member || block.transactions.contains(transaction) {
                return false;
            }
            if !is_timely {
                statement.blocks = 0;
                statement.ticks = Default::default();
                return true;
            }
            statement.blocks += 1;
            for (ticks, window) in statement.ticks.iter_mut().zip(Window::ALL) {
                *ticks += after.clocks().ticks(window) - before.clocks().ticks(window);
                self.longest.ticks = self.longest.ticks.max(*ticks);
            }
            self.longest.blocks = self.longest.blocks.max(statement.blocks);
            assert!(
                statement.blocks <= rotation && self.longest.ticks <= 1,
                "I7: {} blocks and {:?} ticks have passed {:?}, with {rotation} validators",
                statement.blocks,
                statement.ticks,
                transaction.payload
            );
            if is_shifted {
                statement.blocks = 0;
            }
            true
        });
    }
}

/// The seats that take turns to propose.
fn seats(ledger: &Ledger) -> impl Iterator<Item = Seat> {
    ledger.members().iter().filter(|member| member.is_validator()).map(|member| member.seat)
}
