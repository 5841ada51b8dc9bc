//! A block: transactions in consensus order.

use borsh::{BorshDeserialize, BorshSerialize};

use super::Transaction;
use super::transaction::encode;
use crate::crypto::{Domain, Hash};

/// The most transactions in a block.
pub const MAX_TRANSACTIONS: usize = 1024;
/// The largest encoded block.
pub const MAX_BLOCK_BYTES: usize = 1 << 20;

/// A block of the chain.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Block {
    /// Its place in the chain; the first is 1.
    pub height: u64,
    /// Identity of the block before it; for the first, the hash of the genesis file.
    pub parent: Hash,
    /// Root of the ledger before this block.
    pub ledger: Hash,
    /// What is said, in this order.
    pub transactions: Vec<Transaction>,
}

impl Block {
    /// The identity of the block.
    pub fn id(&self) -> Hash {
        Hash::digest(Domain::Block, &encode(self))
    }
}
