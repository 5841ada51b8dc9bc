//! The transfers that a key has received, by sender.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};

use super::Error;
use super::store::StoredChain;
use crate::crypto::PeerId;
use crate::protocol::Payload;

/// Transfers to a key in some blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ReceivedTransfers {
    /// The last of these blocks.
    pub height: u64,
    /// What came from each key, in atoms.
    pub amounts: BTreeMap<PeerId, u64>,
}

impl ReceivedTransfers {
    /// Looks through the blocks above `after`.
    pub(super) fn find(chain: &StoredChain, to: &PeerId, after: u64) -> Result<Self, Error> {
        let base = chain.base()?.ok_or(Error::OldDir)?.height();
        let mut found = Self { height: after.max(base), amounts: BTreeMap::new() };
        while let Some((block, _)) = chain.block(found.height + 1)? {
            for transaction in &block.transactions {
                if let Payload::Transfer { to: receiver, amount, .. } = &transaction.payload
                    && receiver == to
                {
                    let sum = found.amounts.entry(transaction.member()).or_default();
                    *sum = sum.saturating_add(amount.0);
                }
            }
            found.height += 1;
        }
        Ok(found)
    }
}
