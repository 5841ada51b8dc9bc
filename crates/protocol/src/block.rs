//! A block: transactions in consensus order.

use borsh::{BorshDeserialize, BorshSerialize};

use super::Transaction;
use super::transaction::encode;
use crate::crypto::{Domain, Hash};

/// The maximum number of transactions in a block.
pub const MAX_TRANSACTIONS: usize = 1024;
/// The largest encoded block.
pub const MAX_BLOCK_BYTES: usize = 1 << 20;

/// A block of the chain.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Block {
    /// Its height, from 1.
    pub height: u64,
    /// ID of the previous block; for the first, the hash of the genesis file.
    pub parent: Hash,
    /// Root of the ledger before this block.
    pub ledger: Hash,
    /// Its transactions, in order.
    pub transactions: Vec<Transaction>,
}

impl Block {
    /// The identity of the block.
    pub fn id(&self) -> Hash {
        Hash::digest(Domain::Block, &encode(self))
    }
}
