//! How an honest proposer fills a block. Validators accept any order.

use std::collections::{BTreeMap, VecDeque};

use super::Ledger;
use crate::transaction::encode;
use crate::{Block, MAX_BLOCK_BYTES, MAX_TRANSACTIONS, Member, Payload, Seat, Transaction};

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

    /// Adds one acceptable statement of each seat in turn, until none is left.
    fn add_in_turns(&mut self, by_seat: BTreeMap<Seat, VecDeque<&Transaction>>) {
        let mut turns: VecDeque<_> = by_seat.into_values().collect();
        // Large statements can fill a block within one pass, so no seat is always the last.
        turns.rotate_left(self.block.height.checked_rem(turns.len() as u64).unwrap_or(0) as usize);
        while let Some(mut statements) = turns.pop_front() {
            while let Some(statement) = statements.pop_front() {
                if self.add(statement) {
                    turns.push_back(statements);
                    break;
                }
            }
        }
    }
}

impl Ledger {
    /// The next block, with those of the transactions that it accepts. [`Ledger::check`] must have
    /// accepted their signatures.
    ///
    /// The seats take turns, each with its most urgent statement, so no member's statements crowd
    /// out another's. Volunteers get their turns after the invited members have none left, and
    /// payments get the room that remains.
    pub fn next_block<'a>(&self, mempool: impl IntoIterator<Item = &'a Transaction>) -> Block {
        let mut mempool: Vec<_> = mempool.into_iter().collect();
        mempool.sort_by_key(|transaction| priority(&transaction.payload));
        let mut invited = BTreeMap::<Seat, VecDeque<_>>::new();
        let mut volunteers = BTreeMap::<Seat, VecDeque<_>>::new();
        let mut others = Vec::new();
        for transaction in mempool {
            let Some(author) = self.author(transaction) else {
                others.push(transaction);
                continue;
            };
            let by_seat = if author.is_volunteer() { &mut volunteers } else { &mut invited };
            by_seat.entry(author.seat).or_default().push_back(transaction);
        }
        let height = self.next_height();
        let block =
            Block { height, parent: self.last_block, ledger: self.root(), transactions: vec![] };
        let mut builder = Builder { bytes: encode(&block).len(), block, ledger: self.clone() };
        builder.add_in_turns(invited);
        builder.add_in_turns(volunteers);
        for transaction in others {
            builder.add(transaction);
        }
        builder.block
    }

    /// The member whose statement a transaction is. `None` for a payment.
    pub(crate) fn author(&self, transaction: &Transaction) -> Option<&Member> {
        self.members().by_key(&transaction.member()).filter(|_| !transaction.payload.is_payment())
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
