//! A ledger snapshot with its commit certificate, for state sync.
//!
//! A block commits to the root of the preceding ledger, whose validators sign its certificate.
//! Anyone could forge a ledger with their own validators, so the signers must also hold more than a
//! third of previously trusted votes: then at least one is honest. Tendermint light clients do
//! the same (Braithwaite et al. 2020, arXiv:2010.07031).

use borsh::{BorshDeserialize, BorshSerialize};
use thiserror::Error;

use super::consensus::{CertificateError, trusted_votes, verify_certificate};
use super::quorum::includes_honest;
use super::{Block, Ledger, Refusal, Rules, SnapshotError, Validator};

/// A ledger, and the decided block that follows it and proves it.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct CertifiedLedger {
    /// The ledger as [`Ledger::to_snapshot`] writes it.
    pub snapshot: Vec<u8>,
    /// The next block.
    pub block: Block,
    /// Its commit certificate.
    pub certificate: Vec<u8>,
}

/// Why another node's ledger is rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CertifiedLedgerError {
    /// It does not match the root in the block.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// It belongs to another federation, or to another model.
    #[error("the ledger's rules are not this federation's")]
    Rules,
    /// The block was not decided.
    #[error("its block was not committed: {0}")]
    Certificate(#[from] CertificateError),
    /// The members run another version of the program.
    #[error("its block is invalid: {0}")]
    Block(#[from] Refusal),
    /// Too few trusted votes have signed it.
    #[error(
        "its signers hold only {signed} of the {total} votes that this node trusts, a third or less"
    )]
    Unknown {
        /// Trusted votes that have signed.
        signed: u64,
        /// All trusted votes.
        total: u64,
    },
}

impl CertifiedLedger {
    /// Verifies the ledger and applies the block. `trusted` are the validators of an earlier block,
    /// from this node's own chain or from its invitation.
    pub fn verify(
        &self,
        rules: &Rules,
        trusted: &[Validator],
    ) -> Result<Ledger, CertifiedLedgerError> {
        // First, because a forged ledger may have any number of validators to check.
        let signed = trusted_votes(rules.federation, &self.block, &self.certificate, trusted)?;
        let total = trusted.iter().fold(0, |sum: u64, it| sum.saturating_add(it.votes));
        if !includes_honest(signed, total) {
            return Err(CertifiedLedgerError::Unknown { signed, total });
        }
        let ledger = Ledger::from_snapshot(&self.snapshot, self.block.ledger)?;
        if *ledger.rules() != rules.without_balances() {
            return Err(CertifiedLedgerError::Rules);
        }
        let validators = ledger.members().validators();
        verify_certificate(rules.federation, &self.block, &self.certificate, &validators)?;
        Ok(ledger.apply(&self.block)?.0)
    }
}
