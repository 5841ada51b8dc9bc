//! How an honest proposer fills a block. Validators accept any order.

use std::collections::{BTreeMap, VecDeque};

use super::Ledger;
use crate::transaction::encode;
use crate::{Block, MAX_BLOCK_BYTES, MAX_TRANSACTIONS, Payload, Seat, Transaction};

/// A block under construction, with its encoded size and the ledger that it leads to.
struct Builder {
    block: Block,
    bytes: usize,
    ledger: Ledger,
}

impl Builder {
    /// Adds a transaction if it fits and is acceptable. Returns whether it did.
    fn add(&mut self, transaction: &Transaction) -> bool {
        if self.block.transactions.len() == MAX_TRANSACTIONS
            || self.ledger.examine(&transaction.member(), &transaction.payload).is_err()
        {
            return false;
        }
        let bytes = self.bytes + encode(transaction).len();
        if bytes > MAX_BLOCK_BYTES {
            return false;
        }
        self.ledger.record_signed(transaction, &mut Vec::new());
        self.bytes = bytes;
        self.block.transactions.push(transaction.clone());
        true
    }
}

impl Ledger {
    /// The next block, with those of the transactions that it accepts. [`Ledger::check`] must have
    /// accepted their signatures.
    ///
    /// The seats take turns, each with its most urgent statement, so no member's statements crowd
    /// out another's. Payments get the room that is left.
    pub fn next_block<'a>(&self, mempool: impl IntoIterator<Item = &'a Transaction>) -> Block {
        let mut mempool: Vec<_> = mempool.into_iter().collect();
        mempool.sort_by_key(|transaction| priority(&transaction.payload));
        let mut by_seat = BTreeMap::<Seat, VecDeque<_>>::new();
        let mut others = Vec::new();
        for transaction in mempool {
            match self.author_seat(transaction) {
                Some(seat) => by_seat.entry(seat).or_default().push_back(transaction),
                None => others.push(transaction),
            }
        }
        let height = self.next_height();
        let mut turns: VecDeque<_> = by_seat.into_values().collect();
        // Large statements can fill a block within one pass, so no seat is always the last.
        turns.rotate_left(height.checked_rem(turns.len() as u64).unwrap_or(0) as usize);

        let block =
            Block { height, parent: self.last_block, ledger: self.root(), transactions: vec![] };
        let mut builder = Builder { bytes: encode(&block).len(), block, ledger: self.clone() };
        while let Some(mut statements) = turns.pop_front() {
            while let Some(statement) = statements.pop_front() {
                if builder.add(statement) {
                    turns.push_back(statements);
                    break;
                }
            }
        }
        for transaction in others {
            builder.add(transaction);
        }
        builder.block
    }

    /// The seat whose statement a transaction is. `None` for a payment.
    pub(crate) fn author_seat(&self, transaction: &Transaction) -> Option<Seat> {
        let member = self.members().by_key(&transaction.member())?;
        (!transaction.payload.is_payment()).then_some(member.seat)
    }
}

/// The lowest goes first. A statement precedes those that may refer to it. Moves are large and have
/// days, so they follow what a round waits for, and a tick follows what it could make too late.
fn priority(payload: &Payload) -> u8 {
    match payload {
        Payload::Trainer { .. } => 0,
        Payload::Receipt(_) | Payload::Draw { .. } => 1,
        Payload::Move(_) => 3,
        Payload::Tick { .. } => 4,
        payload if payload.is_payment() => 5,
        _ => 2,
    }
}
