//! The state root, and Merkle proofs against it.
//!
//! The root is the hash of a [`LedgerHead`], which holds the Merkle roots of the larger parts. This
//! keeps proofs short, and new state needs only a new field.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};

use super::{
    Account, Conviction, ExchangeRecord, Ledger, MemberRecord, ModelGrowths, NewcomerLimit,
    RulesUpgrade, Supply,
};
use crate::crypto::{Domain, Hash, MapProof, PeerId, merkle};
use crate::protocol::transaction::encode;

/// The short part of the ledger, and the roots of the longer parts.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct LedgerHead {
    /// Hash of the rules.
    pub rules: Hash,
    /// Height of the last block.
    pub height: u64,
    /// Identity of the last block.
    pub last_block: Hash,
    /// The exchange that accepts updates.
    pub open_exchange: u64,
    /// Hash of the run's progress, the open exchange's statements, the spans and the clocks.
    pub work: Hash,
    /// Number of members, and the Merkle root of their records.
    pub members: (u64, Option<Hash>),
    /// Number of known exchanges, and the Merkle root of their records.
    pub exchanges: (u64, Option<Hash>),
    /// Hash of the list of convictions.
    pub convictions: Hash,
    /// Hash of the accepted amendments and the restore points.
    pub governance: Hash,
    /// When the next newcomer may join.
    pub newcomer_limit: NewcomerLimit,
    /// Past and scheduled growths.
    pub growths: ModelGrowths,
    /// Version of the rules.
    pub version: u32,
    /// The next version, if the members have agreed on it.
    pub upgrade: Option<RulesUpgrade>,
    /// The NEURO supply.
    pub supply: Supply,
    /// Root of the [`MerkleMap`](crate::crypto::MerkleMap) with the accounts.
    pub accounts: Option<Hash>,
    /// Root of the map with the totals of the transfers to members.
    pub payments: Option<Hash>,
}

/// A ledger record with its Merkle proof.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct LedgerProof {
    /// The head of the ledger.
    pub head: LedgerHead,
    /// The encoded record, with its key.
    record: Vec<u8>,
    index: u64,
    path: Vec<Hash>,
}

/// An inclusion or exclusion proof for an account.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct AccountProof {
    /// The head of the ledger.
    pub head: LedgerHead,
    /// `None` if there is no account at all.
    proof: Option<MapProof<Account>>,
}

impl Ledger {
    /// The hash of the ledger. Equal ledgers have equal roots, and different ones different roots.
    pub fn root(&self) -> Hash {
        self.head().root()
    }

    /// The preimage of the root.
    pub fn head(&self) -> LedgerHead {
        let work = (&self.progress, &self.pending, &self.spans, &self.clocks, &self.double_votes);
        LedgerHead {
            rules: Hash::digest(Domain::Ledger, &encode(&self.rules)),
            height: self.height,
            last_block: self.last_block,
            open_exchange: self.progress.open,
            work: Hash::digest(Domain::Ledger, &encode(&work)),
            members: (self.members.len() as u64, merkle::root(&leaves(&self.members))),
            exchanges: (self.exchanges.len() as u64, merkle::root(&leaves(&self.exchanges))),
            convictions: root_of_convictions(&self.convictions),
            governance: Hash::digest(Domain::Ledger, &encode(&self.governance)),
            newcomer_limit: self.newcomer_limit,
            growths: self.growths.clone(),
            version: self.version,
            upgrade: self.upgrade,
            supply: self.supply(),
            accounts: self.accounts.root(),
            payments: self.payments.root(),
        }
    }

    /// Proves the record of a member.
    pub fn prove_member(&self, id: &PeerId) -> Option<LedgerProof> {
        self.prove(&self.members, id)
    }

    /// Proves the record of an exchange.
    pub fn prove_exchange(&self, number: u64) -> Option<LedgerProof> {
        self.prove(&self.exchanges, &number)
    }

    /// Proves a key's balance, or that it has no account.
    pub fn prove_account(&self, id: &PeerId) -> AccountProof {
        AccountProof { head: self.head(), proof: self.accounts.prove(&id.0) }
    }

    fn prove<K: BorshSerialize + Ord, V: BorshSerialize>(
        &self,
        part: &BTreeMap<K, V>,
        key: &K,
    ) -> Option<LedgerProof> {
        let index = part.keys().position(|k| k == key)?;
        let record = encode(&part.get_key_value(key)?);
        let path = merkle::prove(&leaves(part), index)?;
        Some(LedgerProof { head: self.head(), record, index: index as u64, path })
    }
}

impl LedgerHead {
    /// The root of the ledger.
    pub fn root(&self) -> Hash {
        Hash::digest(Domain::Ledger, &encode(self))
    }
}

impl AccountProof {
    /// The balance of a key in the ledger with this root, in atoms. `None` if the proof is wrong.
    pub fn balance(&self, root: Hash, id: &PeerId) -> Option<u64> {
        if self.head.root() != root {
            return None;
        }
        match (&self.proof, self.head.accounts) {
            (None, None) => Some(0),
            (Some(proof), Some(accounts)) => proof
                .verify(accounts, &id.0)
                .map(|found| found.map_or(0, |account| account.balance)),
            _ => None,
        }
    }
}

impl LedgerProof {
    /// The proved member. `None` if the proof is wrong or about something else.
    pub fn member(&self, root: Hash) -> Option<(PeerId, MemberRecord)> {
        self.verify(root, self.head.members)
    }

    /// The proved exchange. `None` if the proof is wrong or about something else.
    pub fn exchange(&self, root: Hash) -> Option<(u64, ExchangeRecord)> {
        self.verify(root, self.head.exchanges)
    }

    fn verify<T: BorshDeserialize>(&self, root: Hash, part: (u64, Option<Hash>)) -> Option<T> {
        let leaf = merkle::hash_leaf(&self.record);
        let found = merkle::root_from_path(leaf, self.index, part.0, &self.path)?;
        let valid = self.head.root() == root && part.1 == Some(found);
        valid.then(|| borsh::from_slice(&self.record).ok()).flatten()
    }
}

fn leaves<K: BorshSerialize, V: BorshSerialize>(part: &BTreeMap<K, V>) -> Vec<Hash> {
    part.iter().map(|record| merkle::hash_leaf(&encode(&record))).collect()
}

/// What [`LedgerHead::members`] is for these members.
pub fn root_of_members(members: &[(PeerId, MemberRecord)]) -> (u64, Option<Hash>) {
    let leaves: Vec<_> = members.iter().map(|m| merkle::hash_leaf(&encode(m))).collect();
    (leaves.len() as u64, merkle::root(&leaves))
}

/// What [`LedgerHead::convictions`] is for this list.
pub fn root_of_convictions(convictions: &[Conviction]) -> Hash {
    Hash::digest(Domain::Ledger, &encode(&convictions))
}
