//! The state root, to which every block commits, and ledger snapshots for restarts and state sync.

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_base::diagnostic::OtherVersion;
use thiserror::Error;

use super::Ledger;
use crate::transaction::encode;

const VERSION: u32 = 21;

/// Why a snapshot is rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SnapshotError {
    /// Another version wrote it.
    #[error("the snapshot has {0}")]
    Version(OtherVersion),
    /// It is damaged.
    #[error("the snapshot is corrupt: {0}")]
    Malformed(String),
    /// Its root does not match.
    #[error("the snapshot has root {found}, but the ledger has {expected}")]
    Root {
        /// Root of the snapshot.
        found: Hash,
        /// The agreed root.
        expected: Hash,
    },
}

impl Ledger {
    /// The hash of the ledger. Equal ledgers have equal roots, and different ones different roots.
    pub fn root(&self) -> Hash {
        // Without `..`, so that a new part cannot be left out.
        let Self {
            rules,
            height,
            last_block,
            last_validators,
            charter,
            rounds,
            pending,
            trainers,
            spans,
            clocks,
            proposals,
            restore_points,
            convictions,
            deposits,
            accounts,
            volunteer_totals,
            model_history: _,
            credits,
        } = self;
        let root = digest(&(
            (digest(rules), height, last_block, last_validators, digest(charter)),
            (digest(rounds), digest(pending), digest(trainers), digest(spans), clocks),
            (digest(proposals), digest(restore_points), digest(convictions)),
            (digest(deposits), accounts.commitment(), volunteer_totals),
        ));
        let root = self.agreed_history().map_or(root, |history| digest(&(root, digest(history))));
        credits.as_ref().map_or(root, |credits| digest(&(root, digest(credits))))
    }

    /// A hash of the state without heights, block IDs and replay counters, and with deadlines
    /// relative to their clocks. A model checker visits only one of the ledgers that share it.
    ///
    /// That is sound, because no rule computes anything else from these fields. A height or counter
    /// only decides which number a statement must carry, and between blocks the current one is
    /// always accepted. A deadline is only compared with its clock. So if two ledgers of one
    /// federation have the same projection, each block for one has a renumbered counterpart for the
    /// other, with the same events and the same projection after it.
    pub fn projection(&self) -> Hash {
        let Self {
            rules: _,
            height: _,
            last_block: _,
            last_validators: _,
            charter,
            rounds,
            pending,
            trainers,
            spans,
            clocks,
            proposals,
            restore_points,
            convictions,
            deposits,
            accounts,
            volunteer_totals,
            model_history: _,
            credits: _,
        } = self;
        digest(&(
            (charter, rounds, pending, trainers.projected(), spans.projected(clocks)),
            (clocks.projected(), proposals.projected(), restore_points.projected(clocks)),
            (convictions.projected(), deposits.projected(), accounts.projected(), volunteer_totals),
            self.agreed_history(),
        ))
    }

    /// The ledger as bytes. Equal ledgers have equal bytes.
    pub fn to_snapshot(&self) -> Vec<u8> {
        let mut bytes = encode(&(VERSION, self));
        bytes.extend(self.agreed_history().iter().flat_map(encode));
        bytes.extend(self.credits.iter().flat_map(encode));
        bytes
    }

    /// Reads a ledger. `root` is the agreed root, which the next block contains.
    pub fn from_snapshot(bytes: &[u8], root: Hash) -> Result<Self, SnapshotError> {
        let malformed = |error: std::io::Error| SnapshotError::Malformed(error.to_string());
        let mut rest = bytes;
        let found = u32::deserialize(&mut rest).map_err(malformed)?;
        OtherVersion::check(found, VERSION).map_err(SnapshotError::Version)?;
        let mut ledger = Self::deserialize(&mut rest).map_err(malformed)?;
        if ledger.rules.flags.keeps_model_history {
            ledger.model_history =
                Some(BorshDeserialize::deserialize(&mut rest).map_err(malformed)?);
        }
        if !rest.is_empty() {
            ledger.credits = Some(borsh::from_slice(rest).map_err(malformed)?);
        }
        match ledger.root() {
            found if found == root => Ok(ledger),
            found => Err(SnapshotError::Root { found, expected: root }),
        }
    }
}

fn digest(value: &impl BorshSerialize) -> Hash {
    Hash::digest(Domain::Ledger, &encode(value))
}
