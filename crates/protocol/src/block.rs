//! A block: transactions in consensus order.

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Domain, Hash};

use super::Transaction;
use super::transaction::encode;

/// The maximum number of transactions in a block.
pub const MAX_TRANSACTIONS: usize = 1024;
/// The largest encoded block.
pub const MAX_BLOCK_BYTES: usize = 1 << 20;

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Block {
    /// Its height, from 1.
    pub height: u64,
    /// ID of the previous block; for the first, the hash of the genesis file.
    pub parent: Hash,
    /// Root of the ledger before this block.
    pub ledger: Hash,
    pub transactions: Vec<Transaction>,
}

impl Block {
    pub fn id(&self) -> Hash {
        Hash::digest(Domain::Block, &encode(self))
    }
}
