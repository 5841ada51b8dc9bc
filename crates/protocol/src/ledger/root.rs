//! The state root, to which every block commits.

use std::collections::BTreeMap;

use borsh::BorshSerialize;

use super::Ledger;
use crate::crypto::{Domain, Hash, merkle};
use crate::protocol::transaction::encode;

impl Ledger {
    /// The hash of the ledger: of its short values, and of a hash or Merkle root of each longer
    /// part. Equal ledgers have equal roots, and different ones different roots.
    pub fn root(&self) -> Hash {
        let work = (&self.progress, &self.pending, &self.spans, &self.clocks, &self.double_votes);
        digest(&(
            (digest(&self.rules), self.height, self.last_block, self.progress.open, digest(&work)),
            (merkle_root(&self.members), merkle_root(&self.rounds)),
            (digest(&self.convictions), digest(&self.governance)),
            (self.newcomer_limit, &self.growths, self.version, self.upgrade),
            (self.supply(), self.accounts.root(), self.payments.root()),
        ))
    }
}

fn digest(value: &impl BorshSerialize) -> Hash {
    Hash::digest(Domain::Ledger, &encode(value))
}

/// The number of records, and their Merkle root.
fn merkle_root<K: BorshSerialize, V: BorshSerialize>(part: &BTreeMap<K, V>) -> (u64, Option<Hash>) {
    let leaves: Vec<_> = part.iter().map(|record| merkle::hash_leaf(&encode(&record))).collect();
    (leaves.len() as u64, merkle::root(&leaves))
}
